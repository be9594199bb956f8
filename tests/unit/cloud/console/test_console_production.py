"""The console shows what vehicles run, and how a metric is spread over them."""

from dataclasses import replace
from math import nan

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hetertrain_cloud.console.screens import job, node, overview, releases
from hetertrain_cloud.console.widgets.charts import Chart
from hetertrain_cloud.console.widgets.list_screen import ListTable
from hetertrain_cloud.control.db.tables import Node, Release
from hetertrain_cloud.control.jobs.spread import BINS, histogram
from hetertrain_core.evaluation.evaluation import Result, summarise
from hetertrain_core.evaluation.sample import PLACES, Sample
from hetertrain_core.protocol.exchanges.inventory import Machine
from hetertrain_core.releases.canary.production_error import Window
from hetertrain_core.releases.canary.shadow import Paired
from tests.support.builders import note_metrics, note_results, note_version
from tests.support.cloud.console import visit
from tests.support.cloud.control import JOB, control_plane, enrol
from tests.support.cloud.rollouts import ORIGIN, Cloud


@pytest.fixture
def bench(tmp_path):
    with control_plane(tmp_path) as made:
        yield made


def look_at(bench, screen, kind, **path):
    """Return a page's text, and the properties of its elements of one kind."""
    found = []

    async def look(page):
        found.extend(each.props for each in page.content.descendants() if isinstance(each, kind))

    return visit(bench, screen, look, **path), found


def models(cloud):
    """Return the overview's cells by release, each as its text, tone and note."""
    cloud.rollouts.advance()
    _, (table,) = look_at(cloud.bench, overview.SCREEN, ListTable)
    return {
        row["key"]: [c and (c["text"], c.get("tone"), c["note"]) for c in row["cells"][1:]]
        for row in table["rows"]
    }


def bars(bench, screen, label, **path):
    """Return a page's text, and a chart's categories and its values by series."""
    text, found = look_at(bench, screen, Chart, **path)
    (chart,) = (each["options"] for each in found if each["label"] == label)
    return text, chart["xAxis"]["data"], {each["name"]: each["data"] for each in chart["series"]}


def released(bench, metric, value, direction, watch, reports):
    cloud = Cloud(bench, 3)
    cloud.release(watch)
    with bench.plane.change("test") as change:
        headline = {"name": metric, "direction": direction}
        origin = ORIGIN.changed(metrics={metric: value}, headline=headline)
        change.find(Release, "slope-1").origin = origin
    cloud.say(1, 0, 1, 2, is_good=True)
    for car, each in enumerate(reports):
        window = Window(1, each, 0.001, float(watch.split()[2]) if watch else None)
        cloud.say(1, car, is_good=True, metrics={metric: 1.0}, recent=window.to_bytes())
    return cloud


def test_the_overview_puts_the_production_error_beside_the_held_out_one(bench):
    cloud = released(bench, "mae", 0.77, "min", "", [0.8, 29.0, 14.0])
    share, held_out, production, status = models(cloud)["slope-1"]
    assert share == ("100 %", None, "3 of 3 vehicles")
    assert held_out[0] == "mae 0.7700"
    assert production == ("mae 14", "bad", "median of 3 vehicles")
    assert status == ("far worse than held-out", "bad", "mae on 2 of 3 reporting vehicles")


@pytest.mark.variations
@pytest.mark.parametrize(
    ("reports", "text", "note", "tone"),
    [
        ([0.94] * 3, "accuracy 0.9400", "median of 3 vehicles", "good"),
        ([0.5] * 3, "accuracy 0.5000", "median of 3 vehicles", "bad"),
        ([nan] * 3, "accuracy not finite", "median of 3 vehicles", "bad"),
        ([0.94], "accuracy 0.9400", "median of 1 vehicle; 1 of 3 reporting", "warning"),
        ([], "no reports yet", "0 of 3 reporting", "warning"),
    ],
)
def test_only_enough_finite_reports_look_good(bench, reports, text, note, tone):
    cloud = released(bench, "accuracy", 0.95, "max", "accuracy >= 0.9 for 5s", reports)
    _, held_out, production, status = models(cloud)["slope-1"]
    assert "higher is better" in held_out[2]
    assert (production[0], production[2], status[1]) == (text, note, tone)


@pytest.mark.slow
def test_a_release_has_a_row_for_as_long_as_an_active_vehicle_runs_it(bench):
    def shares():
        return {name: (cells[0][0], cells[3][0]) for name, cells in models(cloud).items()}

    cloud = released(bench, "mae", 1.0, "min", "", [1.0] * 3)
    cloud.rollouts.advance()
    cloud.release("")
    cloud.say(2, 0, 1, is_good=True)
    cloud.say(2, 2, state="waiting")
    cloud.rollouts.advance()
    bench.clock.move(hours=1)
    assert shares() == {"slope-2": ("67 %", "unknown"), "slope-1": ("33 %", "outdated")}
    assert cloud.client.post("/api/v1/nodes/car-2/decommission").is_success
    assert shares() == {"slope-2": ("100 %", "unknown")}
    cloud.roll_back(2)
    cloud.say(2, 0, state="taken_back", is_good=False)
    cloud.say(2, 1, state="waiting", is_good=False)
    assert shares()["slope-2"] == ("50 %", "rolled back, still in use")
    assert "No active model reported: 1 of 2 vehicles." in visit(bench, overview.SCREEN)


def shadowed(bench, values):
    cloud = Cloud(bench, len(values))
    cloud.release("error <= 1.05 * current for 2h", shadow=True)
    for car, value in enumerate(values):
        cloud.say(1, car, state="shadow", recent=Paired(value, 2.0, 0.01, 600.0, 600).to_bytes())
    cloud.rollouts.advance()
    return cloud


def compared(bench):
    return bars(bench, releases.ONE, "slope-1 against the old model", name="slope-1")


def test_a_shadow_is_charted_by_vehicle_and_its_stored_comparison_names_none(bench):
    cloud = shadowed(bench, [1.0, 1.5, nan])
    text, names, series = compared(bench)
    assert names == ["car-0", "car-1", "car-2 (failed)"]
    assert series == {"the old model": [2, 2, 2], "slope-1": [1, 1.5, None]}
    assert "No reports yet" not in text
    cloud.promote(1)
    assert compared(bench)[1] == ["median of 2 vehicles"]
    assert "car-" not in str(bench.plane.database.find(Release, "slope-1").origin.shadow)


@pytest.mark.slow
def test_a_shadow_in_many_vehicles_is_charted_by_ratio(bench):
    shadowed(bench, [1.9] * 10 + [2.0, 2.3, nan])
    counts = {name: sum(filter(None, each)) for name, each in compared(bench)[2].items()}
    assert counts == {"lower (better)": 10, "equal or higher": 2, "failed": 1}


def evaluated(bench, errors, sample=None):
    bench.client().post("/api/v1/jobs", json=JOB)
    directory = bench.directory / "jobs" / "fleet"
    note_version(directory, 1)
    note_metrics(directory, 1)
    results = [Result(node=f"car-{i}", metrics={"mae": each}) for i, each in enumerate(errors)]
    note_results(
        directory, 1, "digest", *results, summary=replace(summarise(results), sample=sample)
    )
    return bars(bench, job.SCREEN, "mae by vehicle", name="fleet")


def test_a_job_names_each_of_a_few_vehicles_worst_first(bench):
    text, names, series = evaluated(bench, [1.0, 3.0, nan])
    assert (names, series) == (["car-1", "car-0", "car-2 (no value)"], {"mae": [3, 1, None]})
    assert "Median mae2of 2 vehiclesRange1 to 3of 2 vehiclesNo value1 vehicle" in text


def test_an_outlier_does_not_squeeze_the_histogram_of_many_vehicles(bench):
    sample = Sample(start=0, width=PLACES, counted_width=PLACES, fleet=3000)
    text, names, series = evaluated(bench, [*map(float, range(100)), 1e6], sample)
    assert "101 vehiclesa random sample of about 3,000" in text
    assert (names[0], names[-1]) == ("0\nto 10", "100\nor more")
    assert series == {"vehicles": [10] * 10 + [1]}
    assert "Median mae50of 101 vehiclesMiddle 80 %10 to 90" in text
    assert "Worst:car-100 (1,000,000)car-99 (99)" in text


@given(st.lists(st.floats(allow_nan=False, allow_infinity=False), max_size=60))
def test_a_histogram_is_small_and_counts_each_value_once(values):
    bins = histogram(values)
    assert sum(each.vehicles for each in bins) == len(values)
    assert len(bins) <= BINS + 4
    assert all(each.start is not None or each.end is not None for each in bins)


def test_a_vehicles_page_has_its_architecture_and_libraries_once_it_reports_them(bench):
    enrol(bench, bench.client(), ["car-0"])
    assert "ArchitectureunknownLibrariesunknown" in visit(bench, node.SCREEN, name="car-0")
    machine = Machine("aarch64", "3.11.2", "", {"torch": "2.5.1", "av": "13.1.0"})
    with bench.plane.database.begin() as transaction:
        transaction.get(Node, "car-0").inventory = machine.packed()
    text = visit(bench, node.SCREEN, name="car-0")
    assert "Architectureaarch64Python3.11.2C libraryunknowntorch2.5.1" in text
    assert "All libraries (2)av13.1.0torch2.5.1" in text
