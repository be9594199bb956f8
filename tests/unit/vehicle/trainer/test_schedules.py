"""A task's schedulers give the rates of a plain loop, whatever happens to its trainer."""

import copy
import io
import multiprocessing
import re
import threading

import pytest
import torch
from pydantic import BaseModel
from torch import nn
from torch.optim import lr_scheduler as lr

from hetertrain import Node, Task
from hetertrain_core.base.errors import TaskError
from hetertrain_core.codec.payload import array
from hetertrain_core.protocol.messages import TrainCommand
from hetertrain_core.transport.pipes.pipe import AgentEnd
from hetertrain_lab.baselines.pooled import PooledTrainer, RelayedTrainer
from hetertrain_lab.sim.learning.fleet_task import FleetTask
from hetertrain_vehicle.trainer.optimizer import schedules
from hetertrain_vehicle.trainer.process.trainer_loop import serve
from hetertrain_vehicle.trainer.trainer import start_trainer
from hetertrain_vehicle.trainer.trainer_state import SCHEDULE, TrainerState
from tests.support.paths import ROOT

NODE = Node(id="car")


class WithoutStateDict:
    def __init__(self, optimizer):
        self.optimizer, self.count, self.base = optimizer, 0, float(optimizer.defaults["lr"])

    def step(self):
        self.count += 1
        self.optimizer.param_groups[0]["lr"] = self.base * self.count / 20


class Subclass(lr.ExponentialLR):
    def step(self):
        super().step()


KINDS = {
    "warm-up": lambda o: lr.LambdaLR(o, lambda n: min(1, (n + 1) / 20)),
    "one cycle": lambda o: lr.OneCycleLR(o, float(o.defaults["lr"]), total_steps=12),
    "cosine": lambda o: lr.CosineAnnealingLR(o, 12),
    "restarts": lambda o: lr.CosineAnnealingWarmRestarts(o, 2, 2),
    "sequential": lambda o: lr.SequentialLR(o, [lr.LinearLR(o), lr.CosineAnnealingLR(o, 9)], [4]),
    "chained": lambda o: lr.ChainedScheduler([lr.ConstantLR(o), lr.ExponentialLR(o, 0.9)]),
    "plateau": lambda o: lr.ReduceLROnPlateau(o, factor=0.5, patience=3),
    "without state_dict": WithoutStateDict,
    "subclass": lambda o: Subclass(o, 0.9),
}


class Scheduled(Task):
    """Has two optimisers with a scheduler each, and returns the first one's rate as its loss."""

    class Parameters(BaseModel):
        rate: float = 0.1

    build = staticmethod(KINDS["warm-up"])

    def model(self):
        return nn.Linear(1, 1)

    def train_batches(self, _node):
        return [torch.ones(1)]

    def examples(self, _node):
        return 1

    def loss(self, model, batch):
        return model(batch).sum()

    def evaluate(self, _model, _node):
        return {}

    def optimizer(self, model):
        rate = self.parameters.rate
        first = torch.optim.Adam([model.weight], rate)
        second = torch.optim.SGD([model.bias], torch.tensor(rate, dtype=torch.float64))
        self.schedulers = [self.build(first), self.build(second)]
        return first

    def local_step(self, model, _optimizer, batches, step):
        first, second = (each.optimizer.param_groups[0] for each in self.schedulers)
        self.seen = [first["lr"], first["betas"][0], float(second["lr"]), second["momentum"]]
        self.step = step
        self.loss(model, next(batches)).backward()
        for each in self.schedulers:
            each.optimizer.step()
            each.step(*[1.0] * isinstance(each, lr.ReduceLROnPlateau))
        return self.seen[0]


def task_with(build):
    return type("Own", (Scheduled,), {"build": staticmethod(build)})


def start(task=Scheduled, folder=None, steps=0):
    trainer = start_trainer(task, NODE, TrainerState(folder), "")
    for _ in range(steps):
        trainer.step()
    return trainer


def plain_loop(task_class, steps, rate=0.1):
    task = task_class()
    task.parameters, model = task.Parameters(rate=rate), task.model()
    optimizer = task.optimizer(model)
    for _ in range(steps):
        task.local_step(model, optimizer, iter(task.train_batches(NODE)), None)
    return task.seen


def synchronise(trainer, _folder):
    trainer.reset_optimizer()
    trainer.reset_optimizer()
    assert not trainer.task.schedulers[0].optimizer.state
    return trainer


def reload(trainer, _folder):
    return trainer.with_new_data()


def evaluate(trainer, _folder):
    command = TrainCommand(steps=0, is_fresh=False, parameters='{"rate": 1}')
    assert not trainer.evaluate(command, trainer.vector()[0]).failure
    return trainer


def restart(trainer, folder):
    TrainerState(folder).save_progress(trainer.progress)
    return start(type(trainer.task), folder)


@pytest.mark.combinations
@pytest.mark.variations
@pytest.mark.parametrize("event", [synchronise, reload, evaluate, restart])
@pytest.mark.parametrize("kind", KINDS)
def test_a_schedule_continues_exactly(kind, event, tmp_path):
    trainer = start(task := task_with(KINDS[kind]))
    for done in range(1, 11):
        trainer.step()
        assert trainer.task.seen == plain_loop(task, done)
        assert trainer.task.step.total == done - 1
        trainer = trainer if done % 3 else event(trainer, tmp_path)


@pytest.mark.variations
@pytest.mark.parametrize("event", [synchronise, restart])
@pytest.mark.parametrize(
    ("steps", "is_resumed", "rate"), [(8, True, 0.1), (8, False, 0.1 / 256), (2, True, 0.1 / 4)]
)
def test_a_schedule_that_has_run_out_restarts_when_training_resumes(
    steps, is_resumed, rate, event, tmp_path
):
    trainer = event(start(task_with(lambda o: lr.ExponentialLR(o, 0.5)), steps=steps), tmp_path)
    trainer.follow(TrainCommand(steps=2, is_fresh=False, is_resumed=is_resumed))
    assert [trainer.step(), trainer.step()] == pytest.approx([rate, rate / 2])


@pytest.mark.combinations
@pytest.mark.variations
@pytest.mark.parametrize("event", [synchronise, reload, evaluate, restart])
@pytest.mark.parametrize("kind", KINDS)
def test_a_long_turn_advances_a_schedule_as_far_as_a_short_one(kind, event, tmp_path):
    trainer = start(task := task_with(KINDS[kind]), steps=3)
    for _ in range(2):
        trainer.follow(TrainCommand(steps=10, is_fresh=False, is_extra=True))
        for _ in range(10):
            trainer.step()
    trainer = event(trainer, tmp_path)
    trainer.follow(TrainCommand(steps=1, is_fresh=False))
    trainer.step()
    assert (trainer.task.seen, trainer.task.step.total) == (plain_loop(task, 4), 3)


@pytest.mark.combinations
@pytest.mark.variations
@pytest.mark.parametrize("replayed", [0, 100])
@pytest.mark.parametrize("kind", KINDS)
def test_a_changed_rate_applies_at_the_same_position(kind, replayed, monkeypatch):
    monkeypatch.setattr(schedules, "REPLAY_STEPS_MAX", replayed)
    trainer = start(task := task_with(KINDS[kind]), steps=6).with_parameters('{"rate": 0.5}')
    for done in (7, 8):
        trainer.step()
        assert trainer.task.seen == pytest.approx(plain_loop(task, done, 0.5))


@pytest.mark.parametrize(
    "build",
    [
        KINDS["one cycle"],
        lambda o: lr.OneCycleLR(o, 0.1, total_steps=12, anneal_strategy="linear"),
        lambda o: lr.LambdaLR(o, lambda n: [1, 0.5, 0.2][n]),
        lambda o: lr.LambdaLR(o, lambda n: 1 - n / 5.5),
    ],
)
def test_a_schedule_keeps_its_last_rate_past_its_end(build, tmp_path):
    trainer = start(task_with(build), steps=15)
    assert 0 < trainer.step() == restart(trainer, tmp_path).step() < 0.03


def test_a_scheduler_that_fails_at_once_is_reported():
    with pytest.raises(IndexError):
        start(task_with(lambda o: lr.LambdaLR(o, lambda n: [1][n])), steps=1)


@pytest.mark.filterwarnings("ignore:Detected call")
def test_a_task_that_advances_its_new_scheduler_is_not_advanced_twice():
    trainer = start(steps=3)

    def advanced(optimizer):
        scheduler = KINDS["warm-up"](optimizer)
        for _ in range(3):
            scheduler.step()
        return scheduler

    trainer.task.build = advanced
    trainer.reset_optimizer()
    assert trainer.step() == plain_loop(Scheduled, 4)[0]


def trip(folder, run_id, version):
    """Return the rate of the only step of a trainer's life."""
    ours, theirs = multiprocessing.Pipe()
    arguments = (theirs, f"{__name__}:Scheduled", NODE)
    thread = threading.Thread(target=serve, args=arguments, kwargs={"folder": folder}, daemon=True)
    thread.start()
    agent = AgentEnd(ours)
    agent.accept(agent.receive())
    agent.command(TrainCommand(steps=1, is_fresh=True, run_id=run_id, version=version), array(2))
    rate = agent.receive().loss
    agent.close()
    thread.join(60)
    return rate


@pytest.mark.parametrize(
    ("run_id", "version", "step"),
    [("a", 3, 2), ("b", 101, 2), ("b", 90, 2), ("b", 0, 1), ("b-0123abcd", 101, 1)],
    ids=["cached model", "rollback", "restore", "job created again", "new code"],
)
def test_a_schedule_begins_again_only_when_training_does(run_id, version, step, tmp_path):
    trip(tmp_path, "a", 100)
    assert trip(tmp_path, run_id, version) == plain_loop(Scheduled, step)[0]


@pytest.mark.parametrize("damage", [lambda _: "", lambda _: "[]", lambda t: t.replace("3", "4")])
def test_a_damaged_file_ends_no_training(damage, tmp_path):
    restart(start(steps=3), tmp_path)
    (tmp_path / SCHEDULE).write_text(damage((tmp_path / SCHEDULE).read_text()))
    assert start(folder=tmp_path).step() == plain_loop(Scheduled, 1)[0]


def test_a_scheduler_out_of_reach_is_noticed():
    assert start(task_with(lambda o: lr.StepLR(o, 1).step)).has_hidden_scheduler
    assert not start(steps=1).has_hidden_scheduler


@pytest.mark.parametrize("kind", [PooledTrainer, RelayedTrainer])
def test_the_pooled_baseline_follows_the_schedule_of_an_average_vehicle(kind):
    fleet = FleetTask(f"{__name__}:Scheduled", {}, 0, {})
    pooled = kind(fleet, [fleet.trainer(Node(id=name)) for name in "ab"], 0)
    rates = [plain_loop(Scheduled, step)[0] for step in (1, 1, 2, 2, 3, 3)]
    assert [pooled.step() for _ in rates] == rates


@pytest.mark.parametrize("kind", ["warm-up", "cosine", "sequential", "plateau"])
def test_a_schedulers_state_dict_is_the_same_as_without_a_trainer(kind):
    ours, plain = start(task := task_with(KINDS[kind])).task, task()
    plain.optimizer(plain.model())
    torch.save(ours.schedulers[0].state_dict(), file := io.BytesIO())
    file.seek(0)
    assert torch.load(file, weights_only=True) == plain.schedulers[0].state_dict()


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_a_copy_of_a_scheduler_does_not_step_the_original():
    scheduler = start(steps=1).task.schedulers[0]
    copy.copy(scheduler).step()
    assert scheduler.last_epoch == 1


@pytest.mark.combinations
@pytest.mark.variations
@pytest.mark.parametrize("with_optimizer", [False, True])
@pytest.mark.parametrize("kind", ["warm-up", "one cycle", "cosine", "sequential", "plateau"])
def test_a_task_may_carry_its_schedule_over_by_itself(kind, with_optimizer, tmp_path):
    class Carrying(task_with(KINDS[kind])):
        schedulers = ()

        def optimizer(self, model):
            earlier, optimizer = self.schedulers, super().optimizer(model)
            for old, new in zip(earlier, self.schedulers, strict=False):
                new.load_state_dict(old.state_dict())
                if with_optimizer:
                    new.optimizer.load_state_dict(old.optimizer.state_dict())
            return optimizer

    trainer = start(Carrying)
    for done in range(1, 11):
        trainer.step()
        # PyTorch 2.4's SequentialLR overwrites its base rate if that is a tensor, as the second is.
        end = 2 if kind == "sequential" and torch.__version__ < "2.13" else None
        assert trainer.task.seen[:end] == pytest.approx(plain_loop(Carrying, done)[:end])
        trainer = restart(trainer, tmp_path) if done == 6 else trainer
        if done % 2 == 0:
            trainer.reset_optimizer()


class Manual(Scheduled):
    """Halves its rate by hand at the end of each epoch of two steps."""

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), self.parameters.rate)

    def local_step(self, _model, optimizer, _batches, step):
        rate = optimizer.param_groups[0]["lr"]
        optimizer.param_groups[0]["lr"] /= 1 + step.total % 2
        return rate


def test_a_rate_that_is_set_by_hand_outlasts_synchronisations_and_restarts(tmp_path):
    trainer = start(Manual, steps=2)
    trainer.reset_optimizer()
    assert [trainer.step(), trainer.step()] == [0.05, 0.05]
    assert restart(trainer, tmp_path).step() == 0.025
    assert trainer.with_parameters('{"rate": 0.5}').step() == 0.5


def test_a_helper_with_tensors_is_not_taken_for_a_scheduler():
    class Averaging:
        def __init__(self, optimizer):
            self.optimizer, self.count, self.total = optimizer, 0, None

        def step(self):
            self.total = self.total + 1 if self.count else torch.ones(2)
            self.count += 1

    trainer = start(task_with(Averaging), steps=2)
    trainer.reset_optimizer()
    trainer.step()
    assert trainer.task.schedulers[0].count == 1


@pytest.mark.variations
@pytest.mark.parametrize(
    ("task", "after"),
    [
        (task_with(lambda o: lr.StepLR(o, 2, 0.5)), 13),
        (Manual, 13),
        (task_with(lambda o: lr.PolynomialLR(o, 10)), 9),
        (task_with(lambda o: lr.CosineAnnealingLR(o, 40)), 0),
        (task_with(lambda o: lr.CosineAnnealingWarmRestarts(o, 20)), 0),
        (task_with(lambda o: lr.MultiStepLR(o, [3, 6])), 0),
        (task_with(lambda o: lr.LambdaLR(o, lambda n: n / 10_000)), 0),
    ],
)
def test_a_rate_has_collapsed_if_most_steps_were_far_below_its_peak(task, after, tmp_path):
    trainer = start(task)
    for done in range(1, 41):
        trainer.step()
        trainer = trainer if done % 8 else restart(trainer, tmp_path)
    assert trainer.rate_collapsed_after == trainer.progress.rate_collapsed_after == after


def test_a_rate_that_the_operator_has_lowered_has_not_collapsed():
    trainer = start(steps=2).with_parameters('{"rate": 1e-6}')
    for _ in range(10):
        trainer.step()
    assert not trainer.progress.rate_collapsed_after


@pytest.mark.parametrize(
    ("method", "result"),
    [
        *(("optimizer", each) for each in ({"optimizer": 1}, ([1], [2]), None, torch.optim.SGD)),
        ("model", (nn.Linear(1, 1), "tokenizer")),
        ("train_batches", None),
        ("local_step", {"loss": 1.0}),
    ],
)
def test_a_method_that_returns_something_else_is_named(method, result):
    with pytest.raises(TaskError, match=f"^{method} returned "):
        start(type("Wrong", (Scheduled,), {method: lambda *_: result}), steps=1)


def test_the_manuals_schedule_by_epochs_steps_once_in_each_pass(tmp_path):
    blocks = re.findall(
        r"```python\n(.*?)```", (ROOT / "docs/reference/tasks.md").read_text(), re.DOTALL
    )
    (code,) = (block for block in blocks if "epoch_steps" in block)

    class Base(Manual):
        local_step = Task.local_step

        def optimizer(self, model):
            self.scheduler = lr.StepLR(super().optimizer(model), 1, 0.5)
            return self.scheduler.optimizer

    names = {"Base": Base, "DataLoader": torch.utils.data.DataLoader}
    names["read_rows"] = lambda *_, **__: torch.ones(96, 1)
    exec(f"class ByEpochs(Base):\n{code}".replace("\n", "\n    "), names)
    trainer = restart(start(names["ByEpochs"], steps=5), tmp_path)
    trainer.step()
    assert trainer.schedules.rates == [0.025]


def test_a_schedule_may_take_its_length_from_the_loader():
    class Sized(Scheduled):
        def train_batches(self, node):
            self.loader = super().train_batches(node) * 12
            return self.loader

        def build(self, optimizer):
            return lr.CosineAnnealingLR(optimizer, len(self.loader))

    assert start(Sized, steps=3).task.seen == plain_loop(task_with(KINDS["cosine"]), 3)


@pytest.mark.parametrize(
    ("rate_of", "last"),
    [
        (lambda group, total: group.setdefault("base", group["lr"]) / (total + 1), 0.1 / 6),
        (lambda group, total: 0.001 if total < 2 else group["lr"], 0.1),
    ],
)
def test_a_task_may_rely_on_the_rate_of_its_new_optimiser(rate_of, last):
    class Relying(Manual):
        def local_step(self, _model, optimizer, _batches, step):
            optimizer.param_groups[0]["lr"] = rate = rate_of(optimizer.param_groups[0], step.total)
            return rate

    trainer = start(Relying)
    for _ in range(3):
        trainer.reset_optimizer()
        rates = trainer.step(), trainer.step()
    assert rates[-1] == last


def test_a_scheduler_that_is_also_declared_follows_changed_parameters():
    class Declaring(Scheduled):
        def build(self, optimizer):
            return lr.MultiStepLR(optimizer, [round(20 * self.parameters.rate)])

        def state_dict(self):
            return self.schedulers[0].state_dict()

        def load_state_dict(self, state):
            self.schedulers[0].load_state_dict(state)

    assert start(Declaring, steps=4).with_parameters('{"rate": 0.5}').step() == 0.5
