"""A cloud with the cells of a data centre, as real processes."""

from __future__ import annotations

import json
import os
import re
import urllib.request
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

from tests.support.processes.production import Production
from tests.support.servers.ports import reserve_port
from tests.support.waiting import WAIT_SECONDS, wait_until

HOSTS = {"cell-0": "127.0.0.2", "cell-1": "127.0.0.3"}


@dataclass
class Centre(Production):
    """A cloud with cells, each at an address of its own on loopback."""

    broker: str = "mosquitto-acl"
    ports: dict[str, tuple[int, int]] = field(default_factory=dict)
    members_max: int | None = None
    """Replaces the cloud's ``MEMBERS_MAX``, so that a few vehicles count as a large fleet."""

    def spawn(self, name: str, *arguments: str, pass_fds: tuple[int, ...] = ()) -> None:
        usual = self.environment
        if name == "cloud" and self.members_max is not None:
            (site := self.directory / "site").mkdir(exist_ok=True)
            (site / "sitecustomize.py").write_text(
                "from hetertrain_cloud.control.broker import rosters\n"
                f"rosters.MEMBERS_MAX = {self.members_max}\n"
            )
            self.environment = usual | {"PYTHONPATH": f"{site}{os.pathsep}{usual['PYTHONPATH']}"}
        super().spawn(name, *arguments, pass_fds=pass_fds)
        self.environment = usual

    def cell(self, name: str) -> None:
        claim = self.directory / "claim"
        if not claim.exists():
            wanted = ("--role", "gateway", "--uses", "9", "--shard-host", "127.0.0.0/24")
            claim.write_text(self.run("enrolment-token", "create", *wanted))
        port, probes = self.ports.setdefault(name, (reserve_port(), reserve_port()))
        self.spawn(
            *(name, "shard", "--node", name, "--control-url", self.url, "--log-json"),
            *("--claim-file", str(claim), "--state-directory", str(self.directory / "volumes")),
            *("--advertised-host", HOSTS[name], "--listen-host", HOSTS[name]),
            *("--listen-port", str(port), "--probe-port", str(probes)),
            *("--drain-seconds", str(WAIT_SECONDS / 2)),
        )

    def probe(self, name: str) -> dict[str, Any]:
        """Return what a cell's readiness probe says; empty: it is not ready."""
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        url = f"http://{HOSTS[name]}:{self.ports[name][1]}/readyz"
        try:
            with opener.open(url, timeout=WAIT_SECONDS) as answer:
                return dict(json.load(answer))
        except OSError:
            return {}

    def events(self, name: str, event: str) -> list[dict[str, Any]]:
        lines = re.findall(rf'^{{.*"event": "{event}".*}}$', self.logs(name), re.MULTILINE)
        return [json.loads(line) for line in lines]

    def place(self, car: str) -> str:
        """Return the cell in which a vehicle connected last."""
        return str([{"cell": ""}, *self.events(car, "connected")][-1]["cell"])

    def acknowledged(self, car: str) -> set[tuple[str, int]]:
        settled = self.events(car, "update_settled")
        return {(car, e["seq"]) for e in settled if e["outcome"] in ("merged", "duplicate")}

    def merged(self) -> Counter[tuple[str, int]]:
        return Counter((c[0], c[1]) for row in self.versions() for c in row["contributions"])

    def works_in(self, car: str, cell: str) -> None:
        """Wait until a vehicle is in a cell, and an update from there is in a version."""
        wait_until(lambda: self.place(car) == cell, f"{car} in {cell}")
        before = self.acknowledged(car)
        wait_until(lambda: bool(self.acknowledged(car) - before & set(self.merged())), "its work")
