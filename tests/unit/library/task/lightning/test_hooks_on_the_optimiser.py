"""What a module's hooks set in the optimiser lasts as in ``Trainer.fit``, or is refused."""

import pytest
import torch
from torch.optim import SGD
from torch.optim.lr_scheduler import ExponentialLR, OneCycleLR, StepLR
from torch.utils.data import DataLoader

from hetertrain_core.base.errors import TaskError
from hetertrain_core.protocol.messages import TrainCommand
from hetertrain_vehicle.trainer.commands import carry_out_command
from hetertrain_vehicle.trainer.private_step import private_delta
from hetertrain_vehicle.trainer.trainer import Trainer, start_trainer
from hetertrain_vehicle.trainer.trainer_state import TrainerState
from tests.support.tasks.lightning_modules import (
    EPOCH,
    NODE,
    ROWS,
    by_lightning,
    loaders,
    scheduled,
    task_of,
    trained,
)

STEPS = 4 * EPOCH


def group(module):
    return module.optimizers().param_groups[0]


def sets(**values):
    return lambda self, *_: group(self).update(values)


def scales(factor, key="lr", epoch=None):
    def hook(self, *_):
        if epoch in (None, self.current_epoch):
            group(self)[key] *= factor

    return hook


def from_noted_rate(self, *_):
    group(self)["lr"] = group(self).setdefault("base", group(self)["lr"]) / (1 + self.global_step)


def with_own_scheduler(self):
    self.decay = ExponentialLR(optimizer := SGD(self.parameters(), 0.1), 0.5)
    return optimizer


def with_decay(self):
    return SGD(self.parameters(), 0.1, weight_decay=0.01)


def note_values(self, optimizer):
    values = optimizer.param_groups[0]
    keys = ("lr", "weight_decay", "momentum", "dampening")
    self.used[self.global_step] = tuple(float(values[key]) for key in keys)


BY_STEP = scheduled(lambda o, _: ExponentialLR(o, 0.9), interval="step")
CASES = {
    "higher rate": {"on_train_epoch_start": sets(lr=0.2)},
    "lower rate": {"on_train_epoch_start": sets(lr=0.02)},
    "halved at each start": {"on_train_epoch_start": scales(0.5)},
    "raised in one epoch": {"on_train_epoch_start": scales(1.5, epoch=1)},
    "raised at each end": {"on_train_epoch_end": scales(1.1)},
    "halved after validation": {"on_validation_epoch_end": scales(0.5)},
    "raised in each batch": {"on_train_batch_start": scales(1.01)},
    "set, then decayed": {"on_train_epoch_start": sets(lr=0.1), "on_train_batch_end": scales(0.9)},
    "base rate in the group": {"on_train_batch_start": from_noted_rate},
    "other values": {"on_train_epoch_end": sets(momentum=0.5, dampening=0.1)},
    "weight decay": {
        "configure_optimizers": with_decay,
        "on_train_epoch_start": scales(2, "weight_decay"),
    },
    "tensor": {
        "configure_optimizers": lambda self: SGD(self.parameters(), torch.tensor(0.125)),
        "on_train_epoch_start": scales(0.5),
    },
    "beside a scheduler": {"configure_optimizers": BY_STEP, "on_train_epoch_start": scales(1.5)},
    "beside cycled momentum": {
        "configure_optimizers": scheduled(lambda o, _: OneCycleLR(o, 0.1, 50), interval="step"),
        "on_train_epoch_end": sets(dampening=0.1, weight_decay=0.1),
    },
    "own scheduler at the start": {
        "configure_optimizers": with_own_scheduler,
        "on_train_epoch_start": lambda self: self.decay.step(),
    },
    "own scheduler after validation": {
        "configure_optimizers": with_own_scheduler,
        "on_validation_end": lambda self: self.decay.step(),
    },
    "only logged": {
        "configure_optimizers": BY_STEP,
        "on_train_epoch_start": lambda self: self.log("rate", group(self)["lr"]),
    },
}


def noting(**case):
    return task_of(options={"max_epochs": 4}, used={}, on_before_optimizer_step=note_values, **case)


def order(trainer, steps, **fields):
    command = TrainCommand(steps=steps, **{"is_fresh": True} | fields)
    return carry_out_command(trainer, command, trainer.vector()[0], skips=True)


def with_synchronisations(task, _folder):
    trainer = Trainer(task, NODE)
    for _ in range(STEPS // 2):
        order(trainer, 2)
        trainer.measure()
    return trainer


def with_restarts(task, folder):
    for steps in (2, 1, 2, 3, 4, 1, 7):
        trainer = start_trainer(type(task), NODE, state := TrainerState(folder), "")
        order(trainer, steps)
        state.save_progress(trainer.progress, is_last=True)
    return trainer


def with_rewinds(task, _folder):
    trainer = Trainer(task, NODE)
    for steps, extra in ((2, 7), (3, 2), (3, 3), (12, 0)):
        order(trainer, steps)
        order(trainer, extra, is_fresh=False, is_extra=True)
    return trainer


def with_bad_batches(task, _folder):
    rows = torch.cat([ROWS[:4] * torch.nan, ROWS[:16]])  # Each fourth step fails at first.
    task.data = lambda _: (DataLoader(rows, 4), loaders()[1])
    trainer = Trainer(task, NODE)
    assert order(trainer, STEPS).skipped_batches
    return trainer


@pytest.mark.combinations
@pytest.mark.variations
@pytest.mark.filterwarnings("ignore:Detected call of")
@pytest.mark.parametrize(
    "run", [with_synchronisations, with_restarts, with_rewinds, with_bad_batches]
)
@pytest.mark.parametrize("name", CASES)
def test_each_step_has_the_values_that_it_has_in_lightning(name, run, tmp_path):
    expected = by_lightning(noting(**CASES[name]))[0].used
    assert run(noting(**CASES[name]), tmp_path).model.used == expected


@pytest.mark.parametrize("hook", [sets(lr=0.05), scales(0.5)])
def test_a_hook_acts_once_on_a_rate_that_the_job_has_changed(hook):
    def configure(self):
        return SGD(self.parameters(), rates[-1])

    rates = [0.4]
    trainer = trained(2, configure_optimizers=configure, on_train_epoch_start=hook)
    rates.append(0.1)
    for _ in range(2):
        order(trainer := trainer.with_new_data(), 1)
        assert trainer.schedules.rates == [0.05]


def test_a_new_value_of_the_start_hook_takes_effect_within_the_epoch():
    values = {"lr": 0.2}
    trainer = trained(2, on_train_epoch_start=lambda self: group(self).update(values))
    values["lr"] = 0.3
    order(trainer := trainer.with_new_data(), 1)
    assert trainer.schedules.rates == [0.3]


@pytest.mark.parametrize(("hook", "rate"), [(scales(0.01), 0.1), (sets(lr=1e-5), 1e-5)])
def test_only_a_rate_that_has_run_out_begins_again_after_a_plateau(hook, rate):
    order(trainer := trained(EPOCH + 1, on_train_epoch_start=hook), 1, is_resumed=True)
    assert trainer.schedules.rates == [rate]


def test_state_that_an_optimiser_keeps_in_its_groups_is_reset():
    class Counting(SGD):
        def step(self, closure):
            super().step(closure)
            self.param_groups[0]["k"] = self.param_groups[0].get("k", 0) + 1
            counts.append(self.param_groups[0]["k"])

    counts = []
    order(trained(2, configure_optimizers=lambda self: Counting(self.parameters())), 2)
    assert counts == [1, 2, 1, 2]


def test_a_state_that_has_only_counters_continues():
    trainer = trained(on_train_epoch_start=sets(lr=0.2))
    trainer.task.load_state_dict({"current_epoch": 3, "batch_idx": 2, "global_step": 17})
    order(trainer, 1)
    assert (trainer.model.seen, trainer.schedules.rates) == ([(3, 2, 17)], [0.2])


def test_calling_loss_leaves_the_optimiser_as_it_is():
    trainer = trained(on_train_epoch_start=scales(0.5))
    trainer.task.loss(trainer.model, ROWS)
    order(trainer, 1)
    assert trainer.schedules.rates == [0.05]


@pytest.mark.parametrize("hook", ["on_train_epoch_start", "on_before_optimizer_step"])
def test_no_hook_changes_the_plain_sgd_of_a_private_job(hook):
    base, integers = (trainer := trained(**{hook: sets(lr=0.5, momentum=0.9)})).vector()
    delta, failure = private_delta(trainer, base, integers, steps=12, learning_rate=0.1)
    assert failure is None
    assert delta == pytest.approx(trained(12).vector()[0] - base)


def new_optimiser(self):
    if self.current_epoch > 99:
        self.trainer.optimizers = [SGD(self.parameters())]


def new_item(self):
    self.trainer.strategy.optimizers[0] = SGD(self.parameters())


def new_scheduler(self):
    self.trainer.lr_scheduler_configs[0].scheduler = self.later


def new_own_scheduler(self):
    self.decay = StepLR(self.optimizers(), 1)


@pytest.mark.parametrize(
    "hook",
    [
        new_optimiser,
        new_item,
        new_scheduler,
        new_own_scheduler,
        lambda self: self.switch(),
        lambda self: self.trainer.strategy.setup_optimizers(self.trainer),
        lambda self: self.trainer.lr_scheduler_configs.clear(),
    ],
)
def test_code_that_replaces_the_optimiser_or_a_scheduler_is_refused_before_any_step(hook):
    with pytest.raises(TaskError, match=r"Wear\.on_train_epoch_end replaces"):
        trained(on_train_epoch_end=hook, switch=new_optimiser)


@pytest.mark.combinations
@pytest.mark.variations
@pytest.mark.parametrize("name", ["on_train_start", "on_train_epoch_start", "on_validation_end"])
@pytest.mark.parametrize(
    "hook",
    [
        lambda self: new_item(self),  # noqa: PLW0108  # The check of the code sees no function.
        lambda self: setattr(self, "decay", StepLR(self.optimizers(), 1)),
        lambda self: setattr(self.trainer.strategy, "lr_scheduler_configs", []),
        lambda self: group(self)["params"].pop(),
    ],
)
def test_a_replacement_that_the_code_does_not_show_is_refused_when_it_happens(name, hook):
    with pytest.raises(TaskError, match="replaces"):
        trained(EPOCH, configure_optimizers=BY_STEP, **{name: hook})


def test_a_start_hook_may_not_change_another_value_either():
    with pytest.raises(TaskError, match="on_train_start"):
        trained(on_train_start=sets(weight_decay=0.1))


def test_a_hook_may_read_the_optimiser_and_its_schedulers():
    def report(self):
        self.rate = float(self.trainer.optimizers[0].param_groups[0]["lr"])
        self.schedule = self.trainer.lr_scheduler_configs[0].scheduler
        self.is_stepwise = isinstance(self.schedule, StepLR)

    assert trained(EPOCH, configure_optimizers=BY_STEP, on_train_epoch_end=report).model.rate < 0.1
