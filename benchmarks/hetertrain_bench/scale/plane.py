"""A control plane with as many nodes as are wanted, most of which speak."""

from __future__ import annotations

import threading
from datetime import UTC, datetime
from pathlib import Path

from hetertrain_cloud.control.access import users
from hetertrain_cloud.control.access.pki.authority import Authority
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.tables import EnrolmentToken, Node
from hetertrain_cloud.control.jobs import jobs
from hetertrain_cloud.control.nodes.live import LiveFleet
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.schemas.enrolment_tokens import BrokerShown
from hetertrain_core.base.reasons import Code
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.messages import GATEWAY_ROLE, NodeState

BATCH = 5_000
USER, PASSWORD = "bench", "a" * 12
REGIONS = ("north", "south", "east", "west")
"""Each has a job."""
GATEWAY_PLACE = 51
"""Of a hundred nodes this one is a gateway."""


def full_plane(directory: Path, num_nodes: int, url: str | None = None) -> ControlPlane:
    """Make a control plane with nodes, nine tenths of them heard, jobs and an admin; ``url`` names
    an empty database, else SQLite is used.
    """
    now = datetime.now(UTC)
    database = Database(url or f"sqlite:///{directory / 'control.db'}")
    database.migrate()
    plane = ControlPlane(
        database=database,
        authority=Authority(directory / "authority", now),
        live=LiveFleet(),
        advertised=BrokerShown(host="localhost", port=8883, is_tls=True, websocket_path=None),
        jobs_directory=directory / "jobs",
        files_directory=directory / "files",
        bootstrap_file=directory / "bootstrap-token",
        now=lambda: datetime.now(UTC),
        access_changed=threading.Event(),
    )
    password_hash = users.hash_password(PASSWORD)
    claim = EnrolmentToken(
        id="bench",
        digest="",
        role="vehicle",
        labels={},
        uses_max=num_nodes,
        needs_approval=False,
        created_by=USER,
        created_at=now,
        expires_at=now,
    )
    with plane.change(USER) as change:
        users.create_user(change, USER, password_hash, "admin")
        change.transaction.add(claim)
        for region in REGIONS:
            wanted = jobs.JobSpecification(task="module:Task", eligible_labels={"region": region})
            jobs.create(change, jobs.NewJob(name=region, specification=wanted))
    for start in range(0, num_nodes, BATCH):
        with database.begin() as transaction:
            for number in range(start, min(start + BATCH, num_nodes)):
                transaction.add(_node(number, now))
    plane.live.broker_error = ""
    for number in range(num_nodes):
        if number % 10:
            plane.live.see(heartbeat(number, 0))
    return plane


def node_name(number: int) -> str:
    """Return the name of a node."""
    return f"{'rsu' if number % 100 == GATEWAY_PLACE else 'car'}-{number:08d}"


def _node(number: int, now: datetime) -> Node:
    return Node(
        name=node_name(number),
        role=GATEWAY_ROLE if number % 100 == GATEWAY_PLACE else "vehicle",
        state="revoked" if number % 100 == 0 else "active",
        labels={"region": REGIONS[number % 4], "model": f"m{number % 17}"},
        claim="bench",
        public_key=f"{number:064x}",
        request="",
        enrolled_at=now,
    )


def heartbeat(number: int, turn: int) -> NodeState:
    """Return what a node says at a turn: most train, some must not, some took their leave."""
    is_gateway, is_online = number % 100 == GATEWAY_PLACE, number % 7 != 0
    has_gateway = number % 5 == 0 and not is_gateway
    must_not = (number + turn) % 3 == 0
    return NodeState(
        node=node_name(number),
        job=REGIONS[number % 4],
        cell=node_name(number - number % 100 + GATEWAY_PLACE) if has_gateway else topics.CLOUD_CELL,
        tier=f"t{number % 4}",
        role=GATEWAY_ROLE if is_gateway else "vehicle",
        is_online=is_online,
        version=turn,
        doing=("not_eligible" if must_not else "training") if is_online else "offline",
        waiting_for=f"Vehicle.Speed < 1: it is {number}" if must_not else "",
        reasons={Code.RULE: ("Vehicle.Speed < 1", str(number))} if must_not else {},
        steps=100 * turn,
        updates=turn,
        bytes_up=20_000 * turn,
        bytes_down=40_000 * turn,
        metrics={"r2": 0.5},
    )
