"""Models as people have them go the whole way in one process: from their task through layout,
trainer, codec, journal and cut to a file that the plain model loads.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from hetertrain._task import Node, build_model, layout_of, read_tensors
from hetertrain_cloud.aggregator.driver import JobDriver
from hetertrain_cloud.aggregator.initial_model import InitialModel, from_task
from hetertrain_cloud.aggregator.merge.aggregator import Aggregator
from hetertrain_cloud.evaluation.evaluator import Evaluator
from hetertrain_cloud.store.checkpoints import write_model
from hetertrain_core import codec
from hetertrain_core.aggregation.gate import Gate
from hetertrain_core.aggregation.server_step import ServerOptimizer
from hetertrain_core.base.errors import LayoutError, TaskError, TrainError
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.learning.layout import WHOLE
from hetertrain_core.learning.policy import SYNC_PRESETS, WeightPolicy
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.protocol.messages import Update
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_vehicle.trainer.trainer import Trainer
from tests.support.builders import SilentLink, make_update
from tests.support.paths import ROOT
from tests.support.tasks.models import FEATURES, PIECES, Adapter, OddTask, Tied, plain_model

TASK = "tests.support.tasks.models:OddTask"
SEED = 3
NODES, VERSIONS, STEPS = 2, 2, 3


@dataclass(frozen=True)
class Trained:
    """What a small job came to."""

    beginning: InitialModel
    trainers: list[Trainer]
    checkpoint: Checkpoint
    file: Path


def train(directory: Path) -> Trained:
    """Let two nodes take turns at making versions."""
    beginning = from_task(TASK, SEED, lambda _: None)
    driver = JobDriver(
        downlink=Downlink("job", "cloud"),
        layout=beginning.layout,
        initial=beginning.initial,
        policy=SYNC_PRESETS["fedasync"],
        weights=WeightPolicy(),
        run_id="run",
        directory=directory,
        link=SilentLink(),
        on_version=lambda _new_version: None,
        wall_seconds=lambda: 1e9,
        log=silent_logger(),
    )
    trainers = [Trainer(OddTask(), Node(id=f"n{i}", seed=i)) for i in range(NODES)]
    for seq in range(VERSIONS):
        for trainer in trainers:
            start = driver.machine.checkpoint
            trainer.load(start.vector, start.integers)
            for _ in range(STEPS):
                trainer.step()
            local = np.empty_like(start.vector)
            integers = trainer.write(local)
            update = Update(
                node=trainer.node.id,
                seq=seq,
                base_version=start.version,
                examples=trainer.ready().examples,
                steps=STEPS,
                layout=trainer.layout.digest,
                run_id="run",
                integers=tuple(int(value) for value in integers),
                payload=codec.encode(local - start.vector, None).payload,
            )
            driver._take_cell(update, float(start.version))
    driver.close(9.0)
    checkpoint, file = driver.machine.checkpoint, directory / "final.safetensors"
    assert checkpoint.version == NODES * VERSIONS, dict(driver.cell.refused)
    write_model(file, beginning.layout, checkpoint, {})
    return Trained(beginning, trainers, checkpoint, file)


@pytest.mark.parametrize("piece", PIECES)
def test_any_model_trains_and_its_file_is_what_the_cloud_measured(
    piece: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(OddTask, "pieces", {piece: PIECES[piece]})
    trained = train(tmp_path)
    beginning, checkpoint = trained.beginning, trained.checkpoint
    assert not np.array_equal(checkpoint.vector, beginning.initial.vector)

    plain, tensors = plain_model(OddTask.pieces), load_file(trained.file)
    plain.load_state_dict(tensors, strict=piece != "adapter")  # Its base is each node's own.
    assert isinstance(beginning.evaluation, Evaluator)
    measured = beginning.evaluation.evaluate(checkpoint).metrics
    assert OddTask().evaluate(plain, None) == measured
    for name, tensor in plain.state_dict().items():
        if name in tensors and not tensor.is_floating_point():
            assert tensors[name].dtype == tensor.dtype
    before = beginning.layout.unflatten(beginning.initial.vector, beginning.initial.integers)
    for name, parameter in plain.named_parameters():
        if name in tensors and not parameter.requires_grad:
            np.testing.assert_array_equal(tensors[name].numpy(), before[name])


@pytest.mark.parametrize("piece", ["tied", "in_float64", "in_float16", "in_bfloat16"])
def test_a_node_that_has_learnt_nothing_has_nothing_to_send(
    piece: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(OddTask, "pieces", {piece: PIECES[piece]})
    trainer = Trainer(OddTask(), Node(id="n0"))
    rng = np.random.default_rng(1)
    vector = rng.normal(size=trainer.layout.size).astype(np.float32)
    np.abs(vector, out=vector, where=trainer.layout.buffers() > 0)  # No variance is negative.

    trainer.load(vector, trainer.vector()[1])

    np.testing.assert_array_equal(trainer.vector()[0], vector)


class AllShared(OddTask):
    local = ()


def test_a_tensor_with_two_names_travels_once_and_its_file_has_both(tmp_path: Path) -> None:
    model = Tied()
    layout = layout_of(AllShared(), model)
    assert layout.size == sum(p.numel() for p in model.parameters()) + 2 * FEATURES
    assert layout.integer_size == 1

    vector = np.arange(layout.size, dtype=np.float32)
    write_model(tmp_path / "m", layout, Checkpoint(0, vector, np.array([7])), {})
    tensors = load_file(tmp_path / "m")
    model.load_state_dict(tensors, strict=True)

    assert torch.equal(tensors["read.weight"], tensors["write.weight"])
    np.testing.assert_array_equal(layout.flatten(read_tensors(model))[0], vector)


def test_a_variance_never_falls_to_zero_however_many_nodes_lower_it() -> None:
    """Two nodes see features that hardly vary, and neither knows yet of the other's update."""
    layout = layout_of(AllShared(), nn.BatchNorm1d(FEATURES))
    ones = {place.name: np.ones(place.shape, np.float32) for place in layout.places}
    gate = Gate(layout.digest, layout.size, layout.integer_size, max_lag=5)
    start, weights = Checkpoint(0, *layout.flatten(ones)), WeightPolicy(server_rate=1.0)
    aggregator = Aggregator(
        gate=gate,
        policy=SYNC_PRESETS["fedasync"],
        weights=weights,
        checkpoint=start,
        optimizer=ServerOptimizer(buffers=layout.buffers()),
    )
    for node in ("n0", "n1"):
        update = make_update(node, 1, np.full(layout.size, -0.9, np.float32), integers=(1,))
        aggregator.handle(replace(update, layout=layout.digest), 0.0)

    made = aggregator.checkpoint
    tensors = layout.unflatten(made.vector, made.integers, is_exact=True)
    assert made.version == 2
    assert (tensors["running_var"] > 0.09).all()
    assert (tensors["running_mean"] < 0).all()


def test_a_layout_is_the_same_on_every_device() -> None:
    """Modules that are moved keep the parameters that they share, but not the memory of buffers."""
    scale = torch.ones(FEATURES)

    def build() -> nn.Module:
        model = nn.Sequential(Tied(), nn.Linear(1, 1), nn.Linear(1, 1))
        for module in (model[1], model[2]):
            module.register_buffer("scale", scale)
        return model

    here, moved = build(), build().double()  # It goes the way of ``to(device)``.
    assert here[1].scale.data_ptr() == here[2].scale.data_ptr()
    assert moved[1].scale.data_ptr() != moved[2].scale.data_ptr()
    assert layout_of(AllShared(), here) == layout_of(AllShared(), moved)


def test_tensors_that_never_travel_begin_alike_and_chance_is_each_nodes_own(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(OddTask, "pieces", {"adapter": Adapter})
    first, second = (Trainer(OddTask(), Node(id=f"n{seed}", seed=seed)) for seed in (1, 2))
    base = "pieces.adapter.base.weight"
    assert torch.equal(first.model.state_dict()[base], second.model.state_dict()[base])
    assert torch.equal(
        first.model.state_dict()[base], build_model(OddTask(), None).state_dict()[base]
    )
    assert first.step() != second.step()


class Observer(nn.Linear):
    """Notes the smallest value that it has seen."""

    def __init__(self) -> None:
        super().__init__(FEATURES, 1)
        self.register_buffer("least", torch.tensor(torch.inf))

    def forward(self, features: torch.Tensor) -> torch.Tensor:
        self.least.copy_(torch.minimum(self.least, features.min()))
        return super().forward(features)


class Noted(nn.Linear):
    """Has a state of its own beside its tensors."""

    def __init__(self) -> None:
        super().__init__(FEATURES, 1)

    def get_extra_state(self) -> dict[str, int]:
        return {"calls": 1}

    def set_extra_state(self, state: dict[str, int]) -> None:
        del state


def with_buffer(value: torch.Tensor) -> Callable[[], nn.Module]:
    def build() -> nn.Module:
        module = nn.Linear(FEATURES, 1)
        module.register_buffer("odd", value)
        return module

    return build


def with_weight(value: float) -> Callable[[], nn.Module]:
    def build() -> nn.Module:
        module = nn.Linear(FEATURES, 1)
        nn.init.constant_(module.weight, value)
        return module

    return build


@pytest.mark.parametrize(
    ("build", "error", "name"),
    [
        (with_buffer(torch.zeros(2, dtype=torch.complex64)), LayoutError, "odd"),
        (with_buffer(torch.zeros(2).to_sparse()), LayoutError, "odd"),
        (Noted, LayoutError, "_extra_state"),
        (with_weight(torch.nan), TaskError, "weight"),
        (with_weight(torch.inf), TaskError, "weight"),
    ],
)
def test_a_tensor_that_cannot_be_merged_is_named_when_the_job_begins(
    build: Callable[[], nn.Module],
    error: type[Exception],
    name: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(OddTask, "pieces", {"odd": build})
    with pytest.raises(error, match=f"tensor 'pieces.odd.{name}'"):
        from_task(TASK, SEED, lambda _: None)


@pytest.mark.parametrize(
    "build", [with_buffer(torch.zeros(2, dtype=torch.complex64)), Noted, Observer]
)
def test_what_cannot_be_merged_may_stay_on_its_node(
    build: Callable[[], nn.Module], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(OddTask, "pieces", {"odd": build})
    names = OddTask().model(None).state_dict()
    odd = tuple(name for name in names if name.endswith((".odd", "._extra_state", ".least")))
    monkeypatch.setattr(OddTask, "local", odd)
    assert set(load_file(train(tmp_path).file)) == {"pieces.odd.weight", "pieces.odd.bias"}


class Scaled(nn.Sequential):
    """Has a buffer that is no statistics."""

    def __init__(self) -> None:
        super().__init__(nn.Linear(FEATURES, FEATURES))
        self.register_buffer("scale", torch.ones(1))


def test_only_what_a_task_shares_travels_and_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    pieces = {
        "frozen": lambda: nn.BatchNorm1d(FEATURES),
        "scaled": Scaled,
        "head": lambda: nn.Linear(FEATURES, FEATURES),
    }
    monkeypatch.setattr(OddTask, "pieces", pieces)
    monkeypatch.setattr(OddTask, "shared", ("*.head.*",))
    trainer = Trainer(OddTask(), Node(id="n0"))
    before = {name: np.array(array) for name, array in read_tensors(trainer.model).items()}
    trainer.measure()
    trainer.step()
    trainer.model.eval()
    trainer.model.train()  # As tasks do after they have evaluated.
    trainer.step()
    after = read_tensors(trainer.model)
    changed = {name for name in before if not np.array_equal(before[name], after[name])}
    assert changed == {"pieces.head.weight", "pieces.head.bias"}
    assert trainer.model.pieces.scaled.training
    assert trainer.layout.size == (FEATURES + 1) * FEATURES

    monkeypatch.setattr(OddTask, "shared", ("*.haed.*",))
    with pytest.raises(LayoutError, match="haed"):
        Trainer(OddTask(), Node(id="n0"))


class HeadOnly(OddTask):
    """Has a node train the last of its pieces."""

    def model(self, node: Node | None) -> nn.Module:
        model = super().model(node)
        *others, _ = model.pieces.children()
        for piece in others:
            piece.requires_grad_(node is None)
        return model


def test_a_node_that_freezes_a_part_says_which_values_it_trains(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pieces = {"front": lambda: nn.BatchNorm1d(FEATURES), "head": lambda: nn.Linear(FEATURES, 1)}
    monkeypatch.setattr(OddTask, "pieces", pieces)
    assert Trainer(OddTask(), Node(id="n0")).covers == WHOLE
    trainer = Trainer(HeadOnly(), Node(id="n0"))
    assert trainer.covers == (4 * FEATURES, trainer.layout.size)


class Diverging(OddTask):
    """Learns so fast that its weights overflow before its loss does."""

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), lr=torch.inf)


@pytest.mark.parametrize(
    ("task", "build", "text"),
    [
        (Diverging, with_weight(0.0), "tensor 'pieces.odd.weight' .* lower the learning rate"),
        (OddTask, Observer, "buffer 'pieces.odd.least'.*'local'"),
    ],
)
def test_what_training_makes_of_a_tensor_is_refused_by_name(
    task: type[OddTask],
    build: Callable[[], nn.Module],
    text: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(task, "pieces", {"odd": build})
    trainer = Trainer(task(), Node(id="n0"))
    trainer.step()
    with pytest.raises(TrainError, match=text):
        trainer.write(np.empty(trainer.layout.size, np.float32))


def test_the_documented_lines_load_the_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    page = (ROOT / "docs/how-to/task.md").read_text(encoding="utf-8")
    blocks = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    (lines,) = (block for block in blocks if "final.safetensors" in block)
    beginning = from_task("hetertrain_lab.driving:DrivingTask", SEED, lambda _: None)
    write_model(tmp_path / "final.safetensors", beginning.layout, beginning.initial, {})
    monkeypatch.chdir(tmp_path)
    found: dict[str, Any] = {}

    exec(lines, found)

    vector, _ = beginning.layout.flatten(read_tensors(found["model"]))
    np.testing.assert_array_equal(vector, beginning.initial.vector)
