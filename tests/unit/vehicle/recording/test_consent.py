"""A task reads only the recordings that the owner allows, and only those of its job."""

from __future__ import annotations

import json
import os
import tempfile
from dataclasses import replace
from pathlib import Path

import pytest

from hetertrain._cli import main
from hetertrain_core.base.logging import silent_logger
from hetertrain_vehicle.running_settings import publish_settings
from tests.support.nodes.recording import PLAN, Car, rows, settings_in


def test_inspect_shows_the_consent_of_the_running_agent(tmp_path, capsys):
    words = f"vehicle inspect --node car --state-directory {tmp_path} --recordings --json"

    def shown():
        assert main(words.split()) == 0
        report = json.loads(capsys.readouterr().out)["recordings"]
        return [report[key] for key in ("is_of_agent", "record_signals", "predict_signals")]

    with publish_settings(settings_in(tmp_path, broker_password="hush"), silent_logger()):
        assert shown() == [True, ["*"], ["*"]]
        (config := tmp_path / "car.toml").write_text("[vehicle]\nrecord_signals = []")
        main([*words.split(), "--config", str(config)])
        assert "record_signals differs: restart" in capsys.readouterr().err
    assert shown() == [False, [], []]
    assert not any("password" in path.read_text() for path in tmp_path.rglob("*.json"))


def test_two_jobs_get_only_their_own_signals(tmp_path):
    plans = {"job": PLAN, "other": replace(PLAN, signals=("Rpm",), rate=2)}
    car = Car(tmp_path, plans).drive(10).park()
    found = rows(car.files("other")[0])
    assert (found[0], len(found), len(rows(car.files()[0]))) == (["time", "Rpm"], 21, 100)
    reads = car.settings.model_copy(update={"job": "other"}).sandbox(None).reads
    assert not any(car.files()[0].is_relative_to(folder) for folder in reads)
    assert any(car.files("other")[0].is_relative_to(folder) for folder in reads)


@pytest.mark.parametrize("listed", [("Rpm",), ()])
def test_a_revoked_signal_is_out_of_a_tasks_reach_until_it_is_listed_again(tmp_path, listed):
    car = Car(tmp_path).drive(10).park().drive(12)
    copy = car.settings.directory / "scratch" / "decoded" / "copy"
    copy.parent.mkdir(parents=True)
    copy.touch()
    (car.settings.recordings_directory / ".handed").unlink()
    narrowed = Car(tmp_path, {}, record_signals=listed)
    assert (narrowed.files(), copy.exists()) == ([], False)
    assert narrowed.recorder.archive.amount("job", PLAN) == (0, 0)
    assert len(Car(tmp_path).files()) == 2


def test_a_new_job_cannot_read_the_recordings_of_a_deleted_one_of_its_name(tmp_path):
    car = Car(tmp_path).drive(10).park()
    car.recorder.granted = {}
    assert not car.park(1).files()
    assert not Car(tmp_path, {}, granted={"job": 1}).files()
    assert len(Car(tmp_path, {}).files()) == 1, "a job that ends, or comes back, has its own"


@pytest.mark.parametrize("fate", ["withheld", "expired"])
def test_a_tasks_copy_of_a_revoked_signal_goes_though_its_recording_went_earlier(tmp_path, fate):
    car = Car(tmp_path).drive(10).park()
    copy = car.settings.directory / "scratch" / "copy"
    copy.parent.mkdir()
    copy.touch()
    if fate == "expired":
        car.files()[0].unlink()
    Car(tmp_path, {}, granted={}, record_signals=PLAN.signals)
    assert copy.exists(), "a shorter list that revokes nothing costs no task its state"
    Car(tmp_path, {}, granted={}, record_signals=("Rpm",))
    assert not copy.exists()
    copy.touch()
    Car(tmp_path, {}, granted={}, record_signals=("Rpm",))
    assert copy.exists(), "only the first start empties the folder"


@pytest.fixture
def own_folder():
    """A folder of a user whom permissions bind, as they do not bind root."""
    user = os.geteuid()
    os.seteuid(user or 65534)
    try:
        with tempfile.TemporaryDirectory(dir="/tmp") as folder:
            yield Path(folder)
    finally:
        os.seteuid(user)


def test_a_tasks_read_only_folder_does_not_keep_an_owner_from_revoking(own_folder):
    scratch = Car(own_folder).drive(10).park().settings.directory / "scratch"
    (scratch / "copied" / "inner").mkdir(parents=True)
    (scratch / "copied" / "inner" / "copy").touch()
    (elsewhere := own_folder / "elsewhere").mkdir(0o500)
    (scratch / "copied" / "link").symlink_to(elsewhere)
    (scratch / "copied" / "inner").chmod(0)
    (scratch / "copied").chmod(0o500)
    Car(own_folder, {}, record_signals=("Rpm",))
    assert (list(scratch.iterdir()), elsewhere.stat().st_mode & 0o777) == ([], 0o500)
