"""The relay of renewals keeps its bounds, and survives a bad disk, vehicle or cloud."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

from hetertrain_core.base.logging import silent_logger
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.renewal import RenewalAnswer, RenewalRequest
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.transport import mqtt
from hetertrain_edge.relay import cell_renewals
from hetertrain_edge.relay.cell_renewals import Renewals

DAY = 86_400.0


class Gateway:
    def __init__(self, folder: Path) -> None:
        self.north, self.south = [], []
        links = (SimpleNamespace(publish=each.extend) for each in (self.north, self.south))
        self.relay = Renewals(folder, "depot", *links, lambda do, _now: do(), silent_logger())
        self.relay.recover(0.0)

    def ask(self, node: str, now: float = 0.0, sender: str = "") -> list[str]:
        """Return the certificates that a vehicle's request gets at once."""
        self.south.clear()
        frame = pack(RenewalRequest(node=node, request=f"at {now}"))
        assert self.relay.handle_south(mqtt.Received(topics.log(sender or node), frame), now)
        return [unpack(each.frame).certificate for each in self.south]

    def answer(self, node: str, certificate: str, now: float = 0.0) -> None:
        frame = pack(RenewalAnswer(node=node, certificate=certificate))
        assert self.relay.handle_north(mqtt.Received(topics.inbox("depot"), frame), now)

    def forwarded(self, start: float, end: float) -> list[str]:
        """Connect, and return the vehicles whose requests go to the cloud in this time."""
        self.north.clear()
        assert not self.relay.handle_north(mqtt.Connected(), start)
        while (now := max(start, self.relay.wakes_at)) < end:
            self.relay.tick(now)
        return [unpack(each.frame).node for each in self.north]


def test_a_vehicle_asks_only_in_its_own_name_and_gets_only_what_it_has_asked_for(tmp_path):
    gateway = Gateway(tmp_path)
    gateway.ask("other", sender="bus")
    gateway.answer("bus", "unasked")
    damaged = pack(RenewalRequest(node="bus", request="text"))[:-1]
    assert gateway.relay.handle_south(mqtt.Received(topics.log("bus"), damaged), 0.0)
    assert (gateway.forwarded(0, DAY), list(tmp_path.iterdir())) == ([], [])
    assert gateway.ask("bus") == []


def test_a_wrong_answer_is_replaced_because_the_next_request_is_forwarded_too(tmp_path):
    gateway = Gateway(tmp_path)
    gateway.ask("bus")
    gateway.answer("bus", "wrong")
    assert (gateway.ask("bus", DAY), gateway.forwarded(DAY, DAY + 1)) == (["wrong"], ["bus"])
    gateway.answer("bus", "right", DAY)
    assert Gateway(tmp_path).ask("bus") == ["right"]


def test_a_vehicle_that_asks_all_the_time_costs_the_uplink_little(tmp_path):
    gateway = Gateway(tmp_path)
    gateway.relay.handle_north(mqtt.Connected(), 0.0)
    for now in range(3600):
        gateway.ask("bus", now)
        gateway.relay.tick(now)
        gateway.answer("bus", "the same", now)
    assert len(gateway.north) == 6


def test_a_cloud_that_never_answers_is_asked_ever_less_often_and_not_while_offline(tmp_path):
    gateway = Gateway(tmp_path)
    gateway.ask("bus")
    gateway.relay.tick(1.0)
    assert not gateway.north
    assert 120 < len(gateway.forwarded(2, 30 * DAY)) < 135


def test_many_requests_are_paced_and_the_oldest_are_forgotten(tmp_path, monkeypatch):
    monkeypatch.setattr(cell_renewals, "VEHICLES_MAX", 40)
    names = [f"bus.{number}" for number in range(50)]
    gateway = Gateway(tmp_path)
    for name in names:
        gateway.ask(name)
    assert len(gateway.forwarded(0, 1)) == cell_renewals.SENT_AT_ONCE
    assert sorted(Gateway(tmp_path).forwarded(0, 10)) == sorted(names[10:])


def test_a_damaged_file_or_a_failing_disk_stops_no_renewal(tmp_path):
    Gateway(tmp_path).ask("bus")
    (tmp_path / "renewals/requests" / "bus").write_bytes(b"worn")
    (tmp_path / "renewals/answers").touch()  # No folder can be made in its place.
    gateway = Gateway(tmp_path)
    assert gateway.forwarded(0, 1) == []
    gateway.ask("bus", 1)
    assert gateway.forwarded(1, 2) == ["bus"]
    gateway.answer("bus", "new", 2)
    assert gateway.ask("bus", 3) == ["new"]
