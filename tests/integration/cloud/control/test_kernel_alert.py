"""A cloud says at its start that its kernel cannot run packaged tasks."""

import pytest

from hetertrain._sandbox import sandbox
from hetertrain_cloud.control.access.pki.authority import write_own
from hetertrain_cloud.control.access.pki.shared_authority import open_authority
from hetertrain_cloud.control.alerts import alerts
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.server.service import ControlService
from hetertrain_core.identity.security import utc_now
from tests.support.cloud.control import JOB


@pytest.mark.parametrize(
    ("abi", "allows_older", "is_refused"),
    [(6, False, False), (1, False, True), (1, True, False), (0, True, True)],
)
def test_a_control_plane_checks_its_kernel_at_its_start(
    tmp_path, monkeypatch, abi, allows_older, is_refused
):
    monkeypatch.setattr(sandbox, "_landlock_abi", lambda: abi)
    settings = CloudSettings(state_directory=tmp_path, allow_older_landlock=allows_older)
    write_own(open_authority(settings, utc_now()), settings.directory / "credentials", utc_now())
    plane = ControlService(settings).plane
    try:
        plane.database.migrate()
        found = [each.severity for each in alerts(plane) if each.code == "sandbox_unavailable"]
    finally:
        plane.database.close()
    assert found == ["info"] * is_refused


def test_the_alert_is_a_warning_once_a_job_has_a_package(bench):
    bench.plane.sandbox_refusal = "the kernel has no Landlock"
    assert bench.client().post("/api/v1/jobs", json=JOB).is_success
    with bench.plane.change("test") as change:
        job = change.find(Job, JOB["name"])
        job.specification = job.specification | {"package": "0" * 64}
    (alert,) = (each for each in alerts(bench.plane) if each.code == "sandbox_unavailable")
    assert alert.severity == "warning"
    assert "no Landlock" in alert.text
