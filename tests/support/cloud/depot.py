"""A gateway with its own broker in virtual time, and a fixture that relays heartbeats."""

from __future__ import annotations

from dataclasses import replace

import pytest

from hetertrain_cloud.control.nodes import reported_cell
from hetertrain_cloud.control.nodes.live import LiveFleet
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.cell_status import (
    CellStatus,
    Relayed,
    StatusTaken,
    compressed,
    expanded,
)
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.transport import mqtt
from hetertrain_edge.relay.cell_report import CellReport
from tests.support.builders import SilentLink, make_state


def report_of(gateway, *states, number=1, seconds_ago=0.0, **head):
    """Return a gateway's report with these heartbeats; ``head`` changes its other fields."""
    entries = (Relayed(each.node, number - 1, seconds_ago, True, pack(each)) for each in states)
    (payload,) = compressed(entries)
    usual = {"job": "fleet", "part": 0, "parts": 1}
    return CellStatus(cell=gateway, number=number, payload=payload, **usual | head)


def relay(live, gateway, *states, known=None, **more):
    """Put vehicles behind a gateway with its own broker, as far as they are ``known``."""
    report = report_of(gateway, *states, **more)
    entries = expanded(report.payload)
    live.on_relayed(report, [each for each in entries if known is None or each.node in known])


class Depot:
    """The parts of a gateway that hear and report its cell."""

    def __init__(self, name="depot", job="fleet", tier="t4", first_number=100):
        self.name, self.downlink = name, Downlink(job, name)
        self.uplink = Uplink(make_state(name, role="edge", job=job), TIERS[tier])
        self.uplink.is_connected = True
        self.north = SilentLink()
        self.report = CellReport(self.uplink, self.downlink, self.north, first_number)

    def hear(self, state, now, *, frame=None, is_retained=False):
        state = replace(state, cell=self.name, job=self.downlink.job)
        topic, frame = topics.state(state.node, state.job, self.name), frame or pack(state)
        self.report.handle_south(mqtt.Received(topic, frame, is_retained=is_retained), now)
        self.downlink.received(topic, frame, now)

    def told(self, now):
        """Return the parts of the report that is due, if any."""
        self.north.sent.clear()
        self.report.tick(now)
        return [unpack(each.frame) for each in self.north.sent]

    def reconnect(self, now):
        """Return the parts of the report that a new connection brings."""
        self.uplink.is_connected = False
        self.told(now)
        self.uplink.is_connected = True
        return self.told(now)

    def acknowledge(self, number, **more):
        frame = pack(StatusTaken(number=number, **more))
        assert self.report.handle_north(mqtt.Received(topics.inbox(self.name), frame), 0.0)

    def deliver(self, live, *, is_acknowledged=True):
        """Connect, and give a report to the control plane."""
        live.see(self.uplink.state)
        for part in self.reconnect(live.clock()):
            live.on_relayed(part, expanded(part.payload))
        if is_acknowledged:
            self.acknowledge(live.pop_reports()[self.name])


@pytest.fixture(params=["direct", "gateway"])
def route(request, monkeypatch):
    """Run a test twice. The second time, a gateway relays each vehicle of the cloud's cell."""
    see, depots = LiveFleet.see, {}

    def see_relayed(live, state, *more, **named):
        if state.role != "vehicle" or state.cell != topics.CLOUD_CELL:
            return see(live, state, *more, **named)
        depot = depots.setdefault((live, state.node), Depot(f"gateway-of-{state.node}"))
        depot.downlink.job = state.job
        depot.hear(state, live.clock())
        return depot.deliver(live)

    if request.param == "gateway":
        monkeypatch.setattr(reported_cell, "REPORT_SECONDS_MIN", 0)
        monkeypatch.setattr(LiveFleet, "see", see_relayed)
    return request.param
