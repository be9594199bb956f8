"""A console over a control plane whose clocks stand still, in states that take a fleet hours.

As a program, it sets the stage in a folder, prints its port, and serves until it is ended. It needs
a process of its own, because NiceGUI serves one application in each.
"""

from __future__ import annotations

import asyncio
import os
import socket
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path

import uvicorn
from fastapi import Request, Response

from hetertrain_cloud.console import mount_console
from hetertrain_cloud.control.access import users
from hetertrain_cloud.control.access.pki.authority import write_server
from hetertrain_cloud.control.api.app import build_app
from hetertrain_cloud.control.db.tables import Job, Release
from hetertrain_cloud.store.checkpoints import BEST, checkpoint_path
from hetertrain_cloud.store.records.headline_record import HEADLINE_NOTE, NotedHeadline
from hetertrain_core.base.reasons import Code, Coded
from hetertrain_core.evaluation.evaluation import Result
from hetertrain_core.protocol.messages import ReleaseState
from hetertrain_core.releases.canary.production_error import NO_WINDOW, Window
from hetertrain_core.releases.canary.shadow import Paired
from hetertrain_core.releases.standing import ReasonCode
from tests.support.builders import make_status, note_results, note_row, note_text, note_version
from tests.support.cloud.centre import API, Centre
from tests.support.cloud.control import PASSWORD_HASH, TASK, Bench, control_plane, enrol, say
from tests.support.cloud.rollouts import ORIGIN, Cloud
from tests.support.cloud.stored_query import store_result

CARS = 7


def jobs(bench: Bench) -> None:
    """``fleet`` runs, and has been rolled back. ``rival`` is worse, and two jobs have never run."""
    client = bench.client()
    for name, error in (("fleet", 0.2), ("rival", 0.3), ("spare", None), ("unused", None)):
        options = {"task": TASK, "max_versions": 900, "headline_metric": "mae"}
        assert client.post(f"{API}/jobs", json={"name": name, "specification": options}).is_success
        if error:
            history(bench.plane.jobs_directory / name, error)
    assert client.post(f"{API}/jobs/fleet/start").is_success
    bench.plane.live.on_status(make_status(version=19))
    with bench.plane.change("test") as change:
        change.find(Job, "fleet").state = "running"
        change.find(Job, "rival").tally = {"eligible": 5, "trained": 2}


def history(folder: Path, error: float) -> None:
    """Diverge from version 8 on. Version 12 goes back to 7, with another parameter."""
    for version in range(20):
        place = {"elapsed_seconds": 5.0 * version, "traffic": {"uplink_bytes": 1000 * version}}
        rate = {"learning_rate": 0.1 if version < 12 else 0.01}
        back = 7 if version == 12 else None
        note_version(folder, version, parameters=rate, rolled_back_to=back, **place)
        mae = error + 1 / (version + 1) + 0.1 * (version - 7) * (7 < version < 12)
        note_row(folder, "metrics", version=version, at=1.0, metrics={"mae": mae}, **place)
    result = Result(node="cloud", metrics={"mae": mae}, examples=900, is_held_out=True)
    note_results(folder, 19, "", result, source="cloud")
    note_text(folder, HEADLINE_NOTE.name, HEADLINE_NOTE.to_json(NotedHeadline("mae", "min")))
    (folder / BEST).mkdir()
    checkpoint_path(folder / BEST, 19).touch()


def releases(cloud: Cloud) -> None:
    """All vehicles run slope-1. Two have failed slope-2, and slope-3 was rolled back by hand in its
    canary period. Their job does not exist.
    """
    cars, window = range(CARS), Window(1, 0.13, 0.001, 0.2).to_bytes()
    cloud.release("mae <= 0.2 for 5s", share=1)
    with cloud.bench.plane.change("test") as change:
        change.find(Release, "slope-1").origin = ORIGIN.changed(metrics={"r2": 0.9})
    first = ReleaseState(
        release=cloud.digests[1], state="in_use", is_good=True, metrics={"mae": 0.1}, recent=window
    )

    def report(number: int, some: range, **said: object) -> None:
        own = ReleaseState(release=cloud.digests[number], **said)
        states = (own,) if own.state == "in_use" else (own, first)
        for car in some:
            say(cloud.bench, f"car-{car}", releases=states, doing="training")
        cloud.rollouts.advance()

    for car in cars:
        say(cloud.bench, f"car-{car}", releases=(first,), doing="training")
    cloud.rollouts.advance()
    cloud.release("mae <= 0.2 for 5s", share=1)
    report(2, range(2), state="taken_back", is_good=False, why="mae is 0.9")
    cloud.release("mae <= 1.05 * current for 2h", share=1)
    paired = NO_WINDOW + Paired(0.9, 1.0, 0.01, 600.0, 600, is_open=True).to_bytes()
    report(3, range(3, 6), state="in_use", recent=paired, metrics={"mae": 0.9})
    cloud.client.post(f"{API}/releases/slope-3/take-back", json={"reason": "late brakes"})
    report(3, range(3, 6), state="taken_back", codes=ReasonCode.RECALLED)


def nodes(bench: Bench) -> None:
    """A depot serves one of its four jobs. The gateway of an idle vehicle is dead, another gateway
    is alone, and a vehicle has no job.
    """
    centre = Centre(bench)
    centre.enrol("depot")
    assert centre.check_in("depot", is_depot=True).is_success
    say(bench, "depot", role="edge", job="none", doing="collecting")
    say(bench, "depot_fleet", role="edge", doing="collecting")
    enrol(bench, centre.admin, ["dead", "alone"], role="edge")
    nobody = Coded.of(Code.NO_MEMBERS, "no active node is connected")
    say(bench, "alone", role="edge", doing="collecting", waiting_for=nobody)
    enrol(bench, centre.admin, ["behind", "jobless"], labels={"region": "south"})
    say(bench, "behind", cell="dead", doing="standby", waiting_for="its next turn")
    say(bench, "jobless", job="none", doing="no_job", waiting_for="an eligible job")
    bench.clock.move(minutes=4)


async def slow_curve(
    request: Request, respond: Callable[[Request], Awaitable[Response]]
) -> Response:
    """Take as long for one job's curve as a long history does, so that pages are seen loading."""
    if request.url.path == f"{API}/jobs/fleet/metrics" and "points" in request.query_params:
        await asyncio.sleep(1)
    return await respond(request)


def main(folder: Path) -> None:
    with control_plane(folder) as bench, socket.create_server(("127.0.0.1", 0)) as listener:
        with bench.plane.change("test") as change:
            users.create_user(change, "anna", PASSWORD_HASH, "admin")
        jobs(bench)
        releases(Cloud(bench, CARS))
        nodes(bench)
        store_result(folder / "control.db", "noisy", "unknown")
        write_server(bench.plane.authority, folder, "api", ("localhost",), bench.clock.now())
        files = {"ssl_certfile": folder / "api.crt", "ssl_keyfile": folder / "api.key"}
        app = build_app(bench.plane)  # One that has answered a request takes no more middleware.
        app.state.limiter = bench.app.state.limiter
        app.middleware("http")(slow_curve)
        mount_console(app)
        os.write(1, b"%d\n" % listener.getsockname()[1])
        uvicorn.Server(uvicorn.Config(app, log_level="error", **files)).run([listener])


if __name__ == "__main__":
    main(Path(sys.argv[1]))
