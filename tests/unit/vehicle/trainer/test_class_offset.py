"""A turn offsets a classifier's gradient, however its loss is written, and keeps its value."""

from functools import partial
from math import inf, nan

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.nn.functional import cross_entropy
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

from hetertrain import Task
from hetertrain_core.base.errors import TrainError
from hetertrain_core.learning.classes.shares import encode_shares
from hetertrain_vehicle.dry_run import task_steps
from hetertrain_vehicle.trainer.classes import offset
from tests.support.tasks.offset_classifiers import (
    COUNTS,
    HEAD,
    Net,
    X,
    Y,
    gradient,
    gradient_of,
    mixed,
    offset_of,
    start,
    turn,
)

WEIGHT = torch.tensor([1.0, 2.0, 3.0, 4.0])
BALANCING = torch.tensor([1 / 5, 1 / 2, 1.0, inf])
IGNORING = torch.tensor([0, -100, 1, 0, 2, -100, 1, 0])
SOFT = 0.7 * functional.one_hot(Y, 4) + 0.3 * functional.one_hot(Y.roll(1), 4)
MASK = torch.tensor([0.0, 0.0, 0.0, -inf])


def sent(weights=COUNTS):
    return {HEAD: encode_shares(np.asarray(weights) / np.sum(weights))}


def assert_offset(trainer, values=None, tolerance=1e-6):
    """Compare the last step's gradient with that of the usual loss under an offset."""
    found, values = gradient(trainer.model), offset_of() if values is None else values
    expected = gradient_of(trainer.model, lambda net: mixed(net(X), Y, values))
    assert_close(found, expected, atol=tolerance, rtol=0)


def changed_in_place(logits, y):
    logits *= 2
    loss = cross_entropy(logits.div_(2), y)
    loss *= 2
    logits.zero_()
    return loss.div_(2)


SPELLINGS = {
    "function": lambda logits, y: functional.cross_entropy(logits, y),  # noqa: PLW0108  # a late look-up
    "imported": cross_entropy,
    "module": nn.CrossEntropyLoss(),
    "keywords": lambda logits, y: cross_entropy(target=y, input=logits),
    "positions": lambda logits, y: cross_entropy(logits, y, None, None, -1, None, "sum") / 8,
    "unreduced": lambda logits, y: cross_entropy(logits, y, reduction="none").mean(),
    "nll": lambda logits, y: functional.nll_loss(logits.log_softmax(1), y),
    "nll module": lambda logits, y: nn.NLLLoss()(nn.LogSoftmax(-1)(logits), y),
    "nll keywords": lambda logits, y: functional.nll_loss(target=y, input=logits.log_softmax(1)),
    "bytes": lambda logits, y: cross_entropy(logits, y.to(torch.uint8)),
    "one-hot": lambda logits, y: cross_entropy(logits, functional.one_hot(y, 4).float()),
    "double": lambda logits, y: cross_entropy(logits.double(), y),
    "in place": changed_in_place,
}


@pytest.mark.parametrize("spelling", SPELLINGS)
def test_each_spelling_of_the_loss_gets_the_offset_and_keeps_its_value(spelling):
    trainer = start(lambda net, x, y: SPELLINGS[spelling](net(x), y))

    report = turn(trainer)

    assert report.classes == sent()
    assert report.loss == trainer.task.loss(trainer.model, (X, Y)).item()
    assert_offset(trainer)


@pytest.mark.parametrize("reduction", ["mean", "sum", "none"])
@pytest.mark.parametrize(
    ("target", "weight", "weights", "labels"),
    [
        (Y, WEIGHT, [5, 4, 3, 0], 8),
        (Y, BALANCING, [1, 1, 1, 0], 8),
        (IGNORING, None, [3, 2, 1, 0], 6),
        (IGNORING, WEIGHT, [3, 4, 3, 0], 6),
    ],
)
def test_labels_count_as_the_loss_weighs_them(target, weight, weights, labels, reduction):
    options = {"weight": weight, "reduction": reduction}
    trainer = start(lambda net, x, _y: cross_entropy(net(x), target, **options).sum())
    values = offset_of(np.array(weights, float), labels)

    report, found = turn(trainer), gradient(trainer.model)

    assert report.classes == sent(weights)
    expected = gradient_of(
        trainer.model, lambda net: mixed(net(X), target, values, **options).sum()
    )
    assert_close(found, expected)


@pytest.mark.parametrize("reduction", ["mean", "sum", "none"])
@pytest.mark.parametrize("weight", [None, WEIGHT], ids=["unweighted", "weighted"])
@pytest.mark.parametrize("smoothing", [0.0, 0.1])
@pytest.mark.parametrize("target", [IGNORING, SOFT], ids=["hard", "soft"])
def test_an_offset_of_zero_gives_the_gradient_of_pytorch(
    target, smoothing, weight, reduction, monkeypatch
):
    options = {"weight": weight, "reduction": reduction, "label_smoothing": smoothing}
    trainer = start(lambda net, x, _y: cross_entropy(net(x), target, **options).square().sum())
    monkeypatch.setattr(offset, "logit_offset", lambda *_: np.zeros(4))

    report, found = turn(trainer), gradient(trainer.model)

    assert set(report.classes) == {HEAD}
    assert_close(found, gradient_of(trainer.model, lambda net: trainer.task.loss(net, (X, Y))))


@pytest.mark.parametrize(("target", "smoothing"), [(Y, 0.1), (SOFT, 0.0), (SOFT, 0.1)])
def test_a_soft_target_is_tilted_like_the_logits(target, smoothing):
    trainer = start(lambda net, x, _y: cross_entropy(net(x), target, label_smoothing=smoothing))
    soft = (1 - smoothing) * (target if target.ndim > 1 else torch.eye(4)[target]) + smoothing / 4
    values = offset_of()

    turn(trainer)

    logits, tilted = trainer.model(X), (soft.log() + values).softmax(1)
    errors = 0.2 * (logits.softmax(1) - soft) + 0.8 * ((logits + values).softmax(1) - tilted)
    assert_close(trainer.model.head.bias.grad, errors.mean(0))


def test_both_losses_of_mixup_get_the_same_offset():
    others = Y.flip(0).clamp(max=1)
    trainer = start(
        lambda net, x, y: 0.7 * cross_entropy(z := net(x), y) + 0.3 * cross_entropy(z, others)
    )

    turn(trainer)

    def reference(net):
        return 0.7 * mixed(net(X), Y, offset_of()) + 0.3 * mixed(net(X), others, offset_of())

    assert_close(gradient(trainer.model), gradient_of(trainer.model, reference))


def test_a_focal_loss_weighs_the_offset_gradient_by_its_plain_losses():
    def focal(losses):
        return ((1 - (-losses).exp()) ** 2 * losses).mean()

    trainer = start(lambda net, x, y: focal(cross_entropy(net(x), y, reduction="none")))
    plain = cross_entropy(trainer.model(X), Y, reduction="none")
    (factors,) = torch.autograd.grad(focal(plain), plain)

    report = turn(trainer)

    assert report.loss == focal(plain).item()
    assert_close(
        gradient(trainer.model),
        gradient_of(
            trainer.model, lambda net: mixed(net(X), Y, offset_of(), reduction="none") @ factors
        ),
    )


@pytest.mark.parametrize(
    ("factors", "weights"),
    [(BALANCING[Y], [1, 1, 1, 0]), (1e4 * (IGNORING >= 0), [3, 2, 1, 0])],
    ids=["balanced", "masked"],
)
def test_labels_count_as_a_task_weighs_its_unreduced_loss(factors, weights):
    trainer = start(
        lambda net, x, y: cross_entropy(net(x), y, reduction="none").mul_(factors).sum()
    )

    assert turn(trainer, 2).classes == sent(weights)


def test_logits_that_are_masked_with_infinity_keep_a_finite_gradient():
    trainer = start(lambda net, x, y: cross_entropy(net(x) + MASK, y))

    turn(trainer)

    expected = partial(gradient_of, trainer.model, lambda net: mixed(net(X) + MASK, Y, offset_of()))
    assert_close(gradient(trainer.model), expected())


def test_an_infinite_loss_that_the_task_drops_stays_infinite():
    def loss(net, x, y):
        losses = cross_entropy(net(x) + MASK, torch.where(y == 2, 3, y), reduction="none")
        return losses[~losses.isinf()].mean()

    trainer = start(loss)

    assert turn(trainer).loss == loss(trainer.model, X, Y).item()


@pytest.mark.parametrize("reduction", ["mean", "sum", "none"])
def test_a_batch_whose_labels_are_all_ignored_counts_nothing(reduction):
    def loss(net, x, y):
        return cross_entropy(net(x), y * 0 - 100, reduction=reduction).nan_to_num().sum()

    report = turn(start(loss))

    assert (report.loss, report.classes, report.skipped_batches) == (0, {}, 0)


def accumulating(task, model, optimizer, batches, _step):
    for _ in range(2):
        (loss := task.loss(model, next(batches)) / 2).backward()
    optimizer.step()
    return loss


def with_closure(task, model, optimizer, batches, _step):
    def closure():
        (loss := task.loss(model, next(batches))).backward()
        return loss

    return optimizer.step(closure)


def scaled(task, model, optimizer, batches, _step):
    scaler = torch.amp.GradScaler("cpu")
    scaler.scale(loss := task.loss(model, next(batches))).backward()
    scaler.step(optimizer)
    scaler.update()
    return loss


def autocast(task, model, optimizer, batches, _step):
    with torch.autocast("cpu", torch.bfloat16):
        loss = task.loss(model, next(batches))
    loss.backward()
    optimizer.step()
    return loss


@pytest.mark.parametrize("step", [accumulating, with_closure, scaled, autocast])
def test_a_tasks_own_step_gets_the_offset(step):
    trainer = start(local_step=step)

    assert turn(trainer).classes == sent()
    assert_offset(trainer, tolerance=0.01 if step is autocast else 1e-6)


def test_a_model_in_bfloat16_gets_the_offset_and_keeps_its_loss():
    trainer = start(
        lambda net, x, y: cross_entropy(net(x.bfloat16()), y), lambda: Net().to(torch.bfloat16)
    )

    assert turn(trainer).loss == trainer.task.loss(trainer.model, (X, Y)).item()
    trainer.model.float()
    assert_offset(trainer, tolerance=0.01)


def test_a_line_search_still_lowers_the_loss():
    def step(task, model, optimizer, batches, _step):
        def closure():
            optimizer.zero_grad()
            return with_closure(task, model, Once, batches, None)

        return optimizer.step(closure)

    class Once:
        step = staticmethod(lambda closure: closure())

    search = partial(torch.optim.LBFGS, max_iter=4, line_search_fn="strong_wolfe")
    trainer = start(local_step=step, optimizer=lambda _task, model: search(model.parameters()))

    losses = turn(trainer, 3, reports_losses=True).losses

    assert losses[-1] < losses[0] / 2


@pytest.mark.slow
@pytest.mark.parametrize(
    "loss",
    [
        lambda net, x, y: cross_entropy(checkpoint(net, x, use_reentrant=False), y),
        lambda net, x, y: checkpoint(lambda: cross_entropy(net(x), y), use_reentrant=False),
        lambda net, x, y: cross_entropy(
            net.head(checkpoint(net.features, x.clone().requires_grad_(), use_reentrant=True)), y
        ),
    ],
    ids=["model", "loss", "reentrant body"],
)
def test_checkpointed_activations_get_the_offset(loss):
    trainer = start(loss)

    assert turn(trainer).classes == sent()
    assert_offset(trainer)


def test_a_penalty_on_the_gradient_can_be_differentiated():
    def penalised(loss, net):
        (slope,) = torch.autograd.grad(loss, net.body.weight, create_graph=True)
        return loss + slope.square().sum()

    trainer = start(lambda net, x, y: penalised(cross_entropy(net(x), y), net))

    turn(trainer)

    found, model = gradient(trainer.model), trainer.model
    assert_close(found, gradient_of(model, lambda n: penalised(mixed(n(X), Y, offset_of()), n)))


def test_a_jacobian_of_unreduced_losses_still_works():
    def loss(net, x, y):
        losses = cross_entropy(net(x), y, reduction="none")
        options = {"is_grads_batched": True, "retain_graph": True}
        torch.autograd.grad(losses, net.head.bias, torch.eye(8), **options)
        return losses.mean()

    report = turn(start(loss))

    assert (report.classes, report.skipped_batches) == (sent(), 0)


def test_tensors_that_do_not_support_the_offset_train_without_it():
    class Opaque(torch.Tensor):
        def tolist(self):
            raise NotImplementedError

    trainer = start(lambda net, x, y: cross_entropy(net(x), y.as_subclass(Opaque)))

    report = turn(trainer, 2)

    assert (report.steps, report.skipped_batches, report.classes) == (2, 0, {})
    assert report.offset_failure == "tensors"
    assert_offset(trainer, torch.zeros(4))


def test_the_labels_of_earlier_turns_make_the_offset_stronger():
    trainer = start()

    turn(trainer, 2)
    turn(trainer, version=6)

    assert_offset(trainer, offset_of(labels=24))


def test_the_first_versions_assume_equal_classes():
    trainer = start()

    turn(trainer, version=2, classes={})

    assert_offset(trainer, offset_of(fleet=bytes([128] * 4)))


@pytest.mark.parametrize("fleet", [{}, {HEAD: bytes([128] * 5)}, {HEAD: bytes(4)}, {HEAD: b""}])
def test_without_fitting_shares_of_the_fleet_a_turn_only_counts(fleet):
    trainer = start()

    assert turn(trainer, classes=fleet).classes == sent()
    assert_offset(trainer, torch.zeros(4))


def test_an_order_without_the_offset_neither_counts_nor_reports():
    trainer = start()

    turn(trainer)
    report = turn(trainer, offsets_classes=False)
    assert_offset(trainer, torch.zeros(4))
    turn(trainer)

    assert report.classes == {}
    assert_offset(trainer, offset_of(labels=16))


def test_an_evaluation_after_a_turn_sees_plain_logits_and_reports_no_shares():
    trainer = start()
    before = task_steps.evaluate(trainer).metrics["loss"]

    turn(trainer)
    after = task_steps.evaluate(trainer)

    assert (after.metrics["loss"], after.classes) == (before, {})
    assert set(trainer.model.state_dict()) == set(Net().state_dict())


def test_a_private_step_after_a_turn_has_no_offset_and_counts_nothing():
    trainer = start(train_batches=lambda *_: [(X, Y), (X, Y * 0 + 3)])
    turn(trainer)

    trainer.step_skipping(is_private=True)

    found, model = gradient(trainer.model), trainer.model
    assert trainer.classes.report == sent()
    assert_close(found, gradient_of(model, lambda net: cross_entropy(net(X), Y * 0 + 3)))


@pytest.mark.parametrize("step", [Task.local_step, accumulating])
@pytest.mark.parametrize(
    "bad",
    [(X * nan, Y * 0 + 3), (X, Y + 7), (X, SOFT * nan)],
    ids=["inputs", "labels", "targets"],
)
def test_a_skipped_batch_counts_no_labels(bad, step):
    trainer = start(train_batches=lambda *_: [(X, Y), (X, Y), bad, (X, Y)], local_step=step)

    report = turn(trainer, 3)

    assert (report.skipped_batches > 0, report.classes) == (True, sent())


def test_a_step_that_fails_counts_no_labels():
    trainer = start(lambda net, x, y: cross_entropy(net(x), y) * nan)

    with pytest.raises(TrainError):
        turn(trainer)

    assert trainer.classes.report == {}
