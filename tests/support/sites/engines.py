"""Checks that three ranks run: pipelines and data parallelism against one process."""

from __future__ import annotations

import copy

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel

from hetertrain import site
from hetertrain_core.base.errors import NoDataError, SettingsError, TrainError

TOLERANCE = {"rtol": 1e-5, "atol": 1e-6}


def plan_of(*stages, micro_batches=4):
    return site.Plan(tuple(site.Placement(*each) for each in stages), micro_batches)


THREE_STAGES = plan_of((0, 0, 2), (1, 2, 4), (2, 4, 6))


def network(*, normalises=False):
    torch.manual_seed(0)
    norm = nn.BatchNorm1d if normalises else nn.Identity
    layers = nn.Linear(5, 7), norm(7), nn.ReLU(inplace=True), nn.Linear(7, 7), norm(7)
    return nn.Sequential(*layers, nn.Linear(7, 3))


def batch(size, seed=0):
    generator = torch.Generator().manual_seed(seed)
    inputs = torch.randn(size, 5, generator=generator)
    return inputs, inputs[:, :3].argmax(1)


def cut(model, plan=THREE_STAGES):
    return site.pipeline(model, model, cross_entropy, batch(16), plan=plan)


def sharded(model):
    for module in (model[0], model):
        fully_shard(module)
    return model


def whole(tensor):
    return tensor.full_tensor() if isinstance(tensor, DTensor) else tensor


def backward(model, inputs, targets, sizes=None):
    """Accumulate the gradient of the mean loss in one process."""
    total = 0.0
    for x, y in zip(*(t.split(sizes or len(targets)) for t in (inputs, targets)), strict=True):
        loss = cross_entropy(model(x), y) * len(y) / len(targets)
        loss.backward()
        total += loss.item()
    return total


def assert_same(model, single):
    """Compare the gradients and buffers that this rank holds, and see that some rank holds each."""
    expected, found = single.state_dict(keep_vars=True), []
    for name, tensor in model.state_dict(keep_vars=True).items():
        if not tensor.is_meta:
            is_parameter = isinstance(tensor, nn.Parameter)
            pair = (tensor.grad, expected[name].grad) if is_parameter else (tensor, expected[name])
            torch.testing.assert_close(whole(pair[0]), pair[1], **TOLERANCE)
            found.append(name)
    assert {name for each in site.ranks.all_gather(found) for name in each} == set(expected)


def any_plan_gives_the_loss_and_gradients_of_one_process():
    for plan in (
        THREE_STAGES,
        plan_of((2, 0, 1), (0, 1, 3), (1, 3, 6)),  # Rank 0's stage has no parameter.
        plan_of((2, 0, 3), (1, 3, 6)),
        plan_of((1, 0, 6)),
    ):
        model, single = network(), network()
        stage = cut(model, plan)
        loss = stage.step(*batch(16)) if stage.is_first else stage.step()

        assert loss == pytest.approx(backward(single, *batch(16)))
        assert_same(model, single)
        torch.optim.SGD(stage.parameters()).step()


def a_planned_pipeline_begins_on_the_pinned_rank():
    model, single = network(), network()
    stage = site.pipeline(model, model, cross_entropy, batch(16), first=2)
    stage.step(*batch(16, seed=dist.get_rank()))
    backward(single, *batch(16, seed=2))

    assert stage.is_first == (dist.get_rank() == 2)
    assert_same(model, single)


def a_rank_keeps_only_its_own_layers():
    model = network()
    cut(model)

    held = [name for name, each in model.named_parameters() if not each.is_meta]
    layer = (0, 3, 5)[dist.get_rank()]
    assert held == [f"{layer}.weight", f"{layer}.bias"]


def batches_of_any_size_weigh_their_examples_equally():
    model, single = network(), network()
    stage = cut(model)
    for size in (16, 13, 1, 5, 35, 16):
        loss = stage.step(*batch(size, size))
        assert loss == pytest.approx(backward(single, *batch(size, size)))
        assert_same(model, single)


def a_batch_with_nan_leaves_the_statistics_as_they_were():
    inputs, targets = batch(16)
    inputs[0, 0] = torch.nan
    for build in (cut, lambda m: site.data_parallel(DistributedDataParallel(m), cross_entropy)):
        model, single = network(normalises=True), network(normalises=True)
        assert torch.tensor(build(model).step(inputs, targets)).isnan()
        for own, before in zip(model.buffers(), single.buffers(), strict=True):
            assert own.is_meta or own.equal(before)


def batch_norm_sees_each_micro_batch_once_from_the_first_step_on():
    model, single = network(normalises=True), network(normalises=True)
    stage = cut(model)
    for sizes in ([4, 4, 4, 4], [4, 3, 3, 3], [3, 2]):
        stage.step(*batch(sum(sizes)))
        backward(single, *batch(sum(sizes)), sizes)
        for own, expected in zip(model.buffers(), single.buffers(), strict=True):
            if not own.is_meta:
                torch.testing.assert_close(own, expected, **TOLERANCE)
    assert_same(model, single)


class Embed(nn.Embedding):
    def forward(self, words, mask):
        return super().forward(words).transpose(1, 2), mask


class Pool(nn.Module):
    def forward(self, hidden, mask):
        return (hidden * mask[:, None]).sum(2)


class Tied(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.embed, self.pool, self.head = Embed(9, 4), Pool(), nn.Linear(4, 9)
        self.head.weight = self.embed.weight

    def forward(self, words, mask):
        return self.head(self.pool(*self.embed(words, mask)))

    def cut(self):
        plan = plan_of((2, 0, 1), (0, 1, 2), (1, 2, 3))
        return site.pipeline(self, self.children(), cross_entropy, sentences(3), plan=plan)


def sentences(length):
    words = torch.randint(9, (8, length), generator=torch.Generator().manual_seed(length))
    return (words, words > 1), words[:, 0]


def tied_weights_get_the_sum_of_their_gradients_also_over_several_steps():
    model, single = Tied(), Tied()
    stage = model.cut()
    for length in (3, 5, 3):
        inputs, targets = sentences(length)
        stage.step(inputs, targets)
        cross_entropy(single(*inputs), targets).backward()
        assert_same(model, single)


def a_stage_can_be_frozen_and_thawed():
    model, single = network(), network()
    stage = cut(model)
    for is_trained in (False, True):
        for each in (model, single):
            each[0].requires_grad_(is_trained)
        stage.step(*batch(16))
        backward(single, *batch(16))
        assert_same(model, single)


def unequal_batches_of_data_parallelism_weigh_their_examples_equally():
    for wrap in (DistributedDataParallel, sharded):
        model, single = network(), network()
        replica = site.data_parallel(wrap(model), cross_entropy)
        for sizes in ([12, 6, 3], [0, 1, 1]):
            inputs, targets = batch(sum(sizes))
            loss = replica.step(*(each.split(sizes)[dist.get_rank()] for each in (inputs, targets)))
            assert loss == pytest.approx(backward(single, inputs, targets))
            assert_same(model, single)


def batch_norm_of_data_parallelism_has_the_mean_of_all_ranks_examples():
    for wrap in (DistributedDataParallel, sharded):
        model, single = network(normalises=True), network(normalises=True)
        replica = site.data_parallel(wrap(model), cross_entropy)
        for sizes in ([12, 6, 3], [0, 2, 5]):
            inputs, targets = batch(sum(sizes))
            replica.step(*(each.split(sizes)[dist.get_rank()] for each in (inputs, targets)))
            single(inputs)
            torch.testing.assert_close(model[1].running_mean, single[1].running_mean, **TOLERANCE)


def an_evaluation_has_each_example_once_and_changes_nothing():
    single, rank = network(normalises=True).eval(), dist.get_rank()
    held_out = [batch(size, size) for size in (5, 1, 9)]
    inputs, targets = (torch.cat(each) for each in zip(*held_out, strict=True))
    for part, own in (
        (cut(network(normalises=True)), [held_out, [], []][rank]),
        *(
            (
                site.data_parallel(wrap(network(normalises=True)), cross_entropy),
                [[], held_out[:1], held_out[1:]][rank],
            )
            for wrap in (DistributedDataParallel, sharded)
        ),
    ):
        outputs, labels = part.evaluate(own)
        hits = part.evaluate(own, lambda outputs, labels: outputs.argmax(1) == labels)

        torch.testing.assert_close(outputs, single(inputs).detach(), **TOLERANCE)
        assert labels.tolist() == targets.tolist()
        assert hits.tolist() == (outputs.argmax(1) == targets).tolist()
        assert all(module.training for module in part.model.modules())
        assert not any(
            b.item() for n, b in part.model.named_buffers() if "tracked" in n and b.is_cpu
        )
        with pytest.raises(NoDataError):
            part.evaluate([])


def mistakes_are_named_on_every_rank():
    model = network()
    stranger = [*model[:5], copy.deepcopy(model[5]), model[5]]
    for layers, options, cause in (
        (model[:5], {}, "no layer holds the parameter '5.weight'"),
        (stranger, {}, "not one of the model's"),
        (model, {"plan": plan_of((0, 0, 5))}, "has 5 layers"),
        (model, {"plan": plan_of((3, 0, 6))}, "uses rank 3"),
        (model, {"plan": plan_of((dist.get_rank(), 0, 6))}, "different plans"),
        (model, {"plan": THREE_STAGES, "first": 1}, "begins on rank 0"),
        (model, {"plan": THREE_STAGES, "micro_batches": 5}, "not the plan's 4"),
        (model, {"plan": THREE_STAGES, "memory_bytes": 1e9}, "for the planner"),
    ):
        with pytest.raises(SettingsError, match=cause):
            site.pipeline(model, layers, cross_entropy, batch(16), **options)
    with pytest.raises(SettingsError, match="on its own"):
        site.join("fleet", model)
    with pytest.raises(SettingsError, match="timeout already"):
        site.init(step_timeout_seconds=5)
    for part in (cut(network()), site.data_parallel(sharded(model), cross_entropy)):
        with pytest.raises(TrainError, match="no example"):
            part.step()


CHECKS = [
    any_plan_gives_the_loss_and_gradients_of_one_process,
    a_planned_pipeline_begins_on_the_pinned_rank,
    a_rank_keeps_only_its_own_layers,
    batches_of_any_size_weigh_their_examples_equally,
    a_batch_with_nan_leaves_the_statistics_as_they_were,
    batch_norm_sees_each_micro_batch_once_from_the_first_step_on,
    tied_weights_get_the_sum_of_their_gradients_also_over_several_steps,
    a_stage_can_be_frozen_and_thawed,
    unequal_batches_of_data_parallelism_weigh_their_examples_equally,
    batch_norm_of_data_parallelism_has_the_mean_of_all_ranks_examples,
    an_evaluation_has_each_example_once_and_changes_nothing,
    mistakes_are_named_on_every_rank,
]
