"""Which members of a labelled job each broker lists."""

from dataclasses import replace

import pytest

from hetertrain_cloud.control.broker import rosters
from hetertrain_cloud.control.broker.acl import FleetRights, reload_seconds, shard_acl
from hetertrain_cloud.control.broker.rosters import Rosters, Whereabouts, at_cloud
from hetertrain_core.protocol.exchanges.shards import CellAddress, CellList, ranked

SHARDS = frozenset(f"s{number}" for number in range(10))
WHERE = Whereabouts(shards=SHARDS)


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(rosters, "MEMBERS_MAX", 120)
    monkeypatch.setattr(rosters, "UNLISTED_MEMBERS_MAX", 10)


def fleet_of(count):
    return FleetRights(labelled_jobs=("j",), members={f"car-{n}": ("j",) for n in range(count)})


def listed(fleet, where, shard):
    return set(Rosters().at_shard(fleet, where, shard, [shard]).members)


def rank(shard, node):
    cells = tuple(CellAddress(name=name, host="h", port=1) for name in SHARDS)
    return [cell.name for cell in ranked(CellList(number=1, cells=cells), node)].index(shard)


def test_a_small_fleet_is_listed_everywhere_and_any_fleet_at_its_only_broker():
    small, large = fleet_of(10), fleet_of(500)
    assert listed(small, WHERE, "depot") == listed(small, WHERE, "s0") == set(small.members)
    assert at_cloud(fleet_of(120), WHERE) == fleet_of(120)
    assert at_cloud(large, Whereabouts()) == large


def test_a_shard_lists_those_that_rank_it_best_and_all_of_its_favourites():
    fleet, huge = fleet_of(500), fleet_of(2000)
    names = listed(fleet, WHERE, "s0")
    assert len(names) == 120
    assert {name for name in fleet.members if rank("s0", name) < 2} <= names
    assert {rank("s0", name) for name in names} == {0, 1, 2}
    assert listed(huge, WHERE, "s0") == {name for name in huge.members if not rank("s0", name)}


@pytest.mark.parametrize("broker", ["s0", "depot", "cloud"])
def test_guests_are_listed_but_only_if_they_are_members(broker):
    fleet = fleet_of(2000)
    guest = next(name for name in fleet.members if rank("s0", name) == 9)
    guests = {broker: frozenset((guest, "outsider"))}
    where = replace(WHERE, guests=guests)

    def names(where):
        is_cloud = broker == "cloud"
        return set(at_cloud(fleet, where).members) if is_cloud else listed(fleet, where, broker)

    assert names(where) - names(WHERE) == {guest}


def test_rosters_follow_shards_that_start_and_leave_as_if_they_were_computed_anew():
    kept = Rosters()
    changes = [SHARDS, SHARDS - {"s1"}, SHARDS | {"new"}, frozenset(), frozenset({"s0"}), SHARDS]
    for number, shards in enumerate(changes):
        fleet, where = fleet_of(300 + number), Whereabouts(shards=shards)
        assert set(kept.at_shard(fleet, where, "s0", []).members) == listed(fleet, where, "s0")


def test_a_depots_rights_ignore_the_rest_of_the_fleet_but_no_revocation():
    where = replace(WHERE, guests={"depot": frozenset(("car-1",))})
    kept = Rosters()
    before = kept.at_shard(fleet_of(50), where, "depot", ["depot"])
    grown = replace(fleet_of(500), gateways={"other": ("j",)})
    moved = replace(where, shards=SHARDS - {"s0"})
    assert kept.at_shard(grown, moved, "depot", ["depot"]).digest == before.digest

    after = kept.at_shard(replace(grown, locked_out=frozenset(("far",))), moved, "depot", ["depot"])
    assert after.urgent_digest != before.urgent_digest
    assert "user far\ntopic deny #" in shard_acl(after, ["depot"])


def test_the_estimate_of_a_reload_matches_what_was_measured():
    assert reload_seconds(shard_acl(fleet_of(20_000), ())) == pytest.approx(29, rel=0.1)
