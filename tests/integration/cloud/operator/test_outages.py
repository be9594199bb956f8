"""A command that waits for the cloud outlasts its restart."""

import httpx2
import pytest

from hetertrain_cloud.operator import transport
from hetertrain_core.base.errors import ControlError
from hetertrain_core.identity.control import ControlClient
from tests.support.cloud.control import TASK
from tests.support.cloud.releases import PATH, client, run, weights_only

__all__ = ["client", "run", "weights_only"]


@pytest.fixture
def restart(monkeypatch):
    """Let the cloud go away at a request, before or after its work, and miss further requests."""

    def at(method, path, *, is_done=False, num_missed=2, cause=httpx2.ReadError):
        ask, left = ControlClient.ask, []

        def interrupted(self, verb, where, **more):
            if not left and (verb, where) == (method, path):
                left.append(num_missed)
                if is_done:
                    ask(self, verb, where, **more)
            elif left and left[0]:
                left[0] -= 1
            else:
                return ask(self, verb, where, **more)
            raise ControlError("control_unreachable", "it is away") from cause("")

        monkeypatch.setattr(ControlClient, "ask", interrupted)

    return at


@pytest.mark.slow
@pytest.mark.usefixtures("weights_only")
@pytest.mark.parametrize(
    ("method", "path", "is_done"),
    [("GET", "/releases/fleet-1", False), ("PUT", "/releases/fleet-1/signature", True)],
)
def test_release_create_outlasts_a_restart(client, run, restart, method, path, is_done):
    restart(method, path, is_done=is_done)

    assert run("release create fleet").code == 0
    assert client.get(f"{PATH}/fleet-1").json()["state"] == "rolling_out"


@pytest.mark.slow
@pytest.mark.usefixtures("weights_only", "client")
def test_after_too_long_an_outage_the_error_names_release_sign(run, restart, monkeypatch):
    monkeypatch.setattr(transport, "OUTAGE_SECONDS", 1e-9)
    restart("GET", "/releases/fleet-1", num_missed=10**6)

    done = run("release create fleet")

    assert (done.code, "release sign fleet-1" in done.err) == (11, True)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:You should not use the .timeout. argument")
@pytest.mark.parametrize("is_done", [False, True])
def test_job_create_outlasts_a_restart_during_its_request(bench, run, restart, tmp_path, is_done):
    (file := tmp_path / "job.toml").write_text(f'task = "{TASK}"')
    restart("POST", "/jobs", is_done=is_done)

    assert run(f"job create other {file} --start").code == 0
    assert bench.client().get("/api/v1/jobs/other").json()["wanted"] == "running"


def test_a_cloud_that_was_never_reached_is_not_waited_for(run, restart, tmp_path):
    (file := tmp_path / "job.toml").write_text(f'task = "{TASK}"')
    restart("POST", "/jobs", cause=httpx2.ConnectError)

    assert run(f"job create other {file}").code == 11
