"""Measures what a shard's reports cost.

A gateway's ``CellReport`` feeds a control plane's listener and rollouts in this process, on a
virtual clock and with a real SQLite database. Each heartbeat has new figures for all its releases.
"""

from __future__ import annotations

import hashlib
import random
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from sqlalchemy import func, insert, select

from hetertrain import __version__
from hetertrain_bench.harness import Bench, Results
from hetertrain_cloud.control.access.pki.authority import Authority
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.origin import Origin
from hetertrain_cloud.control.db.tables import EnrolmentToken, Node, ReleaseVerdict
from hetertrain_cloud.control.nodes.live import LiveFleet
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.control.releases import releases
from hetertrain_cloud.control.upkeep.rollouts import Rollouts
from hetertrain_cloud.decisions.lifecycle import Phase
from hetertrain_cloud.schemas.enrolment_tokens import BrokerShown
from hetertrain_cloud.server.leader.listener import Listener
from hetertrain_core.aggregation.pacing.turns import QUIET_SECONDS
from hetertrain_core.identity.security import Signer, load_or_make_key
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.cell_status import CellStatus, StatusTaken
from hetertrain_core.protocol.frames import pack, unpack_as
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import GATEWAY_ROLE, STANDBY, NodeState, ReleaseState
from hetertrain_core.releases.signed_states import with_signature
from hetertrain_core.transport import mqtt
from hetertrain_edge.relay.cell_report import REPEAT_SECONDS, CellReport

JOB, SHARD = "fleet", "shard"
MODELS = tuple(f"model-{index}" for index in range(5))
DIGESTS = tuple(hashlib.sha256(model.encode()).hexdigest() for model in MODELS)
FLEETS = {"idle": (round(QUIET_SECONDS / REPEAT_SECONDS), 8), "busy": (1, 2)}
"""By fleet, the reports from one heartbeat of a vehicle to its next, and the reports measured."""
_START = datetime(2026, 1, 1, tzinfo=UTC)
_GATEWAY = NodeState(
    node=SHARD, job=JOB, cell="cloud", tier="t4", role=GATEWAY_ROLE, is_online=True
)


def measure_reports(bench: Bench, num_vehicles: int) -> list[Results]:
    """Return a row for each of ``FLEETS``, with the costs of one vehicle in one report."""
    shard, rows = Shard(bench.new_directory(), num_vehicles), list[Results]()
    with closing(shard.plane.database):
        shard.step(1)  # The first report creates all records.
        for fleet, (period, num_reports) in FLEETS.items():
            steps = [shard.step(period) for _ in range(num_reports)]
            size, cpu = (sum(each) / num_reports for each in zip(*steps, strict=True))
            rows.append(
                {"fleet": fleet, "reported": shard.num_reported(), "bytes": round(size)}
                | {"cpu_microseconds": round(1e6 * cpu)}
            )
            bench.on_progress(len(rows) / len(FLEETS))
    return rows


class Shard:
    """One gateway's vehicles, and a control plane that hears only its reports."""

    def __init__(self, directory: Path, num_vehicles: int) -> None:
        self._seconds, self._random = 0.0, random.Random(0)  # noqa: S311
        self._names = [f"car-{index}" for index in range(num_vehicles)]
        self.plane = _control_plane(directory, lambda: self._seconds)
        self._sign = _enrol(self.plane, directory, self._names).sign
        unused: Any = None
        self._listener = Listener(self.plane, unused, unused, unused, unused)
        self._rollouts, self._downlink = Rollouts(self.plane), Downlink(JOB, SHARD)
        self._sent: list[Outgoing] = []
        uplink = Uplink(_GATEWAY, TIERS["t4"], is_connected=True)
        north: Any = SimpleNamespace(publish=self._sent.extend)
        self._report = CellReport(uplink, self._downlink, north, first_number=1 << 50)

    def step(self, period: int) -> tuple[float, float]:
        """Deliver a report, and return its bytes and the CPU seconds for each reported vehicle."""
        frames, live = list(self.frames(period)), self.plane.live
        live.see(_GATEWAY)
        began = time.process_time()
        for frame in frames:
            self._listener.hear_members(unpack_as(CellStatus, frame))
        self._rollouts.hear()
        seconds, num = time.process_time() - began, self.num_reported()
        for number in live.pop_reports().values():
            taken = mqtt.Received("", pack(StatusTaken(number=number)))
            self._report.handle_north(taken, self._seconds)
        return sum(map(len, frames)) / num, seconds / num

    def frames(self, period: int) -> Iterator[bytes]:
        """Let one vehicle in ``period`` send a heartbeat, and yield the next report's frames."""
        now = self._seconds = self._seconds + REPEAT_SECONDS
        number = round(now / REPEAT_SECONDS)
        for node in self._names[number % period :: period]:
            state = self._downlink.nodes[node] = self._heartbeat(node)
            event = mqtt.Received(topics.state(node, JOB, SHARD), pack(state))
            self._report.handle_south(event, now - self._random.uniform(0, REPEAT_SECONDS))
        self._sent.clear()
        self._report.tick(now)
        yield from (each.frame for each in self._sent)

    def num_reported(self) -> int:
        """Count the vehicles that are online, as far as their releases' states are stored."""
        with self.plane.database.read() as transaction:
            stored = transaction.scalar(select(func.count()).select_from(ReleaseVerdict)) or 0
        return min(stored // len(MODELS), len(self.plane.live.online()) - 1)

    def _heartbeat(self, node: str) -> NodeState:
        some, at = self._random, round(self.plane.now().timestamp())
        passed = ReleaseState(release="", state="in_use", is_good=True)
        states = tuple(
            replace(
                passed,
                release=each,
                reports=round(10 * self._seconds) + some.randrange(300),
                metrics={"mae": some.random()},
            )
            for each in DIGESTS
        )
        names = "steps", "updates", "bytes_up", "bytes_down", "month_bytes", "worked_at"
        counts: dict[str, Any] = {name: some.randrange(1 << 24) for name in names}
        return NodeState(
            node=node,
            job=JOB,
            cell=SHARD,
            tier="t2",
            role="vehicle",
            is_online=True,
            agent=__version__,
            doing=STANDBY,
            waiting_for="its next turn",
            reasons={},
            model=some.randbytes(16).hex(),
            step_seconds=some.random(),
            metrics={"mae": some.random()},
            received=tuple(some.randrange(1 << 22) for _ in range(5)),
            releases=with_signature(node, states, at, self._sign),
            **counts,
        )


def _control_plane(directory: Path, clock: Callable[[], float]) -> ControlPlane:
    """Return a control plane that has a complete release of each of ``MODELS``."""
    (database := Database(f"sqlite:///{directory}/control.db")).migrate()
    plane = ControlPlane(
        database=database,
        authority=Authority(directory / "authority", _START),
        live=LiveFleet(clock),
        advertised=BrokerShown(host="localhost", port=8883, is_tls=True, websocket_path=None),
        jobs_directory=directory / "jobs",
        files_directory=directory / "files",
        bootstrap_file=directory / "token",
        now=lambda: _START + timedelta(seconds=clock()),
    )
    empty: dict[str, Any] = {n: {} for n in ("parameters", "metrics", "groups", "contributors")}
    origin = Origin(digest="", package=None, num_contributors=0, **empty)
    with plane.change("bench") as change:
        for model in MODELS:
            wanted = releases.NewRelease(job=model, watch="mae <= 2 for 1h")
            row = releases.create(change, wanted, 1, origin)
            row.manifest, row.frame, row.state = model, model.encode(), Phase.COMPLETE
    return plane


def _enrol(plane: ControlPlane, directory: Path, names: list[str]) -> Signer:
    """Enter the shard and its vehicles. They share a key, which does not speed up verification."""
    key = load_or_make_key(directory / "node.key").public_key()
    pem = plane.authority.issue_node("car", "vehicle", key, _START, timedelta(days=1)).pem
    (directory / "node.crt").write_text(pem, "ascii")
    times = {"created_at": _START, "expires_at": _START, "created_by": "bench"}
    claim = {"id": "all", "digest": "", "role": "", "uses_max": 0, "needs_approval": False}
    node = {"state": "active", "claim": "all", "public_key": "", "request": "", "certificate": pem}
    roles = dict.fromkeys(names, "vehicle") | {SHARD: GATEWAY_ROLE}
    with plane.database.begin() as transaction:
        transaction.execute(insert(EnrolmentToken).values(labels={}, **claim, **times))
        rows = [{"name": name, "role": role} for name, role in roles.items()]
        transaction.execute(insert(Node).values(labels={}, enrolled_at=_START, **node), rows)
    return Signer(directory / "node.key", directory / "node.crt")
