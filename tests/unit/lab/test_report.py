"""What people look at: the report and the live view."""

from __future__ import annotations

import io
import re
from dataclasses import replace
from pathlib import Path

import pytest
from matplotlib.figure import Figure
from rich.console import Console

from hetertrain_core.protocol.exchanges.reports import AggregatorStatus
from hetertrain_core.protocol.messages import NodeState
from hetertrain_lab.reports.live import FleetView, human_bytes, sparkline
from hetertrain_lab.reports.report import (
    POOLED,
    Run,
    RunReport,
    _draw_metric,
    _speed,
    overview,
    seconds_to,
    write_report,
)

HOSTILE = "<script>x</script>[red]"
VEHICLE = NodeState(
    node="vehicle-01",
    job="j",
    cell="edge-1",
    tier="t0",
    role="vehicle",
    is_online=True,
    label=HOSTILE,
    step_seconds=0.02,
    steps=100,
    updates=10,
    bytes_up=5000,
    bytes_down=9000,
)
RISE = tuple((float(t), t / 10) for t in range(11))
FLEET = Run(
    label="Heter-Train",
    curve=RISE,
    final={"r2": 0.97, "r2_bus": 0.9},
    seconds=10.0,
    versions=10,
    updates_by_lag={0: 5, 3: 1},
    vehicles=(VEHICLE,),
)
RECORD = RunReport(
    title="test",
    settings={"vehicles": 1},
    runs=(FLEET, Run(label="synchronous", curve=((0.0, 0.1),), final={"r2": 0.5})),
    references={"vehicle-01": {"r2": -0.3}, POOLED: {"r2": 0.99}},
    dense_bytes_per_update=24000,
    notes=("a note",),
)


def render(renderable) -> str:
    console = Console(file=io.StringIO(), width=120)
    console.print(renderable)
    return console.file.getvalue()


@pytest.mark.slow
def test_a_report_is_one_file_without_external_parts_and_escapes_what_nodes_say(
    tmp_path: Path,
) -> None:
    page = write_report(RECORD, tmp_path).read_text()
    assert not re.search(r'(src|href)="(?!data:)', page)
    assert HOSTILE not in page
    assert "&lt;script&gt;" in page


@pytest.mark.slow
def test_a_report_of_a_run_that_was_interrupted_at_once_is_still_written(tmp_path: Path) -> None:
    empty = replace(RECORD, runs=(Run(label="Heter-Train"),), references={})
    assert write_report(empty, tmp_path).exists()
    assert render(overview(empty).terminal())


@pytest.mark.slow
def test_a_machine_that_was_too_slow_is_named_beside_the_results(tmp_path: Path) -> None:
    slowed = replace(RECORD, slowed_by="This machine <was> slow.")
    assert "This machine &lt;was&gt; slow." in write_report(slowed, tmp_path).read_text()
    assert slowed.slowed_by in render(overview(slowed).terminal())


def test_a_level_counts_as_reached_only_where_it_holds() -> None:
    assert seconds_to(RISE, 0.75) == 8.0
    assert seconds_to(RISE, 1.5) is None
    assert seconds_to(((0, 0.0), (1, 1.0), (2, 0.0)), 0.9) is None


def test_the_report_says_how_many_times_faster_only_where_both_got_there() -> None:
    slow = replace(FLEET, label="slow", curve=tuple((t * 4, v) for t, v in RISE))
    for runs, cells in (
        ((FLEET, slow), ("9.0 (4.0 × as fast)", "36.0")),
        (RECORD.runs, ("9.0", "not reached")),
        ((FLEET,), ("9.0",)),
    ):
        _, header, rows = _speed(replace(RECORD, runs=runs))
        assert rows[0][1:] == cells
        assert all(len(row) == len(header) and all(row) for row in rows)


def test_the_live_view_renders_before_any_message_and_shows_hostile_names_as_text() -> None:
    view = FleetView("test", 60.0)
    assert "starting" in render(view.render(0.0, {}, None))
    status = AggregatorStatus(
        job="j",
        cell="cloud",
        version=3,
        elapsed_seconds=9.0,
        sync=1,
        sync_in_seconds=4.0,
        is_syncing=False,
        active=1,
        open_updates=0,
        metrics={"r2": 0.5},
        updates_by_lag={0: 3, 90: 1},
        refused={"quarantined": 2},
        waiting_code="updates",
        waiting_for="updates of 3 nodes, 1 present",
    )
    shown = render(view.render(9.0, {"": make_state(node="[red]n0", label="[x]")}, status))
    for text in ("[red]n0", "[x]", "in 4 s", "1/3 received", "quarantined 2", "0.500"):
        assert text in shown
    assert not re.search("staleness|bandwidth", shown), "they are in the report"
    both = replace(status, metrics={"r2": 0.5, "mae": 7.0})
    assert "7.000" in render(FleetView("test", 60.0, "mae").render(9.0, {}, both))


def make_state(**changes) -> NodeState:
    state = NodeState(node="n0", job="j", cell="c", tier="t0", role="vehicle", is_online=True)
    return replace(state, **changes)


def test_a_node_cannot_steer_the_terminal_or_take_the_screen() -> None:
    state = make_state(label="\x1b[2J\x1b]0;x\x07" + "a\n" * 100, waiting_for="\x9b2J\u202e")
    shown = render(FleetView("test", 60.0).render(1.0, {"n0": state}, None))
    assert not {"\x1b", "\x9b", "\x07", "\u202e"} & set(shown)
    assert shown.count("\n") < 20


def test_what_a_node_waits_for_is_readable_in_a_terminal_of_100_columns() -> None:
    state = make_state(
        node="vehicle-01",
        label="L" * 300,
        cell="edge-1",
        step_seconds=0.02,
        version=12345,
        bytes_up=324_000,
        bytes_down=11_200_000,
        waiting_for="the next version",
    )
    console = Console(file=io.StringIO(), width=100)
    console.print(FleetView("test", 60.0).render(1.0, {"vehicle-01": state}, None))
    shown = console.file.getvalue()
    for text in ("vehicle-01", "12345", "324 kB / 11.2 MB", "the next version"):
        assert text in shown


@pytest.mark.slow
def test_a_model_that_diverged_does_not_end_the_live_view_or_the_report(tmp_path: Path) -> None:
    assert sparkline([0.0, float("nan"), float("inf"), 1.0]) == "▁  █"
    lost = replace(FLEET, curve=((0.0, 0.1), (1.0, float("nan")), (2.0, float("inf"))))
    assert write_report(replace(RECORD, runs=(lost,)), tmp_path).exists()


def test_numbers_are_written_for_people() -> None:
    assert [human_bytes(n) for n in (0, 999, 1500, 999_700, 2_340_000)] == [
        "0 B",
        "999 B",
        "1.5 kB",
        "1 MB",
        "2.34 MB",
    ]
    assert sparkline([0.0, 0.5, 1.0]) == "▁▄█"


def test_axis_and_levels_of_an_error_come_from_its_values() -> None:
    run = replace(FLEET, curve=((0.0, 110.0), (1.0, 50.0), (7.0, 10.0)), final={"mae": 10.0})
    report = replace(RECORD, runs=(run,), references={POOLED: {"mae": 2.0}})
    axes = Figure().subplots()
    _draw_metric(axes, report)
    assert axes.get_ylim()[0] < 2 < 110 < axes.get_ylim()[1]
    assert _speed(report)[2][0] == ("seconds to mae 20.000 (90% of the gain)", "7.0")


@pytest.mark.slow
def test_the_gain_ends_at_the_best_version_even_if_the_curve_rises_above_it(tmp_path: Path) -> None:
    report = replace(RECORD, runs=(replace(FLEET, final={"r2": 0.6}),))
    assert "r2 0.570 (95% of the gain)" in write_report(report, tmp_path).read_text()
