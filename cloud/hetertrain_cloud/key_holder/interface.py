"""What the cloud asks of a key holder, in its own process or over HTTPS."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from hetertrain_core.base.errors import KeyHolderError
from hetertrain_core.privacy.plan import PrivacyPlan, Terms
from hetertrain_core.privacy.reports import (
    Answer,
    BatchError,
    Envelope,
    RefusedEnvelope,
    Report,
    batch_sum,
)

_ATTEMPTS_MAX = 4
"""Two suffice unless somebody else opens batches of the plan meanwhile."""


class KeyHolderPort(Protocol):
    """A key holder. Calls block, may come from any thread, and can all be repeated safely.

    Each raises ``KeyHolderError`` if the key holder is unavailable: repeat the same call later.
    One in this process raises ``StoreError`` for its disk, and ``LedgerError`` for damage.
    """

    def make_plan(self, terms: Terms) -> PrivacyPlan:
        """Return the plan for these terms: always the same for one scope and instance.

        Raises:
            PrivacyError: ``terms_refused`` (beyond its limits), ``plan_conflict`` (it has signed
                other terms), ``plan_ended`` or ``too_many_plans``.
        """

    def open(
        self,
        plan: PrivacyPlan,
        envelopes: Sequence[Envelope],
        *,
        seen: int = 0,
        left_out: Sequence[RefusedEnvelope] = (),
    ) -> Answer:
        """Open a batch. A recent batch gets the same bytes again.

        ``seen`` is the greatest ``Answer.number`` that the caller has had. ``left_out`` is what the
        caller removed after a refusal: the original batch keeps getting that refusal.

        Raises:
            BatchError: it names the envelopes that are refused.
            PrivacyError: ``batch_small``, ``batch_large``, ``plan_unknown``, ``plan_ended``,
                ``terms_refused`` or ``ledger_behind``.
        """

    def end(self, plan: PrivacyPlan) -> None:
        """Delete the plan's key, noise state and answers for good. Store your results first."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Opened:
    """What became of a batch."""

    reports: tuple[Report, ...]
    """Those that were not refused: the ones in ``total``, if there is an answer."""
    refusals: tuple[RefusedEnvelope, ...]
    """Keep the reports of those that are not ``is_final`` for a later batch."""
    answer: Answer | None = None
    """None: too few reports were left. They are not used up."""
    total: NDArray[np.float64] | None = None
    """The noisy sum, of shape ``(size,)``."""


def open_batch(
    holder: KeyHolderPort, plan: PrivacyPlan, reports: Iterable[Report], *, seen: int = 0
) -> Opened:
    """Open a batch without the reports that the key holder refuses. Copies count once.

    After a crash, the same reports give the same result, so journal them before this call.

    Raises:
        PrivacyError: as ``KeyHolderPort.open``, except for refused envelopes and a small batch.
    """
    good: dict[Envelope, Report] = {}
    misfits: list[RefusedEnvelope] = []
    for report in reports:
        if report.fits(plan):
            good.setdefault(report.envelope, report)
        else:
            misfits.append(RefusedEnvelope(envelope=report.envelope, reason="malformed"))
    left_out: list[RefusedEnvelope] = []
    for _ in range(_ATTEMPTS_MAX):
        batch, refusals = tuple(good.values()), (*misfits, *left_out)
        if len(batch) < plan.terms.batch_min:
            return Opened(reports=batch, refusals=refusals)
        try:
            answer = holder.open(plan, tuple(good), seen=seen, left_out=tuple(left_out))
        except BatchError as error:
            left_out += [each for each in error.refusals if good.pop(each.envelope, None)]
        else:
            total = batch_sum(plan, batch, answer)
            return Opened(reports=batch, refusals=refusals, answer=answer, total=total)
    raise KeyHolderError("key_holder_busy", "it keeps refusing other envelopes of the batch")
