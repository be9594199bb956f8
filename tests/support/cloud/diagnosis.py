"""Cases for the diagnosis of a node."""

from __future__ import annotations

import datetime
from typing import Any

from hetertrain_cloud.control.db.tables import Job, Node
from hetertrain_cloud.control.findings.diagnosis import NodeCase
from hetertrain_cloud.control.nodes.live import LiveFleet
from hetertrain_core.protocol.messages import NodeState
from tests.support.builders import make_state, make_status
from tests.support.cloud.depot import relay

NOW = datetime.datetime(2026, 1, 10, 12, tzinfo=datetime.UTC)
CHARGING = "Vehicle.Powertrain.TractionBattery.Charging.IsCharging == true"
RULES = {
    "train_when": [f"Vehicle.Speed  <  1 or {CHARGING}", CHARGING],
    "send_when": ["network in wifi, ethernet"],
}
TRAINS: dict[str, Any] = {
    "version": 12,
    "doing": "training",
    "waiting_for": "trains on version 12",
}


def job(name: str = "fleet", labels: dict[str, str] | None = None, **columns: Any) -> Job:
    wanted = {"region": "north"} if labels is None else labels
    usual = {"wanted": "running", "state": "running", "reason": ""}
    return Job(name=name, specification=RULES | {"eligible_labels": wanted}, **usual | columns)


def case(
    said: NodeState | None = None,
    *,
    jobs: tuple[Job, ...] | None = None,
    seconds_ago: float = 2.0,
    via: str = "",
    is_mute: bool = False,
    broker_error: str = "",
    access_error: str = "",
    **node: Any,
) -> NodeCase:
    """Return what is known of a node that said this; ``is_mute``: the aggregator said nothing."""
    seconds = 1000.0
    live = LiveFleet(lambda: seconds)
    if via:
        live.see(make_state(via, role="edge"))
        relay(live, via, make_state("car-1", doing="training"))
    elif said is not None:
        live.see(said)
    seconds += seconds_ago
    if not is_mute:
        live.on_status(make_status(version=14, open_updates=0))
    live.broker_error = broker_error
    usual = {
        "name": "car-1",
        "role": "vehicle",
        "state": "active",
        "labels": {"region": "north"},
        "expires_at": NOW + datetime.timedelta(days=20),
        "seen_at": NOW,
    }
    return NodeCase(
        Node(**usual | node), (job(),) if jobs is None else jobs, live, NOW, access_error
    )


def says(doing: str, waiting_for: str = "", **more: Any) -> NodeCase:
    """Return what is known of a vehicle that says this, and is well otherwise."""
    said = TRAINS | {"doing": doing, "waiting_for": waiting_for} | more
    return case(make_state("car-1", **said))
