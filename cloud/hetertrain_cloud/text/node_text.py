"""Describes vehicles and gateways."""

import re
from typing import TYPE_CHECKING

from hetertrain_cloud.text.description import State, Tone
from hetertrain_cloud.text.labels import label
from hetertrain_core.base.text import many, size

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.fleet import GatewayShown
    from hetertrain_cloud.schemas.nodes import NodeShown

_ENROLMENT_TONES: dict[str, Tone] = {"active": "good", "pending": "warning", "revoked": "bad"}
_DOING_TONES: dict[str, Tone] = {
    "training": "good",
    "collecting": "good",
    "flushing": "good",
    "standby": "quiet",
    "not_eligible": "warning",
    "resting": "quiet",
    "no_job": "warning",
    "link_closed": "warning",
    "train_failed": "bad",
    "needs_upgrade": "bad",
    "offline": "away",
}
_GIVE_CAUSES = ("not_eligible", "link_closed")
"""With these activities, ``waiting_for`` is a rule or a budget."""
_CLAUSE = re.compile(r"[^,:;]*\b(is|cannot|has)\b")
"""A ``waiting_for`` that begins like this is a statement, such as "the inbox is full"."""
_USUAL = "updates, "
"""A gateway at work always waits for the next updates."""


def doing_tone(doing: str) -> Tone:
    """Return how good it is what a node does."""
    return _DOING_TONES.get(doing, "busy")


def activity(doing: str) -> str:
    """Write what a node does. A gateway that also trains adds a sentence to its code."""
    code, separator, own_work = doing.partition("; ")
    return label(code) + separator + own_work


def enrolment(node: NodeShown | GatewayShown) -> State:
    """Return the state of a node's enrolment."""
    return State(node.state, _ENROLMENT_TONES.get(node.state, "quiet"))


def state(node: NodeShown) -> State:
    """Say what a node does now, or why it does not take part."""
    if node.state != "active":
        return enrolment(node)
    doing, live = node.doing, node.live
    tone, note = doing_tone(doing), ""
    if live and doing == "no_job" and live.refused_jobs:
        note = "; ".join(f"declined {job}: {why}" for job, why in live.refused_jobs.items())
    elif live and doing in _GIVE_CAUSES:
        note = live.waiting_for
    elif live and tone not in ("good", "away"):
        note = _waiting(live.waiting_for)
    return State(label(doing), tone, note)


def gateway_state(gateway: GatewayShown) -> State:
    """Say what a gateway does now, and what holds it up."""
    if gateway.state != "active":
        return enrolment(gateway)
    if gateway.is_dormant:
        return State(label("standby"), "quiet", "its depot starts it when the job needs it")
    if not gateway.is_online:
        return State("offline", "away" if gateway.is_in_depot else "bad")
    doing, _, own_work = (gateway.doing or "").partition("; ")
    waits = gateway.waiting_for or ""
    notes = own_work, "" if waits.startswith(_USUAL) else _waiting(waits)
    return State(label(doing), doing_tone(doing), "; ".join(filter(None, notes)))


def _waiting(text: str) -> str:
    return text if not text or _CLAUSE.match(text) else f"waiting for {text}"


def version(node: NodeShown) -> int | None:
    """Return the version that a node holds; None: it has none yet, or was never heard."""
    return node.live.version if node.live and node.live.version >= 0 else None


def gateway_version(gateway: GatewayShown) -> str | None:
    """Say which version a gateway serves; None: it was never heard."""
    number, local = gateway.version, gateway.local
    if number is None:
        return None
    own = f", and {many(local, 'model')} of its own" if local else ""
    return ("none yet" if number < 0 else f"{number:,}") + own


def backlog(updates: int | None, num_bytes: int | None) -> str:
    """Say what a node or a shard still has to deliver."""
    return f"{many(updates, 'update')}, {size(num_bytes or 0)}" if updates else "empty"


def gateway_backlog(gateway: GatewayShown) -> str | None:
    """Say what a gateway still has to deliver; None: it was never heard."""
    if gateway.job is None:
        return None
    return (
        backlog(gateway.backlog_updates, gateway.backlog_bytes) if gateway.is_online else "unknown"
    )
