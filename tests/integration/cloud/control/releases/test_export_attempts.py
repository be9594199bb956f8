"""An export that kills its control plane is not tried for ever."""

from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from hetertrain_cloud.control.replicas.leadership import Leadership, NotLeaderError
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.control.upkeep import release_files
from hetertrain_cloud.server.leader.upkeep import Reconciler
from hetertrain_core.base.errors import TaskError
from tests.support.cloud.releases import PATH, client, create, weights_only  # noqa: F401

pytestmark = pytest.mark.usefixtures("weights_only")


class Killed(BaseException):
    """Stands for SIGKILL: the code under test handles nothing of it."""


@pytest.fixture
def cloud(bench, client, monkeypatch):  # noqa: F811
    """A release that waits for its export, and a way to run that in a new control plane."""
    plane, name = bench.plane, create(client)["name"]
    upkeep = Reconciler(CloudSettings(state_directory=bench.directory), plane, *[Mock()] * 3)

    def export(error=None, *, is_stopped=False):
        def fail(*_, **__):
            if is_stopped:
                upkeep.stop()
                upkeep.run(None)
            raise error

        plane.leadership = Leadership()
        plane.stopping.clear()
        with monkeypatch.context() as patch, suppress(Killed):
            patch.setattr(upkeep, "_stopping", Mock(wraps=plane.stopping))
            upkeep._stopping.wait.side_effect = [False, True]  # Its loop goes round once.
            if error is not None:
                patch.setattr(release_files, "export_task", fail)
            upkeep.export()
        return client.get(f"{PATH}/{name}").json()

    return SimpleNamespace(export=export)


@pytest.mark.slow
def test_an_export_that_kills_its_control_plane_twice_fails_its_release(cloud):
    assert [cloud.export(Killed())["state"] for _ in range(2)] == ["exporting"] * 2
    shown = cloud.export(Killed())
    assert shown["state"] == "failed"
    assert "2 attempts" in shown["reason"]
    assert "memory" in shown["reason"]


@pytest.mark.parametrize(
    ("error", "is_stopped"),
    [(Killed(), True), (TaskError("ended by the same signal"), True), (NotLeaderError(""), False)],
)
@pytest.mark.slow
def test_a_control_plane_that_stops_or_outlives_its_term_has_made_no_attempt(
    cloud, error, is_stopped
):
    cloud.export(Killed())
    for _ in range(2):
        assert cloud.export(error, is_stopped=is_stopped)["state"] == "exporting"
    assert cloud.export()["state"] == "unsigned"


@pytest.mark.slow
def test_an_unforeseen_error_fails_the_release_at_once(cloud):
    shown = cloud.export(MemoryError())
    assert shown["state"] == "failed"
    assert "MemoryError" in shown["reason"]
