"""Recordings that several jobs share."""

from __future__ import annotations

import errno
import os
from dataclasses import replace

import pytest

from hetertrain_core.protocol.rules.recording import RecordingStatus
from hetertrain_vehicle.recording.archive import DAY_SECONDS, Archive
from tests.support.nodes.recording import PLAN, WALL, Car

LATER = replace(PLAN, instance=1, min_seconds=10)


def sharing(directory, plans, **more):
    return Car(directory, plans, share_recordings=True, **more)


def test_a_new_job_has_another_jobs_trips_at_once_and_no_trip_is_stored_twice(tmp_path):
    Car(tmp_path).drive(12).park()
    assert not Car(tmp_path, {"job": PLAN, "new": LATER}).files("new"), "not by default"
    car = sharing(tmp_path, {"job": PLAN, "new": LATER})
    assert car.recorder.status("new", LATER) is RecordingStatus.ENOUGH
    car.drive(12).park()
    pairs = list(zip(car.files(), car.files("new"), strict=True))
    assert [(one.name == two.name, one.samefile(two)) for one, two in pairs] == [(True, True)] * 2
    assert len(Archive(car.settings).files) == 2


@pytest.mark.parametrize(
    ("change", "is_shared"),
    [
        ({"signals": ("Rpm",)}, True),
        ({"signals": ("Rpm", "Speed", "Gear")}, False),
        ({"rate": 5}, False),
        ({"when": ("Rpm > 3000",)}, False),
        ({"hold_seconds": {}}, False),
    ],
)
def test_a_job_gets_only_files_that_were_recorded_as_it_asks(tmp_path, change, is_shared):
    Car(tmp_path).drive(10).park()
    car = sharing(tmp_path, {"job": PLAN, "new": replace(LATER, **change)})
    assert len(car.files("new")) == is_shared


def test_a_trip_that_several_jobs_have_recorded_is_read_once(tmp_path):
    plans = {"job": PLAN, "other": PLAN}
    Car(tmp_path, plans).drive(10).park()
    car = sharing(tmp_path, plans | {"new": replace(LATER, signals=("Rpm",))}).drive(10).park()
    assert [len(car.files(job)) for job in ("job", "other", "new")] == [2, 2, 2]


@pytest.mark.parametrize("heir", ["new", "job"])
def test_shared_trips_outlive_their_job_but_not_the_owners_consent(tmp_path, heir):
    Car(tmp_path).drive(10).park()
    for withdrawn in ({"record_signals": ("Speed",), "share_recordings": True}, {}):
        plans = {heir: replace(LATER, signals=("Speed",))}
        car = sharing(tmp_path, plans, granted={heir: 1}).park(11)
        assert (len(car.files(heir)), len(car.recorder.archive.files)) == (1, 1)
        assert not Car(tmp_path, plans, granted={heir: 1}, **withdrawn).files(heir)


@pytest.mark.parametrize("end", ["erase", "expire"])
def test_a_deleted_trip_is_deleted_for_every_job(tmp_path, end):
    car = sharing(tmp_path, {"job": PLAN, "new": LATER}).drive(10).park()
    assert len(list(tmp_path.rglob("*.gz"))) == 2
    archive = Archive(car.settings)
    archive.erase() if end == "erase" else archive.expire(WALL + 10_100 * DAY_SECONDS)
    assert not list(tmp_path.rglob("*.gz"))


def test_no_job_reads_a_private_jobs_files_but_a_private_job_reads_others(tmp_path):
    sharing(tmp_path, {"job": PLAN}, private={"job"}).drive(10).park()
    car = sharing(tmp_path, {"job": PLAN, "new": LATER}, private={"job"})
    assert not car.files("new")
    car.drive(10).park()
    assert (len(car.files()), len(car.files("new"))) == (2, 1)


def test_without_hard_links_each_job_records_for_itself(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EPERM, "Operation not permitted")

    Car(tmp_path).drive(10).park()
    monkeypatch.setattr(os, "link", refuse)
    car = sharing(tmp_path, {"job": PLAN, "new": LATER}).drive(10).park()
    assert (len(car.files()), len(car.files("new"))) == (2, 1)
