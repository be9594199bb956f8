"""Describes how two models compare on the same data."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from hetertrain_core.base.text import many
from hetertrain_core.evaluation.comparison import Gain

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.evaluations import ComparedShown
    from hetertrain_cloud.schemas.jobs import JobShown


def percent(share: float) -> str:
    """Write a share as a percentage with three significant digits: 0.0325 gives ``3.25%``."""
    return f"{100 * share:.3g}%"


def verdict_text(metric: str, gain: Gain, other: str) -> str:
    """Return what follows a model's name, such as "is 4% better than version 7 in mae, …".

    Args:
        metric: the name of the headline metric.
        gain: the model's gain over the other one.
        other: the other model's name.
    """
    word = "better" if gain.share > 0 else "worse"
    verdict = f"{percent(abs(gain.share))} {word} than" if gain.share else "as good as"
    if gain.share <= -1:  # Gains are clipped.
        verdict = f"at least {verdict}"
    if gain.perfect and gain.share:
        metric = f"the distance of {metric} from {gain.perfect:g}"
    return f"is {verdict} {other} in {metric}, {_basis(gain)}{_worse_count(gain)}"


def _basis(gain: Gain) -> str:
    """Name the statistic that a gain is, as far as that was recorded."""
    vehicles = many(gain.nodes, "vehicle")
    if gain.is_of_one_node:
        which = "only vehicle" if gain.nodes == 1 else f"less favourable of the {vehicles}"
        return f"on the {which} that evaluated both"
    return {
        "median": "on the median vehicle",
        "trimmed_mean": "as a trimmed mean of the vehicles' gains",
        "pooled": f"pooled over {vehicles}",
        "pooled_with_failures": f"pooled over {vehicles} and adjusted for failures",
    }.get(gain.method or "", "on the same data" + f" of {vehicles}" * (gain.nodes > 1))


def _worse_count(gain: Gain) -> str:
    if gain.num_worse is None or gain.nodes == 1:
        return ""
    which = " with a score of their own" * (gain.num_ranked != gain.nodes)
    return f" (worse on {gain.num_worse:,} of {gain.num_ranked:,}{which})"


def gain_of(model: ComparedShown) -> Gain:
    """Return the best version's gain over a compared model that has one."""
    assert model.gain is not None, "the caller has checked it"
    return Gain(
        model.gain,
        model.nodes,
        model.is_of_one_node,
        method=model.method,
        perfect=model.perfect,
        num_ranked=model.num_ranked,
        num_worse=model.num_worse,
    )


def released_models(job: JobShown) -> Iterator[str]:
    """Say how each released model compares with the best version of a job."""
    if not (comparison := job.comparison):
        return
    for model in comparison.models:
        if model.release is None:
            continue
        text = f"{model.release}, version {model.version}"
        if model.version == comparison.best:
            yield f"{text}, which is the best"
        elif model.gain is None:
            yield f"{text}; too few nodes have compared it with the best"
        else:
            beats = verdict_text(comparison.metric, gain_of(model), "this release")
            text += f"; version {comparison.best} {beats}"
            if model.gain < 0 and model.nodes > 1:
                text += "; the best version need not win on every vehicle"
            yield text
