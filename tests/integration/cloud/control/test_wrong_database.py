"""A state directory with another database, as when ``database_url`` is forgotten, loses nothing."""

from __future__ import annotations

import io
import os

import pytest

from hetertrain_cloud.backup.create import back_up
from hetertrain_cloud.control.jobs import jobs
from hetertrain_cloud.control.settings import CloudSettings
from tests.support.cloud.control import control_plane


def create_job(bench, name):
    with bench.plane.change("test") as change:
        named = jobs.JobSpecification(initial_model="a" * 64)
        jobs.create(change, jobs.NewJob(name=name, specification=named))


@pytest.mark.parametrize("is_used", [False, True])
def test_files_that_another_database_may_name_are_not_deleted(tmp_path, is_used):
    with control_plane(tmp_path) as bench:
        plane, package = bench.plane, bench.plane.files_directory / ("b" * 64)
        for folder in (plane.files_directory, plane.jobs_directory / "earlier"):
            folder.mkdir(parents=True)
        package.touch()
        os.utime(package, (0, 0))
        if is_used:
            create_job(bench, "later")
        else:
            (plane.jobs_directory / "earlier").rmdir()  # Releases outlive their job.

        plane.forget_files()
        assert package.exists()

        create_job(bench, "earlier")
        plane.forget_files()
        assert not package.exists()


def test_a_backup_names_the_jobs_that_its_database_lacks(tmp_path):
    settings = CloudSettings(state_directory=tmp_path)
    for name in ("known", "unknown", f"{jobs.DELETED_PREFIX}gone-00", "lost+found"):
        (settings.jobs_directory / name).mkdir(parents=True)
    settings.directory.mkdir()
    with control_plane(settings.directory) as bench:
        create_job(bench, "known")

        summary = back_up(settings, io.BytesIO(), bench.clock.now(), lambda *_: None)

    (warning,) = summary.warnings
    assert str(settings.jobs_directory / "unknown") in warning
    assert "database_url" in warning
