"""The one evaluation of cloud, vehicles and simulator: what a node found (``Result``), what that
comes to over a fleet (``summarise``), and which of two models is better (``is_better``).
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from math import fsum, isfinite
from typing import Annotated, Literal

from pydantic import Field

from hetertrain.core.messages import Count, MetricName, Name, RawMetrics, TensorNames, Text
from hetertrain.core.metrics import EXAMPLES, METRICS_MAX

Direction = Literal["min", "max"]
NAMED_MAX = 20
"""A summary counts all nodes that lack a value, and names this many."""
_ERROR_WORD = re.compile(
    r"(.*loss|errors?|err|n?r?msl?e|n?mae|[sw]?mape|medae|nll|b?ce|(cross)?entropy|perplexity|ppl"
    r"|[wc]er|(min)?[af]de|brier|huber|crps)\d*|l[12]"
)
_INVERTING_WORDS = frozenset({"neg", "negative", "negated", "minus", "inv", "inverse"})
_SCORE_WORDS = frozenset({"accuracy", "acc", "auc", "f1", "precision", "recall", "r2"})


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """One model's metrics on one node's held-out data."""

    node: Name
    metrics: RawMetrics = field(default_factory=dict)
    """In the task's order, NaN and infinity included."""
    examples: Count = 0
    """The node's weight in a mean."""
    is_held_out: bool = False
    """``examples`` counts those that were evaluated; else the node's training examples."""
    failure: Text = ""
    differing: TensorNames = ()
    """Frozen tensors whose values on this node are not the job's."""
    version: Annotated[int, Field(ge=-1, lt=1 << 62)] = -1
    request: Count | None = 0
    """The ``Candidate.request`` that it answers. None: an older agent evaluated its own copy of
    the version, which is compressed and includes unsent progress."""

    def value(self, metric: str) -> float | None:
        """Return a metric; None: it is missing, not finite, or rests on no example."""
        value = self.metrics.get(metric)
        is_empty = self.is_held_out and not self.examples
        return None if value is None or is_empty or not isfinite(value) else value

    def problem(self, names: Iterable[str]) -> str:
        """Say why the result does not count for all of these metrics; empty: it does."""
        if self.failure:
            return self.failure
        if self.differing:
            return f"frozen tensors differ from the job's: {', '.join(self.differing)}"
        if self.is_held_out and not self.examples:
            return "no held-out examples"
        if not self.metrics:
            return "no metrics"
        lacking = (name for name in names if self.value(name) is None)
        return ", ".join(f"{name} is {self.metrics.get(name, 'missing')}" for name in lacking)


@dataclass(frozen=True, slots=True)
class Headline:
    """The metric that picks a job's best version."""

    name: MetricName
    direction: Direction
    warning: str = ""
    """Why the direction may be wrong; empty: there is no reason to doubt it."""

    def score(self, value: float) -> float:
        """Return a value with the sign under which higher is better."""
        return value if self.direction == "max" else -value


@dataclass(frozen=True, slots=True)
class Figure:
    """One metric over the nodes that have a finite value for it."""

    mean: float
    """Weighted by examples."""
    least: float
    most: float
    nodes: int
    examples: int


@dataclass(frozen=True, slots=True)
class Summary:
    """One model's results over a fleet."""

    figures: dict[str, Figure]
    """By metric, the headline first."""
    answered: int
    """Nodes with a result, usable or not."""
    is_held_out: bool
    """The figures' examples were all evaluated; else some are training examples, as weights."""
    num_problems: int
    problems: dict[str, str]
    """By node, why it lacks a value; at most ``NAMED_MAX``."""
    approximate: int
    """Nodes whose older agent evaluated its own copy of the model."""
    differing: tuple[str, ...]
    """If no node has the job's frozen tensors: those that differ. The figures are then of the
    nodes' own models."""

    @property
    def metrics(self) -> dict[str, float]:
        """The means."""
        return {name: figure.mean for name, figure in self.figures.items()}

    def basis(self, metric: str) -> str:
        """Say what a metric's figure rests on, as "2 of 3 nodes, 410 examples"."""
        figure = self.figures.get(metric)
        nodes, examples = (0, 0) if figure is None else (figure.nodes, figure.examples)
        share = f"{nodes:,}" if nodes == self.answered else f"{nodes:,} of {self.answered:,}"
        text = f"{share} node{'s' * (self.answered != 1)}"
        kind = "examples" if self.is_held_out else "training examples"
        return f"{text}, {examples:,} {kind}" if examples else text


def choose_headline(
    results: Iterable[Result], name: str | None = None, direction: Direction | None = None
) -> Headline | None:
    """Complete what was declared of a headline from a first evaluation; None: it has no metric.

    Without a name it is the first metric of the node that has most. Without a direction, a name
    that denotes an error is minimised, unless its values are negative: then the task has negated
    it. Either guess carries a warning.
    """
    found = sorted(results, key=lambda result: (-len(result.metrics), result.node))
    name = name or next((each for result in found for each in result.metrics), None)
    if name is None:
        return None
    if direction is not None or not denotes_error(name):
        return Headline(name, direction or "max")
    values = [value for result in found if (value := result.value(name)) is not None]
    if not values:
        return None
    advice = 'set headline_direction to "min" or "max" in the task or the job'
    if min(values) < 0:
        return Headline(name, "max", f"{name} is negative, so it is maximised: {advice}")
    return Headline(name, "min", f"{name} looks like an error, so it is minimised: {advice}")


def denotes_error(name: str) -> bool:
    """Tell whether a metric's name suggests that lower is better, as ``val_loss`` or ``MAE``."""
    words = set(re.findall(r"[a-z0-9]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower()))
    is_inverted = name.startswith(("-", "1-", "1 -")) or words & (_INVERTING_WORDS | _SCORE_WORDS)
    return not is_inverted and any(_ERROR_WORD.fullmatch(word) for word in words)


def summarise(results: Iterable[Result], first: str | None = None) -> Summary:
    """Combine results, whatever their order; the metric ``first`` leads. A node without a value
    is left out of that metric only.
    """
    found = sorted(results, key=lambda result: result.node)
    counted = _counted(found)
    names = dict.fromkeys([first] if first else [])
    names |= dict.fromkeys(name for result in counted for name in result.metrics)
    listed = list(names)[:METRICS_MAX]
    figures = {}
    for name in listed:
        pairs = [(v, r.examples) for r in counted if (v := r.value(name)) is not None]
        if pairs:
            values, examples = zip(*pairs, strict=True)
            mean = _mean([(v, 1) for v in values] if name == EXAMPLES else pairs)
            figures[name] = Figure(mean, min(values), max(values), len(pairs), sum(examples))
    problems = [(result.node, text) for result in found if (text := result.problem(listed))]
    return Summary(
        figures=figures,
        answered=len(found),
        is_held_out=all(result.is_held_out for result in counted),
        num_problems=len(problems),
        problems=dict(problems[:NAMED_MAX]),
        approximate=sum(result.request is None for result in counted),
        differing=counted[0].differing if counted else (),
    )


def is_better(
    headline: Headline, challenger: Mapping[str, Result], incumbent: Mapping[str, Result]
) -> bool:
    """Compare two models' results, by node, on the nodes that evaluated both. A tie goes to the
    challenger, which is the newer one. Without a common node, the means decide.

    A value that only one of the two lacks on a node counts as the worst that either has anywhere,
    so a model never gains by failing on difficult data. A crash says nothing about the incumbent.
    """
    new, old = (_scores(headline, results) for results in (challenger, incumbent))
    common = challenger.keys() & incumbent.keys() & (new.keys() | old.keys())
    common -= {node for node, result in incumbent.items() if result.failure}
    if not new or not old:
        return bool(new)
    if not common:
        means = (
            summarise(each.values(), headline.name).metrics for each in (challenger, incumbent)
        )
        ours, theirs = (headline.score(each[headline.name]) for each in means)
        return ours >= theirs
    worst = min([*new.values(), *old.values()])
    weights = {node: max(challenger[node].examples, incumbent[node].examples) for node in common}

    def rank(scores: Mapping[str, float]) -> tuple[float, int]:
        pairs = [(scores.get(node, worst), weight) for node, weight in weights.items()]
        return _mean(pairs), len(common & scores.keys())

    return rank(new) >= rank(old)


def _scores(headline: Headline, results: Mapping[str, Result]) -> dict[str, float]:
    values = {result.node: result.value(headline.name) for result in _counted(results.values())}
    return {node: headline.score(value) for node, value in values.items() if value is not None}


def _counted(results: Iterable[Result]) -> list[Result]:
    """Leave out nodes with other frozen tensors, unless there are no others."""
    usable = [result for result in results if result.metrics]
    return [result for result in usable if not result.differing] or usable


def _mean(pairs: list[tuple[float, int]]) -> float:
    """Weigh values by examples; an unknown count, 0, weighs as one."""
    total = sum(max(examples, 1) for _, examples in pairs)
    # Halved, because a sum of the largest floats may round up to an overflow.
    mean = 2 * fsum(value / 2 * (max(examples, 1) / total) for value, examples in pairs)
    return min(max(mean, min(pairs)[0]), max(pairs)[0])
