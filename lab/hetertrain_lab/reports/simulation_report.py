"""What a simulation says when it is over: tables for people, JSON for machines, a page to keep."""

from html import escape
from pathlib import Path
from typing import Any

from hetertrain_cloud.forecast.schedule import DAY_SECONDS, time_unit
from hetertrain_core.base.text import epsilon_text
from hetertrain_lab.page import BLUE, Rows, draw, image, section, write_page
from hetertrain_lab.reports.live import human_bytes
from hetertrain_lab.reports.report import (
    draw_staleness,
    evaluation_warnings,
    format_number,
    scale_axis,
)
from hetertrain_lab.sim.fleet import SimulationResult


def result_rows(result: SimulationResult) -> Rows:
    """Return the figures of a run as a table."""
    unit, unit_seconds = time_unit(result.seconds)
    rows: list[tuple[str, ...]] = [
        (f"virtual {unit}", f"{result.seconds / unit_seconds:.1f}"),
        ("versions", str(result.versions)),
        ("local steps", str(result.steps)),
        ("updates merged", str(result.updates)),
        ("uploaded", human_bytes(result.bytes_up)),
        ("downloaded", human_bytes(result.bytes_down)),
        *_privacy_rows(result),
        *_month_rows(result),
        ("frames delivered", str(result.frames)),
        ("crashes", f"{result.crashes}, {result.disks_lost} with disk loss"),
        ("refused", ", ".join(f"{n} {reason}" for reason, n in result.refused.items()) or "none"),
    ]
    if result.last is not None:
        summary = result.last.summary
        rows += [
            (name, f"{format_number(value)} ({summary.basis(name)})")
            for name, value in summary.metrics.items()
        ]
        rows += [("warning", text) for text in evaluation_warnings(result.headline, summary, {})]
        at = result.reached_at
        reached = "not reached" if at is None else f"{at / unit_seconds:.1f} {unit[0]}"
        rows.append(("target", reached))
    rows += [("model digest", result.model_digest), ("event digest", result.event_digest)]
    title = f"{result.scenario}, {result.policy}, seed {result.seed}"
    return title, ("", "value"), rows


def _privacy_rows(result: SimulationResult) -> list[tuple[str, str]]:
    if (privacy := result.privacy) is None:
        return []
    return [
        ("batches opened", f"{privacy.batches} of {privacy.batches_planned}"),
        ("ε spent", "unbounded" if privacy.epsilon is None else epsilon_text(privacy.epsilon)),
        ("job complete", privacy.outcome or "no"),
    ]


def _month_rows(result: SimulationResult) -> list[tuple[str, str]]:
    if result.seconds < DAY_SECONDS:
        return []
    rows = [("starts", str(sum(usage.starts for usage in result.vehicles.values())))]
    totals = {"traffic": result.bytes_up + result.bytes_down, "writes": result.bytes_written}
    for name, total in totals.items():
        text = "not measured" if total is None else f"{result.monthly_megabytes(total):.1f} MB"
        rows.append((f"{name} per vehicle in 30 days", text))
    return rows


def write_simulation_page(path: Path, result: SimulationResult) -> None:
    """Write the run's page: the metric over virtual time, how late updates were, the figures."""
    title = f"Simulation of {result.scenario}"
    subtitle = f"{result.policy}, seed {result.seed}; the clock is virtual"
    parts = [f"<h1>{escape(title)}</h1><p>{escape(subtitle)}</p>"]
    if result.evaluations:
        png = draw(lambda axes: _draw_metric(axes, result), (8.6, 3.9))
        parts.append(f"<section>{image(png, 'metric over virtual time')}</section>")
    png = draw(lambda axes: draw_staleness(axes, result.lags), (8.6, 3.0))
    parts.append(f"<section>{image(png, 'staleness of updates')}</section>")
    parts.append(section(result_rows(result)))
    write_page(path, title, parts)


def _draw_metric(axes: Any, result: SimulationResult) -> None:
    assert result.headline is not None, "a curve has a headline"
    unit, unit_seconds = time_unit(result.seconds)
    points = [(seconds / unit_seconds, value) for seconds, value in result.curve()]
    axes.plot(*zip(*points, strict=True), color=BLUE, linewidth=2)
    scale_axis(axes, [value for _, value in result.curve()])
    if result.reached_at is not None:
        axes.axvline(result.reached_at / unit_seconds, color="#7a828c", linestyle="--", linewidth=1)
        axes.text(
            result.reached_at / unit_seconds, axes.get_ylim()[0], " target", size=9, va="bottom"
        )
    axes.set_xlabel(f"virtual {unit}")
    axes.set_title(f"{result.headline.name} over time", parse_math=False)
