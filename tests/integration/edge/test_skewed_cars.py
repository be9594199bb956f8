"""Cars with main classes of their own take turns behind a depot, and the cloud is killed."""

from __future__ import annotations

import sqlite3
from base64 import b64decode
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

import numpy as np
import onnxruntime
import pytest

from hetertrain._inference.released import find_release
from hetertrain._sandbox.sandbox import weaknesses
from hetertrain_core.learning.classes.shares import decode_shares
from hetertrain_core.protocol.frames import unpack_as
from hetertrain_core.protocol.messages import FleetClasses
from hetertrain_core.storage.store import FILE
from tests.support.processes.depot import DEPOT, WithDepot
from tests.support.processes.over_the_air import create, fleet_of
from tests.support.tasks.faulty import marks
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.broker,
    pytest.mark.skipif(bool(weaknesses()), reason="this kernel lacks sandbox support"),
]
JOB, MAIN_CLASSES = "fleet", {"car-1": 0, "car-2": 0, "car-3": 1, "car-4": 2}
OPTIONS = "evaluate_on_nodes = false\nmegabytes_per_month = 10\n"
"""This budget pays for no continuous training, so the cars take turns although all are online."""
TURNS_BEFORE, TURNS_OF_EACH_AFTER = 6, 4


def write_frames(folder: Path, seed: int, main: int | None = None) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    images, labels = marks.frames(seed, main)
    np.savez(folder / marks.FILE, images=images, labels=labels)


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[WithDepot]:
    made = WithDepot(tmp_path)
    try:
        made.start()
        made.depot()
        made.run("publisher", "create", "anna")
        write_frames(tmp_path / "sample", 99)
        token = made.run("enrolment-token", "create", "--uses", str(len(MAIN_CLASSES))).strip()
        for seed, (car, main) in enumerate(MAIN_CLASSES.items(), 1):
            made.join(car, token)
            write_frames(tmp_path / car / "state" / car / "data", seed, main)
        yield made
    finally:
        made.stop()


def kept_shares(fleet: WithDepot, car: str) -> list[float]:
    """Return the fleet's shares that a stopped car keeps for its next trip."""
    path = fleet.directory / car / "state" / car / "jobs" / JOB / FILE
    with closing(sqlite3.connect(path)) as store:
        ((note,),) = store.execute("SELECT text FROM notes WHERE name = 'classes'")
    *_, cell, frame = note.split(" ")
    assert cell.startswith(DEPOT)
    (content,) = unpack_as(FleetClasses, b64decode(frame)).shares.values()
    return decode_shares(content).tolist()


def fewest_turns(fleet: WithDepot, after: int) -> int:
    """Return how many merged turns every car has begun from a version newer than ``after``."""
    merged = (each for row in fleet.versions() for each in row["contributions"])
    turns = Counter(car for car, _, base, *_ in merged if base > after)
    return min(turns[car] for car in MAIN_CLASSES)


@pytest.mark.soak
def test_turns_of_skewed_cars_reach_an_accurate_release_through_a_depot_and_a_killed_cloud(
    fleet: WithDepot,
) -> None:
    (options := fleet.directory / "job.toml").write_text(OPTIONS)
    create(fleet, JOB, Path(marks.__file__).read_text(), str(options))
    wait_until(lambda: fleet.shown().get("state") == "serving", "the depot")
    for car in MAIN_CLASSES:
        fleet.car(car)
    wait_until(lambda: fleet_of(fleet, JOB) == set(MAIN_CLASSES), "each car's first turn")
    wait_until(lambda: len(fleet.merged()) >= TURNS_BEFORE, "further turns")

    fleet.kill_cloud(JOB)
    last = fleet.versions()[-1]["version"]
    fleet.spawn("cloud", "cloud", "--log-json")
    # The depot's backlog does not count: it grows with the time that the restart takes, and its
    # turns lack the fleet's statistics and class shares if the cloud had not published them yet.
    wait_until(lambda: fewest_turns(fleet, last) >= TURNS_OF_EACH_AFTER, "each car's new turns")
    fleet.run("job", "pause", JOB)
    wait_until(lambda: fleet.json("job", "status", JOB)["state"] == "paused", "the pause")
    fleet.run("release", "create", JOB, "--version", str(fleet.version(JOB)))

    releases = fleet.directory / "car-1" / "state" / "car-1" / "releases" / JOB
    wait_until(partial(find_release, releases), "the release in a car")
    session = onnxruntime.InferenceSession(find_release(releases).path / "model.onnx")
    images, labels = marks.frames(200)
    (logits,) = session.run(None, {session.get_inputs()[0].name: images})
    assert (logits.argmax(1) == labels).mean() > 0.85
    assert max(fleet.merged().values()) == 1
    for car in MAIN_CLASSES:
        fleet.end(car)
        # Which cars had reported by a car's last turn depends on the timing, and so do its shares.
        shares = kept_shares(fleet, car)
        assert (len(shares), sum(shares)) == (3, pytest.approx(1))
