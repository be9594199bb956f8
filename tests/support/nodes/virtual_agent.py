"""A real ``Agent`` in virtual time, between a scripted cloud and a trainer that its data decide."""

from __future__ import annotations

import heapq
import itertools
import math
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from pathlib import Path

import numpy as np
import pytest

from hetertrain._data.live.table import SignalsHeard
from hetertrain_cloud.key_holder.holder import KeyHolder, PlanLimits
from hetertrain_cloud.key_holder.noise import simulated_noise
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.learning.policy import JobConfig, SyncPolicy, WeightPolicy
from hetertrain_core.link.host import Host
from hetertrain_core.link.service import Stop
from hetertrain_core.privacy.plan import Scope, make_terms
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.model_content import head_of, whole_content
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.messages import (
    Assignment,
    Begin,
    Chunk,
    Trained,
    UpdateOutcome,
    Verdict,
    WantedJob,
)
from hetertrain_core.protocol.model import Checkpoint, Model, model_digest
from hetertrain_core.protocol.private import INTERRUPTED, PRIVATE, PRIVATE_NEED, Call, PrivateState
from hetertrain_core.releases.packages.packages import archive, digest_of, publish
from hetertrain_core.storage.ledger import MemoryLedger
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.pipes.pipe import DataChanged, ModelBuilt, TrainerReady, TrainFailed
from hetertrain_vehicle.agent import Agent
from hetertrain_vehicle.part import Part
from hetertrain_vehicle.releases.assignment import JobChoice
from hetertrain_vehicle.settings import VehicleSettings
from hetertrain_vehicle.trainer.process import trainer_supervisor
from hetertrain_vehicle.trainer.process.trainer_supervisor import Said
from tests.support.nodes.publishers import ANNA, FINGERPRINT, LIST

NODE, JOB, LAYOUT, SIZE, RUN = "car", "fleet", "0123456789abcdef", 4, "000000000001"
HOLDER = KeyHolder(MemoryLedger(), PlanLimits(batch_min=2), noise=simulated_noise(0))
IMPORT_SECONDS, DELAY_SECONDS = 3.0, 0.5
NOON = datetime(2026, 6, 1, 12)


def plan(epsilon: float | None = 4.0, instance: str = ""):
    scope = Scope(purpose="training", subject=JOB, digest=LAYOUT)
    terms = {"size": SIZE, "clip": 1.0, "reports": 20, "batch_min": 2}
    return HOLDER.make_plan(
        make_terms(scope, epsilon=epsilon, instance=f"{epsilon} {instance}", **terms)
    )


def model_frames(
    seconds: float = 1.0, layout: str = LAYOUT, size: int = SIZE, steps: int | None = None
) -> list[bytes]:
    """Return the transfer of a version whose turns take ``seconds``."""
    policy = SyncPolicy(name=PRIVATE, sync_seconds=None, is_dense=True, budget_seconds=seconds)
    policy = replace(policy, pace_steps=steps)
    config = JobConfig(
        layout=layout, run_id=RUN, policy=policy, weights=WeightPolicy(), statistics={}
    )
    checkpoint = Checkpoint(0, np.ones(size, np.float32), np.zeros(0, np.int64))
    digest = model_digest(checkpoint.vector, checkpoint.integers, RUN)
    content = whole_content(head_of(Model(checkpoint, config), digest=digest), checkpoint.vector)
    content, digest = bytes(content.part(0, len(content))), content.digest()
    begin = Begin(node="cloud", seq=1, size_bytes=len(content), chunk_bytes=4096, digest=digest)
    return [pack(begin), pack(Chunk(node="cloud", seq=1, index=0, payload=content))]


@dataclass(frozen=True)
class Data:
    """All by which a vehicle's data can act on its agent."""

    value: float = 0.5
    examples: int = 100
    load_seconds: float = 1.0
    order_seconds: float = 1.0
    exit_seconds: float = 0.0
    failure: str = ""
    """When its trainers fail: ``load``, ``step`` or ``idle``."""
    scratch_mib: int = 0
    signals: tuple[tuple[str, float], ...] = ()


class Trainers:
    """The source of trainers, and each one's pipe."""

    patience_seconds, load_seconds = 60.0, 120.0

    def __init__(self, run: Run, data: Data) -> None:
        self.run, self.data, self.cpu_seconds = run, data, 0.0
        self.num_orders, self._order = 0, None

    def start(self) -> Trainers:
        data, life = self.data, self.run.agent._trainer._life
        self.say = lambda seconds, what: self.run.put(Said(life, what), seconds)
        self.say(IMPORT_SECONDS, ModelBuilt(layout=LAYOUT, size=SIZE))
        loaded = IMPORT_SECONDS + data.load_seconds
        self.cpu_seconds += min(loaded, self.load_seconds)
        self.run.after(loaded, self._write_cache)
        if data.failure == "load":
            self.say(loaded, TrainFailed(error="KeyError", message=str(data.value)))
            return self
        said = {"examples": data.examples, "label": str(data.value), "stamp": str(data.examples)}
        self.say(loaded, TrainerReady(layout=LAYOUT, size=SIZE, **said))
        self.say(loaded + 11, DataChanged(examples=data.examples + 1, stamp="0"))
        if data.failure == "idle":
            self.say(loaded + 17, None)
        return self

    def _write_cache(self) -> None:
        scratch = self.run.settings.directory / "scratch"
        scratch.mkdir(exist_ok=True)
        (scratch / "cache").write_bytes(b"x" * (self.data.scratch_mib << 20))

    def command(self, command, vector) -> None:
        data, say = self.data, self.say
        self.num_orders, self._order = self.num_orders + 1, command

        def end() -> None:
            if self._order is command:
                self._order, vector[:] = None, np.full(SIZE, data.value, np.float32)
                self.cpu_seconds += data.order_seconds
                report = Trained(steps=command.steps, seconds=data.order_seconds, loss=data.value)
                say(0.0, None if data.failure == "step" else report)

        self.run.after(data.order_seconds, end)

    def interrupt(self) -> None:
        if self._order is not None and self.data.order_seconds < math.inf:
            self._order = None
            self.say(
                self.data.order_seconds / 7, Trained(steps=0, seconds=0.0, failure=INTERRUPTED)
            )

    def end(self) -> None:
        self.say(self.data.exit_seconds, None)

    def count_cpu_seconds(self) -> float:
        return self.cpu_seconds

    def ending(self) -> str:
        return "killed"

    def accept(self, _ready=None) -> None:
        pass

    pause = resume = kill = stop = close = accept


class Run(Host):
    """One agent's life. It is the agent's host, mailbox and connection, and its cloud."""

    bytes_up = bytes_down = 0
    is_stopping = _is_woken = False

    def __init__(self, directory: Path, data: Data, turn_seconds=1.0, **settings) -> None:
        self.now, self._events, self._numbers = 1.0, [], itertools.count(1)
        self._model, self._deliver = model_frames(turn_seconds), None
        self.transcript: list[tuple[float, str, object]] = []
        self.trainers = Trainers(self, data)
        usual = {"key_holder_fingerprint": HOLDER.fingerprint, "fleet_key": FINGERPRINT}
        settings = {"allow_weak_sandbox": True} | usual | settings
        self.choice = self._assigned(
            VehicleSettings(node=NODE, state_directory=directory, **settings)
        )
        self.settings = self.choice.settings()
        self.put(SignalsHeard(dict(data.signals), is_whole=True), 5.0)

    def _assigned(self, settings: VehicleSettings) -> JobChoice:
        settings.directory.mkdir(parents=True)
        source, file = (settings.state_directory / name for name in ("task.py", "package"))
        source.write_text("A = 1")
        file.write_bytes(publish(archive(source), "anna", ANNA, LIST))
        package = digest_of(file.read_bytes())
        job = WantedJob(job=JOB, task="task:A", package=package, needs=(PRIVATE_NEED,))
        choice = JobChoice(settings, silent_logger())
        choice.take(Assignment(node=NODE, number=1, jobs=(job,)))
        choice.install(file)
        return choice

    def live(self, seconds: float) -> Run:
        """Run the agent until it leaves its job, or for so long."""
        self.put(Stop(), seconds)
        with pytest.MonkeyPatch.context() as patch:
            # The trainers put their reports into the mailbox, without a pipe or its thread.
            patch.setattr(trainer_supervisor, "AgentEnd", lambda pipe: pipe)
            patch.setattr(trainer_supervisor.TrainerSupervisor, "_read", lambda *_: None)
            self.agent = Agent(self.settings, self.trainers, self.choice, host=self)
            self.agent.run()
        return self

    def part[P: Part](self, kind: type[P]) -> P:
        """Return the agent's part of this class."""
        return next(part for part in self.agent._parts.all if isinstance(part, kind))

    def monotonic(self) -> float:
        return self.now

    def wall_seconds(self) -> float:
        return self.now

    def local_now(self) -> datetime:
        return NOON + timedelta(seconds=self.now)

    def first_number(self) -> int:
        return 0

    def new_mailbox(self) -> Run:
        return self

    def new_writer(self, _put) -> None:
        return None

    def sleep(self, seconds: float) -> None:
        self.now += seconds

    def after(self, seconds: float, do) -> None:
        heapq.heappush(self._events, (self.now + seconds, next(self._numbers), do))

    def put(self, event, seconds: float = 0.0) -> None:
        """Have an event arrive after so long; signals go the way of a source's report."""
        is_signals = isinstance(event, SignalsHeard)
        self.after(seconds, lambda: self.agent._parts.signals.hear(event) if is_signals else event)

    def wake(self) -> None:
        self._is_woken = True

    def take(self, until: float):
        while self._events[0][0] <= (self.now if self._is_woken else max(until, self.now)):
            at, _, do = heapq.heappop(self._events)
            self.now = max(self.now, at)
            if (event := do()) is not None:
                return event
        self.now, self._is_woken = self.now if self._is_woken else max(self.now, until), False
        return None

    def new_connection(self, _endpoint, _subscriptions, on_event, **_options) -> Run:
        self._deliver = on_event
        return self

    def start(self) -> None:
        self.after(DELAY_SECONDS, lambda: self._deliver(mqtt.Connected()))

    def stop(self, _subscriptions=()) -> None:
        pass

    close = resubscribe = stop_on_signals = stop

    def send(self, seconds: float, frame, topic: str = topics.inbox(NODE)) -> None:
        """Have a message or a frame arrive after so long."""
        frame = frame if isinstance(frame, bytes) else pack(frame)
        self.after(seconds, lambda: self._deliver(mqtt.Received(topic, frame)))

    def invite(self, seconds: float, signed_plan, *, places: int = 1, steps: int = 1) -> None:
        terms = {"plan": signed_plan.encoded, "batch": 1 + int(seconds), "run_id": RUN}
        call = Call(node=NODE, number=1 + int(seconds), places=places, steps=steps, **terms)
        self.send(seconds, call)

    def publish(self, outgoing) -> None:
        """Record what leaves, without the masked bytes; serve the model, and take reports."""
        for each in outgoing:
            message = unpack(each.frame)
            if isinstance(message, PrivateState) and message.follows:
                for frame in self._model:
                    self.send(DELAY_SECONDS, frame)
            elif isinstance(message, Begin):
                message = replace(message, digest="")
            elif isinstance(message, Chunk):
                verdict = Verdict(node=NODE, seq=message.seq, outcome=UpdateOutcome.MERGED)
                self.send(DELAY_SECONDS, verdict)
                self.report = bytes(message.payload)
                message = replace(message, payload=bytes(len(message.payload)))
            self.transcript.append((round(self.now, 6), each.topic, message))

    def sent(self, kind: type) -> list:
        return [message for _, _, message in self.transcript if isinstance(message, kind)]
