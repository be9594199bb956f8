"""A real ``hetertrain cloud`` with its managed Mosquitto and default settings, on loopback, and
what ``bench sessions`` asks of it as its operator.
"""

from __future__ import annotations

import json
import os
import signal
import ssl
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from statistics import median
from typing import Any

import httpx2
import numpy as np
import psutil

import hetertrain
from hetertrain_bench.launcher import START_SECONDS_MAX, cloud_settings, launch, url_of
from hetertrain_bench.scale.session_fleet import ANSWER_SECONDS, NUM_PARAMETERS, FleetAccess
from hetertrain_bench.usage import cpu_seconds, memory_mib
from hetertrain_cloud.control.access.pki.authority import CERTIFICATE_FILE
from hetertrain_core.base.url_paths import url_path
from hetertrain_core.identity.control import ControlClient
from hetertrain_lab.demo.monitor import await_condition

JOB = "fleet"
PARTS = {"mosquitto": "broker", "control-plane": "control_plane", f"job {JOB}": "aggregator"}
"""What the results call the supervisor's processes."""
PAGES = (
    "/api/v1/fleet",
    "/api/v1/nodes",
    "/api/v1/nodes?sort=seen&descending=true&is_online=true",
    "/console/",
    "/console/nodes",
)
PAGE_REPEATS = 5


class Cloud:
    """The cloud, and its first admin."""

    def __init__(
        self, site: FleetAccess, supervisor: int, client: ControlClient, login: Any
    ) -> None:
        self.site, self.client = site, client
        self._supervisor, self._login = supervisor, login
        self._log = site.folder.with_name("cloud.log")

    def pids(self) -> dict[str, int]:
        """Return the newest process of each part, as the supervisor has logged it."""
        found = {"supervisor": self._supervisor}
        with self._log.open(encoding="utf-8") as lines:
            for line in lines:
                if '"process_started"' in line:
                    said = json.loads(line)
                    found[PARTS.get(said["process"], said["process"])] = said["pid"]
        return found

    def cpu_seconds(self) -> Counter[str]:
        """Return the processor time of each part that runs."""
        found: Any = Counter()
        for part, pid in self.pids().items():
            with suppress(psutil.NoSuchProcess):
                found[part] = cpu_seconds(pid)
        return Counter(found)

    def memory_mib(self) -> dict[str, float]:
        """Return the broker's peak memory, and the present memory of the other parts: the control
        plane's peak is that of hashing a password, whatever the fleet's size.
        """
        pids = self.pids()
        found = {part: memory_mib(pid) for part, pid in pids.items()}
        return found | {"broker": memory_mib(pids["broker"], "VmHWM")}

    def kill_broker(self) -> None:
        """Kill Mosquitto; the cloud starts another."""
        os.kill(self.pids()["broker"], signal.SIGKILL)

    def claim(self, uses: int, **labels: str) -> str:
        """Return an enrolment token for vehicles."""
        body = {"role": "vehicle", "uses": uses, "labels": labels}
        return str(self.client.post("/claims", body)["secret"])

    def create_job(self, name: str, **labels: str) -> None:
        """Add a job of a small model, with default options."""
        file = self.site.folder.with_name("initial.safetensors")
        if not file.exists():
            hetertrain.save_initial({"x": np.zeros(NUM_PARAMETERS, np.float32)}, file)
        model = self.client.upload(file.read_bytes())
        specification = {"initial_model": model, "eligible_labels": labels}
        self.client.post("/jobs", {"name": name, "specification": specification})

    def start_job(self, name: str) -> None:
        """Start a job, and wait for its aggregator."""
        self.client.post(url_path("jobs", name, "start"))
        words = ('"connected"', f'"{name}"')

        def is_connected() -> bool:
            lines = self._log.read_text("utf-8").splitlines()
            return any(all(word in line for word in words) for line in lines)

        await_condition(is_connected, START_SECONDS_MAX, f"the aggregator of {name}")

    def page_seconds(self) -> dict[str, float]:
        """Return how long the fleet's pages take, in the API and the console: medians, after a
        first load that compiles templates.
        """
        trust = ssl.create_default_context(cafile=self.site.authority_file)
        with httpx2.Client(base_url=self.site.url, verify=trust, timeout=ANSWER_SECONDS) as browser:
            browser.post("/api/v1/sessions", json=self._login).raise_for_status()

            def load(path: str) -> float:
                began = time.monotonic()
                browser.get(path).raise_for_status()
                return time.monotonic() - began

            loads = {path: [load(path) for _ in range(1 + PAGE_REPEATS)] for path in PAGES}
        return {path: median(seconds[1:]) for path, seconds in loads.items()}

    def merged(self, after: int = 0) -> tuple[Counter[tuple[str, int]], int]:
        """Count the updates in the job's versions after one; return also the newest version."""
        newest = self.client.get(url_path("jobs", JOB, "versions"), limit=1)["items"]
        last = newest[0]["version"] if newest else after
        found = Counter[tuple[str, int]]()
        for version in range(after + 1, last + 1):
            shown = self.client.get(url_path("jobs", JOB, "versions", version))
            found.update((each["node"], each["seq"]) for each in shown["contributions"])
        return found, last


@contextmanager
def managed_cloud(directory: Path) -> Iterator[Cloud]:
    """Run a cloud for the time of a ``with`` block.

    Raises:
        HetertrainError: it did not start, as without Mosquitto; its log says why.
    """
    settings = cloud_settings(directory, "managed")
    site = FleetAccess(
        url=url_of(settings),
        broker_port=settings.broker_port,
        authority_file=settings.authority / CERTIFICATE_FILE,
        folder=directory / "keys",
        job=JOB,
    )
    site.folder.mkdir()
    with launch(directory, settings) as cloud:
        yield Cloud(site, cloud.supervisor, cloud.client, cloud.login)
