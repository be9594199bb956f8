"""Which job a vehicle takes, and whose code."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from hetertrain.errors import SettingsError
from hetertrain.ota.packages import archive, digest_of, name_publishers, public_bytes, publish
from hetertrain.ota.sandbox import weaknesses
from hetertrain_vehicle import cli
from tests.support.nodes.assignments import choice, order, taken
from tests.support.nodes.publishers import ANNA, FINGERPRINT, FLEET, LIST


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
    source = tmp_path / "code.py"
    source.write_text("A = 1")
    newer = name_publishers(2, {"anna": public_bytes(ANNA)}, FLEET)
    good, old = (publish(archive(source), "anna", ANNA, names) for names in (newer, LIST))
    made = choice(tmp_path, fleet_key=FINGERPRINT)
    made.take(order(1, "air", package=digest_of(good)))
    assert made.lacks == digest_of(good)
    file = tmp_path / "fetched"
    file.write_bytes(good)
    made.install(file)
    assert not made.lacks
    assert made.code is not None
    assert (made.code / "code.py").read_text() == "A = 1"

    made.take(order(2, "air", package=digest_of(old)))
    file.write_bytes(old)
    made.install(file)
    assert "old one" in made.refused["air"]


def test_no_code_comes_to_a_vehicle_that_knows_no_fleet_key(tmp_path: Path) -> None:
    made = choice(tmp_path)
    made.take(order(1, "air", package="0" * 64))
    assert "fleet_key is not set" in made.refused["air"]
