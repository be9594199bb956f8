"""Does a pretrained deep network train well over real links?

Four unequal vehicles fine-tune ResNet-18, and LoRA adapters of DistilGPT2. Accuracy and time come
from virtual time, and a vehicle's costs from real processes. Ten cars that are rarely online
together then fine-tune ResNet-18 in turns. The parts are in ``pretrained``, and the method is
in ``docs/experiments/learning.md``.
"""

from __future__ import annotations

import json
import math
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch

from hetertrain_bench.fashion import DEBIAN_DIRECTORY, read_images
from hetertrain_bench.harness import Bench, Results, Target, median
from hetertrain_bench.pretrained import race
from hetertrain_bench.pretrained.baselines import in_rounds, pooled
from hetertrain_bench.pretrained.cars import QUICK_RACE, RACE
from hetertrain_bench.pretrained.contests import CONTESTS, QUICK_CONTESTS, Contest
from hetertrain_bench.pretrained.costs import measure_costs
from hetertrain_bench.pretrained.lora import EXAMPLE
from hetertrain_bench.pretrained.ours import UNCOMPRESSED, ours
from hetertrain_bench.pretrained.standings import charts, standings
from hetertrain_bench.pretrained.workload import RESNET, Run, first_at
from hetertrain_core.base.errors import HetertrainError, SettingsError, TrainError
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_lab.page import draw

SEEDS = (61, 62, 63)
SIDES = OURS, DENSE, POOLED, ROUNDS = "sap", "uncompressed", "pooled", "rounds"
AT_LEAST = {"times_sooner": 6.74, "times_fewer_bytes": 20.0}
AT_MOST = {
    "points_below_pooled": 2.0,
    "points_below_uncompressed": 0.5,
    "cpu_ratio": 1.15,
    "first_step_models": 1.1,
    "step_download_mb": 0.3,
    "evaluation_models": 0.15,
    "tier_change_models": 0.15,
    "restart_models": 0.15,
    "written_mb_per_minute": 5.0,
    "agent_peak_mib": 400.0,
}
"""ResNet-18's targets."""
BEHIND_ROUNDS = "points_below_rounds"
"""A contest without a target accuracy has this figure, which must not be positive. Every other
figure only has to be finite."""
AT_A_TARGET = ("times_", "share_of_", "days_to_")
"""Figures that begin so have no value if a run does not reach an accuracy, as a quick one may."""
COSTS_SHARE, RACE_SHARE = 0.1, 0.6


def run(bench: Bench) -> Results:
    """Run every side and the real processes; ``failures`` has each missed or missing figure. A
    quick run is too short for the targets, and lists only what has failed to run.

    Raises:
        SettingsError, TaskError: a library, a model or the data is not available.
    """
    contests, seeds = bench.choose(CONTESTS, QUICK_CONTESTS), bench.choose_seeds(SEEDS)
    _check_inputs(contests)
    try:
        costs = measure_costs(bench.part(0, COSTS_SHARE))
    except HetertrainError as error:
        costs = {"figures": {}, "downloads": [], "problems": [str(error)]}
    jobs = [(contest, side, seed) for contest in contests for side in SIDES for seed in seeds]
    runs = []
    for each in bench.part(COSTS_SHARE, 1 - RACE_SHARE).run_all(run_side, jobs):
        runs.append(each)
        raw = json.dumps({"runs": runs, "costs": costs})
        (bench.directory / "runs.json").write_text(raw, encoding="utf-8")
    turns = run_race(bench.part(1 - RACE_SHARE, 1))
    return report(contests, runs, costs, bench.directory, turns=turns, is_quick=bench.is_quick)


def run_race(bench: Bench) -> Results:
    """Race ten cars in turns; return their ``standings`` and ``plots``.

    Raises:
        TaskError: the images or the pretrained weights are not available.
    """
    chosen, seeds = bench.choose(RACE, QUICK_RACE), bench.choose_seeds(race.SEEDS)
    runs: list[Results] = []

    def run_all(part: Bench, entries: Sequence[race.Entry]) -> None:
        for each in part.run_all(race.run_entry, [(entry,) for entry in entries]):
            runs.append(each)
            (bench.directory / "turns.json").write_text(json.dumps(runs), encoding="utf-8")

    run_all(bench.part(0, 0.5), race.first_entries(chosen, seeds))
    run_all(bench.part(0.5, 1), race.second_entries(chosen, seeds, runs))
    return standings(chosen, seeds, runs) | {"plots": charts(chosen, runs, bench.directory)}


def _check_inputs(contests: Sequence[Contest]) -> None:
    if not EXAMPLE.exists():
        raise SettingsError("this benchmark trains on an example's data: run it in a checkout")
    if find_spec("peft") is None:
        raise SettingsError("this benchmark needs peft: pip install it")
    read_images(DEBIAN_DIRECTORY, "t10k")
    for contest in contests:
        contest.workload.fleet_task(0)  # Downloads the weights once.


def run_side(contest: Contest, side: str, seed: int) -> Results:
    """Run one of ``SIDES``; one whose training diverges has an empty curve and no accuracy."""
    torch.set_num_threads(1)
    workload, target = contest.workload, contest.target
    found = Run(curve=[], final_accuracy=math.nan)
    names = {"model": workload.name, "side": side, "seed": seed}
    try:
        if side == OURS:
            found = ours(workload, seed, target=target if math.isfinite(target) else 0.0)
        elif side == DENSE:
            found = ours(workload, seed, target=0.0, changes=UNCOMPRESSED)
        elif side == POOLED:
            found = pooled(workload, seed, contest.pooled_rate)
        elif side == ROUNDS:
            found = _rounds(contest, seed)
        else:
            raise SettingsError(f"the side {side!r} is unknown: use one of {', '.join(SIDES)}")
    except TrainError as error:
        return {**names, **found, "problem": f"{workload.name}, {side}, seed {seed}: {error}"}
    return {**names, **found}


def _rounds(contest: Contest, seed: int) -> Run:
    """Run the rounds. Only those that have no target to stop at get a final accuracy."""
    last: deque[tuple[Checkpoint, Checkpoint]] = deque(maxlen=1)
    curve = in_rounds(
        contest.workload,
        seed,
        contest.rounds,
        target=contest.target,
        seconds_max=contest.rounds_seconds_max,
        on_models=last.append,
    )
    scored = last[0] if last and math.isinf(contest.target) else ()
    finals = (contest.workload.final_accuracy(model, seed) for model in scored)
    return Run(curve=curve, final_accuracy=max(finals, default=math.nan))


def report(
    contests: Sequence[Contest],
    runs: Sequence[Results],
    costs: Results,
    directory: Path,
    *,
    turns: Results | None = None,
    is_quick: bool = False,
) -> Results:
    """Judge what ``run_side`` and ``measure_costs`` returned, and plot it into the directory.
    ``turns`` is the result of ``run_race``, whose figures and plots join the others. If the runs
    were quick, only a cost or a final accuracy without a value is a failure.
    """
    measures: list[Results] = []
    figures, plots = [], []
    for contest in contests:
        model = contest.workload.name
        own = sorted((each for each in runs if each["model"] == model), key=lambda r: r["seed"])
        rows = {s: _measures(contest, s, [r for r in own if r["side"] == s]) for s in SIDES}
        measures += rows.values()
        values = _compared(rows, is_timed=math.isfinite(contest.target))
        if model == RESNET.name:
            values = dict.fromkeys(AT_LEAST | AT_MOST, math.nan) | values | costs["figures"]
        figures += [_judged(model, name, value) for name, value in values.items()]
        plots.append({"model": model, "file": str(_plot(contest, rows.values(), directory))})
    race_tables = dict(turns or {})
    figures += race_tables.pop("figures", [])
    plots += race_tables.pop("plots", [])
    problems = [*costs["problems"], *(each["problem"] for each in runs if "problem" in each)]
    failures = [row for row in figures if not row["is_met"]]
    if is_quick:
        missing = (row for row in failures if not math.isfinite(row["value"]))
        failures = [row for row in missing if not row["figure"].startswith(AT_A_TARGET)]
    failures += [_judged("", problem, math.nan) for problem in problems]
    results = {"failed": len(failures), "measures": measures, "figures": figures} | race_tables
    results |= {"downloads": costs["downloads"], "plots": plots, "failures": failures}
    # JSON has neither NaN nor infinity.
    finite: Results = json.loads(json.dumps(results), parse_constant=lambda _name: None)
    return finite


def _measures(contest: Contest, side: str, runs: Sequence[Results]) -> Results:
    """Return medians over the seeds. A run that misses the target takes for ever."""
    # The other sides are evaluated too rarely to be timed.
    points = [first_at(each["curve"], contest.target) for each in runs if side in (OURS, ROUNDS)]
    seconds = [point["seconds"] if point else math.inf for point in points]
    down = [1e6 * p["megabytes"] - p["bytes_up"] if p else math.inf for p in points]
    rates = {POOLED: contest.pooled_rate, ROUNDS: contest.rounds.learning_rate}
    return {
        "model": contest.workload.name,
        "policy": contest.rounds.name.lower() if side == ROUNDS else side,
        "learning_rate": rates.get(side, contest.workload.learning_rate),
        "target": contest.target,
        "seconds_to_target": float(median(seconds)),
        "fastest": min(seconds, default=math.nan),
        "slowest": max(seconds, default=math.nan),
        "steps": float(median(point["steps"] if point else math.inf for point in points)),
        "bytes_up": float(median(point["bytes_up"] if point else math.inf for point in points)),
        "bytes_down": median(down),
        "final_accuracy": median(each["final_accuracy"] for each in runs),
        "final_accuracies": [each["final_accuracy"] for each in runs],
        "curves": [[(p["seconds"], p["accuracy"]) for p in each["curve"]] for each in runs],
    }


def _compared(rows: Mapping[str, Results], *, is_timed: bool) -> dict[str, float]:
    def ratio(*keys: str) -> float:
        own, other = (float(sum(rows[side][key] for key in keys)) for side in (OURS, ROUNDS))
        return other / own if 0 < own < math.inf else math.nan

    def points_below(side: str) -> float:
        return round(100 * float(rows[side]["final_accuracy"] - rows[OURS]["final_accuracy"]), 6)

    times = {
        "times_sooner": ratio("seconds_to_target"),
        "times_fewer_bytes": ratio("bytes_up", "bytes_down"),
    }
    return (times if is_timed else {BEHIND_ROUNDS: points_below(ROUNDS)}) | {
        "points_below_pooled": points_below(POOLED),
        "points_below_uncompressed": points_below(DENSE),
    }


def _judged(model: str, figure: str, value: float) -> Results:
    key = figure if model == RESNET.name else ""
    target = Target(at_least=AT_LEAST.get(key, -math.inf), at_most=AT_MOST.get(key, math.inf))
    if figure == BEHIND_ROUNDS:
        target = Target(at_most=0.0)
    row = {"model": model, "figure": figure, "value": value}
    return row | asdict(target) | {"is_met": target.is_met(value)}


def _plot(contest: Contest, rows: Iterable[Results], directory: Path) -> Path:
    def paint(axes: Any) -> None:
        for colour, row in enumerate(rows):
            for number, curve in enumerate(filter(None, row["curves"])):
                label = None if number else row["policy"]
                axes.plot(*zip(*curve, strict=True), ".-", color=f"C{colour}", label=label)
        if math.isfinite(contest.target):
            axes.axhline(contest.target, color="grey", linestyle=":", label="target")
        axes.set(title=contest.workload.name, xlabel="virtual seconds", ylabel="test accuracy")
        axes.legend(loc="lower right")

    directory.mkdir(parents=True, exist_ok=True)
    path = directory / f"{contest.workload.name}.png"
    path.write_bytes(draw(paint, (7.0, 4.0)))
    return path
