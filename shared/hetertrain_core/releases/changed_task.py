"""What a rule with ``current`` means for a release that predicts something else. Pure.

With a new class, a good model can have a higher error than its predecessor ever had. Only pairs
then compare the two. A vehicle without pairs merely rejects a release that is *far worse* than it
should be, by the measure with which the cloud finds that a release underperforms.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from hetertrain_core.evaluation.evaluation import perfect_value
from hetertrain_core.releases.release import Manifest, NoisyBasis, WatchRule

ERROR_FACTOR = 3.0
SCORE_DROP_MIN, SCORE_DROP_MAX = 0.05, 0.25
"""A score's error is its distance from a perfect value. Tripling that means little for 0.999, and
is impossible for 0.6, so the drop is kept within these shares."""
WIDENED = ", as it has other classes or another target"


def is_new_task(new: Manifest, old: Manifest) -> bool:
    """Tell whether two releases are known to predict different things. Other inputs do not count,
    because they leave the meaning of an error as it was.
    """
    if new.input and old.input and new.input.target != old.input.target:
        return True
    ours, theirs = new.interface or {}, old.interface or {}
    if ours.get("classes") and theirs.get("classes"):
        return _classes(ours) != _classes(theirs)
    sizes = zip(_first_shape(ours), _first_shape(theirs), strict=False)
    return any(a != b and None not in (a, b) for a, b in sizes)


def _classes(interface: Mapping[str, Any]) -> object:
    listed = interface["classes"]
    return set(listed) if isinstance(listed, list) else listed  # A long list is only a digest.


def _first_shape(interface: Mapping[str, Any]) -> list[int | None]:
    outputs = interface.get("outputs")
    return outputs[0]["shape"] if outputs and isinstance(outputs, list) else []


def widened(rule: WatchRule, manifest: Manifest, earlier: float) -> WatchRule:
    """Return the rule with a fixed limit, for a vehicle that has no pairs of a new task.

    The release must not be far worse than the vehicle's ``earlier`` mean, or than its own held-out
    figure if that is worse. A bad release has a bad figure too, so that figure counts only as long
    as it is not itself far worse than ``earlier``.
    """
    basis = manifest.basis.get(rule.metric)
    is_swamped = isinstance(basis, NoisyBasis) and basis.is_swamped
    held_out = earlier if is_swamped else manifest.metrics.get(rule.metric, earlier)
    expected = sorted((earlier, held_out, far_worse(rule.metric, earlier, rule.worse)))[1]
    limits = far_worse(rule.metric, expected, rule.worse), rule.limit_for(earlier)
    return replace(rule, factor=1.0, limit=max(limits, key=lambda each: rule.worse * each))


def far_worse(metric: str, value: float, worse: int, factor: float = ERROR_FACTOR) -> float:
    """Return the limit beyond which a metric is far worse than a ``value``.

    ``worse`` is 1 if higher values are worse, and else -1. ``factor`` multiplies the error.
    """
    if worse > 0:
        return value + (factor - 1) * abs(value)
    perfect = perfect_value(metric, value, is_maximised=True)
    drop = (factor - 1) * abs(perfect - value)
    if value > 0:
        drop = max(min(drop, SCORE_DROP_MAX * value), SCORE_DROP_MIN * perfect)
    return value - drop
