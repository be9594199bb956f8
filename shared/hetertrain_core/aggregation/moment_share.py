"""A node's part in the fleet's second moment: what its trainer gets, and what its updates carry."""

from dataclasses import dataclass

from hetertrain_core.learning.moments import AGE_VERSIONS
from hetertrain_core.protocol.messages import FleetClasses, FleetMoments
from hetertrain_core.protocol.model import Model

BYTES_SHARE = 0.05
"""After its first, a node's summaries take at most this share of its updates' bytes."""
UPDATE_OVERHEAD_BYTES = 1000
"""An update's headers, announcement and acknowledgements take about this much."""
COSTLY_UPDATES = 4
"""A summary that takes this many updates' shares is not sent for the gradients of version 0. It
would last for long, and those can be a hundred times too small, as LoRA's are."""
USUAL_VALUE_BYTES = 0.05
"""Later updates have at least this many bytes for each value, however short the first ones are."""
EXPIRY_AGES = 4
"""The fleet's summary expires after this many of the ages at which the cloud renews it. A node
behind an offline gateway, for example, gets no newer one."""
Pooled = FleetMoments | FleetClasses
"""What the cloud makes of nodes' reports, and gives back to those that train."""


def is_outdated(pooled: Pooled, model: Model) -> bool:
    """Tell whether a new version has left pooled values behind. Within its run, they may be ahead
    of it, and already belong to the next parameters.
    """
    is_ahead = pooled.run_id == model.config.run_id and pooled.version > model.version
    return not is_ahead and pooled.terms != model.config.terms_digest


@dataclass(slots=True)
class MomentShare:
    """The summaries (``learning.moments``) that pass through one worker."""

    fleet: FleetMoments | None = None
    """The newest that the node has received; the driver keeps it current."""
    own: bytes = b""
    """The trainer's newest summary, until an update takes it."""
    is_initial: bool = False
    """Whether ``own`` was measured on version 0."""
    _terms: str = ""
    """Those of the version in training; empty if its policy shares no moments."""
    _usual_bytes: float = 0.0
    _owed_bytes: float = 0.0
    """The part of the last summary for which later updates have not yet earned the share."""

    def on_model(self, model: Model) -> None:
        """Train on another version. Gradients from before a rollback, or with other parameters,
        say nothing about it.
        """
        terms = model.config.terms_digest if model.config.policy.awaits_merge else ""
        self._usual_bytes = USUAL_VALUE_BYTES * model.checkpoint.vector.size
        if terms != self._terms:
            self._terms, self.own = terms, b""

    def summary_for(self, version: int) -> bytes:
        """Return the fleet's summary if it applies to this version, and otherwise nothing."""
        fleet, oldest = self.fleet, version - EXPIRY_AGES * AGE_VERSIONS
        if fleet is None or fleet.terms != self._terms or fleet.version < oldest:
            return b""
        return fleet.summary

    def pop_own(self, payload_bytes: int) -> bytes:
        """Return the summary for an update of this size, or nothing. Each is sent at most once."""
        earned = BYTES_SHARE * (payload_bytes + UPDATE_OVERHEAD_BYTES)
        self._owed_bytes -= earned
        is_costly = len(self.own) > COSTLY_UPDATES * max(earned, BYTES_SHARE * self._usual_bytes)
        if self._owed_bytes > 0 or (self.is_initial and is_costly):
            return b""
        own, self.own, self._owed_bytes = self.own, b"", len(self.own)
        return own
