"""Decisions from evaluation results. Each function returns what was decided."""

from dataclasses import replace
from functools import cache

import numpy as np

from hetertrain import metrics
from hetertrain_cloud.decisions.divergence import FleetScore, Point, find_divergence, has_drifted
from hetertrain_cloud.evaluation.harm import HARM_FACTOR
from hetertrain_cloud.schemas.options.job_options import StopRule
from hetertrain_core.evaluation.comparison import gain_over, is_better
from hetertrain_core.evaluation.evaluation import (
    Headline,
    Result,
    choose_headline,
    summarise,
)
from hetertrain_core.evaluation.messages import checked
from hetertrain_core.evaluation.outliers import AGREEMENT, compare, error_ratio, with_agreement
from hetertrain_core.evaluation.pooling import COUNT_MAX, Kind, Statistic, pool
from hetertrain_core.learning.metrics import Reading
from tests.support.decisions.liar import HONEST, NAME

MAE, RMSE = Headline("mae", "min"), Headline("rmse", "min")
HEADLINES = MAE, MAE, RMSE, *(Headline(name, "max") for name in ("f1", "auc", "r2", "iou", "map"))
EXAMPLES = 1000


@cache
def _measure(name, mistakes, events=300):
    """Return the metric of a classifier that raises this many false alarms."""
    index = np.arange(EXAMPLES)
    if name == "mae":
        return mistakes / 100
    if name == "iou":
        return metrics.iou(
            *((index < n)[:, None, None] for n in (events + mistakes, events))
        ).reading()
    if name == "map":
        return _detected(mistakes, events)
    return getattr(metrics, name)(index < events + mistakes, index < events).reading()


def _detected(mistakes, events):
    """Return the mAP of a detector whose false alarms outrank its hits."""
    hits, false = max(events + min(mistakes, 0), 0), max(mistakes, 0)
    rows = [(0, 0, events, 0, 0, 0), (0, 0.9, 0, false, 0, 0), (0, 0.9, 0, hits, hits, 0)]
    rows = [row for row in rows if row is rows[0] or row[3]]
    rows[1:] = [(0, 1 - i / 10, *row[2:]) for i, row in enumerate(rows[1:])]
    content = Statistic(Kind.MAP, EXAMPLES, 0.5, np.ravel(rows).astype(float)).to_bytes()
    return Reading(pool([Statistic.from_bytes(content)]).value(), content)


def _false_value(liar, name):
    if name == "mae" or liar.random() < 0.2:
        return liar.number()
    own = _measure(name, liar.pick(0, 1, 100, 999, -300), liar.pick(0, 300, 700))
    found, factor = Statistic.from_bytes(own.statistic), liar.pick(1, 4, 50, COUNT_MAX // EXAMPLES)
    if name == "auc":  # Its scores are those of examples, so only few can be claimed cheaply.
        factor = min(factor, 50)
        scores = found.numbers.repeat(factor * found.sizes.astype(int))
        found = replace(found, argument=factor * found.argument, numbers=scores)
    elif name == "map":
        table = found.table * [1, 1, factor, factor, factor, factor]
        found, factor = replace(found, numbers=table.ravel()), liar.pick(1, factor)
    elif name == "iou":  # Any number of pixels fits into a frame.
        found, factor = replace(found, numbers=factor * found.numbers), liar.pick(1, factor)
    else:
        scale = 1 if name == "f1" else liar.pick(1, 10, 1e30)
        found = replace(found, numbers=factor * scale * found.numbers)
    content = replace(found, count=factor * EXAMPLES).to_bytes()
    return Reading(pool([Statistic.from_bytes(content)]).value(), content)


def honest(name, mistakes):
    usual = {"examples": EXAMPLES, "is_held_out": True, "request": 1}
    return {
        car: Result(node=car, metrics={name: _measure(name, mistakes + index % 9 - 4)}, **usual)
        for index, car in enumerate(HONEST)
    }


def results(liar, name, mistakes):
    """Return one model's results. ``Rounds`` keeps one of each car, however many it sends."""
    said = {f"other_{index}": 0.0 for index in range(liar.pick(0, 0, 0, 1, 32))}
    if len(said) < 32:
        said |= {name: _false_value(liar, name), AGREEMENT: liar.number()}
    lie = Result(
        node=NAME,
        metrics=said,
        examples=liar.pick(EXAMPLES, 1 << 40, liar.count()),
        is_held_out=liar.pick(True, False),
        request=1,
        **liar.pick({}, {}, {}, {}, {"failure": "no"}, {"differing": ("scale",)}),
    )
    return {NAME: with_agreement(checked(lie))} | honest(name, mistakes)


def _two_models(liar, new, old):
    headline = liar.choice(HEADLINES)
    return headline, results(liar, headline.name, new), results(liar, headline.name, old)


def replaces_the_best_version(liar, has_gained):
    return is_better(*_two_models(liar, 97 if has_gained else 103, 100))


def releases_if_better(liar, has_gained):
    return gain_over(*_two_models(liar, 85 if has_gained else 100, 100)).reaches(0.03)


def rolls_back_after_a_suspension(liar, is_harmed):
    return error_ratio(*_two_models(liar, 300 if is_harmed else 40, 40)) >= HARM_FACTOR


def meets_stop_when(liar, is_met):
    headline = liar.choice(HEADLINES)
    name, sign = headline.name, "<=" if headline.direction == "min" else ">="
    found = summarise(results(liar, name, 75 if is_met else 130).values())
    return StopRule.parse(f"{name} {sign} {_measure(name, 100):f}").holds(found.undominated)


def pools_a_metric(liar, has_statistics):
    name = "f1" if has_statistics else "mae"
    return name in summarise(results(liar, name, 100).values()).pooled


def minimises_the_guessed_headline(liar, is_positive):
    found = choose_headline(results(liar, "mae", 100 if is_positive else -100).values())
    return found is not None and (found.direction == "min" if found.name == "mae" else None)


def names_another_car_as_an_outlier(liar, is_faulty):
    found, car = results(liar, "mae", 100), HONEST[0]
    found[car] = replace(found[car], metrics={"mae": 50.0 if is_faulty else 2.0})
    return compare(MAE, found.values())[car].differs


def _score(liar, name, mistakes):
    found = results(liar, name, mistakes)
    by_node = {car: each.value(name) for car, each in found.items()}
    score = FleetScore.of(summarise(found.values(), name).figures[name])
    return score.of_sample(by_node.values()), by_node


def finds_drift(liar, has_changed):
    headline = liar.choice(HEADLINES)
    first, now = (_score(liar, headline.name, n)[0] for n in (40, 300 if has_changed else 40))
    return has_drifted(headline, first, now)


def finds_divergence(liar, is_worse):
    headline, points = liar.choice(HEADLINES), []
    for version, mistakes in enumerate([40, *[400 if is_worse else 40] * 2]):
        score, by_node = _score(liar, headline.name, mistakes)
        known = {"nodes": score.nodes, "by_node": by_node, "is_pooled": not score.is_median}
        points.append(Point(version, score.value, **known))
    return find_divergence(headline, points, in_a_row=2) is not None
