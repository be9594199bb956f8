"""What the product needs of a broker or benefits from, and what follows where it is lacking."""

from dataclasses import dataclass
from enum import StrEnum


class PropertyOutcome(StrEnum):
    """What a check found out about a property."""

    PRESENT = "present"
    LACKING = "lacking"
    UNTESTED = "untested"


@dataclass(frozen=True, slots=True)
class Property:
    """One thing that a broker may do."""

    is_needed: bool
    """False: a fleet trains without it."""
    if_lacking: str


@dataclass(frozen=True, slots=True)
class PropertyResult:
    """The outcome for one property, and the evidence."""

    outcome: PropertyOutcome
    found: str


PROPERTIES = {
    "mqtt5": Property(True, "nothing can connect"),
    "qos1": Property(True, "deliveries to the broker are never confirmed; transfers stall"),
    "wildcards": Property(
        True, "aggregators, gateways and the control plane receive nothing from nodes"
    ),
    "large_frames": Property(
        True, "models, updates or assignments are lost; raise the limit to 256 KiB, and announce it"
    ),
    "dots": Property(
        True, "messages are lost for names with a dot, including a gateway's NAME.own"
    ),
    "retained": Property(
        True, "a vehicle that was off misses its assignments, job states and releases"
    ),
    "takeover": Property(
        True, "a process that was paused and replaced keeps running beside its successor"
    ),
    "takeover_reason": Property(
        False, "a replaced node does not exit: it and its successor keep evicting each other"
    ),
    "wills": Property(
        False, "a node that loses power counts as online until its heartbeat is overdue"
    ),
    "retained_wildcards": Property(
        False, "after a restart, the cloud learns of each node only with its next heartbeat"
    ),
    "tls": Property(False, "the network can read credentials, models and updates"),
    "no_anonymous": Property(False, "anybody who reaches the broker can join it"),
    "access_rules": Property(False, "a node can publish on the topics of other nodes"),
    "publish_refusal": Property(
        False,
        "a missing permission causes reconnects until the client has found and suspended the topic",
    ),
    "subscribe_refusal": Property(
        False, "a missing permission causes a reconnect each time that the client asks again"
    ),
    "retained_deletion": Property(False, "this check leaves a retained message behind"),
}
"""By their names in ``--json``, which are part of the interface."""

LOAD_PROPERTIES = {
    "send_rate": Property(True, "versions, acknowledgements and releases are late or lost"),
    "receive_rate": Property(True, "updates are late or lost, and vehicles count as offline"),
    "queue": Property(
        True,
        "a busy receiver loses messages; raise the broker's queue limits"
        " (Mosquitto: max_queued_messages, max_queued_bytes)",
    ),
}
"""Tested and reported only if the user describes a fleet."""
ALL_PROPERTIES = PROPERTIES | LOAD_PROPERTIES

RATE_REMEDIES = (
    "Raise the broker's limits for one connection, or run Mosquitto (hetertrain cloud --broker"
    " managed).",
    "Send fewer updates: set the job option pace_seconds, together with pacing = adaptive.",
    "Move vehicles to shards, which have their own brokers (hetertrain shard --forward encoded).",
    "Send fewer bytes: train fewer parameters, or run vehicles with --tier t1 --limit-link.",
)


def missing(results: dict[str, PropertyResult]) -> list[str]:
    """Return the needed properties that are not known to be present."""
    needed = (name for name in results if ALL_PROPERTIES[name].is_needed)
    return [name for name in needed if results[name].outcome is not PropertyOutcome.PRESENT]
