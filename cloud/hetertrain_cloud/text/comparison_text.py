"""Describes how two models compare on the same data."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from hetertrain.text import many


def percent(share: float) -> str:
    """Write a share as a percentage with three significant digits: 0.0325 gives ``3.25%``."""
    return f"{100 * share:.3g}%"


def gain_text(metric: str, share: float, nodes: int) -> str:
    """Return the words between two models' names, such as "is 4% better in mae than".

    Args:
        metric: the name of the headline metric.
        share: the first model's gain over the second.
        nodes: how many nodes evaluated both; the cloud counts as one.
    """
    where = f"in {metric} on the same data" + f" of {many(nodes, 'node')}" * (nodes > 1)
    if not share:
        return f"is as good {where} as"
    return f"is {percent(abs(share))} {'better' if share > 0 else 'worse'} {where} than"


def released_models(job: Mapping[str, Any]) -> Iterator[str]:
    """Say how each released model compares with the best version of a job, as the API shows it."""
    comparison = job.get("comparison") or {"models": ()}
    for model in comparison["models"]:
        if model["release"] is None:
            continue
        text = f"{model['release']}, version {model['version']}"
        if model["version"] == comparison["best"]:
            yield f"{text}, which is the best"
        elif model["gain"] is None:
            yield f"{text}; too few nodes have compared it with the best"
        else:
            beats = gain_text(comparison["metric"], model["gain"], model["nodes"])
            yield f"{text}; version {comparison['best']} {beats} this release"
