"""A job's evaluation follows vehicles between shards, as the real control plane lists them."""

import pytest

from hetertrain_cloud.server import exclusions
from hetertrain_core.protocol.exchanges.shards import rank_key
from tests.support.cloud.centre import API, Centre
from tests.support.cloud.control import enrol
from tests.support.cloud.jobs.reported_job import ReportedJob

SOUND, FAULTY = ("a", "b", "c"), "d"
FIRST, SECOND, THIRD = sorted(("s1", "s2", "s3"), key=lambda shard: rank_key(shard, FAULTY))
"""The shards, in the order in which the faulty car prefers them."""


class Fleet(Centre):
    """A control plane, its supervisor's files, and the aggregator that reads them."""

    def __init__(self, bench):
        super().__init__(bench)
        self.start_job()
        self.writer = exclusions.ExclusionsWriter(bench.plane.database, bench.directory / "jobs")
        self.writer.update("fleet", is_starting=True)
        self.job = ReportedJob(bench.directory / "jobs" / "fleet")

    def pass_on(self):
        """Do what the upkeep, the supervisor and the aggregator each do about once a second."""
        self.watch.poll()
        self.writer.update("fleet", is_starting=False)
        self.job.driver.evaluation.poll_released()

    def add_gateways(self, *names):
        enrol(self.bench, self.admin, names, role="edge")

    def add_depots(self, *names):
        for name in names:
            assert self.enrol(name).is_success
            assert self.check_in(name, is_depot=True).is_success

    def order(self, path):
        assert self.admin.post(f"{API}/{path}").is_success

    def remove(self, shard):
        assert self.admin.delete(f"{API}/cells/{shard}?force=true").is_success

    def drives(self, via):
        """Let the car that will be faulty answer a round soundly, by a gateway or directly."""
        self.pass_on()
        self.job.next_round()
        self.job.report(FAULTY, via)
        self.job.report(SOUND)

    def is_suspended_by(self, via):
        """Tell whether three rounds of a gateway's bad results have the car suspended."""
        self.pass_on()
        for _ in range(3):
            self.job.next_round()
            self.job.report(FAULTY, via, 100.0, agreement=0.0)
            self.job.report(SOUND)
            if self.job.on_nodes.watch.suspended:
                return True
        return False


def gateway(shard):
    return f"{shard}_fleet"


@pytest.fixture
def fleet(bench, monkeypatch):
    monkeypatch.setattr(exclusions, "CORE_SHARE", float("inf"))
    made = Fleet(bench)
    yield made
    made.job.driver.close(made.job.now)


def lose(fleet):
    for _ in range(13):
        fleet.bench.clock.move(seconds=10)
        for shard in (SECOND, THIRD):
            fleet.check_in(shard)
        fleet.watch.poll()


LEAVES = {
    "drained": lambda fleet: fleet.order(f"cells/{FIRST}/drain"),
    "stopped": lambda fleet: fleet.check_in(FIRST, state="drained"),
    "lost": lose,
    "removed": lambda fleet: fleet.remove(FIRST),
    "revoked": lambda fleet: fleet.order(f"nodes/{FIRST}/revoke"),
    "gateway revoked": lambda fleet: fleet.order(f"nodes/{gateway(FIRST)}/revoke"),
}


@pytest.mark.variations
@pytest.mark.parametrize("how", LEAVES)
def test_the_next_shard_can_have_a_car_suspended_once_its_first_one_has_left(fleet, how):
    fleet.join(FIRST, SECOND, THIRD)
    fleet.drives(gateway(FIRST))
    LEAVES[how](fleet)
    assert fleet.is_suspended_by(gateway(SECOND))


@pytest.mark.parametrize("before", [None, gateway(SECOND)])
def test_a_car_is_followed_to_a_shard_that_was_added(fleet, before):
    fleet.join(SECOND)
    fleet.drives(before)
    fleet.join(FIRST)
    assert fleet.is_suspended_by(gateway(FIRST))


def test_a_drain_counts_after_a_restart_of_the_aggregator(fleet):
    fleet.join(FIRST, SECOND)
    fleet.drives(gateway(FIRST))
    fleet.order(f"cells/{FIRST}/drain")
    fleet.pass_on()
    fleet.job.restart()
    assert fleet.is_suspended_by(gateway(SECOND))


def test_a_suspended_car_is_readmitted_through_its_next_shard(fleet):
    fleet.join(FIRST, SECOND)
    assert fleet.is_suspended_by(gateway(FIRST))
    fleet.job.restart()  # This carries out the rollback that came with the suspension.
    assert fleet.job.on_nodes.watch.suspended
    fleet.order(f"cells/{FIRST}/drain")
    for _ in range(3):
        fleet.drives(gateway(SECOND))
    assert not fleet.job.on_nodes.watch.suspended


@pytest.mark.slow
@pytest.mark.parametrize("action", ["revoke", "decommission"])
def test_the_cars_of_an_expelled_gateway_stay_with_their_next_one_over_a_restart(fleet, action):
    fleet.add_gateways("old", "new", "rogue")
    fleet.drives("old")
    fleet.order(f"nodes/old/{action}")
    assert not fleet.is_suspended_by("old")
    fleet.drives("new")
    fleet.job.restart()
    assert not fleet.is_suspended_by("rogue")
    assert fleet.is_suspended_by("new")


def test_a_depot_takes_over_only_from_one_that_was_removed(fleet):
    fleet.add_depots(FIRST, SECOND)
    fleet.drives(gateway(SECOND))
    assert not fleet.is_suspended_by(gateway(FIRST))
    fleet.remove(SECOND)
    assert fleet.is_suspended_by(gateway(FIRST))


@pytest.mark.variations
@pytest.mark.parametrize("rogue", ["roadside", gateway("s9"), f"{SECOND}_other", gateway(THIRD)])
def test_a_drain_gives_other_gateways_and_shards_nothing(fleet, rogue):
    fleet.add_gateways("roadside", gateway("s9"), f"{SECOND}_other")
    fleet.join(FIRST, SECOND, THIRD)
    fleet.drives(gateway(FIRST))
    fleet.order(f"cells/{FIRST}/drain")
    assert not fleet.is_suspended_by(rogue)


def test_a_gateway_gains_nothing_by_taking_the_name_that_a_shard_would_use(fleet):
    fleet.add_gateways(gateway(FIRST))
    fleet.join(FIRST)
    fleet.drives(None)
    assert fleet.listed() == {FIRST: False}
    assert not fleet.is_suspended_by(gateway(FIRST))


def test_a_damaged_file_leaves_the_aggregator_with_the_list_that_it_has(fleet):
    fleet.join(FIRST)
    fleet.drives(None)
    (fleet.job.folder / "gateways.json").write_text("{")
    assert fleet.is_suspended_by(gateway(FIRST))
