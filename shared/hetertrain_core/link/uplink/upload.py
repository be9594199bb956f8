"""The one content that a node offers to its aggregator, and the link speed that it measures."""

from collections.abc import Callable
from dataclasses import dataclass

from hetertrain_core.learning.tiers import BandwidthEstimator, Tier
from hetertrain_core.protocol.transfer import Sender, chunk_bytes_for

NewSender = Callable[[int, bytes], Sender]
"""Builds the sender of a number and a content, for the node's present tier and broker."""


@dataclass(slots=True)
class Upload:
    """One node's transfers to its aggregator, one at a time."""

    estimator: BandwidthEstimator
    sender: Sender | None = None
    """Sends the content that waits for its verdict; None if no content waits."""

    def sender_of(self, seq: int | None) -> Sender | None:
        """Return the sender if its content has this number, which is also its frames' token."""
        return self.sender if self.sender is not None and self.sender.seq == seq else None

    def restart(self, new_sender: NewSender) -> None:
        """Send the content again from its beginning."""
        if self.sender is not None:
            self.sender = new_sender(self.sender.seq, self.sender.content)

    def reconnected(self, packet_bytes_max: int | None, new_sender: NewSender) -> None:
        """Resume the transfer, or restart it if its chunks are too large for the new broker."""
        if (sender := self.sender) is not None:
            sender.reconnected()
            if sender.chunk_bytes != chunk_bytes_for(sender.chunk_bytes, packet_bytes_max):
                self.restart(new_sender)

    def delivered(self, model_bytes: int, now: float) -> Tier | None:
        """Note that the broker has taken a frame. If that completes a measurement, return the tier
        that suits this link and a model of ``model_bytes``.
        """
        sender, estimator = self.sender, self.estimator
        if sender is None or (goodput := sender.delivered(now)) is None:
            return None
        tier = estimator.measured(goodput.bits_per_second, goodput.num_chunks, model_bytes, now)
        if estimator.is_ample(goodput.bits_per_second, len(sender.content), model_bytes):
            estimator.settle(tier := estimator.tier)
        return tier

    def change_tier(self, tier: Tier) -> None:
        """Measure again. A transfer under way keeps its chunks, and takes the tier's window."""
        self.estimator.settle(tier)
        if self.sender is not None:
            self.sender.window = tier.window_chunks
