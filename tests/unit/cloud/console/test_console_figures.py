"""Console and commands show the API's figures, by the job's headline and with their basis."""

import json
import re

import pytest

from hetertrain_cloud.client.parsing import parse
from hetertrain_cloud.console.cards import contest, evaluations
from hetertrain_cloud.console.screens import compare, job, jobs, releases
from hetertrain_cloud.control.findings.diagnosis import explain
from hetertrain_cloud.control.queries.evaluation_view import evaluation_shown
from hetertrain_cloud.schemas.evaluations import EvaluationShown
from hetertrain_cloud.schemas.jobs import JobShown
from hetertrain_cloud.schemas.nodes import NodeShown
from hetertrain_cloud.schemas.releases import ReleaseShown
from hetertrain_cloud.schemas.versions import Group, ResultShown, VersionShown
from hetertrain_cloud.store.records.evaluation_record import EvaluationRecord
from hetertrain_cloud.text import figure_text
from hetertrain_core.evaluation.evaluation import Result, summarise
from tests.support.cloud.diagnosis import says
from tests.support.cloud.jobs.job_arguments import UNEVALUATED
from tests.support.cloud.printing import printed

__all__ = ["printed"]

BASIS = "2 of 3 nodes, 40 examples"
MARKUP, AS_TEXT = "[red]:car:\x1b[2J\n\\", "[red]:car:\\x1b[2J\\n\\"


def evaluation(source="nodes", **more):
    results = [
        Result(node=node, metrics={"r2": 0.5, "wh": wh}, examples=20, is_held_out=True)
        for node, wh in (("a", 8.2), ("b", 12.0), ("c", float("nan")))
    ]
    record = EvaluationRecord(
        version=4, source=source, digest="", summary=summarise(results, "wh"), **more
    )
    return evaluation_shown(record).model_dump()


PLAIN_JOB = {
    "name": "energy",
    "specification": {"parameters": {}, "eligible_labels": {"region": "far north"}},
    "waiting_for": {"code": "updates", "text": "updates", "summary": "updates"},
    "newest": {"version": 9, "metrics": {"wh": 11.0}},
    "nodes_by_doing": {},
    "promoted": [],
    **dict.fromkeys(("state", "wanted"), "running"),
    **dict.fromkeys(("live", "rollback_to")),
    "version": 9,
    "best": 4,
    "nodes_online": 3,
    "nodes_eligible": 3,
    "vehicles_online": 3,
    "vehicles_eligible": 3,
    **UNEVALUATED,
    "warnings": [],
    "restarts": 0,
}
JOB = PLAIN_JOB | {
    "headline": {"name": "wh", "direction": "min"},
    "best_metrics": {"r2": 0.5, "wh": 10.1},
    "best_evaluation": evaluation(),
    "newest_evaluation": None,
    "node_evaluation": evaluation(),
    "candidate": evaluation(is_complete=False, is_open=True, needed=4, num_absent=3, absent=("d",)),
    "warnings": [MARKUP],
}


def test_values_have_four_significant_digits():
    found = map(figure_text.number, (10.1, 0.002, 999.96, 12345.6, 0.0, 1e300))
    assert list(found) == ["10.10", "0.002000", "1,000", "12,346", "0", "1.000e+300"]


def test_a_job_shows_the_headline_of_its_best_and_latest_versions():
    assert jobs.figures(parse(JobShown, JOB))[1:3] == [
        ("Best wh, version\xa04", "10.10", BASIS),
        ("Latest wh, version\xa09", "11", figure_text.NOT_RECORDED),
    ]


def test_an_empty_metrics_row_has_no_value():
    empty = JOB | {"newest": {"version": 9, "metrics": {}}}
    assert jobs.figures(parse(JobShown, empty))[2][1] == "no value"
    assert jobs.latest_cell(parse(JobShown, empty)) is None


def test_a_best_version_without_a_value_names_the_change_of_code(printed):
    changed = JOB | {"best": 10, "code_since": 10, "best_metrics": {}, "best_evaluation": None}
    best, latest = jobs.figures(parse(JobShown, changed))[1:3]
    assert best[1:] == ("no value", "not evaluated since the code changed")
    assert latest[2].endswith("measured with the earlier code")
    assert f"version 10: {best[2]}" in printed("job status", "energy", changed)
    assert (
        jobs.figures(parse(JobShown, changed | {"best_evaluation": evaluation()}))[1][1] == "10.10"
    )


@pytest.mark.parametrize(
    ("direction", "first", "spread"),
    [("min", "energy", "8.200 to 12 (worst)"), ("max", "high", "8.200 (worst) to 12")],
)
def test_the_direction_decides_the_best_job_and_the_worst_node(direction, first, spread):
    low = JOB | {"headline": {"name": "wh", "direction": direction}}
    high = low | {"name": "high", "best_metrics": {"wh": 20.0}, "best_evaluation": None}
    assert (
        compare.best_rows(parse(list[JobShown], [high, low, low | {"headline": None}]), {}, {})[0][
            "key"
        ]
        == first
    )
    assert job.node_rows(parse(JobShown, low))[0]["range"] == spread


def evaluated(name, errors, source="nodes", examples=200):
    """Return a job whose best version has these errors by node, and the nodes' rows."""
    results = [
        Result(node=node, metrics={"wh": error}, examples=examples, is_held_out=True)
        for node, error in errors.items()
    ]
    record = EvaluationRecord(version=4, source=source, digest="", summary=summarise(results))
    best = {
        "best_metrics": record.summary.metrics,
        "best_evaluation": evaluation_shown(record).model_dump(),
    }
    rows = [
        ResultShown(node=r.node, metrics=r.metrics, examples=examples, problem="") for r in results
    ]
    return parse(JobShown, JOB | {"name": name} | best), rows


CARS, HALVED = {"a": 1.0, "b": 2.0, "c": 30.0}, {"a": 0.5, "b": 1.0, "c": 15.0}


@pytest.mark.parametrize(
    ("first", "second", "result"),
    [
        ((HALVED,), (CARS,), contest.WORSE),
        (({"": 1.0}, "cloud"), ({"": 2.0}, "cloud"), contest.WORSE),
        ((CARS | {"a": 0.9},), (CARS,), contest.UNCLEAR),
        ((CARS | {"c": 3.0},), (CARS,), contest.UNCLEAR),
        (({"a": 1.0, "b": 2.0},), (CARS,), contest.OTHER_DATA),
        (({"x": 0.1, "y": 0.1, "z": 0.1},), (CARS,), contest.OTHER_DATA),
        ((HALVED, "nodes", 100), (CARS,), contest.OTHER_DATA),
        (({"": 1.0}, "cloud"), (CARS,), contest.OTHER_DATA),
    ],
)
def test_a_job_wins_only_clearly_and_on_the_same_vehicles(first, second, result):
    (one, ours), (other, theirs) = evaluated("one", *first), evaluated("other", *second)
    rows = compare.best_rows([other, one], {}, {"one": ours, "other": theirs})
    assert [row["key"] for row in rows] == ["one", "other"]
    assert (rows[0]["result"] is not None, rows[1]["result"]) == (result is contest.WORSE, result)


def test_warnings_problems_and_absent_nodes_are_named():
    assert [text for _, text, _ in evaluations.job_notices(parse(JobShown, JOB))] == [
        MARKUP,
        "c: wh is nan",
    ]
    assert "4 needed; waiting for d, and 2 more" in evaluations.candidate_text(parse(JobShown, JOB))


def test_the_clouds_figures_are_labelled():
    assert "cloud" in evaluations.quality_title(parse(EvaluationShown, evaluation("cloud")))


def test_a_failed_release_does_not_hide_the_complete_one():
    found = [{"state": state} for state in ("failed", "taken_back", "complete", "complete")]
    found = parse(list[ReleaseShown], found)
    assert releases.current(found) == [found[0], found[2]]


@pytest.mark.parametrize(
    ("failure", "failures", "is_named"),
    [
        ("frozen tensors differ from the job's: scale", 0, True),
        ("the job's tensor 'w' is missing here", 0, True),
        ("tensor 'w' is not in the job's model", 1, True),
        ("out of memory", 1, False),
    ],
)
def test_the_diagnosis_names_tensors_but_no_past_crash(failure, failures, is_named):
    reasons = {"model_mismatch": ()} if is_named else {}
    found = explain(says("training", failure=failure, train_failures=failures, reasons=reasons))
    assert (failure in found.summary) == is_named


def test_the_diagnosis_keeps_the_spelling_of_a_signal():
    found = explain(says("not_eligible", "x", reasons={"rule": ("Truck.soc > 20", "10")}))
    assert found.summary.startswith("soc is 10")


def test_job_show_is_job_status(printed):
    assert printed("job show", "energy", JOB) == printed("job status", "energy", JOB)


def test_job_status_prints_figures_and_what_qualifies_them(printed):
    text = printed("job status", "energy", JOB)
    assert f"version 4: wh 10.10 ({BASIS}); r2 0.5000 (3 nodes, 60 examples)" in text
    assert all(part in text for part in ("c: wh is nan", "waiting for d", AS_TEXT))
    assert json.loads(printed("job status", "energy --json", JOB)) == JOB


@pytest.mark.parametrize(
    ("changes", "step"),
    [
        ({}, "release create energy"),
        ({"promoted": [4]}, "release list --job energy"),
        ({"best": 0}, "job status energy"),
        ({"best": None, "wanted": "stopped", "newest": None}, "job start energy"),
        (
            {"best": None, "vehicles_eligible": 0},
            "enrolment-token create '--label=region=far north'",
        ),
        ({"wanted": "paused"}, "job start energy"),
        ({"state": "failed"}, "alerts"),
    ],
)
def test_job_status_ends_with_the_next_step(printed, changes, step):
    text = printed("job status", "energy", PLAIN_JOB | changes)
    assert text.endswith(f"Next: hetertrain {step}\n")


def test_job_status_does_not_take_gateways_for_vehicles(printed):
    gateways = {"best": None, "vehicles_eligible": 0, "vehicles_online": 0, "gateways_online": 3}
    text = printed("job status", "energy", PLAIN_JOB | gateways)
    assert "Vehicles     0 online, 0 eligible\n  Gateways     3 online" in text
    assert "Next: hetertrain enrolment-token create" in text


def test_shard_show_gives_each_gateway_a_line(printed):
    gateways = [{"job": f"job-{n}", "is_up": True} for n in range(22)]
    lines = printed("shard show", "depot", {"name": "depot", "gateways": gateways}).splitlines()
    assert [line.count("job=") for line in lines if "job=" in line] == [1] * 20
    assert any("and 2 more" in line for line in lines)


LISTED = {"name": "r-1", "stage": 0, "shares": [0.3, 1], "good": 0, "worse": 0}
LISTED |= {"state": "complete", "vehicles": {}}
BLANK = dict.fromkeys(
    field
    for model in (Group, NodeShown, ReleaseShown, ResultShown, VersionShown)
    for field, declared in model.model_fields.items()
    if declared.is_required()
)


@pytest.mark.parametrize(
    ("name", "arguments", "answer", "text"),
    [
        ("version list", "j", [{"metrics": {}, "evaluation": evaluation()}], BASIS),
        ("version list", "j", [{"metrics": {"wh": 10.1}}], "wh 10.10"),
        (
            "version groups",
            "j 4",
            [{"metrics": {"wh": 1}, "nodes": 3, "basis": {"wh": BASIS}}],
            BASIS,
        ),
        ("version groups", "j 4", [{"metrics": {}, "nodes": 0}], "no answer"),
        ("version results", "j 4", [{"metrics": {"wh": None}}], "│ no value │"),
        ("version results", "j 4", [{"metrics": {MARKUP: 1}}], AS_TEXT),
        ("version groups", "j 4", [{"metrics": {"min_ADE": 1}, "nodes": 1}], "┃ min_ADE ┃"),
        ("release list", "", [LISTED], "│ 1 of 2 (30%, 100%) │"),
        ("release list", "", [LISTED | {"field": {"state": "decayed", "vehicles": 0}}], "alerts`"),
        ("node list", "", [{"role": "vehicle", "labels": {"owner": MARKUP}}], AS_TEXT),
        ("node show", "car", {"doing": MARKUP}, AS_TEXT),
        ("node show", "car", {"live": {"doing": MARKUP, "down": {}}}, f"status: {AS_TEXT}"),
        ("node show", "car", {"live": {"down": {"a": 1, "b": 2}, "up": 3}}, "down: a=1, b=2 "),
    ],
)
def test_tables_show_a_basis_and_keep_text_as_text(printed, name, arguments, answer, text):
    answer = [BLANK | row for row in answer] if isinstance(answer, list) else answer
    assert text in printed(name, arguments, answer)


@pytest.mark.parametrize(
    ("more", "text"),
    [({}, "wh 10.10"), ({"evaluation": evaluation()}, BASIS), ({"caveat": MARKUP}, AS_TEXT)],
)
def test_a_release_prints_its_basis_and_caveat(printed, more, text):
    texts = "name job state reason watch created_by publisher approved_by"
    release = dict.fromkeys(texts.split(), "") | {"shares": [1.0], "stages": [], "labels": {}}
    release |= dict.fromkeys(("version", "stage", "good", "worse"), 0) | {"vehicles": {}}
    release["created_at"] = "2026-01-31T08:00:00Z"
    release |= {"waiting_for": "", "is_stalled": False, "warnings": []}
    origin = {"metrics": {"wh": 10.1}, "parameters": {}, "package": None} | more
    assert text in printed("release show", "j-1", release | {"origin": origin})


def test_a_stage_says_what_its_share_is_of_and_keeps_a_small_one():
    sent = {"state": "rolling_out", "stage": 0, "shares": [0.004, 1], "num_vehicles": 12}
    cell = releases.offer_cell(parse(ReleaseShown, sent))
    assert cell["text"] == "12 vehicles"
    assert re.findall(r"\d[\d.%]*", cell["note"]) == ["1", "2", "0.4%"]


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({}, "it has not beaten the best on the nodes that evaluated both"),
        ({"question": "energy-1"}, "its lead is within the noise"),
        ({"source": "cloud"}, "the data has changed"),
    ],
)
@pytest.mark.parametrize(("best", "is_behind"), [(20.0, True), (1.0, False)])
def test_a_latest_version_that_looks_better_says_why_it_is_not_the_best(
    printed, changes, why, best, is_behind
):
    shown = JOB | {"best_metrics": {"wh": best}, "best_evaluation": None}
    shown["newest_evaluation"] = evaluation() | {"version": 9} | changes
    assert (why in jobs.figures(parse(JobShown, shown))[2][2]) == is_behind
    assert (why in " ".join(printed("job status", "energy", shown).split())) == is_behind
