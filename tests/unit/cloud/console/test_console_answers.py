"""The console says whether a model is good, and what to do now."""

import asyncio
import json
import re
from dataclasses import asdict

import pytest

from hetertrain_cloud.client.parsing import parse
from hetertrain_cloud.console.cards import group_table, production_card, quality
from hetertrain_cloud.console.client import ApiClient
from hetertrain_cloud.console.screens import (
    alerts,
    job,
    node,
    nodes,
    overview,
    remedies,
    versions,
)
from hetertrain_cloud.console.view import Screen
from hetertrain_cloud.control.alerts.catalogue import CATALOGUE, first_sentence, raised
from hetertrain_cloud.control.api.convention import SESSION_COOKIE
from hetertrain_cloud.decisions.lifecycle import Phase
from hetertrain_cloud.schemas.jobs import JobShown, Measurement
from hetertrain_cloud.schemas.nodes import Happening
from hetertrain_cloud.schemas.releases import ReleaseShown
from hetertrain_cloud.schemas.system import AlertShown
from hetertrain_cloud.schemas.versions import Group
from hetertrain_cloud.store.records.code_record import CODES_NOTE
from hetertrain_cloud.text.figure_text import number
from hetertrain_core.evaluation.evaluation import Result
from tests.support.builders import note_metrics, note_results, note_text, note_version
from tests.support.cloud.console import cells_of, text_of, visit
from tests.support.cloud.control import TASK, control_plane, enrol, say
from tests.support.cloud.jobs.job_arguments import UNEVALUATED

MARKED = {"name": "fleet", "best": 2, "released": [1]}


@pytest.fixture
def bench(tmp_path):
    with control_plane(tmp_path) as made:
        client, record = made.client(), {"signals": ["Speed"], "rate": 5}
        body = {"name": "fleet", "specification": {"task": TASK, "record": record}}
        assert client.post("/api/v1/jobs", json=body).is_success
        enrol(made, client, ["car"], labels={"truck_kind": "town"})
        yield made


def mae_chart(rows, shown):
    measured = parse(list[Measurement], [{"is_open": False} | row for row in rows])
    job = parse(JobShown, UNEVALUATED | shown)
    return quality.quality_chart(measured, "mae", "version", job)


def chart_of(values, marks=MARKED, **more):
    rows = [{"version": v, "metrics": {"mae": mae} | more} for v, mae in values.items()]
    chart, legend = mae_chart(rows, marks)
    return {each["name"]: each["data"] for each in chart["series"]}, dict(legend)


@pytest.mark.parametrize(
    ("more", "baseline"), [({}, 9), ({"naive_mae": 4}, 4), ({"mae_bus": 4}, 9)]
)
def test_one_chart_has_the_metric_its_baseline_and_both_marks(more, baseline):
    series, _ = chart_of({0: 9, 1: 5, 2: 1}, **more)
    assert series["baseline"] == [[version, baseline] for version in range(3)]
    assert (series["released"], series["best"]) == ([[1, 5]], [[2, 1]])


@pytest.mark.parametrize(("baseline", "where"), [(9, "above"), (0.01, "below")])
def test_a_distant_baseline_is_only_in_the_legend(baseline, where):
    rows = [
        {"version": v, "metrics": {"mae": mae, "naive_mae": baseline}}
        for v, mae in enumerate((0.348, 0.345, 0.343))
    ]
    shown = MARKED | {"headline": {"name": "mae", "direction": "min"}}
    chart, legend = mae_chart(rows, shown)
    assert all(0.34 < y < 0.35 for each in chart["series"] for _, y in each["data"])
    assert chart["yAxis"]["type"] == "value"
    assert dict(legend)["baseline"].endswith(f"({number(baseline)}, far {where} the chart)")


def test_a_single_value_is_drawn_with_its_baseline():
    assert chart_of({2: 1}, naive_mae=90)[0]["baseline"] == [[2, 90]]


def test_a_chart_invents_neither_a_baseline_nor_a_value_for_a_mark():
    series, legend = chart_of({2: 1, 3: 2})
    assert series.keys() == {"mae", "best"}
    assert legend["released"] == "Released: version 1 (not evaluated)"


@pytest.mark.parametrize(
    ("last", "axis"), [(0.4, "log"), (8, "value"), (0, "value"), (-1, "value")]
)
def test_only_a_positive_error_that_falls_far_gets_a_logarithmic_axis(last, axis):
    rows = [{"version": v, "metrics": {"mae": mae}} for v, mae in enumerate((16, last))]
    shown = MARKED | {"headline": {"name": "mae", "direction": "min"}}
    assert mae_chart(rows, shown)[0]["yAxis"]["type"] == axis


def test_a_baseline_gets_no_chart_of_its_own():
    assert quality.without_baselines(["mae", "mae_baseline", "naive_r2"]) == ["mae", "naive_r2"]


@pytest.mark.parametrize(
    ("direction", "own", "beats"), [("min", 1, True), ("max", 1, False), ("min", 2, False)]
)
def test_the_verdict_follows_the_headlines_direction(direction, own, beats):
    shown = {"headline": {"name": "x", "direction": direction}}
    assert (
        "beats"
        in quality.verdict(parse(JobShown, shown | {"best_metrics": {"x": own, "naive_x": 2}}))
    ) is beats
    assert not quality.verdict(parse(JobShown, shown | {"best_metrics": {"naive_x": 2}}))


def test_a_thinned_curve_keeps_its_marked_versions(bench):
    for version in range(6):
        note_metrics(bench.plane.jobs_directory / "fleet", version)
    api = ApiClient(bench.app, bench.log_in("viewer").cookies[SESSION_COOKIE], "192.0.2.1")
    rows = asyncio.run(quality.read_curve(api, parse(JobShown, UNEVALUATED | MARKED), 2))
    assert [row.version for row in rows] == [0, 1, 2, 5]


def test_a_sentence_ends_neither_in_a_number_nor_in_parentheses():
    assert first_sentence("a is 0.5 (b; c. d); e. F.") == "a is 0.5 (b; c. d)."


def screen_of(*found):
    async def build(view):
        for alert in found:
            alerts.alert_item(view, parse(AlertShown, alert), lambda: asyncio.sleep(0))

    return Screen("/", "Alerts", build)


@pytest.mark.parametrize("role", ["admin", "viewer"])
def test_every_alert_is_one_sentence_with_a_button_and_no_backtick(bench, role):
    async def look(page):
        assert len(page.having("button-primary")) == len(CATALOGUE)
        assert {text_of(next(iter(box))) for box in page.having("alert")} == {"It is bad."}
        await page.click("Show the steps")

    found = [asdict(raised(code, "It is `bad`. More.", name="fleet")) for code in CATALOGUE]
    text = visit(bench, screen_of(*found), look, role)
    assert "hetertrain login" in text
    assert "`" not in text
    assert {label in text for label in ("Start again", "Roll back")} == {role == "admin"}
    assert remedies.PAGES.keys() <= CATALOGUE.keys()


def test_alerts_exclude_a_vehicle_after_a_confirmation_and_start_a_failed_job(bench):
    def state():
        shown = bench.client().get("/api/v1/jobs/fleet").json()
        return [each["node"] for each in shown["excluded"]], shown["wanted"]

    async def act(page):
        await page.click("Exclude car")
        assert state() == ([], "stopped")
        await page.click("Exclude")
        await page.click("Start again")

    differs, failed = (asdict(raised(c, "x", name="fleet")) for c in ("node_differs", "job_failed"))
    visit(bench, screen_of(differs | {"node": "car"}, failed), act)
    assert state() == (["car"], "running")


def test_a_nodes_page_has_its_recordings_and_contribution_before_its_log(bench):
    folder, other = bench.plane.jobs_directory / "fleet", ["bus", 1, 0, 1, 1, 3.0]
    note_version(folder, 0)
    note_version(folder, 1, ["car", 1, 0, 1, 1, 1.0], other)
    note_version(folder, 2, other)
    assert "No report since" in visit(bench, node.SCREEN, name="car")
    say(bench, "car", doing="training", recording={"fleet": "enough"}, spans={"fleet": (3, 90)})
    text = visit(bench, node.SCREEN, name="car")
    parts = ("Ready to train", "3 days; the vehicle can keep 90", "12.5 %", "Activity", "Log")
    assert sorted(parts, key=text.index) == list(parts)


def test_results_have_a_column_for_each_metric_under_its_own_name(bench):
    folder, metrics = bench.plane.jobs_directory / "fleet", {"minADE": 0.5, "miss_rate": 0.25}
    note_version(folder, 1)
    result = Result(node="car", metrics=metrics | {"examples": 20}, examples=20, is_held_out=True)
    note_results(folder, 1, "digest", result)
    figures = {name: {"text": number(value), "note": ""} for name, value in metrics.items()}

    async def by_label(page):
        rest = {"Label": "truck_kind=town", "Based on": "1 node, 20 examples"}
        assert cells_of(page, "By label") == [figures | rest]

    async def of_job(page):
        await by_label(page)
        latest = cells_of(page, "Metrics on the nodes' own data")
        assert [row["Metric"] for row in latest] == list(metrics)

    async def by_both(page):
        await by_label(page)
        assert cells_of(page, "By node")[0].items() >= figures.items()

    text = visit(bench, versions.ONE, by_both, name="fleet", version="1")
    assert all(name in text for name in metrics)
    text = visit(bench, job.SCREEN, of_job, name="fleet")
    parts = ("by label", "Latest evaluation", "Vehicles that work", "Specification", "Excluded")
    assert sorted(parts, key=text.index) == list(parts)
    assert "staleness" not in text


def test_groups_show_an_earlier_models_values_and_mark_those_that_got_worse(bench):
    def group(label, **metrics):
        return Group(label=label, nodes=len(metrics), metrics=metrics)

    async def build(_):
        now = [group("a=1", mae=3), group("a=2", mae=1), group("a=3")]
        group_table.show_groups(now, [group("a=1", mae=2), group("a=3", mae=4)], ["a=1"])

    async def look(page):
        assert [(row["Change"], *row["mae"].values()) for row in cells_of(page, "By label")] == [
            (group_table.WORSE, "3", "was 2"),
            (None, "1", ""),
            (None, "no value", "was 4"),
        ]

    visit(bench, Screen("/", "Groups", build), look)


def test_a_versions_page_says_that_a_change_of_code_left_it_without_metrics(bench):
    folder = bench.plane.jobs_directory / "fleet"
    note_version(folder, 5)
    note_text(folder, CODES_NOTE.name, json.dumps([{"first_version": 5, "code": {"number": 1}}]))
    assert re.search("not evaluated.* code", visit(bench, versions.ONE, name="fleet", version="5"))


def test_the_months_traffic_outlasts_a_change_of_job_but_not_the_month(bench):
    say(bench, "car", bytes_up=30_000_000, month_bytes=30_000_000)
    say(bench, "car", job="next", bytes_up=8_000_000, month_bytes=38_000_000)
    assert "this month38 MBsent and received by 1 node" in visit(bench, overview.SCREEN)
    bench.plane.save_seen()
    say(bench, "car", job="next", bytes_up=8_000_000, month_bytes=38_000_000, is_online=False)
    assert bench.client().get("/api/v1/fleet").json()["month_bytes"] == 38_000_000
    bench.clock.move(days=31)
    text = visit(bench, overview.SCREEN)
    assert "this month" not in text
    assert "8 MBof all nodes, since each started or its job changed" in text


def test_a_filter_keeps_the_spelling_of_a_name_and_rewords_a_code(bench):
    text = visit(bench, nodes.SCREEN, query={"label": "truck_kind=town", "doing": "no_job"})
    assert all(part in text for part in ("Label: truck_kind=town", "Status: no job"))


def test_changes_of_tier_share_one_row():
    kinds = ("tier_changed", "online", "tier_changed")
    event = {"at": "2026-01-01T00:00:00Z", "count": 2, "text": "", "actor": None}
    rows = node.fold_tiers(parse(list[Happening], [event | {"kind": kind} for kind in kinds]))
    assert [(row.kind, row.count) for row in rows] == [("tier_changed", 4), ("online", 2)]


@pytest.mark.variations
@pytest.mark.parametrize("order", ["pause", "stop"])
def test_a_job_that_was_stopped_on_purpose_is_no_error(bench, order):
    async def look(page):
        for style in ("tone", "pill", "dot"):
            assert not page.having(f"{style}-bad") + page.having(f"{style}-warning")

    client = bench.client()
    for action in ("start", order):
        bench.clock.move(seconds=1)
        assert client.post(f"/api/v1/jobs/fleet/{action}").is_success
    say(bench, "car", doing="resting")
    assert "Start the job" in visit(bench, node.SCREEN, look, name="car")
    assert "start it to continue" in visit(bench, job.SCREEN, look, name="fleet")
    assert all(each["kind"] != "job" for each in client.get("/api/v1/alerts").json()["items"])


@pytest.mark.parametrize("state", Phase)
def test_a_release_without_a_field_error_says_so_in_every_state(state):
    release = {"state": state, "field": {"vehicles": 0, "state": "unknown"}}
    assert production_card.absence(parse(ReleaseShown, release), has_history=False)[0].startswith(
        ("No figure", "No longer monitored")
    )
