"""Learns one offset for each class of a classifier, pair by pair, and decides whether to apply it.

The offsets follow the gradient of the cross-entropy, each divided by its own recent curvature (a
diagonal online Newton step). Each pair first tests the offsets, which have not seen it. That test
is only as fair as the choice of pairs, so two more checks look for truths that come only for
mistakes, or only for some classes. ``calibration.py`` does the same for a regression.
"""

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

FIT_KEPT, TEST_KEPT = 0.5 ** (1 / 100), 0.5 ** (1 / 50)
"""The weight that old pairs keep at each new one. The test forgets twice as fast as the fit."""
PRIOR_CURVATURE = 0.5
OFFSET_MAX = 2.0
"""So a class to which the release gives 98.3 % always wins, however rare it has been."""
BRIER_GAIN_MIN = 1.0
"""In the sum over recent pairs. It shows a gain long before the few changed answers can."""
CONFIRMED_SHARE_MIN = 0.5
"""Of the right answers that the model's own confidence promises."""
MISSING_DEVIATIONS = 3.0
PROBABILITY_SUM_MAX = 1.1
"""Quantised probabilities do not add up to 1 exactly."""
LOGIT_SHARE_MIN = 0.1
"""Outputs count as logits if this share of them cannot be probabilities."""
Floats = NDArray[np.float64]


class OffsetEvidence(NamedTuple):
    """What one release's pairs have shown. All sums fade, and each array has an entry for each
    class. A single output counts as two classes.
    """

    width: int
    """The number of the model's outputs for one input."""
    pairs: int
    weight: float
    """The sum of 1 over the pairs."""
    logits: float
    """The pairs whose outputs cannot be probabilities."""
    saved: float
    """The release's errors, less those with the offsets."""
    brier_gain: float
    confirmed: float
    """The pairs in which the release was right, with and without the offsets."""
    promised: float
    """How many of those the model's confidence would predict."""
    offsets: Floats
    curvatures: Floats
    answered: Floats
    """How often the release has chosen each class, with or without a truth."""
    paired: Floats
    """The same, in the pairs only."""

    @classmethod
    def empty(cls, width: int) -> OffsetEvidence:
        """Return the evidence before the first pair."""
        return cls(width, 0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0, *np.zeros((4, max(width, 2))))

    @property
    def has_logits(self) -> bool:
        """Whether the outputs are logits or log-probabilities, and not probabilities."""
        return self.logits > LOGIT_SHARE_MIN * self.weight


def as_logits(outputs: Floats, *, has_logits: bool) -> Floats:
    """Turn outputs of shape (rows, width) into logits of shape (rows, classes).

    A row is NaN if it is not finite, or if it should hold probabilities and does not.
    """
    if outputs.shape[1] == 1:
        outputs = np.hstack([np.zeros_like(outputs) if has_logits else 1 - outputs, outputs])
    with np.errstate(all="ignore"):
        logits = outputs if has_logits else np.log(outputs)
        is_usable = np.isfinite(logits.max(axis=1))  # A masked class may have minus infinity.
        is_usable &= has_logits or outputs.sum(axis=1) <= PROBABILITY_SUM_MAX
    return np.where(is_usable[:, None], logits, np.nan)


def corrected(outputs: Floats, offsets: Floats, *, has_logits: bool) -> Floats:
    """Offset outputs of shape (rows, width), and keep their form: probabilities keep their sum, and
    log-probabilities stay normalised. A row that ``as_logits`` cannot use stays as it is.
    """
    logits = as_logits(outputs, has_logits=has_logits)
    if has_logits and outputs.shape[1] == 1:
        return outputs + float(offsets[1] - offsets[0])
    shifts = offsets - np.log(_softmax(logits) @ np.exp(offsets))[:, None]
    shifts = np.nan_to_num(shifts[:, -outputs.shape[1] :])
    if has_logits:
        return np.asarray(outputs + shifts)
    return np.asarray(np.minimum(outputs * np.exp(shifts), np.maximum(outputs, 1)))


def learnt(old: OffsetEvidence, outputs: Floats, truth: int, tested: Floats) -> OffsetEvidence:
    """Add one pair, whose ``outputs`` have the shape (width,).

    ``tested`` are the offsets from the time of the prediction.
    """
    if not np.isfinite(outputs.max()):
        return old
    is_logit = outputs.min() < 0 or (old.width == 1 and outputs[0] > 1)
    old = old._replace(weight=TEST_KEPT * old.weight + 1, logits=TEST_KEPT * old.logits + is_logit)
    (logits,) = as_logits(outputs[None], has_logits=old.has_logits)
    if np.isnan(logits[0]):
        return old
    target, shares = np.arange(len(logits)) == truth, np.stack([0 * tested, tested, old.offsets])
    released, then, now = shares = _softmax(logits + shares)
    was_right, is_right = (shares[:2].argmax(axis=1) == truth).tolist()
    before, after = np.square(shares[:2] - target).sum(axis=1).tolist()
    curvatures = FIT_KEPT * old.curvatures + now * (1 - now)
    offsets = old.offsets + (target - now) / (curvatures + PRIOR_CURVATURE)
    paired = TEST_KEPT * old.paired
    paired[released.argmax()] += 1
    return old._replace(
        pairs=old.pairs + 1,
        saved=TEST_KEPT * old.saved + is_right - was_right,
        brier_gain=TEST_KEPT * old.brier_gain + before - after,
        confirmed=TEST_KEPT * old.confirmed + (is_right and was_right),
        promised=TEST_KEPT * old.promised + float(np.minimum(released, then).max()),
        offsets=offsets.clip(-OFFSET_MAX, OFFSET_MAX),
        curvatures=curvatures,
        answered=TEST_KEPT * old.answered,
        paired=paired,
    )


def objection(evidence: OffsetEvidence) -> str:
    """Return why the offsets must not be applied, or an empty text."""
    if not evidence.pairs:
        if evidence.weight:
            return "the outputs are neither logits nor probabilities that add up to 1"
        return "no truth has arrived yet"
    if evidence.saved < 0 or evidence.brier_gain <= BRIER_GAIN_MIN:
        return "it has not lowered the recent error"
    if evidence.confirmed < CONFIRMED_SHARE_MIN * evidence.promised:
        return "few truths confirm the model, so they may come only for its mistakes"
    if _lacks_truths(evidence):
        return "some classes are predicted far more often than their predictions get a truth"
    return ""


def _lacks_truths(evidence: OffsetEvidence) -> bool:
    """Compare the release's answers in the pairs with all its answers.

    A class that never gets a truth looks like one that the car never meets, and only the answers
    without a truth tell them apart. Among hundreds of classes, each is too rare to show this, so
    all that the offsets lower are also counted together.
    """
    counts = np.stack([evidence.answered, evidence.paired])
    answered, paired = np.column_stack([counts, counts @ (evidence.offsets < 0)])
    share = min(1.0, evidence.paired.sum() / max(evidence.answered.sum(), 1.0))
    # The root of a count has a deviation of 1/2 (Anscombe 1948), or less if most are drawn.
    deviation = max(1 - share, 0.1) ** 0.5 / 2
    lacks = np.sqrt(share * answered) - np.sqrt(paired + 3 / 8)
    return bool(lacks.max() > MISSING_DEVIATIONS * deviation)


def _softmax(logits: Floats) -> Any:
    powers = np.exp(logits - logits.max(axis=-1, keepdims=True))
    return powers / powers.sum(axis=-1, keepdims=True)
