"""A node's updates that are sent, and in no version that it holds yet.

::

    sent --receipt: "it is in version v"--> placed --v arrives--> merged --rebase--> forgotten
      '--refused, of an ended run, or its aggregator gives no receipts--> forgotten

Until an update is merged, the node keeps it on top of each version. Otherwise it would learn the
same again, and the work would count twice. The time from sent to merged is the node's *delay*,
whatever causes it: round trips, a slow upload, a gateway, or a stalled cloud. The next update
leaves only after some training on the version with the last one, so the node does not send
corrections faster than it sees their effect.
"""

from dataclasses import dataclass, field
from math import inf

from hetertrain_core import codec
from hetertrain_core.learning.recipe import RECIPE, Sending
from hetertrain_core.protocol.messages import NO_UPDATE, Receipt, Update, Verdict
from hetertrain_core.protocol.model import Model

UPDATES_MAX, BYTES_MIN = 64, 1 << 20
"""At most so many are kept, in as many bytes as the model has, or ``BYTES_MIN`` if that is more."""


@dataclass(slots=True)
class _Sent:
    seq: int
    run_id: str
    delta: codec.Decoded
    at: float
    is_timed: bool
    is_acknowledged: bool = False
    place: tuple[int, int] | None = None
    """The first version that holds it, and the number of a gateway's own model on that."""
    is_merged: bool = False


@dataclass(slots=True)
class Unmerged:
    """One node's updates on their way into a version. Times are seconds of a monotonic clock."""

    rules: Sending = RECIPE.sending
    _sent: list[_Sent] = field(default_factory=list)
    _held: tuple[int, int] = (-1, 0)
    _run_id: str = ""
    """The place and the run of the newest model."""
    _delays: list[float] = field(default_factory=list)
    _rebased_at: float = -inf
    """When the node moved onto the version with its last update."""

    @property
    def deltas(self) -> list[codec.Decoded]:
        """What belongs on top of the version."""
        return [each.delta for each in self._sent]

    @property
    def delay_seconds(self) -> float:
        """The lesser of the last two delays, so that one outage does not count; 0: unknown."""
        return min(self._delays) if len(self._delays) > 1 else 0.0

    @property
    def awaited(self) -> int:
        """The number of the oldest acknowledged update without a receipt, or ``NO_UPDATE``."""
        numbers = (s.seq for s in self._sent if s.is_acknowledged and s.place is None)
        return next(numbers, NO_UPDATE)

    @property
    def _is_full(self) -> bool:
        num_bytes = sum(each.delta.num_bytes for each in self._sent)
        is_large = num_bytes >= BYTES_MIN and num_bytes >= 4 * self._sent[0].delta.size
        return is_large or len(self._sent) >= UPDATES_MAX

    def ready_at(self, settle_seconds: float, *, waits: bool = True) -> float:
        """Return when the next update may leave, as far as the earlier ones are concerned.

        Args:
            settle_seconds: the least training on the version with the last update.
            waits: False: only the room for another unmerged update matters.
        """
        if self._is_full:  # The next update would push the oldest one out.
            return self._sent[-1].at + self.rules.unsent_seconds_max
        if not waits:
            return -inf
        if self._sent and self._sent[-1].is_merged:
            return inf  # Until the rebase, at the next step boundary.
        if self._sent:
            return self._sent[-1].at + self.rules.patience_seconds
        return self._rebased_at + settle_seconds

    def add(self, update: Update, delta: codec.Decoded, now: float, *, is_timed: bool) -> None:
        """Keep an update that was just made.

        Args:
            update: its head is read, and its payload is not kept.
            delta: its decoded payload.
            now: when it leaves.
            is_timed: False: the node rests afterwards, so its next version says nothing of a delay.
        """
        if self._is_full:
            del self._sent[0]
        if update.run_id == self._run_id:
            self._sent.append(_Sent(update.seq, update.run_id, delta, now, is_timed))

    def drop(self, seq: int) -> None:
        """Forget an update that no version will hold."""
        self._sent = [each for each in self._sent if each.seq != seq]

    def on_verdict(self, verdict: Verdict) -> None:
        """Note that an update was acknowledged or refused."""
        if verdict.is_refusal:
            self.drop(verdict.seq)
            return
        for each in self._sent:
            each.is_acknowledged |= each.seq == verdict.seq

    def _clear(self) -> None:
        self._sent, self._rebased_at = [], -inf
        self._delays.clear()

    def on_receipt(self, receipt: Receipt, now: float) -> None:
        """Note which version holds some updates. The first receipt counts: an answer to a heartbeat
        that crossed it knows less.
        """
        for each in self._sent:
            if each.seq <= receipt.seq and each.place is None:
                each.place = receipt.version, receipt.local
        self._mark_merged(now)

    def on_model(self, model: Model, now: float) -> None:
        """Note that a model has arrived; the node moves onto it at its next step boundary."""
        self._sent = [each for each in self._sent if each.run_id == model.config.run_id]
        self._held, self._run_id = (model.version, model.local), model.config.run_id
        if not model.config.policy.awaits_merge:
            self._clear()
        self._mark_merged(now)

    def _mark_merged(self, now: float) -> None:
        """A merged update stands for those before it, so a wrong receipt holds nothing up."""
        is_merged = False
        for each in reversed(self._sent):
            is_merged |= each.place is not None and each.place <= self._held
            if is_merged and not each.is_merged and each.is_timed and each is self._sent[-1]:
                self._delays = [*self._delays[-1:], now - each.at]
            each.is_merged |= is_merged

    def forget_merged(self, now: float) -> bool:
        """Forget what the newest model holds, for a rebase; return whether there was any."""
        if not any(each.is_merged for each in self._sent):
            return False
        self._sent = [each for each in self._sent if not each.is_merged]
        self._rebased_at = now
        return True
