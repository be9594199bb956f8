"""Which of a data centre's cells a vehicle uses, in virtual time."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest

from hetertrain_cloud.control.access.pki.authority import Authority, write_own
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.identity.security import Signer, utc_now
from hetertrain_core.identity.signing import signed
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.shards import (
    CellAddress,
    CellList,
    CellPresence,
    gateway_name,
    ranked,
)
from hetertrain_core.protocol.frames import pack
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.link_error import revoked
from hetertrain_vehicle.link.listed_shards import FILE, ListedShards
from hetertrain_vehicle.link.roaming import Roaming
from hetertrain_vehicle.settings import VehicleSettings

SERVING = CellPresence(is_serving=True)


def listing(count: int, number: int = 1, epoch: int = 0, spread: float = 5.0) -> CellList:
    cells = (CellAddress(name=f"c{i}", host=f"h{i}", port=1, epoch=epoch) for i in range(count))
    return CellList(number=number, cells=tuple(cells), spread_seconds=spread)


@dataclass
class Car:
    """A vehicle among brokers. ``says``: each cell's presence, None if its broker is gone."""

    cells: CellList
    node: str = "car"
    is_working: bool = True
    says: dict[str, CellPresence | None] = field(default_factory=dict)
    has_link: bool = True
    airtime: float | None = None
    now: float = 0.0

    def __post_init__(self) -> None:
        self.roaming = Roaming(self.node, "none", self.cells, 15.0)
        self.ranks = [cell.name for cell in ranked(self.cells, self.node)]
        self.path = [self.roaming.cell]
        self._heard: CellPresence | None = None

    def run(self, seconds: int) -> str:
        for _ in range(seconds):
            self.now += 1
            self._hear(self.says.get(self.roaming.cell, SERVING) if self.has_link else None)
            given = {"is_working": self.is_working, "airtime_seconds": self.airtime}
            self.roaming.look(self.now, is_open=True, **given)
            if self.roaming.cell != self.path[-1]:
                self.path.append(self.roaming.cell)
                self._heard = None
        return self.roaming.cell

    def _hear(self, presence: CellPresence | None) -> None:
        if presence is None:
            self.roaming.disconnected()
        elif presence != self._heard:
            if self._heard is None:
                self.roaming.connected(self.now)
            if self.roaming.address is not None:
                self.roaming.take_presence(presence, self.now, is_working=self.is_working)
        self._heard = presence


def test_cells_share_a_fleet_evenly_and_another_one_takes_only_its_share() -> None:
    cars = [f"car-{i}" for i in range(2000)]
    four, five = ([ranked(listing(n), car)[0].name for car in cars] for n in (4, 5))
    assert all(320 < count < 480 for count in Counter(five).values())
    assert {new for old, new in zip(four, five, strict=True) if old != new} == {"c4"}


def test_a_gateways_name_fits_a_topic_and_tells_jobs_apart() -> None:
    names = {gateway_name("c" * 60, job) for job in ("first", "second", "none")}
    assert len(names) == 3
    assert all(map(topics.is_name, names))


@pytest.mark.parametrize("fault", [None, CellPresence()], ids=["broker", "gateway"])
def test_a_lost_cell_is_left_and_tried_again_only_once_it_serves_anew(fault) -> None:
    car = Car(listing(4))
    first, second = car.ranks[:2]
    car.run(60)
    car.says[first] = fault
    assert car.run(14) == first
    assert car.run(3) == second
    del car.says[first]
    car.roaming.take_list(listing(4, number=2), car.now)
    assert car.run(10_000) == second
    car.roaming.take_list(listing(4, number=3, epoch=1), car.now)
    car.run(6)
    assert car.path == [first, second, first]


def test_a_gateway_that_is_present_and_ignores_an_update_is_left() -> None:
    car = Car(listing(2), airtime=10.0)
    for _ in range(5):
        car.run(140)
        car.roaming.heard()
    assert car.path == car.ranks[:1]
    assert car.run(155) == car.ranks[1]


def test_an_outdated_list_leads_to_the_cloud_and_cells_are_retried_ever_more_seldom() -> None:
    car = Car(listing(9), says={f"c{i}": None for i in range(9)})
    assert car.run(50) == "cloud"
    assert car.path == [*car.ranks[:3], "cloud"]
    car.run(4 * 3600)
    assert 3 < car.path.count("cloud") < 13
    car.says.clear()
    assert car.run(3700) == car.ranks[0]


@pytest.mark.parametrize("seconds", [70, 190, 215, 1000, 1111])
def test_after_a_tunnel_a_vehicle_is_in_its_favourite_cell(seconds: int) -> None:
    car = Car(listing(4))
    car.run(10)
    car.has_link = False
    car.run(seconds)
    car.has_link = True
    assert car.run(5) == car.ranks[0]


@pytest.mark.parametrize("cells_refuse", [True, False])
def test_a_vehicle_that_is_refused_everywhere_stops_moving_so_that_it_backs_off(
    tmp_path: Path, cells_refuse: bool
) -> None:
    settings = VehicleSettings(node="car", state_directory=tmp_path)
    settings.directory.mkdir()
    (settings.directory / FILE.name).write_bytes(pack(listing(4)))
    listed = ListedShards(settings, lambda do: do(), silent_logger())
    uplink, first, num_moves = Uplink(settings.state(), TIERS["t2"]), listed.roaming.cell, 0
    for now in range(2400):
        is_refused = cells_refuse or listed.roaming.address is None
        listed.take(mqtt.Disconnected("", error=revoked() if is_refused else None), uplink, now)
        listed.wanted(uplink, now, is_open=True, rests=False)
        num_moves += listed.take_move()
    assert num_moves == 3 if cells_refuse else num_moves > 30
    listed.take(mqtt.Connected(), uplink, 2400)
    assert listed.wanted(uplink, 2400, is_open=True, rests=False) == first


def test_workers_leave_a_draining_cell_at_once_and_the_others_spread_out() -> None:
    def seconds_to_leave(node: str, *, is_working: bool) -> int:
        car = Car(listing(2), node, is_working)
        car.run(10)
        car.says[car.ranks[0]] = CellPresence(is_draining=True, spread_seconds=20.0)
        return next(n for n in range(1, 99) if car.run(1) == car.ranks[1])

    assert {seconds_to_leave(f"car-{i}", is_working=True) for i in range(9)} == {1}
    resting = {seconds_to_leave(f"car-{i}", is_working=False) for i in range(99)}
    assert len(resting) > 15
    assert max(resting) <= 21


def test_in_a_cell_the_list_is_fetched_only_when_it_is_new() -> None:
    car = Car(listing(1))
    car.run(60)
    assert topics.CELLS not in car.roaming.subscriptions
    car.says["c0"] = replace(SERVING, list_number=2, spread_seconds=5.0)
    car.run(7)
    assert topics.CELLS in car.roaming.subscriptions
    car.roaming.take_list(listing(1, number=2, epoch=2), car.now)
    car.run(9)
    assert topics.CELLS not in car.roaming.subscriptions
    assert car.path == ["c0"]


def test_only_a_newer_list_that_the_control_plane_signed_is_kept(tmp_path: Path) -> None:
    write_own(Authority(tmp_path, utc_now()), tmp_path, utc_now())
    authority = str(tmp_path / "authority.crt")
    settings = VehicleSettings(node="car", state_directory=tmp_path, authority_file=authority)
    uplink = Uplink(settings.state(), TIERS["t2"], check=settings.verifier())

    def after(cells: CellList, signer: str | None) -> int:
        """Return how many cells the vehicle knows at its next start."""
        sign = signer and Signer(tmp_path / f"{signer}.key", tmp_path / f"{signer}.crt").sign
        received = mqtt.Received(topics.CELLS, pack(signed(cells, "", "", sign)))
        assert ListedShards(settings, lambda do: do(), silent_logger()).take(received, uplink, 0.0)
        return len(ListedShards(settings, lambda do: do(), silent_logger()).roaming.cells.cells)

    assert after(listing(1, number=5), None) == 0
    assert after(listing(1, number=5), "aggregator") == 0
    assert after(listing(1, number=5), "control") == 1
    assert after(listing(2, number=4), "control") == 1
    assert after(listing(3, number=6), "control") == 3


@pytest.mark.parametrize(
    "own",
    [
        {"cell": "cloud"},
        {"cells": {"a": "b:1"}},
        {"broker_websocket_path": "/mqtt"},
        {"authority_file": None},
    ],
)
def test_the_owners_settings_win_over_the_list(own: dict) -> None:
    enrolled = {"node": "car", "authority_file": "a", "tls_certificate_file": "b"}
    assert VehicleSettings(**enrolled).follows_shard_list
    assert not VehicleSettings(**enrolled | own).follows_shard_list
