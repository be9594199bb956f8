"""How well does a fleet learn that drives 40 minutes a day, and what does a month cost a car?

``pilot`` has 10 cars that never drive together, ``city`` 300. Jobs have their defaults. Quality is
that of the averaged model at midnight, on data that no car holds. Figures are medians over seeds.
A simulated year with seasons follows, which ``year`` describes. Then releases are judged, and
large fleets ``race`` tuned baselines.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from hetertrain_bench.harness import Bench, Results, medians, tables
from hetertrain_bench.learning.month import (
    calibration,
    calibration_classes,
    degradation,
    shadow_cost,
    year,
)
from hetertrain_bench.learning.month.run import FLEETS, POOLED_STEPS, pooled_quality, run_one
from hetertrain_bench.learning.month.tasks import read_minutes
from hetertrain_bench.learning.race import runs as race
from hetertrain_bench.learning.race import standings
from hetertrain_bench.learning.verdicts import runs as verdicts
from hetertrain_bench.learning.verdicts import summary
from hetertrain_cloud.forecast.schedule import MONTH_DAYS
from hetertrain_core.base.errors import TableError, TaskError
from hetertrain_lab.page import BLUE, ORANGE, draw, image, section, write_page

SEEDS = (1, 2, 3, 4, 5)
QUICK_DAYS = {"pilot": 4, "city": 1}
QUICK_POOLED_STEPS = 3000
COST_TASKS = ("404kb", "404kb_evaluated")
COSTS = ("megabytes_per_node_month", "written_megabytes_per_node_month")
RACE_BYTES = "ours are all frames of a mean car; the baselines' are dense float32 models"
FIGURES = ("quality", "quality_pooled", "worst_late", "worst_late_raw", *COSTS)


def run(bench: Bench) -> Results:
    """Run every fleet, task and seed; then run the years and the race.

    Raises:
        LogError, TableError: the logs, the table or the trips cannot be used.
        TaskError: only the race is asked for, and Fashion-MNIST is not there.
    """
    if bench.is_race_only:
        jobs, directory = race.plan(bench.part(0, 0)), bench.new_directory()
        races = _run_and_keep(bench, race.measure, jobs, directory / "race.jsonl")
        return report_race(directory, races)
    if bench.is_releases_only:
        return _judge_releases(bench, verdicts.plan(bench), bench.new_directory())
    if bench.is_calibration_only:
        return _calibrate(bench)
    return _run_all(bench.part(0, 0.7), bench.part(0.7, 1))


def _calibrate(bench: Bench) -> Results:
    numbers, classes = calibration.measure(bench), calibration_classes.measure(bench)
    return numbers | classes | {"failures": numbers["failures"] + classes["failures"]}


def _judge_releases(bench: Bench, jobs: Sequence[verdicts.Job], directory: Path) -> Results:
    runs = _run_and_keep(bench, verdicts.measure, jobs, directory / "releases.jsonl")
    return summary.summarise(runs, is_quick=bench.is_quick)


def report_race(directory: Path, races: list[Results]) -> Results:
    """Sum up runs of the race, such as the rows of ``race.jsonl``, and write their page."""
    results = {"race_bytes": RACE_BYTES} | standings.summarise(races)
    return _with_report(directory, "A race of large fleets", standings.plots(races), results)


def _run_all(bench: Bench, racing: Bench) -> Results:
    tasks, release_jobs = ["driving", "digits"], verdicts.plan(bench)
    if bench.table is not None:
        (_, targets), _ = read_minutes(str(bench.table))
        if len(targets) < FLEETS["city"]:
            raise TableError(f"{bench.table} has {len(targets)} training rows: each car needs one")
        tasks.append("table")
    cases = [(fleet, task) for fleet in reversed(FLEETS) for task in tasks]
    cases += [("pilot", task) for task in COST_TASKS]
    seeds = bench.choose_seeds(SEEDS)
    jobs = [(*case, seed, bench.is_quick, bench.table) for seed in seeds for case in cases]
    table, year_table = str(bench.table or ""), "left out: name one with --table"
    try:
        years = year.plan(bench, table)
        year_table = bench.table.name if bench.table else year_table
    except TableError as error:
        years, year_table = year.plan(bench, ""), f"left out: {error}"
    directory = bench.new_directory()
    runs = _run_and_keep(bench.part(0, 1 / 3), _measure, jobs, directory / "runs.jsonl")
    middle = bench.part(1 / 3, 2 / 3)
    year_runs = _run_and_keep(middle, year.measure, years, directory / "years.jsonl")
    decays = list(bench.part(2 / 3, 0.9).run_all(degradation.measure, degradation.plan(bench)))
    results = {
        "seeds": len(seeds),
        "digits_model": "SmallDigitsTask, 13,258 weights",
        "table": "left out: name one with --table" if bench.table is None else bench.table.name,
        "year_table": year_table,
        **summarise(runs, tasks),
    }
    # Each part has its own keys, and under "failures" a dict for each target that it misses.
    seasons = year.summarise(year_runs, is_quick=bench.is_quick)
    parts = [seasons, degradation.summarise(decays), _calibrate(bench)]
    parts += [
        _judge_releases(bench.part(0.9, 1), release_jobs, directory),
        shadow_cost.run(bench.part(1, 1)),
    ]
    try:
        race_jobs, note = race.plan(racing), {"race_bytes": RACE_BYTES}
    except TaskError as error:
        race_jobs, note = [], {"race_left_out": str(error)}
    races = _run_and_keep(racing, race.measure, race_jobs, directory / "race.jsonl")
    parts.append(note | standings.summarise(races))
    failures = [each for part in parts for each in part.pop("failures")]
    results |= {key: value for part in parts for key, value in part.items()}
    results["failures"] = failures
    plots = [*_plots(runs, year_runs, tasks), *standings.plots(races)]
    return _with_report(directory, "A month and a year of driving", plots, results)


def _run_and_keep(
    bench: Bench, measure: Callable[..., Results], jobs: Sequence[tuple[Any, ...]], path: Path
) -> list[Results]:
    """Make runs, and append each to a file of JSON lines as soon as it ends."""
    runs = []
    for done in bench.run_all(measure, jobs):
        runs.append(done)
        strict = json.loads(json.dumps(done), parse_constant=lambda _: None)
        with path.open("a", encoding="utf-8") as file:
            file.write(json.dumps(strict) + "\n")
    return runs


def _measure(fleet: str, task: str, seed: int, is_quick: bool, table: Path | None) -> Results:
    days = QUICK_DAYS[fleet] if is_quick else MONTH_DAYS
    found = run_one(fleet, task, seed, days=days, table=table)
    if task not in COST_TASKS:
        steps = QUICK_POOLED_STEPS if is_quick else POOLED_STEPS
        found["quality_pooled"] = pooled_quality(
            task, found["metric"], seed, table=table, steps=steps
        )
    return found


def summarise(runs: list[Results], tasks: list[str]) -> Results:
    """Return medians over seeds. Under a fleet's name stands its driving task."""
    cost_keys = ("quality", *COSTS, "megabytes_busiest_node_month")
    return {
        **{fleet: _medians(runs, fleet, "driving", FIGURES) for fleet in FLEETS},
        "other_tasks": [
            {"fleet": fleet} | _medians(runs, fleet, task, FIGURES)
            for task in tasks[1:]
            for fleet in FLEETS
        ],
        "pilot_404kb": [_medians(runs, "pilot", task, cost_keys) for task in COST_TASKS],
    }


def _seeds_of(runs: list[Results], fleet: str, task: str) -> list[Results]:
    return [each for each in runs if (each["fleet"], each["task"]) == (fleet, task)]


def _medians(runs: list[Results], fleet: str, task: str, keys: tuple[str, ...]) -> Results:
    """One seed without a value leaves the median without one."""
    own = _seeds_of(runs, fleet, task)
    return {key: own[0][key] for key in ("task", "metric", "days")} | medians(own, keys)


def _plots(runs: list[Results], years: list[Results], tasks: list[str]) -> Sequence[standings.Plot]:
    plots = [(t, f"quality of {t} by day", partial(_draw, runs=runs, task=t)) for t in tasks]
    for data in sorted({each["data"] for each in years}):
        own = [each for each in years if (each["case"], each["data"]) == (year.PLAIN, data)]
        for key in ("all_seasons", "season"):
            plot = partial(year.draw_error, runs=own, key=key)
            plots.append((f"year_{data}_{key}", "error of the released model by day", plot))
        plot = partial(year.draw_traffic, runs=own)
        plots.append((f"year_{data}_traffic", "traffic by month", plot))
    return plots


def _with_report(
    directory: Path, title: str, plots: Iterable[standings.Plot], results: Results
) -> Results:
    parts = [f"<h1>{title}</h1><p>Figures are medians; bands span all seeds.</p>"]
    for name, text, plot in plots:
        png = draw(plot, (8.6, 3.9))
        (directory / f"{name}.png").write_bytes(png)
        parts.append(f"<section>{image(png, text)}</section>")
    page = directory / "month.html"
    write_page(page, title, [*parts, *map(section, tables("month", results))])
    return results | {"report": str(page)}


def _draw(axes: Any, runs: list[Results], task: str) -> None:
    for fleet, colour in zip(FLEETS, (BLUE, ORANGE), strict=True):
        own = _seeds_of(runs, fleet, task)
        values = np.array([each["by_day"] for each in own])
        pooled = np.median([each["quality_pooled"] for each in own])
        label = f"{fleet} {np.median(values[:, -1]):.4g}"
        year.draw_band(axes, values, colour, label, marker="o", ms=3)
        axes.axhline(pooled, color=colour, ls="--", lw=1, label=f"{fleet} pooled {pooled:.4g}")
        axes.set_title(f"{task}: {own[0]['metric']} of the averaged model at each day's end")
    year.finish_plot(axes, "days")
