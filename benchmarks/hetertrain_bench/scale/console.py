"""How fast is the console on a large fleet? With 10,000 nodes, each of which says something every
eight seconds.

The control plane is a process of its own; Chromium looks at it. Each screen is loaded many times,
and then left open: what processor time the server needs to keep it up to date, beside that for the
heartbeats, and what it sends.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from statistics import median

import uvicorn
from playwright.sync_api import Page

from hetertrain_bench.browser import chromium
from hetertrain_bench.harness import Bench, Results
from hetertrain_bench.scale.plane import PASSWORD, REGIONS, USER, full_plane, heartbeat, node_name
from hetertrain_bench.usage import cpu_seconds, memory_mib
from hetertrain_cloud.console import mount_console
from hetertrain_cloud.console.view import LIVE_SECONDS
from hetertrain_cloud.control.api.app import build_app
from hetertrain_cloud.control.jobs import jobs
from hetertrain_cloud.control.nodes.live import LiveFleet
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.store.history import add_row, open_store
from hetertrain_core.base.url_paths import url_path
from hetertrain_core.link.service import end_with_parent
from hetertrain_core.protocol.exchanges.reports import AggregatorStatus
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.messages import NodeState
from hetertrain_lab.demo.console_demo import free_port, is_open
from hetertrain_lab.demo.monitor import await_condition

NODES = 10_000
HEARTBEAT_SECONDS = 8.0
BEATS = 100
"""Heartbeats are sent in groups of this size."""
VERSIONS = 500
REPEATS, REPEATS_QUICK = 30, 8
WATCH_SECONDS, WATCH_SECONDS_QUICK = 20.0, 9.0
PAGES, PAGES_QUICK = 20, 8
"""Open at once, when their memory is counted."""
SETTLE_SECONDS = 4.0
START_SECONDS_MAX = 180.0
CLOSE_SECONDS_MAX = 10.0
SCREENS = {
    "overview": "/",
    "alerts": "/alerts",
    "jobs": "/jobs",
    "job": url_path("jobs", REGIONS[0]),
    "versions": url_path("jobs", REGIONS[0], "versions"),
    "refusals": url_path("jobs", REGIONS[0], "refusals"),
    "nodes": "/nodes",
    "node": url_path("nodes", node_name(1)),
    "gateways": "/gateways",
    "claims": "/claims",
    "audit": "/audit",
    "settings": "/settings",
    "users": "/users",
}
CLICKED = {"overview": REGIONS[0], "nodes": node_name(0)}
"""The link that can be clicked once a screen is of use."""


def run(bench: Bench) -> Results:
    """Measure each screen.

    Raises:
        HetertrainError: there is no Chromium, or the control plane did not start.
    """
    screens: list[Results] = []
    sizes: list[int] = []
    port, seconds = free_port(), bench.choose(WATCH_SECONDS, WATCH_SECONDS_QUICK)
    with serving(bench.new_directory(), port) as server, chromium() as browser:
        url = f"http://localhost:{port}"
        context = browser.new_context(base_url=url, viewport={"width": 1360, "height": 900})
        credentials = {"name": USER, "password": PASSWORD}
        context.request.post("/api/v1/sessions", data=credentials, fail_on_status_code=True)
        idle = cpu_seconds(server)
        time.sleep(seconds)
        idle = cpu_seconds(server) - idle
        for name in SCREENS:
            page = context.new_page()
            page.on(
                "websocket",
                lambda socket: socket.on("framereceived", lambda frame: sizes.append(len(frame))),
            )
            loads = [_load(page, name) for _ in range(1 + bench.choose(REPEATS, REPEATS_QUICK))]
            page.wait_for_timeout(1000 * SETTLE_SECONDS)
            sizes.clear()
            busy = cpu_seconds(server)
            page.wait_for_timeout(1000 * seconds)
            busy = cpu_seconds(server) - busy
            page.close()
            # The first load compiles templates, and fetches the console's files.
            page_ms, interactive_ms = (median(times) for times in zip(*loads[1:], strict=True))
            screens.append(
                {
                    "name": name,
                    "page_ms": round(page_ms, 1),
                    "interactive_ms": round(interactive_ms, 1) if name in CLICKED else None,
                    "refresh_ms": round(1000 * (busy - idle) / seconds * LIVE_SECONDS, 1),
                    "refresh_bytes": round(sum(sizes) / seconds * LIVE_SECONDS),
                }
            )
            bench.on_progress(len(screens) / (len(SCREENS) + 1))
        before = memory_mib(server)
        num_pages = bench.choose(PAGES, PAGES_QUICK)
        for _ in range(num_pages):
            page = context.new_page()
            page.goto(f"/console{SCREENS['nodes']}")
        page.wait_for_timeout(1000 * SETTLE_SECONDS)
        page_mib = (memory_mib(server) - before) / num_pages
    slowest = {
        figure: max(screen[figure] or 0 for screen in screens)
        for figure in ("interactive_ms", "refresh_ms", "refresh_bytes")
    }
    return {"nodes": NODES, "page_mib": round(page_mib, 2), **slowest, "screens": screens}


def _load(page: Page, name: str) -> tuple[float, float]:
    """Return after how many milliseconds a screen's HTML has come, and its link can be clicked."""
    page.goto(f"/console{SCREENS[name]}", wait_until="commit")
    if name in CLICKED:
        link = page.get_by_role("main").get_by_role("link", name=CLICKED[name], exact=True)
        link.first.click(trial=True)
    now = float(page.evaluate("performance.now()"))
    page.wait_for_load_state()
    entry = "performance.getEntriesByType('navigation')[0].responseEnd"
    return float(page.evaluate(entry)), now


@contextmanager
def serving(directory: Path, port: int) -> Iterator[int]:
    """Run a control plane with a full database; yield its process's number."""
    process = get_context("spawn").Process(target=serve, args=(directory, port), daemon=True)
    process.start()
    try:
        await_condition(lambda: is_open(port), START_SECONDS_MAX, "the control plane")
        assert process.pid is not None, "it was started"
        yield process.pid
    finally:
        process.terminate()
        process.join(CLOSE_SECONDS_MAX)
        process.kill()


def serve(directory: Path, port: int) -> None:
    """Be the control plane."""
    end_with_parent()
    plane = full_plane(directory, NODES)
    begin_jobs(plane)
    app = build_app(plane)
    mount_console(app)
    threading.Thread(target=beat, args=(plane.live,), daemon=True).start()
    uvicorn.run(app, host="127.0.0.1", port=port, log_level="error", access_log=False)


def begin_jobs(plane: ControlPlane) -> None:
    """Let each job run, with a curve to draw."""
    for job in REGIONS:
        store = open_store(plane.jobs_directory / job)
        for version in range(VERSIONS):
            measured = {
                "version": version,
                "at": plane.now().timestamp(),
                "elapsed_seconds": 2.0 * version,
                "traffic": {"uplink_bytes": 1000 * version},
                "metrics": {"r2": 1 - 1 / (2 + version / 50)},
            }
            store.write(partial(add_row, table="metrics", row=measured))
        store.close(0.0)
        with plane.change(USER) as change:
            row = jobs.order(change, job, "start")
            row.state = "running"


def beat(live: LiveFleet) -> None:
    """Let every node say something new, one after the other, and aggregators twice a second."""
    pause = HEARTBEAT_SECONDS * BEATS / NODES
    for turn in itertools.count(1):
        for place in range(0, NODES, BEATS):
            began = time.monotonic()
            for number in range(place, place + BEATS):
                message = unpack(pack(heartbeat(number, VERSIONS + turn)))
                assert isinstance(message, NodeState), "it was packed so"
                live.see(message)
            if place % (5 * BEATS) == 0:
                for job in REGIONS:
                    live.on_status(_status(job, turn, place))
            time.sleep(max(0.0, pause - (time.monotonic() - began)))


def _status(job: str, turn: int, place: int) -> AggregatorStatus:
    seconds = HEARTBEAT_SECONDS * (turn + place / NODES)
    return AggregatorStatus(
        job=job,
        cell="cloud",
        version=VERSIONS + turn,
        elapsed_seconds=seconds,
        sync=turn,
        sync_in_seconds=20 - seconds % 20,
        is_syncing=False,
        active=NODES // len(REGIONS),
        open_updates=place // BEATS,
        metrics={"r2": 0.9},
        updates_by_lag={0: 100 * turn, 1: 50 * turn, 2: turn},
        refused={},
        waiting_code="updates",
        waiting_for=f"updates of 625 nodes, {place // BEATS} present",
    )
