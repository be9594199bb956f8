"""When a node sends its heartbeat: at a fixed period while it works, and with exponential backoff
while it rests and has nothing new to say, or while its aggregator has not answered. A gateway rests
while none of its vehicles trains.
"""

from dataclasses import dataclass, fields, replace
from math import inf

from hetertrain_core.aggregation.pacing.turns import QUIET_SECONDS
from hetertrain_core.learning.policy import SyncPolicy
from hetertrain_core.protocol.messages import GATEWAY_ROLE, SIGNATURE_STATE, Need, NodeState
from hetertrain_core.protocol.status import gist

UNANSWERED_SECONDS_MAX = PACED_SECONDS_MAX = 30.0
PACED_STEPS_MAX = 10
"""A period of more steps than this does not lengthen the heartbeat interval any further."""
WINDOW_REPEAT_SECONDS = 35.0
"""Heartbeats repeat a release's window this long, so that one lost heartbeat does not lose it."""
SKIP_PAUSE_SECONDS = 300.0
"""The cause of skipped batches is repeated likewise, and after further skips at most so often."""
_STATISTICS = (
    *("bytes_up", "bytes_down", "month_bytes", "rss_mib", "goodput_bits_per_second"),
    *("heartbeat_seconds", "step_seconds", "doing", "waiting_for"),
)
"""The fields of a gateway's heartbeat whose numbers change without any news."""


@dataclass(slots=True)
class Heartbeat:
    """The schedule of one node's heartbeats."""

    least_seconds: float
    due_at: float = 0.0
    sent_at: float = -inf
    _regular_at: tuple[float, float] = (inf, inf)
    """The time that ``ask_for_more`` has set, and the one that it has replaced."""
    _news_at: float = 0.0
    _said: object = None
    _unanswered_since: float = inf
    _windows: tuple[bytes, ...] = ()
    _windows_at: float = 0.0
    _skipped: int = 0
    _skipped_at: float = -inf

    def connected(self) -> None:
        """Start a new connection, on which all that ``trimmed`` leaves out is sent again."""
        self._windows, self._skipped, self._skipped_at = (), 0, -inf
        self.answered()

    def trimmed(self, state: NodeState, now: float) -> NodeState:
        """Return the state to send: without the cause of skipped batches, the releases' windows and
        a signature over no release, once they have been repeated.
        """
        if state.skipped_batches != self._skipped and now >= self._skipped_at + SKIP_PAUSE_SECONDS:
            self._skipped, self._skipped_at = state.skipped_batches, now
        if state.skip_cause and now >= self._skipped_at + WINDOW_REPEAT_SECONDS:
            state = replace(state, skip_cause="")
        windows = tuple(each.recent for each in state.releases if each.recent)
        # Such a signature only shows the cloud that this vehicle signs.
        if signs_nothing := [each.state for each in state.releases] == [SIGNATURE_STATE]:
            windows = (b"",)
        if windows != self._windows:
            self._windows, self._windows_at = windows, now
        if not windows or now < self._windows_at + WINDOW_REPEAT_SECONDS:
            return state
        kept = () if signs_nothing else state.releases
        return replace(state, releases=tuple(replace(each, recent=b"") for each in kept))

    def patience(self, now: float, *, is_answered: bool) -> float:
        """Return the period that a node asks of itself. An aggregator that is behind with a fleet's
        first heartbeats would never catch up if each node kept repeating its own.
        """
        self._unanswered_since = inf if is_answered else min(self._unanswered_since, now)
        return min(max(0.0, now - self._unanswered_since) / 2, UNANSWERED_SECONDS_MAX)

    def answered(self) -> None:
        """Return to the usual period: the aggregator has spoken, or the connection is new."""
        if self._unanswered_since < inf:
            self._unanswered_since = inf
            self.due_at = min(self.due_at, self.sent_at + self.least_seconds)

    def ask_for_more(self, at: float) -> None:
        """Bring the next heartbeat forward to ``at``: the aggregator may have more to give."""
        if at < self.due_at:
            self._regular_at, self.due_at = (at, self.due_at), at

    def postpone(self) -> None:
        """Undo ``ask_for_more``, because more is arriving."""
        if self._regular_at[0] == self.due_at:
            self.due_at = self._regular_at[1]

    def notice(self, state: NodeState) -> None:
        """Bring a resting node's next heartbeat forward if it has news."""
        soonest = self.sent_at + self.least_seconds
        if self.due_at > soonest and _news(state) != self._said:
            self.due_at = soonest

    def restart(self) -> None:
        """Back off from the start again, as after news."""
        self._said = None

    def send(self, state: NodeState, asked_seconds: float, now: float) -> float:
        """Note a heartbeat; return the seconds until the next, at least those asked for."""
        seconds = max(self.least_seconds, asked_seconds)
        said = _news(state)
        if said is None or said != self._said:
            self._said, self._news_at = said, now
        seconds = max(seconds, min(now - self._news_at, QUIET_SECONDS))
        self.sent_at, self.due_at = now, now + seconds
        return seconds


def paced_seconds(state: NodeState, policy: SyncPolicy) -> float:
    """Return the time between the heartbeats of a training vehicle with slow steps: half a period.
    With a small model, they would otherwise cost more bytes than its updates. 0: any other node.
    """
    if state.role == GATEWAY_ROLE or not state.active:
        return 0.0
    period = min(policy.pace_seconds or 0.0, PACED_STEPS_MAX * state.step_seconds)
    return min(period / 2, PACED_SECONDS_MAX)


def _news(state: NodeState) -> object:
    """Return a value that changes when a resting node has news; None if the node works.

    A gateway's heartbeat steers the cloud, so all of it is news, except for its statistics.
    """
    if state.role != GATEWAY_ROLE:
        return gist(state) if not state.follows or state.need == Need.REPAIR else None
    if state.active:
        return None
    return gist(state), [getattr(state, f.name) for f in fields(state) if f.name not in _STATISTICS]
