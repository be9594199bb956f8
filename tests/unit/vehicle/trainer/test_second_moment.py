"""Adam starts from the fleet's second moment, and no way of writing a task breaks because of it."""

import copy
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim import SGD, Adam, AdamW, NAdam, RAdam, RMSprop, lr_scheduler

from hetertrain import Node, Task
from hetertrain_core.learning.moments import (
    decode_summary,
    encode_summary,
    plan_summary,
    summary_size,
)
from hetertrain_core.learning.recipe import RECIPE
from hetertrain_core.protocol.messages import TrainCommand
from hetertrain_vehicle.trainer.trainer import Trainer

RULES, RATE, GAIN, FLEET = RECIPE.second_moment, 0.01, 1.5, 4.0
GRADIENTS = torch.randn(40, 4, 3, generator=torch.Generator().manual_seed(0))
RATES_MAX = 1.01 * (RULES.prior_steps + 1) ** 0.5
"""The step for a gradient that is alone in both moments."""


class Slope(Task):
    """Each batch is the gradient of each tensor."""

    def model(self, _node):
        return nn.ParameterDict({n: torch.ones(4, 3, dtype=self.dtype) for n in ("a", "b")})

    def train_batches(self, _node):
        return list(self.gradients)

    def examples(self, _node):
        return len(self.gradients)

    def loss(self, model, batch):
        return sum((each * batch).sum() for each in model.parameters())

    def evaluate(self, _model, _node):
        return {}

    def optimizer(self, model):
        self.built = type(self).kind(model.parameters(), RATE)
        return self.built

    def local_step(self, model, optimizer, batches, step):
        batch = next(batches)
        self.update(lambda: self.loss(model, batch), optimizer, step.number)
        return 0.0

    def update(self, loss, optimizer, _number):
        loss().backward()
        optimizer.step()


def start(fleet=FLEET, gain=GAIN, **members):
    members = {"kind": Adam, "gradients": GRADIENTS, "dtype": torch.float32} | members
    return follow(Trainer(type("Mine", (Slope,), members)(), Node(id="car")), fleet, gain)


def follow(trainer, fleet=FLEET, gain=GAIN):
    if not isinstance(fleet, bytes):
        size = summary_size(plan_summary(trainer.layout.places))
        fleet = encode_summary(np.resize(np.float32(fleet), size))
    version = trainer.version + 1
    trainer.follow(
        TrainCommand(steps=1, version=version, is_fresh=False, moments=fleet, moment_gain=gain)
    )
    return trainer


def moves(trainer, steps=6, name="a"):
    """Train, and return a tensor's steps in learning rates."""
    path = [trainer.model[name].detach().clone()]
    for _ in range(steps):
        trainer.step()
        path.append(trainer.model[name].detach().clone())
    return -torch.stack(path).double().diff(dim=0) / RATE


def reported(trainer):
    plan = plan_summary(trainer.layout.places)
    values = decode_summary(trainer.moment.pop_summary(), summary_size(plan))
    parts = {} if values is None else {n: values[at.start : at.end] for n, at in plan.items()}
    return {name: each for name, each in parts.items() if np.isfinite(each).all()}


def formula(betas=(0.9, 0.999), weight_decay=0.0, steps=6, seeds=(0,), **flags):
    """Return the steps of textbook Adam with a separate count for each moment."""
    (first, second), found = map(float, betas), []
    weight, mean, square, peak, count = 1.0, 0.0, 0.0, torch.zeros(()), 0
    for step, given in enumerate(GRADIENTS[:steps].double()):
        if step in seeds:
            count = RULES.prior_steps
            peak = square = torch.tensor(FLEET / GAIN**2 * (1 - second**count))
        decay = weight_decay * weight if flags.get("is_decoupled") else 0
        gradient = (-given if flags.get("maximize") else given) + weight_decay * weight - decay
        mean = first * mean + (1 - first) * gradient
        square, count = second * square + (1 - second) * gradient**2, count + 1
        peak = peak.maximum(square) if flags.get("amsgrad") else square
        warmed = 1 - min(first, RULES.warm_up) ** (step + 1) if step >= seeds[0] else 1
        unbiased = mean / (1 - first ** (step + 1))
        found.append(warmed * unbiased / (peak / (1 - second**count)).sqrt() + decay)
        weight -= RATE * found[-1]
    return torch.stack(found)


def assert_near(found, expected, tolerance=1e-4):
    torch.testing.assert_close(found, expected, rtol=tolerance, atol=tolerance)


@pytest.mark.combinations
@pytest.mark.variations
@pytest.mark.parametrize("kind", [Adam, AdamW])
@pytest.mark.parametrize(
    "options",
    [
        *({"betas": (first, 0.999)} for first in (0.0, 0.9, 0.99, 0.999)),
        *({"betas": (0.9, second)} for second in (0.0, 0.9, 0.95, 0.9999)),
        {"betas": (torch.tensor(0.9), torch.tensor(0.99))},
        *({flag: True} for flag in ("amsgrad", "maximize", "foreach")),
        {"fused": True, "amsgrad": True, "maximize": True},
    ],
    ids=str,
)
def test_steps_have_the_fleets_second_moment_and_a_short_warm_up(kind, options):
    found = moves(start(kind=partial(kind, weight_decay=0.3, **options)))
    assert_near(found, formula(weight_decay=0.3, is_decoupled=kind is AdamW, **options))


@pytest.mark.parametrize("first", [0.5, 0.9])
def test_steps_stay_close_to_the_formula_when_the_bias_correction_ends(first):
    found = moves(start(kind=partial(Adam, betas=(first, 0.999))), 40)
    assert_near(found, formula((first, 0.999), steps=40), 0.06)


@pytest.mark.parametrize(
    ("fleet", "steps", "seeds"),
    [(b"", 2, (2,)), (FLEET, 2, (0,)), (FLEET, RULES.seed_steps, (0, RULES.seed_steps))],
)
def test_a_first_summary_or_a_later_model_seeds_and_keeps_the_momentum(fleet, steps, seeds):
    trainer = start(fleet, kind=partial(Adam, betas=(0.99, 0.999)))
    found = torch.cat((moves(trainer, steps), moves(follow(trainer))))
    assert_near(found, formula((0.99, 0.999), steps=steps + 6, seeds=seeds))


@pytest.mark.parametrize("kind", [NAdam, RAdam])
def test_adams_relatives_take_the_fleets_scale(kind):
    assert_near(moves(start(64.0, kind=kind)), 2 * moves(start(256.0, kind=kind)), 0.002)


def test_seeding_leaves_nadams_momentum_as_it_is():
    own, seeded = (start(b"", kind=NAdam, gradients=torch.ones(1, 4, 3)) for _ in range(2))
    own.step()
    seeded.step()
    assert_near(moves(follow(seeded, 1.0, 1.0)), moves(own), 0.02)


def with_closure(_task, loss, optimizer, _number):
    assert optimizer.step(lambda: loss().backward() or "loss") == "loss"


def with_named_closure(_task, loss, optimizer, _number):
    with torch.no_grad():
        optimizer.step(closure=lambda: loss().backward())


def scaled(task, loss, optimizer, _number):
    scaler = vars(task).setdefault("scaler", torch.amp.GradScaler("cpu"))
    for factor in (torch.inf, 1.0):
        optimizer.zero_grad()
        scaler.scale(loss() * factor).backward()
        scaler.step(optimizer)
        scaler.update()


def accumulated_and_clipped(_task, loss, optimizer, number):
    for _ in range(3):
        loss().backward()
    nn.utils.clip_grad_norm_(optimizer.param_groups[0]["params"][0], GRADIENTS[number].norm())
    optimizer.step()


def reloaded(task, loss, optimizer, number):
    optimizer.load_state_dict(copy.deepcopy(optimizer).state_dict())
    Slope.update(task, loss, optimizer, number)


def in_groups(parameters, rate):
    a, b = parameters
    return Adam([{"params": [b], "betas": (0.5, 0.9), "amsgrad": True}, {"params": [a]}], rate)


class Renamed(Adam):
    pass


class Halving(Adam):
    def step(self):
        self.param_groups[0]["params"][0].grad /= 2
        super().step()


class Wrapper:
    def __init__(self, parameters, rate):
        self.inner = Adam(parameters, rate)

    def __getattr__(self, name):
        return getattr(self.inner, name)


class Masters(Wrapper):
    def __init__(self, parameters, rate):
        self.pairs = {each: each.detach().clone() for each in parameters}
        super().__init__(self.pairs.values(), rate)

    def step(self):
        for each, master in self.pairs.items():
            master.grad = each.grad
        self.inner.step()
        for each, master in self.pairs.items():
            each.data.copy_(master)


def clipping_in_a_hook(parameters, rate):
    optimizer = Adam(own := list(parameters), rate)
    optimizer.register_step_pre_hook(lambda *_: nn.utils.clip_grad_value_(own, 0.01))
    return optimizer


def cases(**named):
    return pytest.mark.parametrize("members", named.values(), ids=list(named))


@cases(
    closure={"update": with_closure},
    named_closure={"update": with_named_closure},
    scaler={"update": scaled},
    fused_scaler={"update": scaled, "kind": partial(Adam, fused=True)},
    clipped={"update": accumulated_and_clipped},
    reloaded={"update": reloaded},
    groups={"kind": in_groups},
    subclass={"kind": Renamed},
    wrapper={"kind": Wrapper},
    float64={"dtype": torch.float64},
)
def test_other_ways_to_write_a_step_give_the_same_steps_and_summary(members):
    trainer, plain = start(**members), start()
    assert_near(moves(trainer), moves(plain))
    assert np.array_equal(reported(trainer)["a"], reported(plain)["a"])


def test_bfloat16_takes_the_fleets_scale():
    trainer = start(dtype=torch.bfloat16)
    trainer.model["a"].data.zero_()
    assert_near(moves(trainer), formula(), 0.03)


@pytest.mark.parametrize("update", [Slope.update, with_named_closure])
def test_fedproxs_term_counts_once(update):
    trainer = start(update=update)
    trainer.pull_towards(np.zeros(trainer.layout.size, np.float32), 0.3)
    assert_near(moves(trainer), formula(weight_decay=0.3))


def test_a_schedule_of_rate_and_beta_sets_the_length_of_each_step():
    def update(task, loss, optimizer, number):
        if not number:
            task.schedule = lr_scheduler.OneCycleLR(optimizer, RATE, total_steps=20)
        rates.append(optimizer.param_groups[0]["lr"] / RATE * (1 - RULES.warm_up ** (number + 1)))
        Slope.update(task, loss, optimizer, number)
        task.schedule.step()

    rates = []
    found = moves(start(1.0, 1.0, update=update, gradients=torch.ones(1, 4, 3)), 18)
    assert found[:, 0, 0].tolist() == pytest.approx(rates, abs=1e-3)


@cases(
    sgd={"kind": partial(SGD, momentum=0.9)},
    rmsprop={"kind": RMSprop},
    own_step={"kind": Halving},
    own_hook={"kind": clipping_in_a_hook},
    master_weights={"kind": Masters},
    no_epsilon={"kind": partial(Adam, eps=0.0)},
    float16={"kind": partial(Adam, eps=1e-4), "dtype": torch.float16},
    local={"local": ("a",)},
    no_gain={"gain": 0.0},
)
def test_what_shares_no_moment_trains_to_the_same_bits_and_reports_nothing(members):
    trainer = start(**members)
    assert torch.equal(moves(trainer), moves(start(**members | {"gain": 0.0, "fleet": b""})))
    assert "a" not in reported(trainer)


@pytest.mark.parametrize("fleet", [b"", b"junk", encode_summary(np.ones(5)), np.nan, np.inf])
def test_without_a_usable_summary_adam_trains_to_the_same_bits_and_still_reports(fleet):
    trainer = start(fleet, 1.0)
    assert torch.equal(moves(trainer), moves(start(gain=0.0)))
    assert set(reported(trainer)) == {"a", "b"}
    assert not reported(trainer)


def alternating(names, factor=1.0):
    def optimizer(task, model):
        return vars(task).setdefault("kept", [Adam([model[name]], RATE) for name in names])[0]

    def update(task, loss, _optimizer, number):
        (loss() * factor ** (number % 2)).backward()
        task.kept[number % 2].step()

    gradients = GRADIENTS.repeat_interleave(2, 0)
    return {"optimizer": optimizer, "update": update, "gradients": gradients}


def test_a_second_optimiser_that_outlives_a_reset_is_seeded_when_it_steps():
    trainer = start(**alternating("ba"))
    before = moves(trainer)
    trainer.reset_optimizer()
    assert_near(torch.cat((before, moves(trainer)))[1::2], formula(seeds=(0, 3)))


def test_two_optimisers_of_one_tensor_keep_the_scales_of_their_losses():
    trainer, plain = (start(b"", gain, **alternating("aa", 1e-3)) for gain in (GAIN, 0.0))
    assert torch.equal(moves(trainer, 3), moves(plain, 3))
    summary = reported(trainer)
    assert torch.equal(moves(follow(trainer)), moves(plain))
    assert not summary


@pytest.mark.slow
def test_a_compiled_optimiser_keeps_its_own_moment_and_is_not_compiled_at_each_step():
    def update(_task, loss, _optimizer, _number):
        loss().backward()
        compiled()

    torch.compiler.reset()
    trainer = start(update=update)
    compiled = torch.compile(trainer.task.built.step, backend="eager")
    first = moves(trainer, 2)
    with torch._dynamo.config.patch(error_on_recompile=True):
        later = moves(trainer, 4)
    assert_near(torch.cat((first, later)), moves(start(gain=0.0)))


def test_a_task_may_reset_its_optimisers_state_in_place():
    trainer = start(gradients=GRADIENTS[:6])
    moves(trainer)
    for key in ("step", "exp_avg", "exp_avg_sq"):
        trainer.task.built.state[trainer.model["a"]][key].zero_()
    assert_near(moves(trainer), moves(start(gain=0.0)))


@pytest.mark.parametrize("shape", [(), (5,), (1, 5), (4, 3), (4, 3, 2), (4, 3, 2, 2)], ids=str)
def test_a_tensor_of_any_shape_is_scaled_by_its_rows_and_columns(shape):
    rows, columns = (2.0 ** torch.arange(length) for length in (*shape, 1, 1)[:2])
    gradient = rows.outer(columns).view((len(rows), len(columns), 1, 1)[: len(shape)]).expand(shape)
    form = torch.channels_last if len(shape) == 4 else torch.contiguous_format
    members = {
        "model": lambda *_: nn.ParameterDict({"a": torch.ones(shape).to(memory_format=form)}),
        "gradients": [gradient],
    }
    (first := start(b"", **members)).step()

    found = moves(start(first.moment.pop_summary(), **members), 1)

    assert found.max() - found.min() < 1e-3
    assert found.mean() == pytest.approx(GAIN * (1 - RULES.warm_up), rel=0.25)


@pytest.mark.parametrize("names", ["az", "za"])
def test_a_tied_tensor_is_seeded_once_and_a_frozen_one_never(names):
    def model(*_):
        tied, frozen = (nn.Parameter(torch.ones(4, 3), trains) for trains in (True, False))
        return nn.ParameterDict([*((name, tied) for name in names), ("frozen", frozen)])

    trainer = start(model=model)
    assert_near(moves(trainer), formula())
    assert len(reported(trainer)) == 1


def test_a_tensor_is_seeded_when_it_first_gets_a_gradient():
    def loss(_task, model, batch):
        return (model["a" if batch.any() else "b"] * batch).sum()

    trainer = start(loss=loss, gradients=[torch.zeros(4, 3), *GRADIENTS])
    assert_near(moves(trainer, 7)[1:], formula())
    assert set(reported(trainer)) == {"a"}


@pytest.mark.parametrize("kind", [Adam, NAdam, RAdam])
@pytest.mark.parametrize("fleet", [0.0, 1e-44, 2e-38, 1000.0**-2, 30.0**-2, 1e38])
def test_steps_are_bounded_however_far_the_fleets_scale_is_from_the_nodes(kind, fleet):
    found = moves(start(fleet, kind=kind))
    assert found.abs().max() < RATES_MAX
    assert 0.01 < found[0].square().mean().sqrt() < RULES.step_rates_max


@pytest.mark.parametrize("kind", [Adam, NAdam, RAdam])
@pytest.mark.parametrize("step", [0, RULES.seed_steps - 1])
def test_a_row_that_the_fleet_never_trains_takes_bounded_steps_also_after_a_reseed(kind, step):
    fleet, gradients = [0, 1, 1, 1, 1, 1, 1], GRADIENTS.clone()
    gradients[torch.arange(len(gradients)) != step, 0] = 0
    trainer = start(fleet, kind=kind, gradients=gradients)
    assert moves(trainer, RULES.seed_steps).abs().max() < RATES_MAX
    assert moves(follow(trainer, fleet)).abs().max() < 3


def test_a_tiny_gradient_makes_a_tiny_step():
    assert moves(start(gradients=1e-4 * GRADIENTS)).abs().max() < 1e-3


def fitted(fleet):
    """Return a trainer with 16 large gradients behind it, and a new version of a fleet's moment."""
    trainer = start(b"", kind=partial(Adam, betas=(0.0, 0.999)), gradients=VANISHING)
    moves(trainer, RULES.seed_steps)
    return follow(trainer, fleet)


VANISHING = torch.tensor([4.0] * RULES.seed_steps + [2.0**-10] * 4)[:, None, None].expand(-1, 4, 3)


def test_a_node_that_has_fitted_its_data_keeps_and_reports_its_larger_gradients():
    assert moves(trainer := fitted(0.25), 1).mean() == pytest.approx(2.0**-10 / 4, rel=0.01)
    assert (reported(trainer)["a"] == 16).all()


def test_it_forgets_them_when_the_fleets_moment_has_started_again():
    assert moves(fitted(2.0**-20), 1).mean() == pytest.approx(GAIN, rel=0.01)
