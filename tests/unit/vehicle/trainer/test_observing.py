"""Looking for a head and measuring BatchNorm's batches change no bit of what a step computes."""

import random
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional

from hetertrain import LightningTask, Node, Task
from hetertrain_core.learning.batch_norm.layers import layers_of
from hetertrain_core.learning.batch_norm.reports import decode_report
from hetertrain_vehicle.trainer.trainer import Trainer
from tests.support.tasks.exported import torch_script
from tests.support.tasks.observed_steps import (
    BATCHES,
    LAYERS,
    LOSSES,
    SLOW_LAYERS,
    Block,
    learner,
    network,
    normed,
    record,
)
from tests.support.tasks.offset_classifiers import HEAD, X, Y, start, turn

pytestmark = pytest.mark.filterwarnings("ignore:.*(nested tensors|torch.jit)")
compiled = partial(torch.compile, backend="aot_eager")


def assert_unchanged(build, **changes):
    """Compare two trainers, and return the layers that the observed one has measured."""
    plain = record(build(), is_observed=False)
    observed = record(trainer := build(), is_observed=True, **changes)

    assert observed.bits == plain.bits
    return decode_report(observed.report.batch_norm, layers_of(trainer.layout.places))


@pytest.mark.variations
@pytest.mark.parametrize("name", LOSSES)
def test_no_loss_changes(name):
    assert "0" in assert_unchanged(partial(learner, LOSSES[name]))


@pytest.mark.parametrize(
    "name", [*LAYERS, *(pytest.param(each, marks=pytest.mark.slow) for each in SLOW_LAYERS)]
)
def test_no_layer_changes(name):
    model = partial(network, (LAYERS | SLOW_LAYERS)[name])

    assert "0" in assert_unchanged(partial(learner, model=model))


def classify(logits, y):
    return functional.cross_entropy(logits, y.argmax(1) // 2)


@pytest.mark.parametrize(
    "name",
    ["frozen transformer", "TorchScript", pytest.param("cond", marks=pytest.mark.slow)],
)
def test_a_classifier_keeps_its_loss_and_all_its_gradients_under_the_offset(name):
    def step(*, offsets):
        model = partial(network, (LAYERS | SLOW_LAYERS)[name])
        trainer = learner(lambda z, y: classify(z, y) + LOSSES["weighted l1"](z, y), model)
        report = turn(trainer, version=0, classes={}, offsets_classes=offsets)
        assert bool(report.classes) == offsets
        return report.loss, [each.grad is None for each in trainer.model.parameters()]

    assert step(offsets=True) == step(offsets=False)


def test_pytorch_has_no_mode_during_a_step_and_its_own_functions_after_a_failed_one():
    def loss(z, _y):
        raise KeyboardInterrupt(torch.overrides.has_torch_function((z,)))

    def functions():
        native = torch._C._nn
        return native.cross_entropy_loss, native.nll_loss_nd, torch.batch_norm

    before = functions()
    with pytest.raises(KeyboardInterrupt, match="False"):
        record(learner(loss), is_observed=True)

    assert functions() == before


def test_another_thread_is_neither_offset_nor_measured():
    def elsewhere(_task, net, batch):
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(lambda: classify(net(batch[0]), batch[1])).result()

    assert assert_unchanged(partial(learner, loss=elsewhere)) == {}


def test_a_step_can_script_and_trace_the_functions_that_are_observed():
    def loss(z, y):
        norm = torch_script.script(nn.BatchNorm1d(4))
        traced = torch_script.trace(classify, (z, y), check_trace=False)
        return traced(z, y) + torch_script.script(nn.CrossEntropyLoss())(norm(z), y)

    assert "0" in assert_unchanged(partial(learner, loss))


class Stateful(nn.Module):
    """Changes each kind of state in each call, outside compiled code."""

    def __init__(self):
        super().__init__()
        self.inner, self.calls, self.seen = compiled(normed()), 0, []
        self.generator, self.hidden = torch.Generator().manual_seed(0), torch.zeros(16)
        self.register_buffer("queue", torch.zeros(1_100_000), persistent=False)

    def forward(self, x):
        self.calls += 1
        self.seen.append(0)
        self.queue[0] += 1
        self.hidden += torch.rand(16, generator=self.generator) + random.random()
        return self.inner(x + self.hidden + self.queue[0] + self.calls + len(self.seen))


def scaled_in_place(task, model, optimizer, batches, _step):
    scaler = vars(task).setdefault("scaler", torch.amp.GradScaler("cpu", growth_interval=1))
    vars(task).setdefault("total", torch.zeros(())).add_(1)
    for _ in range(2):
        x, y = next(batches)
        scaler.scale(loss := task.loss(model, (x.mul_(100), y)) * task.total).backward()
    scaler.step(optimizer)
    scaler.update()
    return loss


def copies(*_):
    return ((BATCHES[0][0].clone(), BATCHES[0][1]) for _ in range(99))


def _in_place():
    (model := network(normed)).compile(backend="aot_eager")
    return model


COMPILED = {
    "model": {"model": lambda: compiled(network(normed), fullgraph=True)},
    "in place": {"model": _in_place},
    "state": {"model": partial(network, Stateful)},
    "step": {"model": partial(network, normed), "local_step": compiled(Task.local_step)},
    "own step": {
        "model": lambda: compiled(network(normed)),
        "local_step": scaled_in_place,
        "train_batches": copies,
    },
}


@pytest.mark.slow
@pytest.mark.variations
@pytest.mark.parametrize("name", COMPILED)
def test_layers_in_compiled_code_are_measured_without_a_change(name):
    torch.compiler.reset()

    found = assert_unchanged(partial(learner, **COMPILED[name]))

    assert len(found) == 2
    if name == "own step":
        assert found["0"].mean == pytest.approx(100 * BATCHES[0][0].mean(0).numpy(), rel=0.01)


@pytest.mark.slow
def test_a_model_that_is_compiled_in_place_is_evaluated_in_one_piece():
    def model():
        (net := Block(lambda x, layer: layer(x), network())).compile(
            backend="eager", fullgraph=True
        )
        return net

    def evaluate(task, net, _node):
        return {"loss": task.loss(net, BATCHES[0]).item()}

    torch.compiler.reset()

    assert learner(model=model, evaluate=evaluate).measure() == learner(evaluate=evaluate).measure()


@pytest.mark.slow
def test_each_step_runs_its_compiled_code_and_nothing_is_compiled_again():
    from torch._dynamo.backends.debugging import aot_eager

    graphs, calls = [], []

    def backend(graph, inputs):
        graphs.append(run := aot_eager(graph, inputs))
        return lambda *given: calls.append(0) or run(*given)

    torch.compiler.reset()
    trainer = learner(classify, lambda: torch.compile(network(), backend=backend))
    record(trainer, is_observed=False)
    record(trainer, is_observed=True)

    assert (len(graphs), len(calls), trainer.classes.heads) == (1, 8, {"3.weight": 4})


@pytest.mark.slow
def test_a_loss_between_the_pieces_of_a_compiled_function_gets_the_offset():
    def loss(net, x, y):
        for _ in range(1):
            torch._dynamo.graph_break()  # In a loop, this leaves the whole function uncompiled.
            found = functional.cross_entropy(net(x), y)
        return found

    torch.compiler.reset()

    report = turn(start(compiled(loss)), 3)

    assert (set(report.classes), report.offset_failure) == ({HEAD}, None)


@pytest.mark.slow
def test_a_compiled_lightning_module_is_measured_without_a_change():
    lightning = pytest.importorskip("lightning.pytorch")

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = compiled(network(normed))

        def training_step(self, batch, index):
            self.log("loss", loss := self.net(batch[0]).square().mean() * (1 + index))
            return loss * (1 + self.global_step + self.current_epoch)

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), 0.01)
            return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1)]

    class Mine(LightningTask):
        def model(self):
            return Module()

        def data(self, _node):
            return torch.utils.data.DataLoader(torch.utils.data.TensorDataset(X, Y), 4, True)

    torch.compiler.reset()

    assert len(assert_unchanged(lambda: Trainer(Mine(), Node(id="car")))) == 2
