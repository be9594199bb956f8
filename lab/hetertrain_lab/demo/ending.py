"""The demo's last screen: what the fleet reached beside the others, and what to do next.

Both tasks of the demo have a headline of at most 1, so a model's error is its distance from 1.
"""

import shlex
import shutil
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from math import isfinite
from pathlib import Path
from typing import Any

from humanize import natural_list
from rich import box
from rich.console import Console
from rich.table import Table
from rich.text import Text

from hetertrain._cli.table import build_table
from hetertrain_core.base.text import printable
from hetertrain_lab.page import Rows
from hetertrain_lab.reports.live import human_bytes
from hetertrain_lab.reports.report import POOLED, Run, RunReport

TIE_RATIO = 1.02
"""Errors that are closer than this count as equal."""
WARNINGS_SHOWN = 2


@dataclass(frozen=True, slots=True)
class Side:
    """One way of training, and its result."""

    name: str
    score: float
    budget: str

    @property
    def error(self) -> float:
        """How far the score is from a perfect one."""
        return 1.0 - self.score


def equal_steps(fleet: Run) -> tuple[int, int]:
    """Return the steps of pooled training and of a lone car that match the fleet's."""
    steps = max(fleet.steps, 1)
    return steps, max(round(steps / max(len(fleet.vehicles), 1)), 1)


def held_out_of(fleet: Run) -> str:
    """Name the cloud's data, which scores every model of the demo."""
    figures = () if fleet.summary is None else fleet.summary.figures.values()
    examples = max((figure.examples for figure in figures), default=0)
    return f"{examples:,} held-out examples" if examples else "held-out data"


def _sides(report: RunReport) -> list[Side]:
    """Return those that have a result, beginning with the fleet. Empty: the fleet has none."""
    (fleet, *baselines), metric = report.runs, report.metric

    def of_run(run: Run) -> tuple[str, float | None, str]:
        traffic = human_bytes(run.bytes_up + run.bytes_down)
        score = run.final.get(metric) if run.versions else None
        return run.label, score, f"{run.seconds:.0f} s, {run.steps:,} steps, {traffic}"

    def planned(steps: int, is_short: bool) -> str:
        return f"stopped before {steps:,} steps" if is_short else f"{steps:,} steps"

    (pooled_steps, lone_steps), short = equal_steps(fleet), report.stopped_early
    found = [
        of_run(fleet),
        ("pooled training", report.alone(POOLED), planned(pooled_steps, POOLED in short)),
        *map(of_run, baselines),
        ("a lone car", report.alone_mean, planned(lone_steps, bool(short - {POOLED}))),
    ]
    sides = [Side(n, score, b) for n, score, b in found if score is not None and isfinite(score)]
    return sides if sides and sides[0].name == fleet.label else []


def verdict(report: RunReport) -> tuple[str, ...]:
    """Say whom the fleet lost to and whom it beat, and on what terms. Empty: it is not known."""
    if not report.references or len(sides := _sides(report)) < 2:
        return ()
    fleet, *others = sides
    lost = [each.name for each in others if fleet.error > TIE_RATIO * each.error]
    won = [each.name for each in others if each.error > TIE_RATIO * fleet.error]
    tied = [each.name for each in others if each.name not in lost + won]
    groups = {"more error than": lost, "about as much error as": tied, "less error than": won}
    clauses = [f"{words} {natural_list(names)}" for words, names in groups.items() if names]
    terms = (
        "Pooled training has all vehicles' data in one place, and as many steps as the fleet. "
        "A lone car has only its own data, and its share of the steps; its score is the mean of "
        f"all {len(report.references) - 1}."
    )
    if len(report.runs) > 1:
        terms += " FedAvg has the same vehicles, links and time, and is uncompressed."
    return f"{fleet.name} has {', and '.join(clauses)}.", terms


def show_ending(
    console: Console, report: RunReport, answers: Rows | None, page: Path, model: Path
) -> None:
    """Print the screen. ``answers`` are those of the released model."""
    console.line()
    if sides := _sides(report):
        heads = ("last model of", report.metric, f"error (1 – {report.metric})", "what it used")
        rows = [(s.name, f"{s.score:.4f}", f"{100 * s.error:.2f} %", s.budget) for s in sides]
        console.print(Text(f"{report.title}; scored on {report.held_out}", "bold"))
        console.print(_table(heads, rows))
        console.line()
    for sentence, style in zip(verdict(report), ("bold", ""), strict=False):
        console.print(Text(sentence, style))
    warnings = [text for text in (report.slowed_by, *report.warnings) if text]
    if len(warnings) > WARNINGS_SHOWN:
        warnings[1:] = [f"The report has {len(warnings) - 1} more warnings."]
    for text in warnings:
        console.print(Text(f"warning: {printable(text)}", "yellow"))
    if answers is not None:
        title, (question, *_), lines = answers
        console.print(Text(f"\n{title}:"))
        rows_shown = [(f"{question}, {first}", *rest) for first, *rest in lines]
        console.print(_table(rows_shown[0], rows_shown, show_header=False))
    program = _program()
    console.line()
    for label, text in (
        ("report", str(page.resolve())),
        ("model", _short(model.resolve()) + _saved(report) if model.exists() else "none"),
        ("next", f"{program} new fuel        # write your own task"),
        ("or", f"{program} demo --console  # open the console"),
    ):
        console.print(Text.assemble((f"{label:8}", "bold"), text), soft_wrap=True)


def _saved(report: RunReport) -> str:
    """Say which model the file has, because the table shows the last one."""
    score = (report.best or report).runs[0].final.get(report.metric)
    return "" if score is None else f"  # the best version: {report.metric} {score:.4f}"


def _table(heads: Sequence[str], rows: Sequence[Sequence[str]], show_header: bool = True) -> Table:
    look: dict[str, Any] = {"box": box.SIMPLE_HEAD, "show_edge": False, "pad_edge": False}
    return build_table(heads, rows, text_columns=1, show_header=show_header, **look)


def _program() -> str:
    """Return how to start ``hetertrain`` from this shell; ``script/demo`` activates nothing."""
    path = Path(sys.executable).with_name("hetertrain")
    if shutil.which("hetertrain") or not path.exists():
        return "hetertrain"
    return shlex.quote(_short(path))


def _short(path: Path) -> str:
    return str(path.relative_to(Path.cwd()) if Path.cwd() in path.parent.parents else path)
