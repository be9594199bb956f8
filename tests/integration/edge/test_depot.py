"""A depot serves a vehicle that is never there while its uplink is up."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from hetertrain._inference.released import find_release
from hetertrain._sandbox.sandbox import weaknesses
from hetertrain_core.identity.acl_folder import ACL_FILE
from tests.support.processes.depot import DEPOT, WithDepot
from tests.support.processes.over_the_air import create, fleet_of, write_data
from tests.support.tasks.exported.exports import EXPORTS
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.broker,
    pytest.mark.skipif(bool(weaknesses()), reason="this kernel lacks sandbox support"),
]
CAR, JOB = "car-1", "slope"


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[WithDepot]:
    made = WithDepot(tmp_path)
    try:
        made.start()
        made.run("publisher", "create", "anna")
        made.enrol(CAR)
        write_data(tmp_path / CAR / "state" / CAR / "data")
        write_data(tmp_path / "sample")
        yield made
    finally:
        made.stop()


def stock(fleet: WithDepot) -> list[str]:
    """Return the files that the depot has fetched in advance, or nothing while it lacks one."""
    folder = fleet.directory / "volumes" / DEPOT / "gateways" / DEPOT / "files"
    files = list(folder.glob("*"))
    return [] if any(each.suffix for each in files) else [each.name for each in files]


def restart(fleet: WithDepot, *, kill: bool) -> None:
    starts = len(fleet.events(DEPOT, "cell_serving"))
    assert fleet.end(DEPOT, kill=kill) == (-9 if kill else 0)
    fleet.depot()
    wait_until(lambda: len(fleet.events(DEPOT, "cell_serving")) > starts, "the depot's restart")


def test_a_vehicle_gets_job_code_and_release_while_the_uplink_is_down(fleet: WithDepot) -> None:
    fleet.depot()
    wait_until(lambda: fleet.shown().get("state") == "serving", "the depot")
    assert (fleet.shown()["is_depot"], fleet.shown()["is_listed"]) == (True, False)
    fleet.car(CAR)
    wait_until((fleet.directory / "volumes" / DEPOT / "orders" / CAR).exists, "its first visit")
    fleet.end(CAR)

    create(fleet, JOB, EXPORTS)
    gateway = fleet.directory / "volumes" / DEPOT / "gateways" / f"{DEPOT}_{JOB}"
    wait_until(lambda: stock(fleet) and (gateway / "model.frame").exists(), "code and model")
    fleet.disconnect()
    wait_until(lambda: not fleet.shown()["is_up"], "the outage")
    started = fleet.events(DEPOT, "process_started")
    os.kill(next(e["pid"] for e in started if e["process"] == "mosquitto"), signal.SIGKILL)

    fleet.car(CAR)
    wait_until(lambda: fleet.events(CAR, "update_settled"), "an update")
    assert fleet.events(CAR, "job_state_changed")  # The new broker has the job's order again.
    restart(fleet, kill=True)
    num_updates = len(fleet.events(CAR, "update_settled"))
    wait_until(lambda: len(fleet.events(CAR, "update_settled")) > num_updates, "a further update")
    fleet.end(CAR)
    assert not fleet_of(fleet, JOB)
    alerts = str(fleet.json("alerts"))
    assert (DEPOT in alerts, "job_without_nodes" in alerts) == (False, False)
    assert fleet.shown()["depot"]["backlog_updates"] is None

    fleet.reconnect()
    settled = {(CAR, each["seq"]) for each in fleet.events(CAR, "update_settled")}

    def merged() -> list[tuple[str, int]]:
        return [(c[0], c[1]) for row in fleet.history(JOB).after(0) for c in row["contributions"]]

    wait_until(lambda: settled <= set(merged()), "the backlog")
    assert len(merged()) == len(set(merged()))
    fleet.run("job", "stop", JOB)
    package = set(stock(fleet))
    watch = ("--watch", "error <= 1 for 1s", "--reports", "2")
    fleet.run("release", "create", JOB, "--version", "0", *watch)
    wait_until(lambda: set(stock(fleet)) > package, "the release's files")
    fleet.disconnect()
    restart(fleet, kill=False)

    fleet.car(CAR)
    releases = fleet.directory / CAR / "state" / CAR / "releases" / JOB
    wait_until(lambda: find_release(releases), "the release")

    def has_failed() -> bool:
        if (model := find_release(releases)) is not None:
            model.report(error=5.0)
        return model is None

    wait_until(has_failed, "the end of the canary period")
    fleet.end(CAR)
    assert fleet.end(DEPOT) == 0
    fleet.reconnect()
    fleet.depot()
    shown = lambda: fleet.json("release", "show", f"{JOB}-1")  # noqa: E731
    wait_until(lambda: shown()["state"] == "taken_back", "the vehicle's result")
    wait_until(lambda: not fleet.shown()["depot"]["unconfirmed"], "the rollback's confirmation")

    fleet.disconnect()
    wait_until(lambda: not fleet.shown()["is_up"], "the last outage")
    assert (
        f"has not confirmed the revocation of {CAR}" in fleet.json("node", "revoke", CAR)["warning"]
    )
    assert "depot_needs_attention" in str(fleet.json("alerts"))
    assert fleet.end(DEPOT) == 0
    fleet.reconnect()
    fleet.depot()
    wait_until(lambda: not fleet.json("node", "show", CAR)["warning"], "its confirmation")
    acl = next((fleet.directory / "volumes" / DEPOT).rglob(ACL_FILE)).read_text()
    assert f"user {CAR}\ntopic deny #" in acl
    assert "depot_needs_attention" not in str(fleet.json("alerts"))
