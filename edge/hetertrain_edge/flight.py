"""The way of a batch of updates from a gateway's disk to the cloud: put together, a part at a time,
written as one partial, offered, and settled.
"""

from __future__ import annotations

from collections.abc import Callable
from logging import ERROR, WARNING

from hetertrain.core.gateway import Batch, Gateway
from hetertrain.core.messages import Outcome, Verdict
from hetertrain.link.upstream import Upstream
from hetertrain.logging import Logger
from hetertrain.wire.uplink import Uplink
from hetertrain_edge.backlog import Loaded
from hetertrain_edge.forwarding import Passage
from hetertrain_edge.stores import Stores


class Flight:
    """What one gateway has under way to the cloud; the thread that owns its driver owns it."""

    def __init__(
        self,
        uplink: Uplink,
        north: Upstream,
        stores: Stores,
        step: Callable[[Verdict, float], None],
        log: Logger,
    ) -> None:
        """``step`` gives the machine the verdict on its batch."""
        self._uplink, self._north = uplink, north
        self._stores = stores
        self._step = step
        self._log = log
        self.num_partials = 0
        self._written_at = 0.0
        self.offered: int | None = None
        """Number of the partial that is on its way."""

    def begin(self, batch: Batch, machine: Gateway, now: float) -> None:
        """Put a batch together, and offer it."""
        forwarding = self._stores.forwarding
        passage = forwarding.begin(batch, machine)

        def take(updates: Loaded, is_last: bool, now: float) -> bool:
            if machine.gate.run_id != batch.run_id:
                # The models that it is of are gone.
                self._end(Outcome.REJECTED, now)
                return False
            forwarding.add(passage, updates, machine)
            if is_last:
                self._write(passage, machine, now)
            return True

        self._stores.backlog.load(batch.keys, take, now)

    def _write(self, passage: Passage, machine: Gateway, now: float) -> None:
        if passage.is_empty:  # All of it was damaged on the disk.
            self._end(Outcome.QUARANTINED, now)
            return
        waited, is_flush = now - self._written_at, passage.batch.sync is not None
        budget = machine.policy.budget_bytes(
            self._uplink.tier, machine.gate.size, waited, is_flush=is_flush
        )
        self._written_at = now
        self.num_partials += 1
        store, outbox = self._stores.store, self._stores.backlog.outbox
        seq, forwarding = outbox.next_seq, self._stores.forwarding
        content = forwarding.write(passage, seq, machine.statistics, budget)
        outbox.put(seq, content)
        # After a power cut an exact partial is put together again, without what the cloud has by
        # then. What an encoded one has left out would be lost.
        when = store.then if forwarding.leaves_out(content) else store.soon
        when(lambda now: self.offer(seq, content, now), now)

    def _end(self, outcome: Outcome, now: float) -> None:
        """End the flight of a batch that never left."""
        self._step(Verdict(node=self._uplink.state.node, seq=0, outcome=outcome), now)

    def offer(self, seq: int, content: bytes, now: float) -> None:
        """Send what is in the outbox, unless it is on its way already."""
        if seq != self.offered:
            self.offered = seq
            self._north.apply(self._uplink.offer(seq, content, now), now)

    def settle(self, verdict: Verdict, now: float) -> None:
        """End the duty for a partial's updates, or keep those that the cloud has not got."""
        if verdict.is_refusal:
            is_lost = verdict.outcome is Outcome.QUARANTINED
            self._log.log(
                ERROR if is_lost else WARNING,
                "partial_quarantined" if is_lost else "partial_refused",
                seq=verdict.seq,
                reason=verdict.reason,
                detail=verdict.detail,
            )
        self._stores.forwarding.settled(verdict.seq, verdict.outcome)
        self._stores.backlog.outbox.settle()
        self._step(verdict, now)
