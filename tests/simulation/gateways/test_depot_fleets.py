"""Random fleets behind real depots keep their promises, and the simulation notices planted bugs."""

from collections import Counter
from functools import cache

import pytest

from hetertrain_edge.relay.cell_assignments import CellAssignments
from hetertrain_edge.relay.cell_needs import Prefetching
from hetertrain_edge.relay.shard_presence import ShardPresence
from hetertrain_lab.sim.invariants import ViolationError
from hetertrain_lab.sim.stories import fuzz
from hetertrain_lab.sim.stories.depots.fleet import simulate_depots

pytestmark = pytest.mark.slow
# The method, what it returns instead of its work, the invariant that breaks, and a seed for it.
BUGS = [
    (CellAssignments, "is_saved", True, "keeps the orders that it has confirmed", 160),
    (CellAssignments, "handle_south", False, "newest assignment", 0),
    (CellAssignments, "forget", None, "forgets a revoked vehicle", 0),
    (ShardPresence, "handle_north", False, "is locked out", 0),
    (Prefetching, "handle_north", False, "depot", 0),
]


def run(seed):
    return simulate_depots(fuzz.depot_scenario(seed), seed)


first_run = cache(run)
"""Only for fleets without a planted bug."""


def test_depots_keep_their_promises_through_releases_revocations_and_kills():
    counts = sum(map(first_run, range(4)), Counter())
    assert counts.keys() >= {
        *("versions", "kills", "releases", "automatic take-backs", "revocations"),
        *("orders taken during an outage", "power cuts during an outage"),
    }


def test_a_seed_gives_the_same_depots_again():
    assert first_run(1) == run(1)


@pytest.mark.variations
@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: f"{bug[0].__name__}.{bug[1]}")
def test_a_planted_bug_of_a_relay_breaks_its_invariant(monkeypatch, bug):
    relay, method, result, invariant, first = bug
    monkeypatch.setattr(relay, method, lambda *_: result)
    for seed in range(first, first + 60):  # Any change of the code changes a seed's fleet.
        try:
            run(seed)
        except ViolationError as error:
            if invariant in str(error):
                print(f"caught by seed {seed}")  # noqa: T201
                return
    pytest.fail("no fleet has noticed it")


def test_the_fuzzer_runs_depots_and_replays_their_failure(monkeypatch):
    def fail(scenario, _seed):
        if scenario.gateways.uplink_outage_share:
            raise ViolationError("a planted one")

    monkeypatch.setattr(fuzz, "simulate", lambda *_: None)
    monkeypatch.setattr("hetertrain_lab.sim.stories.depots.fleet.simulate_depots", fail)
    failure = fuzz.minimise(fuzz.fuzz_one(fuzz.DEPOTS_AT))
    assert failure.message == "behind depots: a planted one"
    assert fuzz.DROPS.keys() - failure.drops == {"gateways", "autonomy"}
