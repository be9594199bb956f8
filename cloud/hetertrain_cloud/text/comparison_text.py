"""Describes how two models compare on the same data."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from hetertrain.core.results.comparison import Gain
from hetertrain.text import many

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.evaluations import ComparedShown
    from hetertrain_cloud.schemas.jobs import JobShown


def percent(share: float) -> str:
    """Write a share as a percentage with three significant digits: 0.0325 gives ``3.25%``."""
    return f"{100 * share:.3g}%"


def verdict_text(metric: str, gain: Gain, other: str, basis: str = "") -> str:
    """Return what follows a model's name, such as "is 4% better than version 7 in mae, …".

    Args:
        metric: the name of the headline metric.
        gain: the model's gain over the other one.
        other: the other model's name.
        basis: what the gain rests on, if the two were not evaluated together.
    """
    word = "better" if gain.share > 0 else "worse"
    verdict = f"{percent(abs(gain.share))} {word} than" if gain.share else "as good as"
    return f"is {verdict} {other} in {metric}, {basis or gain_basis(gain)}"


def gain_basis(gain: Gain) -> str:
    """Say on whose data a gain was measured."""
    if not gain.is_of_one_node:
        return "on the same data" + f" of {many(gain.nodes, 'node')}" * (gain.nodes > 1)
    if gain.nodes == 1:
        return "on the only node that evaluated both"
    return "on the less favourable of the 2 nodes that evaluated both"


def gain_of(model: ComparedShown) -> Gain:
    """Return the best version's gain over a compared model that has one."""
    assert model.gain is not None, "the caller has checked it"
    return Gain(model.gain, model.nodes, model.is_of_one_node)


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
                text += " (the best version need not win on every node)"
            yield text
