"""How much faster than the other schemes is SAP-SGD? Time to accuracy of every policy on the same
virtual fleets (``schemes``), as figures, tables and plots.
"""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from hetertrain_bench.harness import Bench, Results, median, table
from hetertrain_bench.learning.limit import constants, limit_seconds
from hetertrain_bench.learning.schemes import (
    NEVER,
    NUM_NODES,
    NUM_SEEDS,
    SCENARIOS,
    TARGETS,
    TUNING_SEEDS,
    Entry,
    contenders,
    enter,
    step_seconds,
)
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.storage.outputs import replacing
from hetertrain_lab.page import (
    BLUE,
    GREEN,
    GREY,
    ORANGE,
    Rows,
    draw,
    image,
    markdown,
    section,
    write_page,
)

SEEDS = tuple(range(31, 31 + NUM_SEEDS))
"""Not those that the defaults were chosen with."""
QUICK_SCENARIOS = ("compute_iid", "paper_dir03")
MEASURE_FINAL = ("fedavg", "fedavg_same_codec")
"""The synchronous policies that SAP's final accuracy is held against."""
_COLOURS = {
    "sap": BLUE,
    "fedavg": ORANGE,
    "fedavg_same_codec": "#b8860b",
    "ssgd": "#b23b3b",
    "fedbuff": GREEN,
}


def run(bench: Bench) -> Results:
    """Run all; write a page of tables and plots, and each entry with its trials."""
    if len(bench.seeds) > NUM_SEEDS:
        raise SettingsError(f"'bench speedup' runs at most {NUM_SEEDS} seeds")
    scenarios = bench.choose(SCENARIOS, QUICK_SCENARIOS)
    files = ["entries.jsonl", "speedup.md", "speedup.html", *(f"{name}.png" for name in scenarios)]
    with replacing(bench.directory, files, _is_of_earlier_run):
        return _run(bench, scenarios)


def _is_of_earlier_run(path: Path) -> bool:
    entries = path.with_name("entries.jsonl")
    if not entries.is_file():
        return False
    content = entries.read_bytes()
    return not content or (b'"scenario": ' in content and b'"trials": ' in content)


def _run(bench: Bench, scenarios: tuple[str, ...]) -> Results:
    seeds = bench.choose_seeds(SEEDS)
    names = tuple(contenders("paper"))
    jobs = [(scenario, name, seeds, bench.is_quick) for scenario in scenarios for name in names]
    # The longest first, so that both cores end together.
    jobs.sort(key=lambda job: not job[1].startswith("ssgd"))
    entries: list[Entry] = []
    with (bench.directory / "entries.jsonl").open("w", encoding="utf-8", buffering=1) as file:
        for entry in bench.run_all(enter, jobs):
            entries.append(entry)
            file.write(json.dumps(entry.as_plain()) + "\n")
    entries.sort(key=lambda entry: (scenarios.index(entry.scenario), names.index(entry.name)))
    gradients = constants()
    limits = {
        name: limit_seconds(step_seconds(name), *gradients) if name.endswith("_iid") else None
        for name in scenarios
    }
    found = {name: figures(name, entries, limits[name]) for name in scenarios}
    page = _write_page(bench.directory, entries, limits)
    k, s = (round(each, 1) for each in gradients)
    return {
        **found,
        "steps_without_noise": k,
        "gradients_for_noise": s,
        "one_setting_for_all_fleets": one_setting(entries),
        "entries": [entry.as_plain() for entry in entries],
        "page": str(page),
    }


def figures(scenario: str, entries: list[Entry], limit: float | None) -> dict[str, float | None]:
    """Return the ratios of one scenario, of medians; None where one side never reached it."""
    mine = {entry.name: entry for entry in entries if entry.scenario == scenario}
    sap = mine["sap"].median_seconds

    def ratio(name: str) -> float | None:
        other = mine[name].median_seconds
        return None if other is None or sap is None else round(other / sap, 3)

    others = {f"vs_{name}": ratio(name) for name in mine if name != "sap"}
    known = [value for value in others.values() if value is not None]
    best_final = max(mine[name].final for name in MEASURE_FINAL)
    return others | {
        "vs_best_other": min(known, default=None),
        "accuracy_gap_points": round(100 * (best_final - mine["sap"].final), 3),
        "over_limit": None if sap is None or limit is None else round(sap / limit, 3),
    }


def one_setting(entries: list[Entry]) -> list[dict[str, Any]]:
    """Return how far each scheme is behind where nobody tunes it for each scenario: with its best
    setting for all of them, how many times as long it takes as the fastest of all trials there. A
    trial that was stopped counts as one that never gets there.
    """
    times: dict[str, dict[str, list[float]]] = {}
    for entry in entries:
        first = [run.result for run in entry.trials if run.result.seed == TUNING_SEEDS[0]]
        found = [result.reached_at or NEVER for result in first]
        times.setdefault(entry.name, {})[entry.scenario] = found
    fastest = [min(min(mine[name]) for mine in times.values()) for name in times["sap"]]
    rows = []
    for name, mine in times.items():
        ratios = np.array(list(mine.values())) / np.array(fastest)[:, np.newaxis]
        best = ratios[:, int(ratios.max(axis=0).argmin())]
        shares = {"times_the_fastest": float(np.median(best)), "at_worst": float(best.max())}
        shown = {key: round(value, 2) if value < NEVER else None for key, value in shares.items()}
        rows.append({"scheme": name} | shown)
    return rows


def scenario_table(scenario: str, entries: list[Entry], limit: float | None) -> Rows:
    """Return time to the target by scheme, and what was chosen."""
    sap = next(entry for entry in entries if entry.name == "sap").median_seconds
    rows = []
    for entry in sorted(entries, key=lambda e: e.median_seconds or NEVER):
        middle, times, chosen = entry.median_seconds, entry.reached, entry.chosen
        rules = {**chosen.rules, **chosen.weights, "learning_rate": chosen.learning_rate}
        rows.append(
            {
                "scheme": entry.name,
                f"s to {TARGETS[scenario.split('_')[1]]:.2f}": middle,
                "fastest": min(times, default=None),
                "slowest": max(times, default=None),
                "missed": len(entry.runs) - len(times),
                "times SAP": middle / sap if middle and sap else None,
                "final": entry.final if entry.name in ("sap", *MEASURE_FINAL) else None,
                "MB up per node": median(run.result.bytes_up for run in entry.runs)
                / NUM_NODES
                / 1e6,
                "chosen": " ".join(f"{k}={v}" for k, v in rules.items() if k != "is_dense"),
                "seeds": len(entry.runs),
            }
        )
    bound = "" if limit is None else f" (plain SGD's bound: {limit:.1f} s)"
    return table(f"{scenario}{bound}", rows)


def _write_page(directory: Path, entries: list[Entry], limits: dict[str, float | None]) -> Path:
    """Write a plot for each scenario as PNG, the tables, and a page of all; return its path."""
    title = "Time to accuracy"
    parts = [
        f"<h1>{title}</h1><p>Virtual clock; medians over seeds; learning rate and rules of each "
        "scheme tuned with seeds that do not report.</p>"
    ]
    tables = []
    for scenario, limit in limits.items():
        mine = [entry for entry in entries if entry.scenario == scenario]
        png = draw(partial(_draw, scenario=scenario, entries=mine), (8.6, 3.9))
        (directory / f"{scenario}.png").write_bytes(png)
        rows = scenario_table(scenario, mine, limit)
        parts += [
            f"<section>{image(png, f'accuracy over time in {scenario}')}</section>",
            section(rows),
        ]
        tables.append(markdown(rows))
    (directory / "speedup.md").write_text("\n".join(tables), encoding="utf-8")
    path = directory / "speedup.html"
    write_page(path, title, parts)
    return path


def _draw(axes: Any, scenario: str, entries: list[Entry]) -> None:
    for entry in entries:
        colour = _COLOURS.get(entry.name, GREY)
        for index, run in enumerate(entry.runs):
            curve = run.result.curve()
            label = entry.name if index == 0 and entry.name in _COLOURS else None
            axes.plot(
                [max(seconds, 0.1) for seconds, _ in curve],
                [value for _, value in curve],
                color=colour,
                linewidth=2 if entry.name == "sap" else 1,
                alpha=0.9 if entry.name in _COLOURS else 0.4,
                label=label,
            )
    axes.axhline(TARGETS[scenario.split("_")[1]], color=GREY, linestyle="--", linewidth=1)
    axes.set_xscale("log")
    axes.set_ylim(0.5, 0.97)
    axes.set_xlabel("virtual seconds (log scale); grey: fedasync, ssgd_same_codec")
    axes.set_title(f"{scenario}: accuracy on held-out data")
    axes.legend(frameon=False, fontsize=8, loc="upper left")
