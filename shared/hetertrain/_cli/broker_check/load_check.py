"""Tests with bounded bursts whether a broker carries the rates of a fleet's busiest connections.

A refusal, a loss or a closed connection counts against the broker at once. A delay can also come
from this machine or its network. So it counts only if the round trip does not explain it, and the
same load is clearly faster when it is spread over several connections.
"""

import secrets
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from dataclasses import dataclass
from math import ceil, inf

from hetertrain._cli.broker_check.broker_properties import PropertyOutcome, PropertyResult
from hetertrain._cli.broker_check.burst import BACKLOG_SECONDS, Burst, BurstRecord, Load
from hetertrain._cli.broker_check.demand import FleetLoad, Rate, demands, size_text
from hetertrain._cli.broker_check.stepwise_client import StepwiseClient
from hetertrain_core.base.errors import LinkError
from hetertrain_core.protocol import topics
from hetertrain_core.transport import mqtt

RATE_MAX = Rate(2000, 25e6)
"""No burst is faster, whatever the fleet needs."""
PEERS = 8
"""The most connections at one end of a burst."""
SPREAD_GAIN = 2.0
"""If several connections carry this multiple of what one did, the limit applies per connection."""
WINDOW_MESSAGES_MIN, WINDOW_BYTES_MIN = 8, 1 << 17
"""With this much in flight, a window of MQTT or TCP may have set the rate."""
NUM_PINGS = 3
DRAIN_SECONDS = 5.0
"""How long a burst may outlast its schedule, besides ``DRAIN_ROUND_TRIPS``."""
DRAIN_ROUND_TRIPS = 6
OTHER_MESSAGES_MAX = 300
"""A bound on the messages outside the bursts: pings, markers, and the trials of features."""


@dataclass(frozen=True, slots=True)
class BurstTest:
    """The burst that tests one property."""

    load: Load
    needed: Rate
    num_senders: int = 1
    num_receivers: int = 1
    pauses: bool = False
    """The receiver reads nothing until the broker has taken the whole load."""

    @property
    def runs_max(self) -> int:
        """How often the load is sent at most: a burst that falls behind is repeated once."""
        return 1 if self.pauses else 2


@dataclass(frozen=True, slots=True)
class Path:
    """What is known of the way to the broker before a burst."""

    round_trip_seconds: float
    window: int
    """How many unacknowledged messages a sender may have."""


def plan(
    fleet: FleetLoad, seconds: float, packet_bytes_max: int | None = None
) -> dict[str, BurstTest]:
    """Return the trials for a fleet, by the names of ``LOAD_PROPERTIES``.

    Args:
        fleet: the fleet whose busiest connections are imitated.
        seconds: how long each rate is kept up.
        packet_bytes_max: the broker's Maximum Packet Size, if it is known.
    """
    needs = demands(fleet, packet_bytes_max).values()
    sends, receives = _peak(each.sends for each in needs), _peak(each.receives for each in needs)
    # The far end has enough connections that none exceeds what the other trial asks of one.
    senders = min(ceil(_ratio(receives, sends)), PEERS)
    receivers = min(ceil(_ratio(sends, receives)), PEERS)
    return {
        "send_rate": BurstTest(_load(sends, seconds), sends, num_receivers=receivers),
        "receive_rate": BurstTest(_load(receives, seconds), receives, senders),
        "queue": BurstTest(_load(receives, BACKLOG_SECONDS), receives, senders, pauses=True),
    }


def cost(trials: dict[str, BurstTest]) -> tuple[int, int]:
    """Return the most messages and payload bytes that the bursts of these trials publish."""
    loads = [trial.load for trial in trials.values() for _ in range(trial.runs_max)]
    return sum(load.count for load in loads), sum(load.num_bytes for load in loads)


def _peak(rates: Iterable[Rate]) -> Rate:
    messages, sizes = zip(*((rate.messages, rate.bytes) for rate in rates), strict=True)
    return Rate(max(messages), max(sizes))


def _ratio(rate: Rate, other: Rate) -> float:
    return max(rate.messages / other.messages, rate.bytes / other.bytes)


def _load(rate: Rate, seconds: float) -> Load:
    count = ceil(seconds * rate.messages / max(1.0, _ratio(rate, RATE_MAX)))
    return Load(count, ceil(rate.bytes / rate.messages), seconds)


class LoadCheck:
    """Runs trials on connections and topics of their own."""

    def __init__(self, client: Callable[..., StepwiseClient], user: str, ends_at: float) -> None:
        """``client(*filters)`` makes a client. No burst outlasts the monotonic time ``ends_at``."""
        self._client, self._user, self._ends_at = client, user, ends_at

    def run(self, trial: BurstTest) -> PropertyResult:
        """Send a trial's burst, and judge the broker by it."""
        try:
            path = self._measure_path()
            record = self._burst(trial, path, trial.num_senders, trial.num_receivers)
            return judge(trial, path, record, lambda: self._burst(trial, path, PEERS, PEERS))
        except LinkError as error:
            advice = f"a burst needs up to {2 * PEERS} connections with this credential"
            if error.layer == "acl":
                advice = f"a burst must publish on and subscribe to {topics.burst(self._user)}"
            return PropertyResult(PropertyOutcome.UNTESTED, f"{error.reason}; {advice}")

    def _new_topic(self) -> str:
        return topics.burst(self._user, secrets.token_hex(8))

    def _measure_path(self) -> Path:
        topic, seconds = self._new_topic(), inf
        with self._client(topic) as client:
            try:
                for _ in range(NUM_PINGS):
                    began_at = time.monotonic()
                    client.send(topic, b"ping")
                    seconds = min(seconds, time.monotonic() - began_at)
            except LinkError as error:  # Some brokers refuse by closing the connection.
                raise LinkError("acl", error.reason, "") from error
            if client.hear(b"ping") is None:
                raise LinkError("acl", "acknowledged, but not delivered", "")
            return Path(seconds, client.connection.window)

    def _burst(
        self, trial: BurstTest, path: Path, num_senders: int, num_receivers: int
    ) -> BurstRecord:
        with ExitStack() as stack:
            heard = [self._new_topic() for _ in range(num_receivers)]
            receivers = {topic: stack.enter_context(self._client(topic)) for topic in heard}
            senders = [stack.enter_context(self._client()) for _ in range(num_senders)]
            for topic, receiver in receivers.items():
                # Some brokers deliver nothing for a moment after their SUBACK.
                receiver.send(topic, b"ping")
                if receiver.hear(b"ping") is None:
                    raise LinkError("tcp", "a new subscription received nothing", "")
            drain = DRAIN_SECONDS + DRAIN_ROUND_TRIPS * path.round_trip_seconds
            seconds = min(trial.load.seconds + drain, self._ends_at - time.monotonic())
            burst = Burst(trial.load, senders, receivers)
            return burst.run(seconds, path.round_trip_seconds, pauses=trial.pauses)


def judge(
    trial: BurstTest, path: Path, record: BurstRecord, spread: Callable[[], BurstRecord]
) -> PropertyResult:
    """Return what a burst shows; ``spread`` repeats it over several connections if necessary."""
    load = trial.load
    if fault := _fault(record):
        return PropertyResult(PropertyOutcome.LACKING, f"{fault}, at {load.rate} a second")
    total = f"{load.count:,} messages, {size_text(load.num_bytes)}"
    if trial.pauses:
        if not record.is_complete:
            return PropertyResult(
                PropertyOutcome.UNTESTED, f"only {len(record.arrivals):,} of {total} had arrived"
            )
        found = f"kept {total} for a subscriber that paused"
    elif record.has_kept_up:
        found = (
            f"carried {load.rate} a second for {load.seconds:g} s. Not established: a lower"
            f" lasting limit behind an allowance of up to {total}"
        )
    else:
        return _judge_delay(path, record, spread)
    if _ratio(trial.needed, RATE_MAX) > 1:
        reason = f"the fleet needs {trial.needed} a second, which is more than a burst may send"
        return PropertyResult(PropertyOutcome.UNTESTED, f"{reason}; {found}")
    return PropertyResult(PropertyOutcome.PRESENT, found)


def _fault(record: BurstRecord) -> str:
    """Describe how the broker rejected a burst; empty if it did not."""
    sent = f"{record.num_sent:,} messages"
    match record.failure:
        case mqtt.Denied(_, reason):
            return f"refuses: it answered {reason!r} within {sent}"
        case mqtt.Disconnected(reason):
            return f"disconnects: a connection ended ({reason}) within {sent}"
    if record.num_lost:
        return f"drops: {record.num_lost:,} of {sent} were acknowledged, but not delivered"
    if record.num_unanswered:
        return f"drops: {record.num_unanswered:,} of {sent} were skipped without an answer"
    return ""


def _judge_delay(
    path: Path, record: BurstRecord, spread: Callable[[], BurstRecord]
) -> PropertyResult:
    found = f"one connection carried {record.achieved} a second instead of {record.load.rate}"
    in_flight = record.achieved * path.round_trip_seconds
    window = Rate(min(WINDOW_MESSAGES_MIN, path.window / 2), WINDOW_BYTES_MIN)
    if 2 * record.stalled_seconds > record.lag_seconds:
        cause = f"this machine stalled for {record.stalled_seconds:.2f} s; use an idle one"
    elif _ratio(in_flight, window) >= 1:
        cause = (
            f"the round trip of {1000 * path.round_trip_seconds:,.0f} ms can explain that;"
            " run the check, and the cloud, nearer to the broker"
        )
    elif (again := spread()).has_kept_up or (
        again.achieved.messages > SPREAD_GAIN * record.achieved.messages > 0
    ):
        return PropertyResult(
            PropertyOutcome.LACKING, f"throttles: {found}, and {PEERS} carried {again.achieved}"
        )
    else:
        cause = (
            f"{PEERS} connections fell behind too; the limit may be this machine, its network,"
            " or a quota for the whole broker or account"
        )
    return PropertyResult(PropertyOutcome.UNTESTED, f"{found}, but {cause}")
