"""The one evaluation of cloud, vehicles and simulator: what a node found (``Result``), and what
that comes to over a fleet (``summarise``). ``comparison`` says which of two models is better.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from math import fsum, isfinite, nan
from statistics import median_low
from typing import Annotated

from pydantic import Field

from hetertrain_core.base.errors import TaskError
from hetertrain_core.evaluation.influence import (
    SCORES,
    BoundedPool,
    capped,
    speak_for,
)
from hetertrain_core.evaluation.names import (
    SCORE_WORDS,
    direction_of,
    is_placeholder,
    pooling_function,
    sign_of,
    words,
)
from hetertrain_core.evaluation.names import Direction as Direction
from hetertrain_core.evaluation.pooling import Kind, Statistic, pool
from hetertrain_core.evaluation.sample import Sample
from hetertrain_core.learning.metrics import EXAMPLES, METRICS_MAX, Reading
from hetertrain_core.protocol.messages import Count, MetricName, Name, RawMetrics, TensorNames, Text

NAMED_MAX = 20
"""A summary counts all nodes that lack a value, and names this many."""
DOMINANCE_NODES_MIN = 3
"""Of two nodes that disagree, neither is the exception."""
DILUTION_NODES = 20
"""A node in a larger fleet dominates a figure if it would do so among this many nodes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """One model's metrics on one node's held-out data."""

    node: Name
    metrics: RawMetrics = field(default_factory=dict)  # A value may be a ``Reading``.
    """In the task's order, which is signed, and with NaN and infinity."""
    examples: Count = 0
    """The node's weight in a mean."""
    is_held_out: bool = False
    """``examples`` counts those that were evaluated; else the node's training examples."""
    failure: Text = ""
    """Why there are no metrics."""
    differing: TensorNames = ()
    """Frozen tensors whose values on this node are not the job's."""
    version: Annotated[int, Field(ge=-1, lt=1 << 62)] = -1
    """That of the ``Candidate``."""
    request: Count | None = 0
    """The ``Candidate.request`` that it answers. None occurs only in stored results, which a node
    measured on its own copy of the version. An aggregator ignores a new one."""

    def value(self, metric: str) -> float | None:
        """Return a metric; None: it is missing, not finite, a placeholder, or of no example."""
        value = self.metrics.get(metric, nan)
        is_empty = self.is_held_out and not self.examples
        is_none = is_empty or not isfinite(value) or is_placeholder(metric, value)
        return None if is_none else float(value)

    def is_non_finite(self, metric: str) -> bool:
        """Tell whether a metric is NaN or infinite, although it rests on examples."""
        is_empty = self.is_held_out and not self.examples
        return not (is_empty or isfinite(self.metrics.get(metric, 0.0)))

    def statistic(self, metric: str) -> bytes:
        """Return a metric's encoded statistic, which a NaN may have too; empty: there is none."""
        value = self.metrics.get(metric)
        is_empty = self.is_held_out and not self.examples
        return value.statistic if isinstance(value, Reading) and not is_empty else b""

    def problem(self, names: Iterable[str], pooled: Collection[str] = ()) -> str:
        """Say why the result does not count for all of these metrics; empty: it does. For those
        that are ``pooled``, a statistic is enough.
        """
        if self.failure:
            return self.failure
        if self.differing:
            return f"frozen tensors differ from the job's: {', '.join(self.differing)}"
        if self.is_held_out and not self.examples:
            return "no held-out examples"
        if not self.metrics:
            return "no metrics"
        texts = []
        for place, name in enumerate(names):
            if is_placeholder(name, self.metrics.get(name, nan)):
                # Only the headline is named, since most nodes lack objects of some size.
                texts += [f"no objects for {name}"] * (not place)
            elif self.value(name) is None and not (name in pooled and self.statistic(name)):
                texts.append(f"{name} is {self.metrics.get(name, 'missing')}")
        return ", ".join(texts)


@dataclass(frozen=True, slots=True)
class Headline:
    """The metric that picks a job's best version."""

    name: MetricName
    direction: Direction

    def score(self, value: float) -> float:
        """Return a value with the sign under which higher is better."""
        return value if self.direction == "max" else -value


@dataclass(frozen=True, slots=True)
class Figure:
    """One metric over the nodes that have a finite value for it, or a statistic."""

    mean: float
    """Weighted by ``capped`` examples; if ``pooled``, the metric of all examples together."""
    least: float
    most: float
    nodes: int
    examples: int
    dominant: str = ""
    """The node that alone doubles or halves the mean's distance from a perfect value, and moves it
    by more than the others differ, or stands out in a ``BoundedPool``; empty: none does. Less is
    enough in a fleet of more than ``DILUTION_NODES``."""
    mean_without: float | None = None
    """The mean of the others; None: no node dominates."""
    pooled: str = ""
    """The kind of the statistics that it is computed from, as "rmse"; empty: it is a mean."""
    unpooled: int = 0
    """Nodes whose lack of such statistics makes it a mean, although others sent them."""
    usual: float | None = None
    """The median of the nodes' own values; None: an earlier release has stored the figure."""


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
    """Only in stored summaries: the nodes that evaluated their own copy of the model."""
    differing: tuple[str, ...]
    """If no node has the job's frozen tensors: those that differ. The figures are then of the
    nodes' own models."""
    non_finite: tuple[str, ...] | None = None
    """The metrics that are NaN or infinite on a node; None: stored without them."""
    sample: Sample | None = None
    """The part of a large fleet that the figures are of; None: all nodes were asked."""

    def is_non_finite(self, name: str) -> bool:
        """Tell whether a node that counts has found NaN or infinity for a metric."""
        if self.non_finite is not None:
            return name in self.non_finite
        said = {part for text in self.problems.values() for part in text.split(", ")}
        return any(f"{name} is {value}" in said for value in ("nan", "inf", "-inf"))

    @property
    def metrics(self) -> dict[str, float]:
        """The means."""
        return {name: figure.mean for name, figure in self.figures.items()}

    @property
    def pooled(self) -> set[str]:
        """The names of the pooled figures."""
        return {name for name, figure in self.figures.items() if figure.pooled}

    @property
    def undominated(self) -> dict[str, float]:
        """The means, each without the node that dominates it."""
        return {
            name: figure.mean if figure.mean_without is None else figure.mean_without
            for name, figure in self.figures.items()
        }

    def averaging_warnings(self, *, is_private: bool = False) -> list[str]:
        """Warn once of a plain mAP, and once of a plain IoU."""
        found: dict[str, str] = {}
        for name, figure in self.figures.items():
            if self.answered > 1 and not (figure.pooled or figure.unpooled):
                found.setdefault(pooling_function(name), name)
        cause = "a private job pools no metric"
        return [
            f"{name} is a mean over nodes, which differs from its value on all their frames: "
            + (cause if is_private else f"return hetertrain.metrics.{function} from evaluate")
            for function, name in found.items()
            if function
        ]

    def basis(self, metric: str) -> str:
        """Say what a metric's figure rests on, as "2 of 3 nodes, 410 examples"."""
        figure = self.figures.get(metric)
        nodes, examples = (0, 0) if figure is None else (figure.nodes, figure.examples)
        share = f"{nodes:,}" if nodes == self.answered else f"{nodes:,} of {self.answered:,}"
        text = f"{share} node{'s' * (self.answered != 1)}"
        if self.sample is not None and self.sample.fleet > self.answered:
            text = f"{text} sampled from about {self.sample.fleet:,}"
        if examples and self.is_held_out:
            # Two numbers with only a comma between them would read as one.
            text = f"{text}, {'with ' * text[-1].isdigit()}{examples:,} examples"
        elif examples and nodes > 1:  # The task does not say how many examples it has evaluated.
            text = f"{text}, weighted by the size of their training sets"
        if figure is not None and figure.unpooled:
            return f"mean over {text}; {figure.unpooled:,} gave no statistics to pool"
        return f"pooled over {text}" if figure is not None and figure.pooled else text


def headline_name(results: Iterable[Result], name: str | None = None) -> str | None:
    """Return the declared name, or else the first metric of the node that has most, unless that
    node is an exception; None: there is no metric.
    """
    found = sorted(results, key=lambda result: (-len(result.metrics), result.node))
    firsts = Counter(next(iter(result.metrics)) for result in found if result.metrics)
    return name or max(firsts, key=lambda n: speak_for(firsts[n], firsts.total()), default=None)


def choose_headline(
    results: Collection[Result], name: str | None = None, direction: Direction | None = None
) -> Headline | None:
    """Complete what was declared of a headline from a first evaluation. No direction is guessed.

    Returns:
        None if there is no metric, if it is ``without_direction``, or if it is an undeclared error
        that has no value yet.
    """
    name = headline_name(results, name)
    if name is None or without_direction(results, name, direction):
        return None
    if direction is None and sign_of(name) and all(each.value(name) is None for each in results):
        return None
    direction = direction or direction_of(name)
    assert direction is not None, "it is declared, or follows from the name"
    return Headline(name, direction)


def without_direction(
    results: Collection[Result], name: str | None = None, direction: Direction | None = None
) -> str:
    """Return the headline's name if nothing says whether less or more is better, or else "".

    That is so if the name is unknown, or if the values contradict it: a negative ``loss`` may have
    been negated, or not.
    """
    if direction is not None or (name := headline_name(results, name)) is None:
        return ""
    values = [value for result in results if (value := result.value(name)) is not None]
    num_against = sum(sign_of(name) * value < 0 for value in values)
    is_contradicted = bool(num_against) and speak_for(num_against, len(values))
    return name if is_contradicted or direction_of(name) is None else ""


def check_direction(
    results: Collection[Result], name: str | None = None, direction: Direction | None = None
) -> None:
    """Refuse a headline that is ``without_direction``.

    Raises:
        TaskError: it is, and the message says what to declare.
    """
    if not (name := without_direction(results, name, direction)):
        return
    why = "is neither a known error nor a known score"
    if direction_of(name) is not None:
        why = f"is {'negative' if sign_of(name) > 0 else 'positive'}, unlike what its name says"
    others = (n for each in results for n in each.metrics if n != name and direction_of(n))
    instead = f", or set headline_metric to {other!r}" if (other := next(others, "")) else ""
    raise TaskError(
        f"the headline metric {name!r} {why}, so it cannot choose the best version. In the task, "
        f'set headline_direction = "min" if lower is better, or "max" if higher is{instead}'
    )


def perfect_value(name: str, usual: float, *, is_maximised: bool = False) -> float:
    """Guess a metric's best possible value from its name and a usual value: 1 for a score, 100 for
    one in per cent, else 0. An accuracy that rises from 0.98 to 0.99 has halved its error.
    """
    if words(name) & SCORE_WORDS and direction_of(name) != "min":
        return 1.0 if usual <= 1 else 100.0
    return 1.0 if is_maximised and 0 < usual <= 1 else 0.0


def summarise(results: Iterable[Result], first: str | None = None) -> Summary:
    """Combine results, whatever their order; the metric ``first`` leads. A node without a value
    is left out of that metric only.
    """
    found = sorted(results, key=lambda result: result.node)
    counted = counted_results(found)
    names = Counter({first: len(counted)} if first else {})
    names.update(name for result in counted for name in result.metrics)
    usual = dict(names.most_common(METRICS_MAX))
    listed = [name for name in names if name in usual]
    figures = {}
    for name in listed:
        if (figure := _combined(name, counted)) is not None:
            figures[name] = figure
    pooled = {name for name, figure in figures.items() if figure.pooled}
    problems = [(each.node, text) for each in found if (text := each.problem(listed, pooled))]
    return Summary(
        figures=figures,
        answered=len(found),
        is_held_out=all(result.is_held_out for result in counted),
        num_problems=len(problems),
        problems=dict(problems[:NAMED_MAX]),
        approximate=sum(result.request is None for result in counted),
        differing=counted[0].differing if counted else (),
        non_finite=tuple(n for n in listed if any(each.is_non_finite(n) for each in counted)),
    )


def _combined(name: str, results: list[Result]) -> Figure | None:
    """Pool a metric if the nodes with a value have statistics of one form, apart from exceptions,
    and else average it; None: it has no value.
    """
    pairs = {r.node: (v, r.examples) for r in results if (v := r.value(name)) is not None}
    parts = statistics_by_node(name, results)
    if not parts:
        return _figure(name, pairs) if pairs else None
    lacking = pairs.keys() - parts.keys()
    if speak_for(len(lacking), len(lacking) + len(parts)):
        return replace(_figure(name, pairs), unpooled=len(lacking))
    examples = sum(result.examples for result in results if result.node in parts)
    return _pooled(parts, {n: value for n, (value, _) in pairs.items() if n in parts}, examples)


def statistics_by_node(name: str, results: Iterable[Result]) -> dict[str, Statistic]:
    """Return a metric's statistics of the usual form, by node."""
    parts: dict[str, Statistic] = {}
    for result in results:
        if content := result.statistic(name):
            with suppress(ValueError):  # Damaged on the disk.
                parts[result.node] = Statistic.from_bytes(content)
    # A matrix of classes in time looks like one of labels on a node that has only 0 and 1.
    if speak_for(sum(each.kind is Kind.MACRO_F1 for each in parts.values()), len(parts)):
        parts = {node: each.as_classes() for node, each in parts.items()}
    form = median_low(each.form for each in parts.values()) if parts else None
    return {node: each for node, each in parts.items() if each.form == form}


def _pooled(
    parts: Mapping[str, Statistic], own: Mapping[str, float], examples: int
) -> Figure | None:
    """Pool the nodes' statistics; ``own``: their finite values. None: it is not defined."""
    nodes, counts = list(parts), capped([each.count for each in parts.values()])
    together = pool(list(map(Statistic.scaled_to, parts.values(), counts, strict=True)))
    kind, value = parts[nodes[0]].kind, together.value()
    if len(nodes) == 1:
        value = own.get(nodes[0], value)  # It is exact.
    if not isfinite(value):
        return None
    values = list(own.values()) or [value]
    figure = Figure(value, min(values), max(values), len(nodes), examples)
    figure = replace(figure, pooled=kind.name.lower(), usual=median_low(values))
    if len(nodes) < DOMINANCE_NODES_MIN:
        return figure
    for index in dict.fromkeys(together.suspects()):
        # A node with few events has any score, so the range of the others' scores says nothing.
        others = [] if kind in SCORES else [v for node, v in own.items() if node != nodes[index]]
        without, is_capped = together.value(index), counts[index] < parts[nodes[index]].count
        # The cap must not hide a node from the decisions that leave a dominant one out.
        claimed = pool(list(parts.values())).value() if is_capped else value
        if (
            isfinite(without)
            and _dominates(claimed, without, together.origin(index), others or [0.0], len(nodes))
            and (kind not in SCORES or BoundedPool(list(parts.values())).stands_out(index))
        ):
            return replace(figure, dominant=nodes[index], mean_without=without)
    return figure


def _dominates(
    value: float, without: float, perfect: float, others: list[float], num_nodes: int
) -> bool:
    """Tell so by a figure with and without a node, and by the other nodes' values."""
    distance = max(abs(value - perfect), abs(without - perfect))
    shift = abs(value - without) * max(1.0, num_nodes / DILUTION_NODES)
    return shift > max(distance / 2, max(others) - min(others))


def _figure(name: str, pairs: Mapping[str, tuple[float, int]]) -> Figure:
    """Combine the nodes' values of a metric, each with its examples."""
    values, examples = zip(*pairs.values(), strict=True)
    mean = _mean([(v, 1) for v in values] if name == EXAMPLES else list(pairs.values()))
    figure = Figure(mean, min(values), max(values), len(pairs), sum(examples))
    figure = replace(figure, usual=median_low(values))
    if name == EXAMPLES or len(pairs) < DOMINANCE_NODES_MIN:
        return figure
    perfect = perfect_value(name, median_low(values))
    for node in (max(pairs, key=pairs.__getitem__), min(pairs, key=pairs.__getitem__)):
        others = [pair for other, pair in pairs.items() if other != node]
        without = _mean(others)
        if _dominates(mean, without, perfect, [value for value, _ in others], len(pairs)):
            return replace(figure, dominant=node, mean_without=without)
    return figure


def counted_results(results: Iterable[Result]) -> list[Result]:
    """Leave out nodes with other frozen tensors, unless only exceptions would remain."""
    usable = [result for result in results if result.metrics]
    alike = [result for result in usable if not result.differing]
    return alike if speak_for(len(alike), len(usable)) else [r for r in usable if r.differing]


def _mean(pairs: list[tuple[float, int]]) -> float:
    """Weigh values by examples; an unknown count, 0, weighs as one."""
    weights = capped([max(examples, 1) for _, examples in pairs])
    total = sum(weights)
    # Halved, because a sum of the largest floats may round up to an overflow.
    mean = 2 * fsum(v / 2 * (weight / total) for (v, _), weight in zip(pairs, weights, strict=True))
    return min(max(mean, min(pairs)[0]), max(pairs)[0])
