"""A simulated job's key holder: production's, with seeded noise, outages and lost answers."""

from collections.abc import Sequence
from typing import cast

from cryptography.hazmat.primitives.asymmetric import ec

from hetertrain_cloud.key_holder.holder import KeyHolder, PlanLimits
from hetertrain_cloud.key_holder.interface import KeyHolderPort
from hetertrain_cloud.key_holder.noise import simulated_noise
from hetertrain_core.base.errors import KeyHolderError
from hetertrain_core.privacy.plan import PrivacyPlan, Terms
from hetertrain_core.privacy.reports import Answer, Envelope, RefusedEnvelope
from hetertrain_core.storage.ledger import MemoryLedger
from hetertrain_lab.sim.private.invariants import ReportLedger
from hetertrain_lab.sim.processes import between, up_seconds
from hetertrain_lab.sim.world import World

SIGNATURE_BYTES = 71
"""Half of all ECDSA signatures over P-256 have this length in DER."""


class _FixedLengthKey:
    """A signing key whose signatures all have one length. A plan of random length would move the
    time of each call, and a seed would no longer replay a run.
    """

    def __init__(self, key: ec.EllipticCurvePrivateKey) -> None:
        self._key, self.public_key = key, key.public_key

    def sign(self, data: bytes, algorithm: ec.ECDSA) -> bytes:
        while len(signature := self._key.sign(data, algorithm)) != SIGNATURE_BYTES:
            continue
        return signature


class SimulatedKeyHolder:
    """A ``KeyHolderPort`` whose ledger outlives its outages."""

    holder: KeyHolderPort

    def __init__(self, fleet: World, ledger: ReportLedger) -> None:
        """``ledger`` checks each answer."""
        self._fleet, self._ledger, self._troubles = fleet, ledger, fleet.scenario.key_holder
        self._disk, self._noise = MemoryLedger(), simulated_noise(fleet.seed)
        self.answer_loss = self._troubles.answer_loss
        self.start()

    def start(self) -> None:
        """Start from the ledger."""
        holder = KeyHolder(self._disk, PlanLimits(batch_min=2), noise=self._noise)
        holder.signing_key = cast("ec.EllipticCurvePrivateKey", _FixedLengthKey(holder.signing_key))
        self.holder, self.fingerprint, self.is_down = holder, holder.fingerprint, False

    def begin_troubles(self) -> None:
        """Plan the next outage."""
        fleet, troubles = self._fleet, self._troubles
        if troubles.outage_share:
            seconds = up_seconds(fleet.rng, troubles.outage_share, troubles.outage_seconds)
            fleet.clock.at(fleet.clock.now + seconds, self._meet_outage)

    def _meet_outage(self) -> None:
        fleet = self._fleet
        if not fleet.is_calm:
            self.is_down = True
            seconds = between(fleet.rng, self._troubles.outage_seconds)
            fleet.clock.at(fleet.clock.now + seconds, self._end_outage)

    def _end_outage(self) -> None:
        self.start()
        self.begin_troubles()

    def _reach(self) -> KeyHolderPort:
        if self.is_down:
            raise KeyHolderError("key_holder_unreachable", "connection refused")
        return self.holder

    def make_plan(self, terms: Terms) -> PrivacyPlan:
        """As ``KeyHolderPort.make_plan``."""
        return self._reach().make_plan(terms)

    def open(
        self,
        plan: PrivacyPlan,
        envelopes: Sequence[Envelope],
        *,
        seen: int = 0,
        left_out: Sequence[RefusedEnvelope] = (),
    ) -> Answer:
        """As ``KeyHolderPort.open``; the connection may break after the batch is spent."""
        answer = self._reach().open(plan, envelopes, seen=seen, left_out=left_out)
        self._ledger.opened(plan, envelopes, answer)
        if not self._fleet.is_calm and self._fleet.rng.random() < self.answer_loss:
            raise KeyHolderError("key_holder_unreachable", "connection reset")
        return answer

    def end(self, plan: PrivacyPlan) -> None:
        """As ``KeyHolderPort.end``."""
        self._reach().end(plan)
