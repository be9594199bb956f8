"""Which job a vehicle takes, and whose code."""

from __future__ import annotations

import sys
from functools import partial
from pathlib import Path

import pytest

from hetertrain._sandbox.sandbox import weaknesses
from hetertrain_core.base.errors import CredentialError, SettingsError
from hetertrain_core.protocol.frames import unpack
from hetertrain_core.releases.packages.packages import (
    archive,
    digest_of,
    name_publishers,
    public_bytes,
    publish,
)
from hetertrain_vehicle import cli
from hetertrain_vehicle.releases.assignment import JobChoice
from hetertrain_vehicle.releases.trust import check_trust
from hetertrain_vehicle.settings import VehicleSettings
from tests.support.nodes.assignments import choice, order, taken
from tests.support.nodes.publishers import ANNA, FINGERPRINT, FLEET, LIST, STRANGER


def test_the_first_job_that_nobody_refuses_is_taken_and_kept_over_a_restart(tmp_path: Path) -> None:
    made = choice(tmp_path, accept_jobs=("day*",))
    assert taken(made) is None
    made.take(order(1, "night", "day-1", "day-2"))
    assert taken(made) == "day-1"
    assert made.refused == {"night": "its owner accepts only day*"}
    made.give_up("it cannot be trained")
    assert taken(made) == "day-2"
    assert taken(choice(tmp_path)) == "night"


def test_a_job_whose_model_is_behind_its_code_is_tried_again_a_few_times(tmp_path: Path) -> None:
    made = choice(tmp_path, fleet_key=FINGERPRINT, allow_weak_sandbox=True)
    made.take(order(1, "fuel", package="0" * 64))
    tries = []
    for minute in range(600):
        made.poll(60.0 * minute)
        if taken(made):
            tries.append(minute)
            made.postpone("the job's layout is not this task's", 60.0 * minute)
    assert tries == [0, 2, 12, 72]
    assert made.refused == {"fuel": "the job's layout is not this task's"}


def test_a_reason_that_is_too_long_for_a_heartbeat_keeps_its_end(tmp_path: Path) -> None:
    made = choice(tmp_path, fleet_key=FINGERPRINT, allow_weak_sandbox=True)
    made.take(order(1, "fuel", package="0" * 64))
    made.give_up(f"tensor {'body.' * 30!r} has the role integer here, and parameter in the job")
    assert made.refused["fuel"].endswith("the role integer here, and parameter in the job")
    assert len(made.refused["fuel"]) == 128


def test_a_vehicle_without_torch_declines_tasks_and_runs_on(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setitem(sys.modules, "torch", None)
    made = choice(tmp_path, fleet_key=FINGERPRINT, allow_weak_sandbox=True)
    made.take(order(1, "air", package="0" * 64))
    assert (taken(made), made.refused) == (None, {"air": "task_unsupported: torch is missing"})
    assert cli._trainers(made.settings(), made.code)

    with pytest.raises(SettingsError, match="needs torch"):  # Its owner wants it to train.
        cli._trainers(choice(tmp_path, task="acme:Task").settings())


def test_an_old_order_that_is_sent_again_changes_nothing(tmp_path: Path) -> None:
    choice(tmp_path).take(order(7, "new"))
    again = choice(tmp_path)
    again.take(order(6, "old"))
    again.take(order(7, "old"))
    assert taken(again) == "new"


@pytest.mark.skipif(bool(weaknesses()), reason="this kernel lacks sandbox support")
def test_code_is_installed_and_an_old_list_of_publishers_is_refused(
    tmp_path: Path,
) -> None:
    source = tmp_path / "own.py"
    source.write_text("A = 1")
    newer = name_publishers(2, {"anna": public_bytes(ANNA)}, FLEET)
    good, old = (publish(archive(source), "anna", ANNA, names) for names in (newer, LIST))
    made = choice(tmp_path, fleet_key=FINGERPRINT)
    made.take(order(1, "air", package=digest_of(good), task="own:A"))
    assert made.lacks == digest_of(good)
    file = tmp_path / "fetched"
    file.write_bytes(good)
    made.install(file)
    assert not made.lacks
    assert made.code is not None
    assert (made.code / "own.py").read_text() == "A = 1"

    made.take(order(2, "air", package=digest_of(old)))
    file.write_bytes(old)
    made.install(file)
    assert "outdated" in made.refused["air"]


def test_no_code_comes_to_a_vehicle_that_knows_no_fleet_key(tmp_path: Path) -> None:
    made = choice(tmp_path)
    made.take(order(1, "air", package="0" * 64))
    assert "fleet_key" in made.refused["air"]


@pytest.mark.parametrize("task", ["this:A", "numpy:A", "own.other:A"])
def test_a_packaged_task_must_be_a_module_of_its_package(tmp_path, task):
    (source := tmp_path / "own.py").write_text("A = 1")
    (file := tmp_path / "fetched").write_bytes(publish(archive(source), "anna", ANNA, LIST))
    start = partial(choice, tmp_path, fleet_key=FINGERPRINT, allow_weak_sandbox=True)
    made, package = start(), digest_of(file.read_bytes())
    made.take(order(1, "air", package=package, task=task))
    if task != "this:A":
        made.install(file)
    assert (taken(made), taken(start())) == (None, None)
    assert "a module of" in made.refused["air"]
    made.take(order(2, "air", package=package, task="own:A"))
    assert taken(made) == "air"


def test_an_order_that_the_disk_refused_is_stored_when_it_comes_again(tmp_path):
    made = choice(tmp_path)
    (obstacle := tmp_path / "car-1" / "jobs.tmp").mkdir(parents=True)
    assert made.take(order(7, "new"))
    obstacle.rmdir()
    assert made.take(order(7, "new"))
    assert not choice(tmp_path).take(order(6, "old"))


def test_each_fleet_key_counts_its_own_lists_of_publishers(tmp_path):
    def check(key, number):
        names = name_publishers(number, {"anna": public_bytes(ANNA)}, key)
        settings = choice(tmp_path, fleet_key=digest_of(public_bytes(key))).owner_settings
        check_trust(unpack(publish(b"code", "anna", ANNA, names)), settings)

    check(FLEET, 9)
    check(STRANGER, 2)
    with pytest.raises(CredentialError, match="outdated"):
        check(STRANGER, 1)


def test_a_fixed_job_without_a_task_takes_only_that_jobs_code_into_the_sandbox(
    tmp_path: Path,
) -> None:
    owner = {"fleet_key": FINGERPRINT, "allow_weak_sandbox": True, "authority_file": "ca.crt"}
    made = choice(tmp_path, job="steer", accept_jobs=("other",), **owner)
    given = VehicleSettings(node="car-1", state_directory=tmp_path, job="steer", **owner)
    made.take(order(1, "other", package="a" * 64, task="task:Task"))
    assert (taken(made), made.settings().job, JobChoice.of_agent(given)) == (None, "", None)

    made.take(order(2, "other", "steer", package="a" * 64, task="task:Task"))

    for each in (made, JobChoice.of_agent(given)):
        assert (taken(each), each.lacks, each.is_sandboxed) == ("steer", "a" * 64, True)
    assert JobChoice.of_agent(given.model_copy(update={"task": "own:Task"})) is None
    made.take(order(3, "steer", task=""))
    assert JobChoice.of_agent(given) is None, "its owner trains in a loop of their own"
