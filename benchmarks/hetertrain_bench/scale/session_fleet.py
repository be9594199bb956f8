"""Thousands of vehicles in a few processes, for ``bench sessions``.

Each has its own key and certificate, and the agent's connection, backoff and ``Uplink``. It obeys
invitations as the agent does. Left out are the trainer, the disk, and the short extra connection
with which an agent looks for a second process in its name.
"""

from __future__ import annotations

import heapq
import multiprocessing
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from math import inf
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import numpy as np

from hetertrain_bench.scale.multiplexer import Multiplexer, Session
from hetertrain_core import codec
from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.identity.control import ControlClient
from hetertrain_core.identity.security import Signer, Verifier, load_or_make_key, make_request
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.service import ConnectionSettings, end_with_parent, first_state
from hetertrain_core.link.uplink.uplink import Heard, Uplink
from hetertrain_core.link.upstream import Upstream
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import (
    STANDBY,
    Assignment,
    Invitation,
    Mode,
    Need,
    Sync,
    Update,
    Verdict,
)
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.brokers.mosquitto import raise_open_files_limit

TIER = TIERS["t2"]
"""The agent's default."""
NUM_PARAMETERS, UPDATE_BYTES = 10_000, 4096
NUM_PROCESSES, ENROLLING_THREADS = 2, 2
POLL_SECONDS, ANSWER_SECONDS = 0.1, 300.0


@dataclass(frozen=True, slots=True, kw_only=True)
class FleetAccess:
    """Where a fleet finds its cloud, and keeps its keys."""

    url: str
    broker_port: int
    authority_file: Path
    folder: Path
    job: str

    def client(self) -> ControlClient:
        """Return a client of the API, without a credential."""
        pem = self.authority_file.read_text("ascii")
        return ControlClient(self.url, authority_pem=pem, timeout_seconds=ANSWER_SECONDS)

    def request(self, name: str) -> str:
        """Make a node's key; return its certificate request."""
        return make_request(load_or_make_key(self.folder / f"{name}.key"), name)

    def enrol(self, client: ControlClient, claim: str, name: str, request: str) -> None:
        """Enrol a node, and keep its certificate."""
        answer = client.post("/enrolments", {"claim": claim, "request": request})
        (self.folder / f"{name}.crt").write_text(answer["certificate"], "ascii")

    def endpoint(self, name: str) -> mqtt.Endpoint:
        """Return how an enrolled node reaches the broker."""
        return ConnectionSettings(
            broker_host="127.0.0.1",
            broker_port=self.broker_port,
            tls_ca_file=str(self.authority_file),
            tls_certificate_file=str(self.folder / f"{name}.crt"),
            tls_key_file=str(self.folder / f"{name}.key"),
        ).endpoint(name)


class Vehicle:
    """One node's protocol, with prepared updates in place of training."""

    def __init__(self, fleet: Fleet, name: str) -> None:
        site = fleet.site
        self._fleet, self.name = fleet, name
        state = first_state(
            node=name, job=site.job, cell=topics.CLOUD_CELL, tier=TIER.name, role="vehicle"
        )
        self.uplink = Uplink(
            replace(state, need=Need.LEARNING, doing="joining"),
            TIER,
            sign=Signer(site.folder / f"{name}.key", site.folder / f"{name}.crt").sign,
            check=fleet.verifier.check,
            is_assigned=True,
        )
        subscriptions, will = self.uplink.subscriptions, self.uplink.will
        self.session = Session(
            fleet.network, site.endpoint(name), subscriptions, self._handle, will
        )
        self.upstream = Upstream(self.uplink, self.session, self._on_message, silent_logger())
        self.num_connections = self.num_jobs = self._seq = 0
        self.scheduled_at = self._send_at = inf
        self._done = -1
        """The number of the invitation whose turn it has taken."""

    def _handle(self, event: mqtt.Event) -> None:
        now = time.monotonic()
        self.num_connections += isinstance(event, mqtt.Connected)
        self.upstream.take(event, now)
        self.session.return_seconds = self.uplink.return_seconds
        self._plan(now)

    def _on_message(self, event: Heard, now: float) -> None:
        match event:
            case Invitation():
                self._follow(now)
            case Assignment():
                self.num_jobs = len(event.jobs)
            case Sync():
                self.upstream.apply(self.uplink.flushed(event.sync, now), now)
            case Verdict() if event.is_refusal:
                self._fleet.refused[event.reason] += 1
            case Verdict():
                self._fleet.acknowledged.append((event.node, event.seq))

    def _follow(self, now: float) -> None:
        invitation = self.uplink.invitation
        assert invitation is not None, "it was invited"
        mode = Mode.DONE if invitation.number == self._done else invitation.mode
        follows = mode not in (Mode.REST, Mode.DONE)
        doing, why = ("training", "") if follows else (STANDBY, invitation.reason)
        state = replace(self.uplink.state, mode=mode, doing=doing, waiting_for=why)
        self.uplink.report(replace(state, active=int(follows)))
        self.upstream.apply(self.uplink.follow(follows, now), now)

    def tick(self, now: float) -> None:
        """Do what is due."""
        if now >= self._send_at and self._may_send:
            self._send(now)
        if now >= self.upstream.wakes_at:
            self.upstream.apply(self.uplink.tick(now), now)
        self._plan(now)

    @property
    def _may_send(self) -> bool:
        uplink = self.uplink
        model, invitation = uplink.model, uplink.invitation
        # As the agent, it first catches up with the version that its invitation names.
        if model is None or invitation is None or model.version < invitation.version:
            return False
        return self._fleet.works and uplink.state.follows and not uplink.offered_bytes

    def _plan(self, now: float) -> None:
        if not self._may_send or (model := self.uplink.model) is None:
            self._send_at = inf
        elif self._send_at == inf:
            self._send_at = now + (model.config.policy.pace_seconds or 0.0)
        self._fleet.schedule(self, min(self._send_at, self.upstream.wakes_at))

    def _send(self, now: float) -> None:
        model, invitation = self.uplink.model, self.uplink.invitation
        assert model is not None, "it may send"
        assert invitation is not None, "it may send"
        self._seq, self._send_at = self._seq + 1, inf
        update = Update(
            node=self.name,
            seq=self._seq,
            base_version=model.version,
            examples=100,
            steps=invitation.steps or 1,
            layout=model.config.layout,
            run_id=model.config.run_id,
            payload=self._fleet.payloads[self._seq % 2],
        )
        self.upstream.apply(self.uplink.offer(update.seq, pack(update), now), now)
        if invitation.mode == Mode.TURN:
            self._done = invitation.number
            self._follow(now)


class Fleet:
    """The vehicles of one process. Its public methods are what the benchmark may call."""

    def __init__(self, site: FleetAccess, names: list[str]) -> None:
        self.site, self.network = site, Multiplexer()
        self.verifier = Verifier(site.authority_file)
        delta = np.random.default_rng(1).normal(0, 1e-3, NUM_PARAMETERS).astype(np.float32)
        self.payloads = [codec.encode(sign * delta, UPDATE_BYTES).payload for sign in (1, -1)]
        self.works = False
        self.acknowledged: list[tuple[str, int]] = []
        self.refused = Counter[str]()
        self._requests = {name: site.request(name) for name in names}
        self._vehicles: dict[str, Vehicle] = {}
        self._due: list[tuple[float, str]] = []
        self._enrolling = ThreadPoolExecutor(ENROLLING_THREADS)
        self._enrolments: list[Any] = []

    def enrol(self, claim: str) -> None:
        """Begin to enrol all."""
        client = self.site.client()
        self._enrolments = [
            self._enrolling.submit(self.site.enrol, client, claim, name, request)
            for name, request in self._requests.items()
        ]

    def prepare(self) -> None:
        """Load each vehicle's key and certificates, which real ones do on their own machines."""
        self._vehicles = {name: Vehicle(self, name) for name in self._requests}

    def connect(self) -> None:
        """Begin to connect all."""
        for vehicle in self._vehicles.values():
            self.network.connect(vehicle.session)

    def work(self, works: bool) -> None:
        """Let invited vehicles send updates, or no more."""
        self.works, now = works, time.monotonic()
        for vehicle in self._vehicles.values():
            if vehicle.uplink.state.follows:
                vehicle.tick(now)

    def count(self) -> Counter[str]:
        """Count how far the vehicles are.

        Raises:
            ControlError: an enrolment was refused.
        """
        while self._enrolments and self._enrolments[0].done():
            self._enrolments.pop(0).result()
        found = Counter(enrolled=len(self._requests) - len(self._enrolments))
        found["acknowledged"], found["refused"] = len(self.acknowledged), self.refused.total()
        for vehicle in self._vehicles.values():
            uplink = vehicle.uplink
            found["holding"] += uplink.is_connected and uplink.model_bytes > 0
            found["back"] += uplink.is_connected and vehicle.num_connections > 1
            found["told"] += vehicle.num_jobs > 1
            found["sending"] += uplink.offered_bytes > 0
        return found

    def acknowledgements(self) -> list[tuple[str, int]]:
        """Return node and number of each update that was acknowledged as merged."""
        return self.acknowledged

    def schedule(self, vehicle: Vehicle, at: float) -> None:
        """Have a vehicle's ``tick`` called by then."""
        if at < vehicle.scheduled_at:
            vehicle.scheduled_at = at
            heapq.heappush(self._due, (at, vehicle.name))

    def step(self) -> None:
        """Wait a moment for the network, and do what is due."""
        self.network.poll(POLL_SECONDS)
        now = time.monotonic()
        while self._due and self._due[0][0] <= now:
            at, name = heapq.heappop(self._due)
            if (vehicle := self._vehicles[name]).scheduled_at == at:
                vehicle.scheduled_at = inf
                vehicle.tick(time.monotonic())


def _serve(site: FleetAccess, names: list[str], pipe: Connection) -> None:
    end_with_parent()
    raise_open_files_limit()
    fleet = Fleet(site, names)
    while True:
        fleet.step()
        if pipe.poll():
            method, arguments = pipe.recv()
            pipe.send(getattr(fleet, method)(*arguments))


class Fleets:
    """The processes of one fleet, as the benchmark sees them."""

    def __init__(self, pipes: list[Connection], pids: list[int]) -> None:
        self._pipes, self.pids = pipes, pids

    def call(self, method: str, *arguments: object) -> list[Any]:
        """Call a method of each process's ``Fleet``; return the answers.

        Raises:
            HetertrainError: a process has ended, or hangs.
        """
        try:
            for pipe in self._pipes:
                pipe.send((method, arguments))
            if all(pipe.poll(ANSWER_SECONDS) for pipe in self._pipes):
                return [pipe.recv() for pipe in self._pipes]
        except (EOFError, OSError) as error:
            raise HetertrainError("a process of the fleet ended: see its output above") from error
        raise HetertrainError(f"the fleet did not answer within {ANSWER_SECONDS:g} s")

    def count(self) -> Counter[str]:
        """Add up ``Fleet.count``."""
        return sum(self.call("count"), Counter[str]())


@contextmanager
def fleets(site: FleetAccess, num_nodes: int) -> Iterator[Fleets]:
    """Run so many vehicles, which have keys and nothing else, for the time of a ``with`` block."""
    context = multiprocessing.get_context("spawn")
    names = [f"car-{number}" for number in range(num_nodes)]
    pipes, pids = [], []
    with ExitStack() as ends:
        for index in range(NUM_PROCESSES):
            here, there = context.Pipe()
            arguments = (site, names[index::NUM_PROCESSES], there)
            process = context.Process(target=_serve, args=arguments, daemon=True)
            process.start()
            ends.callback(process.join)
            ends.callback(process.kill)
            there.close()
            pipes.append(ends.enter_context(here))
            pids.append(process.pid or 0)
        running = Fleets(pipes, pids)
        running.count()
        yield running
