"""The cloud on a small disk, which another writer keeps full. ``test_full_disk.py`` runs this."""

import subprocess
import threading
from contextlib import contextmanager, suppress
from types import SimpleNamespace

import pytest

from hetertrain._inference.released import find_release
from hetertrain_cloud.backup.snapshot import files_in
from hetertrain_cloud.control.db.room import Priority
from hetertrain_cloud.server.leader.orders import Orders
from hetertrain_cloud.store.reserve import RESERVE_BYTES, RESERVE_FILE
from hetertrain_core.protocol.frames import unpack
from hetertrain_core.protocol.messages import Assignment
from hetertrain_core.releases.messages import Recall
from tests.support.cloud.centre import API
from tests.support.cloud.control import JOB, control_plane
from tests.support.cloud.releases import keep_versions
from tests.support.cloud.rollouts import Cloud
from tests.support.processes.over_the_air import create, write_data
from tests.support.processes.production import Production
from tests.support.tasks.exported.exports import EXPORTS
from tests.support.waiting import WAIT_SECONDS, wait_until


@pytest.fixture
def disk(tmp_path):
    (folder := tmp_path / "cloud").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64m,mode=700", "none", folder], check=True)
    return folder


@contextmanager
def kept_full(disk, pause_seconds):
    """Fill a disk, and take whatever is freed on it."""
    enough = threading.Event()

    def fill():
        for size in (1 << 20, 4096):
            with suppress(OSError):
                while True:
                    file.write(bytes(size))

    def go_on():
        while not enough.wait(pause_seconds):
            fill()

    with (disk / "filler").open("wb", buffering=0) as file:
        fill()
        (thread := threading.Thread(target=go_on)).start()
        try:
            yield
        finally:
            enough.set()
            thread.join()
    (disk / "filler").unlink()


@pytest.fixture
def cloud(disk):
    with control_plane(disk) as bench:
        bench.plane.database.room.keep_reserve()
        yield Cloud(bench, 4)


def recalled(cloud):
    """Return the releases that a new leader's assignments take from all four vehicles."""
    sent = []
    link, signer = SimpleNamespace(publish=sent.extend), SimpleNamespace(sign=None)
    Orders(cloud.bench.plane, link, signer, cloud.rollouts).assign()
    orders = [each for each in (unpack(e.frame) for e in sent) if isinstance(each, Assignment)]
    assert len(orders) == 4
    recalls = [unpack(order.releases[-1]) for order in orders]
    assert all(isinstance(each, Recall) for each in recalls)
    digests = set.intersection(*({digest for _, digest in each.releases} for each in recalls))
    return {number for number, digest in cloud.digests.items() if digest in digests}


def test_other_writers_leave_room_for_two_rollbacks(cloud, disk):
    plane, room = cloud.bench.plane, cloud.bench.plane.database.room
    for number in (1, 2):
        cloud.release(watch="", share=1.0)
        cloud.say(number, 0, 1, 2, 3, is_good=True)
        assert cloud.show(number)["state"] == "complete"

    def grow():
        with plane.change("test") as change:
            change.record("noted", "test", "test", after={"text": "x" * 50_000})

    with kept_full(disk, 0.0):
        assert not all(room.attempt(grow) for _ in range(1000))
        assert not room.attempt(grow, Priority.BOOKKEEPING)
        refused = cloud.client.post(f"{API}/jobs", json=JOB)
        assert refused.status_code == 503
        assert "the cloud's disk is full" in refused.json()["detail"]
        for number, expected in ((2, {2}), (1, {1, 2})):
            path = f"{API}/releases/slope-{number}/take-back"
            assert cloud.client.post(path, json={"reason": "bad"}).is_success
            assert recalled(cloud) == expected
        assert cloud.client.post(f"{API}/nodes/car-0/revoke").is_success

    assert room.attempt(grow, Priority.BOOKKEEPING)
    assert (disk / RESERVE_FILE).stat().st_size == RESERVE_BYTES
    assert f"control/{RESERVE_FILE}" not in files_in(disk, "control")
    assert cloud.client.get(f"{API}/audit/verification").json()["broken_at"] is None


def test_a_failing_release_is_rolled_back_after_many_heartbeats(cloud, disk):
    cloud.release(share=1.0)
    with kept_full(disk, 0.02):
        for reports in range(1, 600):  # Together they write more than the log holds.
            cloud.bench.clock.move(seconds=31)
            cloud.say(1, 0, 1, 2, 3, reports=reports, metrics={"error": 0.1})
            cloud.rollouts.hear()
        cloud.say(1, 0, 1, 2, state="taken_back", is_good=False)

        assert cloud.show(1)["state"] == "taken_back"
        assert recalled(cloud) == {1}


def test_a_history_without_a_writer_is_read(cloud, disk):
    assert cloud.client.post(f"{API}/jobs", json=JOB).is_success
    keep_versions(cloud.bench, 3, 7)
    with kept_full(disk, 0.02):
        versions = cloud.client.get(f"{API}/jobs/fleet/versions").json()["items"]
        job = cloud.client.get(f"{API}/jobs/fleet").json()

    assert [each["version"] for each in versions] == [7, 3]
    assert (job["version"], job["best"], job["history_error"]) == (7, 7, "")


def test_a_real_vehicle_returns_to_the_previous_model_twice(disk):
    fleet = Production(disk.parent)
    state = fleet.directory / "car" / "state" / "car"

    def wait_for_release(number):
        def running():
            model = find_release(state / "releases" / "slope")
            return model.manifest["number"] if model else 0

        wait_until(lambda: running() == number, f"release {number} in the vehicle")

    def roll_back(number):
        assert "rolled back" in fleet.run("release", "rollback", f"slope-{number}", "a test")
        wait_for_release(number - 1)
        shown = lambda: fleet.json("release", "show", f"slope-{number}")  # noqa: E731
        wait_until(lambda: shown()["is_rollback_confirmed"], "the confirmation")

    try:
        fleet.start()
        fleet.run("publisher", "create", "anna")
        settings = fleet.enrol("car")
        write_data(state / "data")
        write_data(fleet.directory / "sample")
        fleet.spawn("car", "vehicle", "--config", str(settings))
        create(fleet, "slope", EXPORTS)
        wait_until(lambda: fleet.json("job", "status", "slope")["best"], "a best version")
        best = str(fleet.json("job", "status", "slope")["best"])
        for number in (1, 2):
            fleet.run("release", "create", "slope", "--version", best)
            wait_for_release(number)
            shown = lambda n=number: fleet.json("release", "show", f"slope-{n}")  # noqa: E731
            wait_until(lambda shown=shown: shown()["state"] == "complete", "the release's end")

        with kept_full(disk, 0.02):
            status = lambda: fleet.json("job", "status", "slope")  # noqa: E731
            wait_until(lambda: status()["waiting_for"]["code"] == "store", "the job's failure")
            assert status()["version"] >= int(best)
            assert "disk is full" in fleet.run("job", "status", "slope")
            roll_back(2)

            fleet.processes["cloud"].terminate()
            fleet.processes["cloud"].wait(WAIT_SECONDS)
            fleet.spawn("cloud", "cloud", "--log-json")
            wait_until(lambda: fleet.logs("cloud").count("console_ready") == 2, "the next start")
            fleet.run(
                *("login", "--url", fleet.url, "--name", "anna"),
                *("--password-file", str(fleet.directory / "password")),
                *("--authority-file", str(disk / "control" / "authority" / "authority.crt")),
            )
            roll_back(1)
            fleet.run("node", "revoke", "car")  # It returns once the broker has the new rights.

        reserve = disk / "control" / RESERVE_FILE
        wait_until(lambda: reserve.stat().st_size == RESERVE_BYTES, "the whole reserve")
    finally:
        fleet.stop()
