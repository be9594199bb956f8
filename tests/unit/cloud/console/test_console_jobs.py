"""The console's screens of jobs: how a specification is written, and how jobs and versions are laid
out.
"""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hetertrain_cloud.client.parsing import parse
from hetertrain_cloud.client.request import Request
from hetertrain_cloud.console.screens import job, job_form, jobs, versions
from hetertrain_cloud.console.view import View
from hetertrain_cloud.console.widgets import specification as spec
from hetertrain_cloud.console.widgets.charts import TIME, MapFrame, by_metric, ends, lines, round_up
from hetertrain_cloud.control.jobs.jobs import JobSpecification
from hetertrain_cloud.schemas.jobs import JobForm, JobShown, Measurement
from hetertrain_cloud.schemas.versions import Contribution, VersionShown
from hetertrain_lab.driving import DrivingParameters

OPTIONS = spec.options_of(JobSpecification.model_json_schema())
TASK = "hetertrain_lab.driving:DrivingTask"
words_of = st.text(st.characters(blacklist_categories=("Cs",)), max_size=20)
values = st.recursive(
    st.booleans()
    | st.integers(-(1 << 63), (1 << 63) - 1)
    | st.floats(allow_nan=False, allow_infinity=False)
    | words_of,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(words_of, inner, max_size=3),
    max_leaves=6,
)


@given(st.dictionaries(st.sampled_from(list(OPTIONS)), values, max_size=5))
def test_what_is_written_as_toml_is_read_as_it_was(specification: dict[str, Any]) -> None:
    assert spec.read_toml(spec.write_toml(specification)) == specification


def test_each_option_has_its_place_in_the_form_with_what_it_does_and_its_bounds() -> None:
    placed = spec.basic_names(OPTIONS)
    placed += [name for part in spec.SECTIONS for name in spec.names_in(part, OPTIONS)]
    assert sorted(placed) == sorted(OPTIONS)
    assert placed[0] == "task"
    assert all(option.description for option in OPTIONS.values())
    assert OPTIONS["cut_fraction"].bounds == "More than 0, at most 1."
    assert OPTIONS["policy"].choices[0] == "sap"
    assert OPTIONS["train_when"].kind == "lines"


def test_a_tasks_parameters_are_fields_of_their_own_with_its_bounds() -> None:
    class Api:
        async def send(self, request: Request[JobForm]) -> JobForm:
            is_driving = request.query["job"] == "driving"
            return JobForm(
                specification=JobSpecification.model_json_schema(),
                parameters=DrivingParameters.model_json_schema() if is_driving else None,
                presets={},
            )

    rate = "parameters.learning_rate"
    form = asyncio.run(spec.form_of(Api(), "driving"))  # type: ignore[arg-type]
    assert "parameters" not in form.options
    assert (form.options[rate].label, form.options[rate].kind) == ("learning_rate", "number")
    assert form.options[rate].bounds == "More than 0, at most 1."
    assert rate in spec.basic_names(form.options)
    entries = spec.entries_of({"task": TASK, "parameters": {"learning_rate": 0.5}}, form.options)
    assert entries[rate] == "0.5"
    found, errors = spec.read_entries(entries, form.options)
    assert (found["parameters"], errors) == ({"learning_rate": 0.5}, {})


def test_what_stands_in_the_fields_is_what_the_api_takes() -> None:
    entries = spec.entries_of({}, OPTIONS) | {
        "task": TASK,
        "eligible_labels": "region=north\nmodel = m3\n",
        "train_when": "Vehicle.Speed < 1\n\n",
        "sync_seconds": "12.5",
        "keep_journal": True,
    }
    found, errors = spec.read_entries(entries, OPTIONS)
    assert not errors
    assert found == {
        "task": TASK,
        "eligible_labels": {"region": "north", "model": "m3"},
        "train_when": ["Vehicle.Speed < 1"],
        "sync_seconds": 12.5,
        "keep_journal": True,
    }
    whole = JobSpecification.model_validate(found).model_dump(mode="json")
    assert spec.without_defaults(whole, OPTIONS) == found
    assert spec.entries_of(found, OPTIONS)["eligible_labels"] == "region=north\nmodel=m3"


@pytest.mark.parametrize(
    ("name", "entry"),
    [
        ("sync_seconds", "soon"),
        ("sync_seconds", "nan"),
        ("max_versions", "1.5"),
        ("eligible_labels", "north"),
    ],
)
def test_an_entry_that_cannot_be_read_is_said_at_its_field(name: str, entry: str) -> None:
    entries = spec.entries_of({"task": TASK}, OPTIONS) | {name: entry}
    _, errors = spec.read_entries(entries, OPTIONS)
    assert list(errors) == [name]


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("task = \nseed = 1", "line 1"),
        ('task = "a:B"\nseed = 2020-01-01', "date"),
        ("cut_fraction = nan", "nan"),
        ("a = " + "[" * 5000, "nested"),
        ("#" * 70_000, "characters"),
    ],
)
def test_toml_that_cannot_be_used_is_refused_with_a_reason(text: str, says: str) -> None:
    with pytest.raises(ValueError, match=says):
        spec.read_toml(text)


def test_a_refusal_of_the_api_is_said_at_the_option_and_its_line() -> None:
    errors = (
        ("body.specification.train_when", "condition 'x' is malformed"),
        ("body.specification.sync_seconds", "more than 0"),
        ("body.name", "1 to 64 letters"),
    )
    assert spec.refusals(errors) == {
        "train_when": "condition 'x' is malformed",
        "sync_seconds": "more than 0",
        "name": "1 to 64 letters",
    }
    text = '# train_when\ntask = "a:B"\ntrain_when = ["x"]\n[eligible_labels]\n'
    assert spec.line_of(text, "train_when") == 3
    assert spec.line_of(text, "eligible_labels") == 4
    assert spec.line_of(text, "seed") is None


@pytest.mark.parametrize(
    ("wanted", "state", "actions"),
    [
        ("running", "running", ("pause", "stop")),
        ("running", "failed", ("start", "pause", "stop")),
        ("running", "completed", ("start", "delete")),
        ("paused", "paused", ("start", "stop", "delete")),
        ("stopped", "stopped", ("start", "delete")),
    ],
)
def test_a_job_is_offered_the_actions_that_make_sense(
    wanted: str, state: str, actions: tuple[str, ...]
) -> None:
    assert jobs.actions_of(parse(JobShown, {"wanted": wanted, "state": state})) == actions


@pytest.mark.parametrize(
    ("wanted", "state", "when"),
    [
        ("running", "running", "within seconds"),
        ("running", "completed", "when it is started"),
        ("paused", "paused", "when it is started"),
        ("stopped", "stopped", "when it is started"),
    ],
)
def test_a_rollback_is_said_to_come_when_it_does(wanted: str, state: str, when: str) -> None:
    ordered = {"wanted": wanted, "state": state, "rollback_to": 1200}
    assert jobs.rollback_of(parse(JobShown, ordered)) == f"continues from version 1,200 {when}"
    assert jobs.rollback_of(parse(JobShown, ordered | {"rollback_to": None})) == ""


@pytest.mark.parametrize(
    ("code", "per_hour", "said", "is_waiting"),
    [
        ("updates", 9000.0, "Merging, a version every 0.4 s", False),
        ("flush", 12.0, "Merging, a version every 5 minutes", False),
        ("updates", None, "Waiting for updates of 2 nodes, 1 present.", True),
        ("members", 9000.0, "Updates of 2 nodes, 1 present (3 may take part).", True),
    ],
)
def test_a_job_that_makes_versions_is_said_to_merge_and_any_other_to_wait(
    code: str, per_hour: float | None, said: str, is_waiting: bool
) -> None:
    text = "updates of 2 nodes, 1 present (3 may take part)"
    waiting = {"code": code, "text": text, "summary": "updates of 2 nodes, 1 present"}
    shown = {"state": "running", "waiting_for": waiting}
    assert jobs.status(parse(JobShown, shown | {"versions_per_hour": per_hour})) == (
        said,
        is_waiting,
    )


def test_a_failed_jobs_reason_is_shown_whole_although_it_has_brackets() -> None:
    text = "the job failed: shape (3, 4) does not fit"
    said, _ = jobs.status(
        parse(JobShown, {"state": "failed", "waiting_for": {"code": "job_failed", "text": text}})
    )
    assert text.partition(": ")[2] in said


@pytest.mark.parametrize(
    ("sent", "dense", "said"),
    [
        (100, 105, ""),
        (85, 100, "15 % saved by compression"),
        (100, 250, "2.5 times less than uncompressed"),
        (100, 1200, "12 times less than uncompressed"),
        (0, 0, ""),
    ],
)
def test_what_compression_saved_is_said_in_the_words_that_fit(
    sent: int, dense: int, said: str
) -> None:
    assert jobs.saved(sent, dense) == said


def test_a_running_job_says_of_each_option_when_a_change_takes_effect() -> None:
    hints = {name: job_form.hint_of(option, is_running=True) for name, option in OPTIONS.items()}
    assert hints["train_when"].endswith("A change takes effect within seconds.")
    assert "aggregator restarts" in hints["headline_metric"]
    assert "Only for plain jobs." in hints["policy"]
    assert hints["privacy.epsilon"].endswith("It cannot be changed.")
    assert "change" not in job_form.hint_of(OPTIONS["seed"])


def test_updates_by_lag_show_each_lag_and_the_tail_together() -> None:
    def drawn(counts: dict[int, int]) -> dict[str, float]:
        chart = job.by_staleness(counts)
        return dict(zip(chart["xAxis"]["data"], chart["series"][0]["data"], strict=True))

    assert drawn({0: 5, 2: 1}) == {"0": 5, "1": 0, "2": 1}
    shown = drawn({1: 2, 40: 3, 99: 4})
    assert shown[f"over {job.LAGS_SHOWN}"] == 7
    assert len(shown) == job.LAGS_SHOWN + 2


def measurement(number: int, **metrics: float) -> dict[str, Any]:
    return {
        "version": number,
        "elapsed_seconds": 2.0 * number,
        "uplink_bytes": None if number < 2 else 100 * number,
        "metrics": metrics,
    }


def test_a_curve_skips_rows_without_its_metric_or_its_axis() -> None:
    rows = [measurement(1, loss=0.5), measurement(2, loss=0.6), measurement(3)]
    assert by_metric(parse(list[Measurement], rows), "uplink_bytes") == {"loss": [(200, 0.6)]}


@pytest.mark.parametrize(
    ("seconds", "unit", "last"),
    [(97, "seconds", 97), (572, "minutes", 9.53333), (11_000, "hours", 3.05556)],
)
def test_a_curve_over_time_has_the_unit_that_fits(seconds: float, unit: str, last: float) -> None:
    chart = lines({"r2": [(0, 0.5), (seconds, 0.912345)]}, TIME)
    assert chart["xAxis"]["name"] == unit
    assert chart["series"][0]["data"] == [[0, 0.5], [last, 0.9123]]


def test_a_map_has_all_nodes_and_stays_while_they_are_on_it() -> None:
    frame = MapFrame.around([(11.5, 48.1), (11.7, 48.2)])
    assert frame.has_all([(11.5, 48.1), (11.7, 48.2), (11.6, 48.15)])
    assert not frame.has_all([(11.6, 48.15), (12.5, 48.1)])
    assert not MapFrame().has_all([(11.5, 48.1)]), "at first it has none"
    assert [round_up(km) for km in (0.7, 1.0, 2.1, 7)] == [1.0, 1.0, 5.0, 10.0]


def test_a_few_values_that_are_far_off_do_not_make_a_flat_line_of_the_others() -> None:
    everything = {"min": None, "max": None}
    steady = [(at, 0.9 + 0.1 * at / 100) for at in range(100)]
    begun = [(0, -1.7), (1, 0.2), *steady[2:]]
    assert ends({"r2": steady}) == everything
    assert ends({"r2": [*steady[:18], (18, -1.7)]}) == everything, "with few, none is an outlier"
    found = ends({"r2": begun})
    assert found["max"] is None
    assert found["min"] is not None
    assert 0.8 < found["min"] < 0.9
    narrow = [(at, 0.3411 + at / 40_000) for at in range(99)]
    assert 0.3436 < ends({"mae": [*narrow, (99, 9.0)]})["max"] < 0.346
    # Another job's curve is no outlier, however short and far off it is.
    assert ends({"good": begun, "bad": [(at, -1.0) for at in range(3)]}) == everything
    flat = [(at, 1.0) for at in range(99)] + [(99, 0.0)]
    assert ends({"r2": flat}) == everything, "flat anyhow"
    assert ends({"r2": []}) == everything


@pytest.mark.parametrize(
    ("is_kept", "is_promoted", "number", "actions"),
    [
        (True, False, 3, ["Download", "Keep permanently", "Roll back"]),
        (True, True, 3, ["Download", "Roll back"]),
        (True, False, 9, ["Download", "Keep permanently"]),
        (False, False, 3, []),
    ],
)
def test_a_version_is_offered_what_its_model_is_there_for(
    is_kept: bool, is_promoted: bool, number: int, actions: list[str]
) -> None:
    shown = {"version": number, "is_kept": is_kept, "is_promoted": is_promoted, "is_best": False}
    version = parse(VersionShown, shown)
    offered = versions.VersionActions(Operator(), "driving", refresh)
    offered.newest = 9
    assert [action.label for action in offered.all() if action.fits(version)] == actions
    offered.can_continue = False
    assert "Roll back" not in [action.label for action in offered.all() if action.fits(version)]
    again = versions.kept(parse(VersionShown, shown | {"rolled_back_to": 2}))
    assert again is not None
    assert "rolled back to 2" in (again["text"], again.get("note"))


class Operator(View):
    """May do everything, and does nothing."""

    def __init__(self) -> None:
        pass

    def may(self, right: str) -> bool:
        return bool(right)


async def refresh() -> None:
    pass


def test_contributions_are_shown_by_weight_and_their_share_by_lag() -> None:
    found: list[dict[str, Any]] = [
        {"node": "a", "seq": 1, "base_version": 8, "lag": 0, "examples": 9, "steps": 1},
        {"node": "b", "seq": 1, "base_version": 6, "lag": 2, "examples": 9, "steps": 1},
        {"node": "c", "seq": 1, "base_version": 8, "lag": 0, "examples": 9, "steps": 1},
    ]
    weighed = [each | {"share": share} for each, share in zip(found, (0.2, 0.5, 0.3), strict=True)]
    weighed = parse(list[Contribution], weighed)
    unweighed = parse(list[Contribution], [each | {"share": None} for each in found])
    assert [each.node for each in versions.by_weight(weighed)] == ["b", "c", "a"]
    assert versions.share_by_staleness(weighed) == {"0": 50.0, "1": 0.0, "2": 50.0}
    assert versions.share_by_staleness(unweighed) == {}
    assert versions.share_cell(0.2) == {"share": 0.2, "text": "20.0 %"}, "of the whole bar"


def test_parameters_keep_their_types_through_the_form() -> None:
    given = {"means": [1.5, 2.0], "columns": ["a"], "id": "7", "rate": 0.1, "deep": True}
    source = {"task": TASK, "parameters": given}
    entries = spec.entries_of(source, OPTIONS)
    entries["parameters"] = entries["parameters"].replace("rate=0.1", "rate=0.5")
    read, _ = spec.read_entries(entries, OPTIONS)
    assert spec.with_types(read, source)["parameters"] == given | {"rate": 0.5}


def test_a_job_that_is_still_stopping_cannot_be_deleted() -> None:
    assert jobs.actions_of(parse(JobShown, {"wanted": "stopped", "state": "running"})) == ("start",)
