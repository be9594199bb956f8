"""A job's chart fits its trained versions, and marks its releases and changes of parameters."""

import json
from math import inf, nan

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hetertrain_cloud.client.parsing import parse
from hetertrain_cloud.console.cards import quality
from hetertrain_cloud.console.screens import job
from hetertrain_cloud.console.widgets import charts
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.schemas.jobs import JobShown, Measurement
from tests.support.builders import note_metrics, note_version
from tests.support.cloud.console import visit
from tests.support.cloud.control import JOB, control_plane
from tests.support.cloud.jobs.job_arguments import UNEVALUATED
from tests.support.cloud.rollouts import Cloud

ERRORS = (88.0, 31.0, 14.2, 13.4, 12.91, 12.8, 12.7, 12.62)


def chart_of(values, direction="min", released=(), **more):
    rows = [
        {"version": v, "metrics": {"m": value}, "is_open": False} for v, value in enumerate(values)
    ]
    shown = {"best": None, "released": released, "headline": {"name": "m", "direction": direction}}
    job = parse(JobShown, UNEVALUATED | shown)
    chart, legend = quality.quality_chart(
        parse(list[Measurement], rows), "m", "version", job, **more
    )
    return chart, dict(legend)


def edge_marks(chart):
    marks = (each for each in chart["series"] if each["name"] == "off the scale")
    return [point["value"] for each in marks for point in each["data"]]


@pytest.mark.parametrize(
    ("sign", "direction", "end", "side"), [(1, "min", "max", "above"), (-1, "max", "min", "below")]
)
def test_the_untrained_model_is_marked_at_the_edge_of_the_scale(sign, direction, end, side):
    chart, legend = chart_of([sign * each for each in ERRORS], direction)
    edge = chart["yAxis"][end]
    assert 14.2 < sign * edge < 16
    assert edge_marks(chart) == [[0, edge], [1, edge]]
    assert legend[side].endswith(f"the chart: versions 0 ({sign * 88}), 1 ({sign * 31})")


def test_the_scale_can_hold_all_values_and_always_holds_a_release():
    for chart, _ in (chart_of(ERRORS, is_whole=True), chart_of(ERRORS, released=[0])):
        assert (chart["yAxis"]["max"], edge_marks(chart)) == (None, [])


def test_a_late_divergence_is_marked_and_named():
    chart, legend = chart_of([1 - version / 1000 for version in range(99)] + [50.0])
    assert edge_marks(chart) == [[99, chart["yAxis"]["max"]]]
    assert legend["above"] == "Above the chart: version 99 (50)"


def test_compared_jobs_are_not_flattened_either():
    chart = charts.lines({"a": list(enumerate(ERRORS)), "new": [(0, 90.0)]})
    assert chart["yAxis"]["max"] < 16
    assert len(edge_marks(chart)) == 3


@pytest.mark.parametrize("broken", [nan, inf, None])
def test_a_value_that_is_not_finite_is_named_and_not_drawn(broken):
    chart, legend = chart_of([3.0, broken])
    assert chart["series"][0]["data"] == [[0, 3]]
    assert legend["none"] == "No finite value: version 1"
    assert chart_of([broken]) == ({}, {"none": "No finite value: version 0"})


@given(st.lists(st.floats(-1e300, 1e300), min_size=1, max_size=30), st.sampled_from(["min", "max"]))
def test_a_point_is_on_the_scale_or_the_legend_says_so(values, direction):
    chart, legend = chart_of(values, direction)
    json.dumps(chart, allow_nan=False)
    low, high = chart["yAxis"]["min"], chart["yAxis"]["max"]
    drawn = [y for _, y in chart["series"][0]["data"]]
    assert ("above" in legend) == (high is not None and max(drawn) > high)
    if chart["yAxis"]["type"] == "value":
        assert ("below" in legend) == (low is not None and min(drawn) < low)


@pytest.fixture
def bench(tmp_path):
    with control_plane(tmp_path) as made:
        body = JOB | {"name": "slope", "specification": {"task": "module:Task"}}
        assert made.client().post("/api/v1/jobs", json=body).is_success
        yield made


def train(bench, parameters, first=0):
    for version, each in enumerate(parameters, first):
        note_version(bench.plane.jobs_directory / "slope", version, parameters=each)
        note_metrics(bench.plane.jobs_directory / "slope", version)


def job_page(bench):
    """Return the text of the job's page, and its chart over versions."""
    found = []

    async def look(page):
        page.fill("Over", "version")
        drawn = (each for each in page.content.descendants() if isinstance(each, charts.Chart))
        found.append(next(drawn).props["options"])

    return visit(bench, job.SCREEN, look, name="slope"), found[0]


def test_a_change_of_parameters_is_marked_at_its_first_version_and_stays_text(bench):
    later = {"lr": 0.1, "tag": "{b}<i>", "api_key": "sesame"}
    train(bench, [{"lr": 0.5, "n": 1}, {"n": 1, "lr": 0.5}, later, later])
    text, chart = job_page(bench)
    assert (
        "Change 1, from version 2: n 1 → default, lr 0.5 → 0.1, tag default → {b}<i> and 1" in text
    )
    assert chart["series"][0]["markLine"]["data"] == [{"xAxis": 2, "name": "1"}]
    assert "<i>" not in json.dumps(chart)


def test_many_changes_share_labels_and_the_rest_is_counted(bench):
    train(bench, [{"lr": min(version, 35)} for version in range(40)])
    text, chart = job_page(bench)
    labels = [each["name"] for each in chart["series"][0]["markLine"]["data"]]
    assert [each for each in labels if each != " "] == ["6–13", "14–21", "22–29", "30–35"]
    assert text.index("Change 33,") < text.index("Earlier marks") < text.index("Change 32,")
    assert "Not marked: 5 earlier changes" in text


def test_only_new_versions_are_searched_for_changes_and_a_gap_is_no_change(bench):
    train(bench, [{"lr": 1}, {"lr": 2}])
    train(bench, [{"lr": 3}, {"lr": 4}], first=7)
    for after, versions in ((-1, [1, 8]), (1, [8]), (8, [])):
        found = bench.client().get(f"/api/v1/jobs/slope/milestones?after={after}").json()
        assert ([each["version"] for each in found["changes"]], found["until"]) == (versions, 8)


def test_a_release_keeps_a_mark_when_it_is_no_longer_in_use(bench):
    train(bench, [{}, {}])
    cloud = Cloud(bench, 1)
    cloud.release()
    cloud.roll_back(1)
    with bench.plane.change("test") as change:
        change.find(Job, "slope").promoted = [1]
    text, chart = job_page(bench)
    assert "slope-1: version 1 (0.5000), rolled back" in text
    assert [each["data"] for each in chart["series"] if each["name"] == "release"] == [[[1, 0.5]]]
