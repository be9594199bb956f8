"""The console's demo shows a fleet at work, and says what it leaves out."""

from __future__ import annotations

import socketserver
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from hetertrain_cloud.client import routes
from hetertrain_cloud.operator.transport import Client
from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.identity.control import ControlClient
from hetertrain_core.identity.enrolment import AUTHORITY_FILE
from hetertrain_lab.demo import console_demo, rollouts
from hetertrain_lab.demo.console_demo import ConsoleDemo, run_console_demo, running_console
from hetertrain_lab.demo.run import DemoSettings
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.broker]


@contextmanager
def logged_in(demo: ConsoleDemo) -> Iterator[Client]:
    authority = demo.fleet.plan.directory / "nodes" / "vehicle-01" / AUTHORITY_FILE
    with ControlClient(demo.url, authority_pem=authority.read_text()) as http:
        http.post("/sessions", {"name": demo.name, "password": demo.password})
        yield Client(http)


@pytest.mark.soak
def test_the_demo_has_equal_fleets_a_depot_and_three_real_releases(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rollouts, "VERSIONS_MAX", 8)
    settings = DemoSettings(num_vehicles=3, num_edges=0, directory=tmp_path)
    with running_console(settings) as demo, logged_in(demo) as api:
        news = []
        for line in demo.releases:
            news += [line] * bool(line)
            demo.fleet.check()
            time.sleep(console_demo.LOOK_SECONDS)

        states = {each.name: each.state for each in api.send(routes.list_releases()).items}
        wanted = {"driving-1": "complete", "driving-2": "taken_back", "driving-3": "rolling_out"}
        assert states == wanted, news
        assert "failed its rule" in news[3]
        jobs = api.send(routes.list_jobs()).items
        assert [job.vehicles_online for job in jobs] == [2, 2]
        assert [part.vehicles for part in jobs[0].split] == [2, 2]
        assert all(job.version for job in jobs)
        (depot,) = api.send(routes.list_shards()).items
        assert (depot.is_depot, depot.state, demo.left_out) == (True, "serving", "")
        assert list(api.send(routes.show_fleet()).labels) == ["region"]


@pytest.mark.soak
def test_without_mosquitto_the_demo_runs_and_says_that_it_has_no_depot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(console_demo, "find_mosquitto", lambda: None)
    monkeypatch.setattr("signal.signal", lambda *_: None)

    def look(demo: ConsoleDemo) -> None:
        with logged_in(demo) as api:
            wait_until(lambda: api.send(routes.show_fleet()).online == 2, "both vehicles")
            assert not api.send(routes.list_shards()).items

    settings = DemoSettings(num_vehicles=2, num_edges=0, seconds=0, directory=tmp_path)
    run_console_demo(settings, look)
    assert "leaves out its depot, which needs Mosquitto 2" in capsys.readouterr().err


def test_another_program_that_takes_the_port_during_the_start_is_not_taken_for_the_cloud(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    free_port = console_demo.free_port
    with ExitStack() as ends:
        other = socketserver.TCPServer(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        ends.enter_context(other)
        threading.Thread(target=other.serve_forever, daemon=True).start()
        ends.callback(other.shutdown)
        taken = other.server_address[1]
        monkeypatch.setattr(
            console_demo, "free_port", lambda wanted=0: taken if wanted else free_port()
        )
        settings = DemoSettings(num_vehicles=2, num_edges=0, directory=tmp_path)
        with pytest.raises(HetertrainError, match=str(taken)), running_console(settings):
            pass
