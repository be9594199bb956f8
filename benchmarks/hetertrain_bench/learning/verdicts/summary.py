"""Turns the outcomes of ``runs`` into tables, and checks the targets on each source."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from statistics import fmean

from hetertrain_bench.harness import Results, Target, missed
from hetertrain_bench.learning.verdicts.cases import WORSE
from hetertrain_bench.learning.verdicts.runs import ALONE, INTERVALS, RELEASES

SMALL_FLEET = 5
GOOD_IN_SMALL = {"rolled_back": Target(at_most=0.08), "cars_without": Target(at_most=0.1)}
GOOD = {"rolled_back": Target(at_most=0.01), "cars_without": Target(at_most=0.03)}
BAD_IN_SMALL = {"rolled_back": Target(at_least=0.95)}
BAD = {"rolled_back": Target(at_least=0.99), "days": Target(at_most=2)}
COVERAGE = Target(at_least=0.93)
ONE_CAR = {
    "good_rolled_back_early": Target(at_most=0.01),
    "bad_rolled_back_in_10_min": Target(at_least=0.95),
}
_FORMER = dict.fromkeys(
    (
        *("good_rolled_back_early_by_reports", "bad_found_by_best_threshold"),
        *("unchanged_fails_at_end", "fifth_better_fails_at_end", "trial_minutes", "shadow_minutes"),
        *("shadow_shown_wrongly", "shadow_interval_covers", "shadow_shown_minutes_median"),
        *("shadow_share_of_driving", "shadow_share_with_trips_redrawn"),
    )
)
"""These keys of ``--json`` are public, but describe decisions that one car no longer makes."""
_FIGURES = ("rolled_back", "undecided", "cars_without", "days", "interval_covers")


def summarise(runs: Sequence[Results], *, is_quick: bool) -> Results:
    """Return the tables, and the missed targets under ``failures``. A quick run has no targets."""
    releases, intervals, alone = (
        [run for run in runs if run["part"] == part] for part in (RELEASES, INTERVALS, ALONE)
    )
    main = [run for run in releases if not run["setting"]]
    further = [run for run in releases if run["setting"]]
    found = {
        "releases": _means(main, ("data", "model", "cars"), "releases", _FIGURES),
        "releases_by_weather": _means(main, ("data", "model", "weather"), "releases", _FIGURES),
        "further_releases": _means(further, ("data", "setting", "model", "cars"), "releases"),
        "interval_coverage": _means(intervals, ("data", "cars"), "fleets"),
        "verdicts": [row | _FORMER for row in _means(alone, ("data",), "trials")],
    }
    return found | {"failures": [] if is_quick else list(_failures(found))}


def _means(
    runs: Sequence[Results], keys: Sequence[str], counted: str, figures: Sequence[str] = ()
) -> list[Results]:
    """Average these ``figures``, or else all, over the outcomes that have the same ``keys``."""
    groups: dict[tuple[str | float, ...], list[Results]] = {}
    for run in runs:
        for outcome in run["outcomes"]:
            groups.setdefault(tuple((run | outcome)[key] for key in keys), []).append(outcome)
    return [
        dict(zip(keys, group, strict=True))
        | {counted: len(own)}
        | {
            name: _mean([each[name] for each in own])
            for name in figures or own[0]
            if name not in keys
        }
        for group, own in sorted(groups.items())
    ]


def _mean(values: Sequence[float | None]) -> float | None:
    """A missing interval covers nothing, unless the figure applies to none of the outcomes."""
    return None if set(values) == {None} else fmean(each or 0 for each in values)


def _failures(found: Results) -> Iterator[Results]:
    for row in found["releases"]:
        good, bad = (GOOD_IN_SMALL, BAD_IN_SMALL) if row["cars"] <= SMALL_FLEET else (GOOD, BAD)
        targets = (bad if row["model"] == WORSE.model else good) | {"interval_covers": COVERAGE}
        yield from missed(row, targets, "{data}, {model}, {cars:,} cars".format_map(row))
    for row in found["interval_coverage"]:
        targets = {name: COVERAGE for name in row if name.endswith("_min")}
        yield from missed(row, targets, "{data}, coverage, {cars:,} cars".format_map(row))
    for row in found["verdicts"]:
        yield from missed(row, ONE_CAR, row["data"])
