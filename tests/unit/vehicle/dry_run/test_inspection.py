"""The rehearsal names what makes a task learn nothing, and is silent about sound idioms."""

import copy

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from hetertrain import Node, Task
from hetertrain._task import build_model, read_tensors
from hetertrain_core.base.acceptance import TASK_REFUSALS
from hetertrain_vehicle.dry_run import inspection
from hetertrain_vehicle.dry_run.inspection import steps
from hetertrain_vehicle.trainer.trainer import Trainer
from tests.support.tasks.inspected import findings_of, warnings_of

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning")

X = torch.randn(203, 4, generator=torch.Generator().manual_seed(1))
Y = (X[:, 0] > 0).long() + (X[:, 1] > 0).long()
BODY, HEAD = "body.weight, body.bias", "head.weight, head.bias"
ALL = f"{BODY}, {HEAD}"


@pytest.fixture(autouse=True)
def _fewer_steps(monkeypatch):
    monkeypatch.setattr(steps, "STEPS_MAX", 40)


class Net(nn.Module):
    def __init__(self, body=None, call=lambda body, x: body(x)):
        super().__init__()
        self.body, self.head, self.call = body or nn.Linear(4, 8), nn.Linear(8, 3), call

    def forward(self, x):
        return self.head(self.call(self.body, x.to(self.head.weight.dtype)).tanh()).float()


class Adapted(nn.Module):
    def __init__(self, *zeroed):
        super().__init__()
        self.base = nn.Linear(4, 8).requires_grad_(False)
        self.down, self.up = nn.Linear(4, 2, bias=False), nn.Linear(2, 8, bias=False)
        self.gain = nn.Parameter(torch.ones(()))
        for name in zeroed:
            nn.init.zeros_(self.get_parameter(name))

    def forward(self, x):
        return self.base(x) + self.gain * self.up(self.down(x))


class Sound(Task):
    def model(self, _node):
        return Net()

    def train_batches(self, _node):
        return list(zip(X.split(29), Y.split(29), strict=True))

    def examples(self, _node):
        return len(X)

    def loss(self, model, batch):
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    def evaluate(self, model, _node):
        return {"accuracy": accuracy(model)}

    def optimizer(self, model):
        return torch.optim.AdamW(model.parameters(), 0.01)


def task(*parts, **members):
    """Return a sound task with other members."""
    return type("Mine", (Sound,), {k: v for part in (*parts, members) for k, v in part.items()})()


def accuracy(model, count=None):
    return (model(X[:count]).argmax(1) == Y[:count]).float().mean()


def net(build):
    return {"model": lambda _self, _node: build()}


def optimizer(rate=0.01, kind=torch.optim.AdamW, of=lambda model: model):
    return {"optimizer": lambda _self, model: kind(of(model).parameters(), rate)}


def after_backward(update):
    def local_step(self, model, optimizer, batches, step):
        (loss := self.loss(model, next(batches))).backward()
        update(self, model, optimizer, step)
        return loss

    return {"local_step": local_step}


def every(period, update=lambda _self, _model, optimizer, _step: optimizer.step()):
    return after_backward(lambda *given: (given[-1].number + 1) % period or update(*given))


def rate(of_step):
    def update(_self, _model, optimizer, step):
        optimizer.param_groups[0]["lr"] = of_step(step)
        optimizer.step()

    return after_backward(update)


@torch.no_grad()
def by_hand(_self, model, *_):
    for each in model.parameters():
        each.sub_(0.1 * each.grad)


def through_data(_self, model, *_):
    for each in model.parameters():
        each.data -= 0.1 * each.grad


def carried(self, model, optimizer, step):
    kept = vars(self).setdefault("kept", {})
    for each in model.parameters():
        kept[each] = each.grad = each.grad + kept.get(each, 0)
    if step.number % 4 == 3:
        optimizer.step()
        kept.clear()


def accumulates_inside(self, model, optimizer, batches, _step):
    for _ in range(4):
        with torch.autocast("cpu", torch.bfloat16):
            loss = self.loss(model, next(batches))
        (loss / 4).backward()
    optimizer.step()
    optimizer.zero_grad()
    return loss


def with_closure(self, model, optimizer, batches, _step):
    def closure():
        optimizer.zero_grad()
        (loss := self.loss(model, batch)).backward()
        return loss

    batch = next(batches)
    return optimizer.step(closure)


def scaled(self, model, optimizer, batches, _step):
    scaler = vars(self).setdefault("scaler", torch.amp.GradScaler("cpu", 2.0**36))
    with torch.autocast("cpu", torch.float16):
        loss = self.loss(model, next(batches))
    scaler.scale(loss).backward()
    scaler.step(optimizer)
    scaler.update()
    return loss


def functional(self, model, optimizer, batches, _step):
    def loss(values):
        return self.loss(lambda x: torch.func.functional_call(model, values, x), batch)

    batch, named = next(batches), dict(model.named_parameters())
    gradients, value = torch.func.grad_and_value(loss)({n: p.detach() for n, p in named.items()})
    for name, each in named.items():
        each.grad = gradients[name]
    optimizer.step()
    return value


def in_turns(_self, model, optimizer, step):
    (optimizer if step.number % 6 else torch.optim.SGD(model.body.parameters(), 0.1)).step()


def critic(_self, model, optimizer, batches, _step):
    real = next(batches)[0]
    for sign, batch in ((1, real + 1), (-1, real)):
        (loss := sign * model(batch).sum()).backward()
    optimizer.step()
    return loss


def masters(_self, model):
    return torch.optim.Adam([each.detach().float() for each in model.parameters()], 1e-6)


def through_masters(_self, model, optimizer, _step):
    pairs = list(zip(optimizer.param_groups[0]["params"], model.parameters(), strict=True))
    for master, each in pairs:
        master.grad = each.grad.float()
    optimizer.step()
    for master, each in pairs:
        each.data.copy_(master)


def warmed_up(base):
    def build(self, model):
        built = torch.optim.AdamW(model.parameters(), base)
        self.scheduler = torch.optim.lr_scheduler.LinearLR(built, 1e-9, total_iters=5000)
        return built

    return {"optimizer": build} | after_backward(lambda s, _m, o, _: (o.step(), s.scheduler.step()))


def with_teacher():
    model = Net()
    model.teacher = copy.deepcopy(model).requires_grad_(False)
    return model


def with_twin(self, _node):
    self.twin = copy.deepcopy(model := Net())
    return model


def loads_twin(self, model, _node):
    model.load_state_dict(self.twin.state_dict())
    return {"accuracy": accuracy(model, 4)}


def tunes_a_copy(self, model, _node):
    tuner = torch.optim.Adam((tuned := copy.deepcopy(model)).parameters(), 0.1)
    self.loss(tuned, (X, Y)).backward()
    tuner.step()
    return {"accuracy": accuracy(tuned, 4) >= 0}


def fails_later(_self, _model, optimizer, step):
    optimizer.param_groups[0]["lr"] = [0.01, 0.01, 0.01][step.number]
    optimizer.step()


def metrics(compute):
    return {"model": with_twin, "evaluate": lambda self, model, _node: compute(self, model)}


def checkpointed(*, is_reentrant):
    return net(lambda: Net(call=lambda body, x: checkpoint(body, x, use_reentrant=is_reentrant)))


SPARSE = net(lambda: Net(nn.Embedding(9000, 8, sparse=True), lambda e, x: e((x[:, 0] > 0) + 1)))
BFLOAT = net(lambda: Net().bfloat16())
LORA = net(lambda: Net(Adapted("up.weight")))
LOST, IGNORED = f"gradients for {ALL} and never applied", "returns the same accuracy"
MISTAKES = {
    "accumulates over 2 calls": (task(every(2)), f"20 of 40 steps computed {LOST}"),
    "accumulates over 32 calls": (task(every(32)), LOST),
    "accumulates by hand": (task(every(4, by_hand)), LOST),
    "never steps": (task(after_backward(lambda *_: None)), f"40 of 40 steps computed {LOST}"),
    "clears before the step": (
        task(after_backward(lambda _s, _m, o, _: (o.zero_grad(), o.step()))),
        f"found no gradient for {ALL}",
    ),
    "zeroes before a step that decays": (
        task(after_backward(lambda _s, _m, o, _: (o.zero_grad(set_to_none=False), o.step()))),
        f"found no gradient for {ALL}",
    ),
    "no backward": (task(local_step=lambda *_: 1.0), f"{ALL} got no gradient"),
    "steps without backward": (
        task(local_step=lambda _s, _m, optimizer, *_: optimizer.step() or 1.0),
        f"{ALL} got no gradient",
    ),
    "optimises a part": (task(optimizer(of=lambda m: m.body)), f"no optimiser updated {HEAD} in"),
    "optimises a copy": (task(optimizer(of=copy.deepcopy)), f"no optimiser updated {ALL}"),
    "trains a copy": (
        task(model=with_twin, loss=lambda self, _, batch: Sound.loss(self, self.twin, batch)),
        "not with a copy",
    ),
    "detaches": (task(net(lambda: Net(call=lambda f, x: f(x).detach()))), f"{BODY} got no grad"),
    "reentrant": (task(checkpointed(is_reentrant=True)), f"{BODY} got no gradient"),
    "two zero factors": (
        task(net(lambda: Net(Adapted("up.weight", "down.weight")))),
        "gradient of body.down.weight, body.up.weight was zero",
    ),
    "bfloat16": (task(BFLOAT, optimizer(1e-4)), "lost in the rounding of bfloat16"),
    "bfloat16 after a warm-up": (
        task(BFLOAT, rate(lambda step: 1e-5 * min(step.total, 10))),
        "lost in the rounding of bfloat16",
    ),
    "bfloat16 in a long warm-up": (task(BFLOAT, warmed_up(1e-4)), "rounding of bfloat16"),
    "float16": (
        task(net(lambda: Net().half()), optimizer(1e-4, torch.optim.SGD)),
        "lost in the rounding of float16",
    ),
    "a rate of 0": (task(LORA, optimizer(0.0)), "the learning rate of body.up.weight, head"),
    "a tiny rate": (task(optimizer(1e-14)), f"{ALL} did not change"),
    "evaluates a twin": (task(metrics(lambda s, _: {"accuracy": accuracy(s.twin, 4)})), IGNORED),
    "evaluates a checkpoint": (task(model=with_twin, evaluate=loads_twin), IGNORED),
    "evaluates nothing": (task(metrics(lambda *_: {"accuracy": 0.5})), IGNORED),
    "only the headline is a twin's": (
        task(metrics(lambda s, m: {"accuracy": accuracy(s.twin, 4), "own": accuracy(m)})),
        IGNORED,
    ),
    "the headline is a baseline": (
        task(metrics(lambda _, m: {"accuracy": (Y == 1).float().mean(), "own": accuracy(m)})),
        IGNORED,
    ),
}
IDIOMS = {
    "accumulates inside a step": task(local_step=accumulates_inside),
    "carries gradients itself": task(after_backward(carried)),
    "skips a few steps": task(after_backward(lambda _s, _m, o, at: at.number % 8 == 2 or o.step())),
    "warms up from 0": task(LORA, rate(lambda step: 1e-3 * max(step.total - 5, 0))),
    "warms up for long": task(LORA, rate(lambda step: 1e-16 * step.total)),
    "warms up by versions": task(BFLOAT, rate(lambda step: 1e-7 * step.version)),
    "warms up by a scheduler": task(BFLOAT, warmed_up(0.01)),
    "adapters with SGD": task(LORA, optimizer(1e-6, torch.optim.SGD)),
    "a gain of 0": task(net(lambda: Net(Adapted("gain")))),
    "sparse": task(SPARSE, optimizer(0.1, torch.optim.SGD)),
    "sparse by hand": task(SPARSE, after_backward(through_data)),
    "by hand": task(after_backward(by_hand)),
    "functional": task(local_step=functional),
    "two optimisers": task(optimizer(of=lambda model: model.head), after_backward(in_turns)),
    "LBFGS": task(
        optimizer(0.1, lambda *given: torch.optim.LBFGS(*given, 2)), local_step=with_closure
    ),
    "a bias whose gradients cancel": task(local_step=critic),
    "fits its sample perfectly": task(
        optimizer(0.1, torch.optim.SGD), loss=lambda _, m, b: (1 + 1e-20 * m(b[0]).sum()).log()
    ),
    "GradScaler": task(local_step=scaled),
    "master weights": task(BFLOAT, after_backward(through_masters), optimizer=masters),
    "bfloat16 with large steps": task(BFLOAT),
    "a teacher": task(metrics(lambda _, m: {"a": accuracy(m.teacher)}), net(with_teacher)),
    "local tensors": task(local=("head.*",)),
    "a frozen body": task(shared=("head.*",)),
    "a bias before BatchNorm": task(
        net(lambda: Net(nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8)))),
        optimizer(0.01, torch.optim.SGD),
    ),
    "weight norm": task(net(lambda: Net(nn.utils.weight_norm(nn.Linear(4, 8))))),
    "spectral norm": task(net(lambda: Net(nn.utils.spectral_norm(nn.Linear(4, 8))))),
    "checkpointing": task(checkpointed(is_reentrant=False)),
    "a coarse metric": task(metrics(lambda _, m: {"exact": (m(X) == 7).float().mean()})),
    "a coarse metric of raw weights": task(metrics(lambda _, m: {"a": m.head.weight.T.sum() == 7})),
    "a baseline": task(metrics(lambda s, m: {"a": accuracy(m), "baseline": accuracy(s.twin)})),
    "no held-out data": task(metrics(lambda *_: {"accuracy": 0.0, "examples": 0})),
    "tunes a copy": task(evaluate=tunes_a_copy),
    "fails in a further step": task(after_backward(fails_later)),
}


PROVEN = {
    *("accumulates over 2 calls", "accumulates by hand", "never steps", "clears before the step"),
    *("zeroes before a step that decays", "optimises a copy", "trains a copy", "evaluates a twin"),
    *("evaluates a checkpoint", "steps without backward"),
}


def clears_the_head(_self, model, optimizer, _step):
    model.head.zero_grad()
    optimizer.step()


def without_labels(_self, _model, _batch):
    return torch.zeros((), requires_grad=True)


DELIBERATE = {
    "holds its last layer still": task(after_backward(clears_the_head)),
    "freezes a part by leaving it out": task(optimizer(of=lambda model: model.head)),
    "freezes everything by its rate": task(optimizer(0.0)),
    "warms up by epochs": task(rate(lambda step: 0.01 * (step.total // 1000))),
    "first only measures gradients": task(
        after_backward(lambda _s, _m, o, step: step.total > 25 and o.step())
    ),
    "first fills a replay buffer": task(local_step=lambda *_: 1.0),
    "has a sample without labels": task(loss=without_labels),
    "has a sample of one class": task(metrics(lambda *_: {"auc": 0.5})),
    "counts its evaluations": task(
        {"calls": iter(range(7, 999))},
        metrics(lambda s, m: {"accuracy": accuracy(m), "calls": next(s.calls)}),
    ),
    "compares all pairs": task(
        loss=lambda _, m, b: nn.functional.mse_loss(m(b[0])[:, None], b[0][None, :, :3])
    ),
}


@pytest.mark.variations
@pytest.mark.parametrize("name", MISTAKES)
def test_a_mistake_gets_one_finding_which_is_an_error_if_it_is_proven(name):
    mistaken, text = MISTAKES[name]
    (finding,) = findings_of(mistaken)
    assert text in str(finding)
    assert finding.is_error == (name in PROVEN)
    assert finding.code in TASK_REFUSALS or not finding.is_error


@pytest.mark.variations
@pytest.mark.parametrize("name", DELIBERATE)
def test_what_a_task_may_do_on_purpose_is_only_a_warning(name):
    assert [each.severity for each in findings_of(DELIBERATE[name])] == ["warning"]


@pytest.mark.variations
@pytest.mark.parametrize("name", IDIOMS)
def test_a_sound_idiom_gets_no_warning(name):
    assert warnings_of(IDIOMS[name]) == []


def test_a_private_job_is_judged_without_the_optimiser_that_it_replaces():
    assert warnings_of(task(LORA, optimizer(0.0, of=lambda m: m.body)), is_private=True) == []
    assert LOST in warnings_of(task(every(4)), is_private=True)[0]


def test_a_sound_task_takes_two_steps_and_a_slow_one_no_more_than_its_time(monkeypatch):
    sound, slow = (Trainer(each, Node(id="car")) for each in (task(), task(every(32))))
    monkeypatch.setattr(steps, "monotonic", lambda: 6.5 * slow.num_steps)
    assert inspection.inspect_steps(sound) == []
    assert inspection.inspect_steps(slow)[0].text.startswith("5 of 5 steps")
    assert sound.num_steps == 2


def test_the_model_keeps_its_values():
    trainer = Trainer(task(BFLOAT, local=("head.bias",)), Node(id="car"))
    before = copy.deepcopy(dict(read_tensors(trainer.model)))
    inspection.inspect_evaluation(trainer, trainer.measure())
    inspection.inspect_steps(trainer)
    assert all((before[name] == each).all() for name, each in read_tensors(trainer.model).items())


@pytest.mark.parametrize("name", ["optimises a part", "optimises a copy", "bfloat16"])
def test_without_data_the_optimiser_of_the_default_step_is_judged(name):
    mistaken, text = MISTAKES[name]
    (finding,) = inspection.inspect_optimizer(mistaken, build_model(mistaken, None))
    assert (text in finding.text, finding.is_error) == (True, name in PROVEN)


@pytest.mark.parametrize("name", ["two optimisers", "a frozen body", "sparse", "a teacher"])
def test_without_data_a_sound_task_gets_no_warning(name):
    assert inspection.inspect_optimizer(IDIOMS[name], build_model(IDIOMS[name], None)) == []


def fine_tuned(*, is_loaded, is_frozen, is_head_loaded=False):
    model = Net(Adapted("up.weight"))
    model.body.base.requires_grad_(not is_frozen)
    model.scale = nn.Parameter(torch.ones(1, 4), requires_grad=False)
    for layer in [model.body.base] * is_loaded + [model.head] * is_head_loaded:
        nn.init.normal_(layer.weight, generator=torch.Generator().manual_seed(1))
    return model


@pytest.mark.variations
@pytest.mark.parametrize("is_loaded", [False, True])
@pytest.mark.parametrize("is_frozen", [False, True])
def test_a_new_head_that_shared_leaves_out_is_told_from_a_backbone(is_loaded, is_frozen):
    model = net(lambda: fine_tuned(is_loaded=is_loaded, is_frozen=is_frozen))
    adapters = ("body.up.*", "body.down.*", "body.gain")
    named = [f"'shared' leaves out the trainable tensors {HEAD}"] * (is_loaded or is_frozen)
    assert [w.partition(", so")[0] for w in warnings_of(task(model, shared=adapters))] == named
    assert warnings_of(task(model, shared=(*adapters, "head.*"))) == []
    assert warnings_of(task(model, shared=adapters, local=("head.*",))) == []


def test_a_loaded_head_may_be_left_out_like_its_backbone():
    model = net(lambda: fine_tuned(is_loaded=True, is_frozen=False, is_head_loaded=True))
    assert warnings_of(task(model, shared=("body.up.*", "body.down.*"))) == []


@pytest.mark.parametrize(("shape", "is_named"), [((29,), True), ((29, 1), False), ((1,), False)])
def test_a_loss_that_broadcasts_outputs_against_targets_is_named(shape, is_named):
    def loss(_self, model, batch):
        return nn.functional.mse_loss(model(batch[0]).sum(1, keepdim=True), torch.ones(shape))

    found = inspection.inspect_steps(Trainer(task(loss=loss), Node(id="car")))
    text = "shape [29, 1] with targets of shape [29]"
    assert [text in each.text and each.is_error for each in found] == [True] * is_named
