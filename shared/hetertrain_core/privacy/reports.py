"""A vehicle's report, the key holder's answer to a batch, and the sum that both give.

An answer is signed under the label ``hetertrain privacy answer 1`` and a line feed. It has
``plan``, ``batch``, ``number``, ``most_reports``, ``vehicles`` and ``values``. ``batch`` is the
SHA-256 of the sorted lines ``NODE NUMBER SEALED-IN-HEX``, each of which ends with a line feed.
"""

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Literal

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from hetertrain_core.base.errors import PrivacyError
from hetertrain_core.privacy.plan import LEVELS, SIZE_MAX, PrivacyPlan
from hetertrain_core.privacy.records import Record, Sha256, Signed
from hetertrain_core.protocol.messages import Count, Name

LABEL = b"hetertrain privacy answer 1\n"
WORD = np.dtype("<u4")
Words = Annotated[bytes, Field(max_length=WORD.itemsize * SIZE_MAX, repr=False)]
Reason = Literal["malformed", "number", "used", "twice", "too_soon", "full"]
REASONS: dict[Reason, str] = {
    "malformed": "it is damaged, or was made for another plan, vehicle or number",
    "number": "its number is outside the plan's reports per vehicle",
    "used": "an earlier batch had this number of this vehicle",
    "twice": "the batch has another report of this vehicle",
    "too_soon": "the vehicle's last batch is closer than the plan's gap",
    "full": "the plan has as many vehicles as a key holder records",
}


class Envelope(Record):
    """The seed of a report's mask, encrypted to the key holder."""

    node: Name
    """Nothing here proves it: accept a report only from the authenticated node of this name."""
    number: Annotated[int, Field(ge=0, lt=1 << 32)]
    """Counts the vehicle's reports under the plan, from 1."""
    sealed: Annotated[bytes, Field(max_length=80, repr=False)]

    @property
    def order(self) -> tuple[str, int, bytes]:
        """The key by which a batch is sorted."""
        return self.node, self.number, self.sealed


class Report(Record):
    """All that a vehicle sends. Its length depends on no data."""

    plan: Sha256
    envelope: Envelope
    masked: Words
    """``size`` words of 32 bits."""

    def fits(self, plan: PrivacyPlan) -> bool:
        """Tell whether it names this plan and has its size. Its values cannot be checked."""
        return self.plan == plan.digest and len(self.masked) == WORD.itemsize * plan.terms.size


class RefusedEnvelope(Record):
    """An envelope that cannot be in a batch, and why."""

    envelope: Envelope
    reason: Reason

    @property
    def is_final(self) -> bool:
        """Whether no later batch can have it either."""
        return self.reason not in ("twice", "too_soon")

    def __str__(self) -> str:
        return f"report {self.envelope.number} of {self.envelope.node}: {REASONS[self.reason]}"


class BatchError(PrivacyError):
    """A batch has envelopes that are refused. Nothing was opened, and no report is used up."""

    def __init__(self, refusals: Sequence[RefusedEnvelope]) -> None:
        more = f"; and {len(refusals) - 3} more" if len(refusals) > 3 else ""
        super().__init__("envelopes_refused", "; ".join(map(str, refusals[:3])) + more)
        self.refusals = tuple(refusals)


class AnswerBody(Record):
    """What a key holder signs."""

    plan: Sha256
    batch: Sha256
    number: Count
    most_reports: Count
    vehicles: Count
    values: Words


@dataclass(frozen=True, slots=True, kw_only=True)
class Answer:
    """An answer whose signature ``read_answer`` has verified."""

    plan: str
    batch: str
    """The ``batch_digest`` of its envelopes."""
    number: int
    """Counts the plan's batches, from 1."""
    most_reports: int
    """Of any one vehicle so far: ``terms.epsilon(most_reports)`` is spent."""
    vehicles: int
    """How many have been in a batch so far."""
    values: bytes = field(repr=False)
    """The sum of the masks minus the noise, modulo 2^32."""
    encoded: bytes = field(compare=False, repr=False)


def read_answer(plan: PrivacyPlan, encoded: bytes) -> Answer:
    """Read an answer, and verify that the plan's key holder has signed it for this plan.

    Raises:
        PrivacyError: ``malformed``, ``signature`` or ``answer_mismatch``.
    """
    signed = Signed.decode(encoded)
    signed.verify(LABEL, plan.signer)
    body = AnswerBody.decode(signed.body)
    if body.plan != plan.digest or len(body.values) != WORD.itemsize * plan.terms.size:
        raise PrivacyError("answer_mismatch", "the answer belongs to another plan")
    return Answer(**dict(body), encoded=bytes(encoded))


def batch_digest(envelopes: Iterable[Envelope]) -> str:
    """Return the identity of a batch, whatever the order of its envelopes."""
    hasher = hashlib.sha256()
    for node, number, sealed in sorted(each.order for each in envelopes):
        hasher.update(f"{node} {number} {sealed.hex()}\n".encode())
    return hasher.hexdigest()


def batch_sum(plan: PrivacyPlan, reports: Sequence[Report], answer: Answer) -> NDArray[np.float64]:
    """Return the noisy sum of a batch's clipped vectors: shape ``(size,)``, in their own unit.

    Raises:
        PrivacyError: ``answer_mismatch``: these are not exactly the reports that were answered.
    """
    is_answered = (answer.plan, answer.batch) == (
        plan.digest,
        batch_digest(report.envelope for report in reports),
    )
    if not is_answered or not all(report.fits(plan) for report in reports):
        raise PrivacyError("answer_mismatch", "the answer belongs to another batch")
    total = -np.frombuffer(answer.values, WORD)
    for report in reports:
        total += np.frombuffer(report.masked, WORD)
    return total.astype(np.int32).astype(np.float64) * (plan.terms.clip / LEVELS)
