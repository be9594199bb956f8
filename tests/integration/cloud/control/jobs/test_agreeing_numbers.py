"""A job's numbers agree with each other, in the API, the commands and the console."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import pytest

from hetertrain._cli import main
from hetertrain_cloud.console.screens import compare, job, jobs, nodes, overview, releases, versions
from hetertrain_cloud.console.view import Screen
from hetertrain_cloud.evaluation.evaluator import Evaluated
from hetertrain_cloud.evaluation.job import EvaluationSetup
from hetertrain_cloud.operator import calls
from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_core.evaluation.evaluation import Result
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.releases.canary.production_error import Window
from tests.support.builders import make_status
from tests.support.cloud.clients import api_client
from tests.support.cloud.console import Visit, cells_of, visit
from tests.support.cloud.control import TASK, Bench, enrol, say
from tests.support.cloud.jobs import job_driver
from tests.support.cloud.jobs.job_driver import make_versions
from tests.support.cloud.rollouts import Cloud

Printed = Callable[[str], str]
CARS = ["car-0", "car-1", "car-2", "car-3"]


@pytest.fixture
def printed(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Printed:
    client = bench.client("viewer")
    monkeypatch.setattr(calls, "connect", lambda _: nullcontext(api_client(client)))
    monkeypatch.setenv("COLUMNS", "300")

    def run(command: str) -> str:
        assert main(command.split()) == 0
        return " ".join(capsys.readouterr().out.replace("│", " ").replace("┃", " ").split())

    return run


def start(bench: Bench, name: str = "fleet", **options: object) -> None:
    client, wanted = bench.client(), {"name": name, "specification": {"task": TASK, **options}}
    assert client.post("/api/v1/jobs", json=wanted).is_success
    assert client.post(f"/api/v1/jobs/{name}/start").is_success
    bench.plane.live.broker_error = ""
    bench.plane.live.on_status(make_status(job=name))


def table(bench: Bench, screen: Screen, caption: str, **more: Any) -> list[dict[str, Any]]:
    rows: list[dict[str, Any]] = []

    async def read(page: Visit) -> None:
        rows.extend(cells_of(page, caption))

    visit(bench, screen, read, name="fleet", **more)
    return rows


@pytest.mark.slow
def test_only_eligible_vehicles_that_are_online_count_as_a_jobs_online_vehicles(
    bench: Bench, printed: Printed
) -> None:
    client, north = bench.client(), {"region": "north"}
    enrol(bench, client, CARS, labels=north)
    enrol(bench, client, ["relabelled"], labels={"region": "south"})
    enrol(bench, client, ["edge-0", "edge-1"], role="edge", labels=north)
    start(bench, eligible_labels=north)
    for node in ("car-0", "relabelled"):
        say(bench, node, doing="training")
    say(bench, "car-1", doing="not_eligible", waiting_for="Vehicle.Speed < 1: it is 9")
    say(bench, "car-2", doing="link_closed", is_online=False, waiting_for="network in wifi")
    for node in ("edge-0", "edge-1"):
        say(bench, node, role="edge", doing="collecting")

    page = visit(bench, job.SCREEN, name="fleet")
    assert "Vehicles online2of 4 eligible; also 2 gateways" in page
    assert ("1 blocked" in page, "not eligible" in page, "collecting" in page) == (
        True,
        False,
        False,
    )
    assert "of 7 enrolled: 5 vehicles and 2 gateways" in visit(bench, overview.SCREEN)
    assert table(bench, jobs.SCREEN, "Jobs")[0]["Vehicles online"] == "2 of 4"
    status = printed("job status fleet")
    assert "Vehicles 2 online, 4 eligible" in status
    assert "(4 eligible, 2 online" in status
    assert ("Gateways 2 online" in status, "not eligible" in status) == (True, False)
    assert "vehicles online" in printed("job list").lower()
    shown = client.get("/api/v1/jobs/fleet").json()
    assert shown["vehicles_by_doing"] == {"training": 1, "not_eligible": 1, "link_closed": 1}
    assert (shown["nodes_online"], shown["nodes_eligible"]) == (5, 6)


def test_a_vehicle_without_a_model_is_listed_without_a_version(
    bench: Bench, printed: Printed
) -> None:
    enrol(bench, bench.client(), CARS[:2])
    say(bench, "car-0", doing="training", version=-1)
    say(bench, "car-1", doing="training", version=7)

    listed = printed("node list")
    assert ("training 7" in listed, "training -1" in listed) == (True, False)


def test_the_console_and_the_commands_give_each_resource_the_same_state(
    bench: Bench, printed: Printed
) -> None:
    cloud = Cloud(bench, 3)
    cloud.release("error <= 0.2 for 5s")
    for value in (0.1, *[9.0] * 3):
        window = Window(round(bench.clock.now().timestamp()) % 251, value, 0.001, 0.2).to_bytes()
        cloud.say(1, 0, 1, 2, is_good=True, metrics={"error": value}, recent=window)
        cloud.rollouts.advance()
        bench.clock.move(hours=1)
    start(bench)
    assert cloud.client.post("/api/v1/jobs/fleet/pause").is_success
    say(bench, "car-0", doing="training")
    later = bench.plane.live.clock() + 3600
    bench.plane.live.clock = lambda: later

    assert table(bench, releases.SCREEN, "Releases")[0]["State"]["text"] == "complete, degraded"
    assert table(bench, jobs.SCREEN, "Jobs")[0]["State"]["text"] == "pausing"
    assert table(bench, nodes.SCREEN, "Nodes")[0]["Status"]["text"] == "offline"
    for command in ("release list", "release show slope-1"):
        assert "complete, degraded" in printed(command)
    for command in ("job list", "job status fleet"):
        assert "pausing" in printed(command)
    assert "training" not in printed("node list")


def test_the_split_shows_vehicles_that_work_on_another_job_than_their_assigned_one(
    bench: Bench, printed: Printed
) -> None:
    enrol(bench, bench.client(), CARS)
    start(bench)
    start(bench, "other")
    for car, own in zip(CARS, ("fleet", "fleet", "fleet", "other"), strict=True):
        say(bench, car, job=own, doing="training")

    assert "Vehicles online3of 4 eligible" in visit(bench, job.SCREEN, name="fleet")
    assert "fleet: 2 vehicles (1 more online" in printed("job status other")
    split = table(bench, job.SCREEN, "The running jobs that compete for these vehicles")
    assert [(row["Assigned"], row["Online"]) for row in split] == [(2, 3), (2, 1)]


@pytest.mark.combinations
@pytest.mark.slow
@pytest.mark.parametrize(("direction", "sign"), [("max", 1), ("min", -1)])
@pytest.mark.parametrize(("later", "best"), [((0.7,), 3), ((0.8, 0.7), 3), ((0.7, 0.8), 4)])
def test_the_best_is_not_worse_than_the_latest_while_its_model_waits_for_the_disk(
    bench: Bench, printed: Printed, direction: str, sign: int, later: tuple[float, ...], best: int
) -> None:
    start(bench)
    waiting: list[Checkpoint] = []
    options = JobOptions.model_validate({"headline_metric": "m", "headline_direction": direction})
    setup = EvaluationSetup(options, in_cloud=waiting.append)
    driver = job_driver.start(bench.directory / "jobs" / "fleet", evaluation=setup)
    driver.start(0.0)
    evaluation = driver.evaluation
    assert evaluation is not None

    def measure(*values: float) -> None:
        for value in values:
            make_versions(driver, 1)
            model = waiting.pop()
            result = Result(node="cloud", metrics={"m": sign * value}, version=model.version)
            evaluation.take_cloud(Evaluated(model, model.digest(), result), 0.0)
        make_versions(driver, 1)  # The results are stored with the next version.

    def shown() -> tuple[int, int | None]:
        found = bench.client().get("/api/v1/jobs/fleet").json()
        return found["best"], found["unsaved_best"] and found["unsaved_best"]["version"]

    try:
        measure(0.6)
        evaluation.tick(0.0, is_last=True)
        measure(*later)
        value = f"{sign * max(later):.4f}"
        status = printed("job status fleet")
        assert f"Best version {best}: m {value}" in status
        assert "being saved, so a release still gets version 1" in status
        page = visit(bench, job.SCREEN, name="fleet").replace("\xa0", " ")
        assert f"Best m, version {best}{value}" in page
        assert "being saved" in page
        (ranked,) = table(bench, compare.SCREEN, "The best of each job", query={"jobs": "fleet"})
        assert (ranked["Best"]["text"], ranked["At version"]) == (value, best)
        kept = [row["Kept"] for row in table(bench, versions.SCREEN, "Versions of fleet")]
        assert f"{best} is being saved" in [each["note"] for each in kept]
        assert shown() == (1, best)
    finally:
        driver.close(0.0)
    assert shown() == (best, None)
