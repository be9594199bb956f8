"""Real agents, gateways and cells, against a cloud that sends hostile values for every field."""

from __future__ import annotations

import random
import re
import shutil

import pytest
from pydantic import TypeAdapter

from hetertrain_core.protocol import frames
from hetertrain_core.protocol.messages import Assignment
from hetertrain_core.releases.files import downloads
from hetertrain_lab.sim.invariants import ViolationError
from hetertrain_lab.sim.stories import fuzz
from hetertrain_lab.sim.stories.hostile.story import ROLES, play_story
from hetertrain_lab.sim.stories.hostile.values import (
    OWNERS_FILE,
    draw_cases,
    example,
    message_kinds,
)
from hetertrain_vehicle.releases import assignment, releases
from hetertrain_vehicle.settings import VehicleSettings
from tests.support.paths import ROOT

AT_WORK = {
    "vehicle": {"Chunk", "FileRequest", "EvaluationReport", "Reply"},
    "private vehicle": {"Chunk", "FileRequest", "PrivateState", "Reply"},
    "gateway": {"Chunk", "FileRequest", "Verdict", "Assignment", "EvaluationPlan"},
    "private gateway": {"Chunk", "FileRequest", "Verdict", "Call"},
    "cell": {"CellList"},
    "enrolment": {"enrolments"},
}
"""What shows that a node still takes the honest messages between the hostile ones."""


def about_orders(case):
    return case.subject == "Assignment"


@pytest.mark.parametrize("role", ROLES)
@pytest.mark.slow
def test_no_text_of_any_message_leads_a_node_to_its_owners_files(role):
    assert play_story(role, seed=0).keys() >= AT_WORK[role]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("role", "share"),
    [
        ("cell", 1.0),
        ("enrolment", 1.0),
        ("vehicle", 0.05),
        ("gateway", 0.05),
        *(
            pytest.param(role, 0.1, marks=pytest.mark.soak)
            for role in ROLES
            if role not in ("cell", "enrolment")
        ),
    ],
)
def test_no_value_of_any_field_ends_a_node_or_touches_its_owners_files(role, share):
    """The test above sends the path of the owner's file."""
    counts = play_story(role, seed=1, share=share, chosen=lambda case: case.value != OWNERS_FILE)

    assert counts.keys() >= AT_WORK[role]


def test_every_field_of_every_message_that_nodes_know_gets_a_hostile_value(tmp_path):
    sources = [
        path for part in ("shared", "edge", "vehicle") for path in (ROOT / part).rglob("*.py")
    ]
    text = "".join(path.read_text() for path in sources)
    kinds = message_kinds()
    documents = {name: example(kind, {}) for name, kind in kinds.items()}

    cases = draw_cases(documents, tmp_path, random.Random(0), 0.01)

    assert kinds.keys() == set(re.findall(r"@message\(\d+.*\)\nclass (\w+)", text))
    assert {(case.subject, case.place[0]) for case in cases} == {
        (name, field.name)
        for name, kind in kinds.items()
        for field in kind.__dataclass_fields__.values()
        if field.init
    }
    for name, kind in kinds.items():
        TypeAdapter(kind).validate_python(documents[name])  # Else only refusals would be tested.


def test_a_package_name_that_is_joined_to_a_folder_unchecked_is_found(monkeypatch):
    class Unchecked:
        def validate_python(self, plain):
            jobs = [job | {"package": ""} for job in plain["jobs"]]
            order = TypeAdapter(Assignment).validate_python(plain | {"jobs": jobs})
            for wanted, job in zip(order.jobs, plain["jobs"], strict=True):
                object.__setattr__(wanted, "package", job["package"])
            return order

    monkeypatch.setitem(frames._ADAPTERS, Assignment, Unchecked())
    monkeypatch.setattr(downloads, "_FILE_NAME", re.compile(r"[0-9a-f]{64}|\.\./.*"))

    with pytest.raises(ViolationError, match=r"jobs\.0\.package = .* of data/secret\.csv"):
        play_story("vehicle", 0, chosen=about_orders)


@pytest.mark.slow
def test_a_task_that_runs_outside_the_sandbox_is_found(monkeypatch):
    monkeypatch.setattr(VehicleSettings, "needs_sandbox", False)

    with pytest.raises(ViolationError, match="outside the sandbox"):
        play_story("vehicle", 0, 1.0, lambda case: case.place == ("jobs", 0, "task"))


def test_a_deletion_of_the_owners_folder_is_found(monkeypatch):
    def forget(choice):
        shutil.rmtree(choice._packages, ignore_errors=True)

    monkeypatch.setattr(assignment.JobChoice, "_forget_old", forget)

    with pytest.raises(ViolationError, match="rmtree of packages"):
        play_story("vehicle", 0, chosen=about_orders)


@pytest.mark.slow
def test_the_fuzzer_finds_folders_without_a_limit_and_replays_that(monkeypatch):
    monkeypatch.setattr(releases, "JOBS_MAX", 1000)
    monkeypatch.setattr(fuzz, "HOSTILE_SHARE", 0.0)
    seed = fuzz.HOSTILE_EVERY * len(ROLES) - 1

    failure = fuzz.minimise(fuzz.fuzz_one(seed))

    assert "files and folders" in failure.message
    assert failure.replay.endswith(f"--fuzz 1 --seed {seed}")
