"""The one rule by which evaluations and releases choose a vehicle's usual route."""

import pytest

from hetertrain_cloud.decisions.usual_route import DIRECT, ROUTE_SECONDS, KnownGateways
from hetertrain_cloud.evaluation.routes import Routes, route_of
from hetertrain_core.protocol.exchanges.shards import CellAddress, CellList, rank_key

FIRST, SECOND = sorted(("s1", "s2"), key=lambda shard: rank_key(shard, "car"))


def listing(*names):
    return CellList(number=1, cells=tuple(CellAddress(name=n, host="h", port=1) for n in names))


GATEWAYS = KnownGateways(
    listed=listing(FIRST, SECOND),
    shards={"first": FIRST, "second": SECOND, "depot_fleet": "depot"},
    expelled=frozenset({"stolen"}),
)


@pytest.mark.parametrize(
    ("sender", "usual", "speaks"),
    [
        (DIRECT, "roadside", True),
        ("roadside", None, True),
        ("roadside", "roadside", True),
        ("roadside", "stolen", True),
        ("first", DIRECT, True),
        ("second", SECOND, True),
        ("depot_fleet", "depot", True),
        ("roadside", DIRECT, False),
        ("second", FIRST, False),
        ("depot_fleet", "roadside", False),
        ("stolen", None, False),
        ("stolen", "stolen", False),
        (FIRST, SECOND, False),  # A gateway has the name of a shard that a stale list still has.
    ],
)
def test_who_speaks_for_a_vehicle_at_once(sender, usual, speaks):
    assert GATEWAYS.speaks_for("car", sender, usual) is speaks


def test_another_gateway_takes_over_after_a_week_and_no_sooner():
    assert not GATEWAYS.speaks_for("car", "roadside", DIRECT, ROUTE_SECONDS)
    assert GATEWAYS.speaks_for("car", "roadside", DIRECT, ROUTE_SECONDS + 1)


def test_a_depot_that_is_named_like_a_stored_route_does_not_get_its_vehicles():
    routes, stored = Routes(), route_of("roadside", "car")
    routes.follow(KnownGateways(shards={"depot_fleet": stored}))
    routes.hear("car", stored, 0.0)
    routes.hear("car", route_of("depot_fleet", "car"), 1.0)
    assert routes.is_usual("car", stored)


def test_a_shard_takes_over_a_limited_number_of_vehicles(monkeypatch):
    monkeypatch.setattr("hetertrain_cloud.evaluation.routes.CELL_NODES_MAX", 2)
    routes, shard = Routes(), route_of("first", "")
    routes.follow(KnownGateways(listed=listing(FIRST), shards={"first": FIRST}))
    for route in (DIRECT, shard):
        for car in "abc":
            routes.hear(car, route, 0.0)
    assert [routes.is_usual(car, shard) for car in "abc"] == [True, True, False]
