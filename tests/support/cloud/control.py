"""A control plane of our own, with its API in process."""

from __future__ import annotations

import datetime
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any
from unittest.mock import patch

from anyio.from_thread import BlockingPortal, start_blocking_portal
from argon2 import PasswordHasher
from fastapi import FastAPI
from fastapi.testclient import TestClient
from sqlalchemy import URL, Engine, create_engine

from hetertrain_cloud.control.access import users
from hetertrain_cloud.control.access.pki.authority import Authority
from hetertrain_cloud.control.api.app import build_app
from hetertrain_cloud.control.db import engines
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.readiness import DatabaseProbe
from hetertrain_cloud.control.db.tables import LoginSession, Node, User
from hetertrain_cloud.control.limiter import Limiter
from hetertrain_cloud.control.nodes import enrolment
from hetertrain_cloud.control.nodes.live import LiveFleet
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.schemas.enrolment_tokens import BrokerShown
from hetertrain_core.identity.security import load_or_make_key, make_request
from tests.support.builders import make_state

PASSWORD = "correct horse battery"
# A hash names its own cost, so logins with this one verify at once.
PASSWORD_HASH = PasswordHasher(time_cost=1, memory_cost=8, parallelism=1).hash(PASSWORD)
TASK = "hetertrain_lab.driving:DrivingTask"
JOB: dict[str, Any] = {"name": "fleet", "specification": {"task": TASK}}
_IDLE_APPS: list[FastAPI] = []
"""Those of closed control planes: an application's first request costs more than most tests."""


def code(response: Any) -> str:
    """Return the code of a refusal."""
    assert response.headers["content-type"] == "application/problem+json"
    return str(response.json()["code"])


@dataclass
class Clock:
    """Stands still until it is moved."""

    at: datetime.datetime = field(
        default_factory=lambda: datetime.datetime(2026, 1, 1, tzinfo=datetime.UTC)
    )

    def now(self) -> datetime.datetime:
        return self.at

    def move(self, **time: float) -> None:
        self.at += datetime.timedelta(**time)


@dataclass
class Bench:
    """A control plane, its clock, and clients of its API."""

    plane: ControlPlane
    clock: Clock
    directory: Path
    portal: BlockingPortal | None = None
    """The event loop of all requests. Without it, each request starts a loop and its threads."""

    def client(self, role: str | None = "admin", address: str = "192.0.2.1") -> TestClient:
        """Return a client with a token of a user of a role; None: of nobody."""
        client = TestClient(self.app, base_url="https://testserver", client=(address, 50_000))
        client.portal = self.portal
        if role is None:
            return client
        name = f"a-{role}"
        with self.plane.change("test") as change:
            if change.transaction.get(User, name) is None:
                users.create_user(change, name, PASSWORD_HASH, role)
            until = change.now + datetime.timedelta(days=900)
            change.transaction.merge(LoginSession(digest=name, user=name, expires_at=until))
            wanted = users.NewToken(label="test", scopes=sorted(users.ROLES[role]), days=366)
            caller = users.Principal(name, users.ROLES[role], session=name)
            _, secret = users.create_token(change, caller, wanted)
        client.headers["Authorization"] = f"Bearer {secret}"
        return client

    def log_in(self, role: str) -> TestClient:
        """Return a client with a session of a user of a role."""
        self.client(role)  # Makes the user.
        client = self.client(None)
        credentials = {"name": f"a-{role}", "password": PASSWORD}
        assert client.post("/api/v1/sessions", json=credentials).is_success
        return client

    def __post_init__(self) -> None:
        self.app = _IDLE_APPS.pop() if _IDLE_APPS else build_app(self.plane)
        self.app.state.plane, self.app.state.probe = self.plane, DatabaseProbe(self.plane.database)
        # The limits are of an address's calls, and all tests call from one.
        self.app.state.limiter = Unlimited()

    def limit_calls(self) -> None:
        """Limit how often an address may call, by this control plane's clock."""
        self.app.state.limiter = Limiter(clock=lambda: self.clock.now().timestamp())

    def request(self, node: str, key: str | None = None) -> str:
        """Return a certificate request of a node; the same key for the same name."""
        path = self.directory / "keys" / f"{key or node}.key"
        return make_request(load_or_make_key(path), node)

    def claim(self, client: TestClient, **body: Any) -> str:
        """Make a claim; return its secret."""
        made = client.post("/api/v1/claims", json={"role": "vehicle"} | body)
        assert made.status_code == 201, made.text
        secret: str = made.json()["secret"]
        return secret

    def enrol(self, client: TestClient, name: str, **claim: Any) -> dict[str, Any]:
        """Enrol a node with a claim of its own."""
        body = {"claim": self.claim(client, **claim), "request": self.request(name)}
        enrolled = client.post("/api/v1/enrolments", json=body)
        assert enrolled.status_code in (200, 202), enrolled.text
        answer: dict[str, Any] = enrolled.json()
        return answer


class Unlimited(Limiter):
    def take(self, kind: str, caller: str, limit: int, seconds: float) -> int:
        del kind, caller, limit, seconds
        return 0


@cache
def _new_database() -> bytes:
    """Return the file of a SQLite database that has just been created."""
    with tempfile.TemporaryDirectory() as folder:
        database = Database(f"sqlite:///{folder}/control.db")
        database.migrate()
        database.close()
        return Path(folder, "control.db").read_bytes()


@cache
def _model_engine() -> Engine:
    engine = create_engine("sqlite://", query_cache_size=5000)
    engine.connect().close()  # The first connection completes the dialect.
    engine.dispose()
    return engine


def _sharing_engine(url: URL, **options: Any) -> Engine:
    """Let SQLite's engines share their compiled SQL, or each test would compile it all again."""
    engine, model = create_engine(url, **options), _model_engine()
    if engine.name == model.name:
        engine.dialect, engine._compiled_cache = model.dialect, model._compiled_cache
    return engine


@contextmanager
def control_plane(directory: Path, url: str | None = None) -> Iterator[Bench]:
    """Build a control plane on a database, SQLite where none is given."""
    clock = Clock()
    file = directory / "control.db"
    is_new = url is None and not file.exists()
    with patch.object(engines, "create_engine", _sharing_engine):
        database = Database(url or f"sqlite:///{file}")
    if is_new:
        file.write_bytes(_new_database())
    else:
        database.migrate()
    began = time.monotonic()
    live = LiveFleet(lambda: began)  # Else nodes would go offline while a busy machine runs a test.
    live.broker_error = ""
    plane = ControlPlane(
        database=database,
        authority=Authority(directory / "authority", clock.now()),
        live=live,
        advertised=BrokerShown(host="broker", port=8883, is_tls=True, websocket_path=None),
        jobs_directory=directory / "jobs",
        files_directory=directory / "files",
        bootstrap_file=directory / "bootstrap-token",
        now=clock.now,
        access_changed=threading.Event(),
    )
    bench = Bench(plane, clock, directory)
    try:
        with start_blocking_portal() as bench.portal:
            yield bench
    finally:
        bench.portal = None
        _IDLE_APPS.append(bench.app)
        database.close()


def say(bench: Bench, node: str, **said: Any) -> None:
    """Let the control plane hear a node."""
    bench.plane.live.see(make_state(node, **said))


def enrol(bench: Bench, client: TestClient, names: list[str], **claim: Any) -> list[Node]:
    """Enrol nodes with one claim and in one transaction. ``Bench.enrol`` goes through the API."""
    secret, plane = bench.claim(client, uses=len(names), **claim), bench.plane
    with plane.change("enrolment") as change:
        requests = map(bench.request, names)
        nodes = [enrolment.enrol(change, plane.authority, secret, r).node for r in requests]
    for node in nodes:
        assert plane.update_access(node) is None
    return nodes
