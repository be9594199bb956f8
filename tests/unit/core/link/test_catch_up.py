"""A node downloads a large model once, and rebuilds all later ones from what it holds."""

import random
from collections import Counter, deque
from dataclasses import replace

import numpy as np
import pytest

from hetertrain_core.codec.planes import FLOATS, MODEL_VALUES_MIN
from hetertrain_core.evaluation.messages import Blob, Candidate, EvaluationPlan
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.link.uplink.reassembly import Reassembly
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.description import ModelDescription
from hetertrain_core.protocol.exchanges.planes import PlaneRequest, Planes
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.link_events import FrameRefused
from hetertrain_core.protocol.messages import Begin, Chunk
from hetertrain_core.protocol.model import Checkpoint, Model
from tests.support.nodes.conversation import CONFIG, STATE, OlderUplink

INITIAL = np.random.default_rng(0).standard_normal(MODEL_VALUES_MIN + 7, np.float32)
LAYOUT = ParameterLayout.of({"x": INITIAL, "batches": np.array(0)}, {"x"})


class Cell:
    """An aggregator and its nodes, whose trainers build ``INITIAL``."""

    def __init__(self):
        self.now, self.loss, self.random = 0.0, 0.0, random.Random(0)
        self.nodes, self.received, self.events, self.queue = {}, Counter(), [], deque()
        self.model, self.tamper = Checkpoint(0, INITIAL, np.array([0])), lambda frame: frame
        self.restart()

    def restart(self, config=CONFIG):
        self.aggregator, self.config = Downlink("job", "cloud"), config
        self.broadcaster = self.aggregator.broadcaster
        self.broadcaster.tensors, self.broadcaster.origin = LAYOUT.tensors(), INITIAL
        self.send(self.aggregator.announce(Model(self.model, config), self.now))

    def join(self, name, tier="t2", kind=Uplink, kept=None):
        node = self.nodes[name] = kind(replace(STATE, node=name, tier=tier), TIERS[tier])
        node.evaluation.has_trainer = True
        if kept is not None:
            node.keep(kept)
        self.send(node.connected(self.now))
        return node

    def train(self, versions):
        for version in range(self.model.version + 1, self.model.version + 1 + versions):
            step = np.random.default_rng(version).standard_normal(INITIAL.size, np.float32) / 100
            self.model = Checkpoint(version, self.model.vector + step, np.array([version]))
            self.send(self.aggregator.announce(Model(self.model, self.config), self.now))
            self.run(2)

    def send(self, ready):
        self.events += ready.events
        self.queue.extend(item for item in ready.send if self.random.random() >= self.loss)

    def run(self, seconds):
        """Return what each node receives in that time, in model sizes."""
        self.received = Counter()
        for _ in range(2 * seconds):
            self.now += 0.5
            for machine in (self.aggregator, *self.nodes.values()):
                if fetch := getattr(machine, "baseless", None):
                    fetch.replica.vector[:], fetch.awaits_base = INITIAL, False
                self.send(machine.tick(self.now))
            while self.queue:
                self.deliver(self.queue.popleft())
        return self.received

    def deliver(self, item):
        for name, node in self.nodes.items():
            if item.topic in node.publications:
                self.send(self.aggregator.received(item.topic, item.frame, self.now))
            elif item.topic in node.subscriptions:
                self.received[name] += len(item.frame) / INITIAL.nbytes
                self.send(node.received(item.topic, self.tamper(item.frame), self.now))

    def is_current(self, name):
        node = self.nodes[name]
        held, own = self.broadcaster.feeds[node.tier.name].held, node.model.checkpoint
        return (own.version, own.digest()) == (self.model.version, held.digest())

    def offer(self, model):
        blob, description = Blob.of(model), Blob(tail=ModelDescription(LAYOUT).to_bytes())
        candidate = Candidate(request=1, version=model.version, blob=blob.name())
        plan = EvaluationPlan(description=description.name(), candidates=(candidate,))
        self.aggregator.evaluation.offer(plan, {each.name(): each for each in (blob, description)})
        return blob.name()

    @property
    def refusals(self):
        return [each.reason for each in self.events if isinstance(each, FrameRefused)]


@pytest.fixture
def cell():
    cell = Cell()
    cell.join("a")
    cell.join("b", "t1")
    cell.run(5)
    cell.train(4)
    return cell


def test_version_0_comes_from_the_tasks_own_weights():
    cell = Cell()
    node = cell.join("a")
    assert cell.run(10)["a"] < 0.01
    assert node.model.checkpoint.digest() == cell.model.digest()


@pytest.mark.parametrize("loss", [0, 0.2])
def test_a_latecomer_fetches_only_what_was_learnt(cell, loss):
    cell.loss = loss
    cell.join("c")
    received = cell.run(300 if loss else 20)
    assert cell.is_current("c")
    assert received["c"] < 0.2
    assert received["a"] == 0


def test_a_change_of_tier_costs_a_fraction_of_the_model(cell):
    node = cell.nodes["b"]
    node.state = replace(node.state, proposed_tier="t2")
    assert 0 < cell.run(20)["b"] < 0.15
    assert node.tier.name == "t2"
    cell.train(1)
    assert cell.is_current("b")


@pytest.mark.slow
@pytest.mark.parametrize(("missed", "most"), [(1, 0.06), (12, 0.22), (30, 0.24)])
def test_a_restart_takes_the_cheaper_of_differences_and_planes(cell, missed, most):
    kept = cell.nodes.pop("a").model
    cell.train(missed)
    cell.join("a", kept=kept)
    assert cell.run(20)["a"] < most
    assert cell.is_current("a")


@pytest.mark.parametrize("run_id", ["", "rolled back"])
def test_a_restarted_aggregator_sends_no_whole_model(cell, run_id):
    cell.restart(replace(CONFIG, run_id=run_id))
    assert max(cell.run(20).values()) < 0.25
    assert cell.is_current("a")
    assert cell.is_current("b")


@pytest.mark.parametrize("is_initial", [False, True])
def test_a_candidate_arrives_exactly_for_a_fraction_of_its_size(cell, is_initial):
    model = Checkpoint(0, INITIAL, np.array([0])) if is_initial else cell.model
    name = cell.offer(cell.broadcaster.on_grid(model))
    assert cell.run(20)["a"] < (0.01 if is_initial else 0.15)
    assert [node.evaluation.blobs[name].name() for node in cell.nodes.values()] == [name, name]


def test_an_older_node_gets_whole_models_and_version_1(cell):
    old = cell.join("old", kind=OlderUplink)
    assert 1 < cell.run(20)["old"] < 1.01
    before = old.state.model
    cell.train(2)
    assert all(map(cell.is_current, cell.nodes))
    assert cell.broadcaster.feeds["t2"].after(before).content.body[0] == 1
    assert (old.tensors, cell.nodes["a"].codec) == (None, 3)


def test_a_node_writes_version_1_until_its_new_aggregator_accepts_more(cell):
    cell.nodes["a"].move("gateway", cell.now)
    assert cell.nodes["a"].tensors is None


def test_planes_of_another_model_are_never_adopted(cell):
    def tamper(frame):
        said = unpack(frame)
        if isinstance(said, Planes):
            return pack(replace(said, payload=bytes(len(said.payload))))
        return frame

    cell.tamper, node = tamper, cell.join("c")
    cell.run(4)
    assert (node.model, cell.refusals) == (None, ["frame_model"])


@pytest.mark.variations
@pytest.mark.parametrize(
    "parts", [[(1, 2000, b"\1")], [(1, 0, b"")], [(FLOATS, 0, b"\xff" * 99)] * 9]
)
def test_an_impossible_request_is_refused(cell, parts):
    request = PlaneRequest(node="a", model=cell.offer(cell.model), is_candidate=True, parts=parts)
    cell.send(
        cell.aggregator.received(topics.up("job", "cloud", "t2", "a"), pack(request), cell.now)
    )
    assert cell.refusals == ["frame_size"]


def test_a_repeated_announcement_does_not_postpone_the_request_for_lost_chunks():
    arriving = Reassembly(TIERS["t1"])
    begin = Begin(node="cloud", seq=1, size_bytes=1024, chunk_bytes=256, digest="d")
    arriving.begin("inbox", begin, 0.0, is_given=True)
    arriving.on_chunk(Chunk(node="cloud", seq=1, index=0, payload=bytes(256)), 0.0)
    due_at = arriving.wake_at
    arriving.begin("inbox", begin, due_at - 0.1, is_given=True)
    assert arriving.due(due_at)


def test_a_model_that_has_stopped_moving_stays_cheap_to_rebuild(cell):
    for version in range(5, 17):
        cell.model = replace(cell.model, version=version)
        cell.send(cell.aggregator.announce(Model(cell.model, CONFIG), cell.now))
        cell.run(2)
    cell.join("c")
    assert cell.run(20)["c"] < 0.25
    assert cell.is_current("c")


def test_an_older_node_costs_other_tiers_nothing(cell):
    cell.join("old", "t1", OlderUplink)
    cell.train(2)
    cell.join("c")
    assert cell.run(20)["c"] < 0.2


def test_pauses_keep_what_has_arrived(cell):
    node, total = cell.join("c"), 0

    def pause(frame):
        if isinstance(unpack(frame), Planes):
            cell.send(node.follow(False, cell.now))
        return frame

    cell.tamper = pause
    for _ in range(20):
        cell.send(node.follow(True, cell.now))
        total += cell.run(2)["c"]
    assert cell.is_current("c")
    assert total < 0.2


def test_versions_are_broadcast_half_a_period_apart(cell):
    cell.config = replace(CONFIG, policy=replace(CONFIG.policy, pace_seconds=20.0))
    del cell.nodes["b"]
    cell.events.clear()
    cell.train(10)
    cell.run(10)
    assert sum(isinstance(each, Model) for each in cell.events) == 3
    assert cell.is_current("a")


@pytest.mark.parametrize(
    ("goodput", "size", "is_fixed", "factor"),
    [
        (1_536_000, 5_000_000, False, 3),
        (1e9, 5_000_000, False, 4),
        (0, 5_000_000, False, 1),
        (1e9, 100_000, False, 1),
        (1e9, 5_000_000, True, 1),
    ],
)
def test_a_large_model_uses_a_link_that_is_faster_than_its_tier(goodput, size, is_fixed, factor):
    node = Uplink(STATE, TIERS["t1"], keeps_to_tier=is_fixed)
    node.hold(Model(Checkpoint(0, np.zeros(size, np.float32), np.array([0])), CONFIG))
    node._upload.estimator.goodput_bits_per_second = goodput
    tier = node.measured_tier
    assert (tier.rate_bits_per_second, tier.window_chunks) == (factor * 512_000, factor * 2)
