"""Real pinned agents and trainers, whose data differ, before a cloud that watches them."""

from __future__ import annotations

import sys
import threading
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest
import torch
from paho.mqtt.client import CallbackAPIVersion, Client

from hetertrain._task import Task, layout_of
from hetertrain_core.privacy.plan import Scope, make_terms
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.messages import Chunk
from hetertrain_core.protocol.private import Call, PrivateState
from tests.support.nodes.virtual_agent import HOLDER, JOB, RUN, model_frames
from tests.support.paths import ROOT
from tests.support.processes.commands import Forked
from tests.support.servers.mosquitto import Mosquitto
from tests.support.servers.paho_loop import turn_loop
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = [pytest.mark.broker, pytest.mark.slow]


class Telling(Task):
    """What it does is written in the vehicle's data."""

    def model(self, node):
        return torch.nn.Linear(3 if node is None or self._read(node) != "wider" else 4, 1)

    def _read(self, node) -> str:
        return (node.data_directory / "trips").read_text()

    def train_batches(self, node):
        if self._read(node) == "endless":
            threading.Event().wait()
        return [torch.ones(1, 3)]

    def examples(self, _node):
        return 1

    def loss(self, model, batch):
        return model(batch).square().mean()

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), lr=0.1)

    def evaluate(self, _model, _node):
        return {}


def test_vehicles_report_and_say_the_same_whatever_their_data_do_to_the_trainer(
    broker: Mosquitto, tmp_path: Path
) -> None:
    layout = layout_of(Telling(), Telling().model(None))
    scope = Scope(purpose="training", subject=JOB, digest=layout.digest)
    plan = HOLDER.make_plan(make_terms(scope, size=4, clip=1, epsilon=4, reports=1, batch_min=2))
    said: dict[str, list[tuple]] = {name: [] for name in ("sound", "slow", "endless", "wider")}
    reported: set[str] = set()

    def answer(cloud: Client, _data, received) -> None:
        message, frames = unpack(received.payload), []
        if isinstance(message, Chunk):
            reported.add(message.node)
        if not isinstance(message, PrivateState):
            return
        gist = message.doing, message.waiting_for, message.failure, message.ready, message.busy
        if gist not in said[message.node][-1:]:
            said[message.node].append(gist)
        if message.follows:
            frames = model_frames(2.0, layout.digest, steps=32)
        elif not message.call or message.ready:
            terms = {"plan": plan.encoded, "batch": 1, "steps": 1, "run_id": RUN}
            places = len(message.ready)
            frames = [pack(Call(node=message.node, number=1 + places, places=places, **terms))]
        for frame in frames:
            cloud.publish(topics.inbox(message.node), frame, qos=1)

    with ExitStack() as stack:
        cloud = Client(CallbackAPIVersion.VERSION2)
        cloud.on_message = answer
        cloud.connect(broker.host, broker.port)
        cloud.subscribe([(topics.state("+"), 1), (topics.up(JOB, "cloud", "+", "+"), 1)])
        stack.callback(cloud.disconnect)
        serve_until = partial(wait_until, meanwhile=lambda: turn_loop(cloud))
        for name in said:
            (tmp_path / name / "data").mkdir(parents=True)
            (tmp_path / name / "data" / "trips").write_text(name)
            command = [sys.executable, "-m", "hetertrain", "vehicle", "--node", name, "--job", JOB]
            command += ["--broker-host", broker.host, "--broker-port", str(broker.port)]
            command += ["--task", f"{__name__}:Telling", "--state-directory", str(tmp_path)]
            command += ["--key-holder-fingerprint", HOLDER.fingerprint]
            command += ["--step-seconds-min", "0.2"] * (name == "slow")
            log = stack.enter_context((tmp_path / f"{name}.log").open("wb"))
            agent = Forked(command, cwd=ROOT, stdout=log, stderr=log)
            stack.callback(agent.wait, WAIT_SECONDS)
            stack.callback(agent.terminate)
        serve_until(lambda: reported == said.keys(), "a report of each")
        serve_until(lambda: all(each[-1][0] == "flushing" for each in said.values()), "heartbeats")
        seen = {name: list(gists) for name, gists in said.items()}

    assert seen["sound"] == seen["slow"] == seen["endless"] == seen["wider"]
    assert "trainer_late" in (tmp_path / "endless.log").read_text()
