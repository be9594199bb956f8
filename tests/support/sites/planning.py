"""Checks that three ranks run: profiling, and pipelines without a given plan."""

from __future__ import annotations

import copy
import io
import json
from contextlib import redirect_stdout
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy

from hetertrain import _cli, site
from hetertrain.site import ranks
from hetertrain.site.profile import profile_node
from hetertrain_core.base.errors import SettingsError, TaskError

WIDTH = 64
LAYER_BYTES = 4 * WIDTH * WIDTH


def parts():
    """Return six square layers, of which the first and the last are tied."""
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(6)))
    model[5].weight = model[0].weight
    return model, model, cross_entropy, (torch.randn(8, WIDTH), torch.arange(8))


def profile_of(layers, **options):
    example = parts()[3]
    return profile_node(layers, cross_entropy, example, ranks.device(), micro_batches=4, **options)


def profiling_counts_sizes_and_leaves_model_and_random_numbers_alone():
    model = parts()[0]
    layers = [model[0], nn.ReLU(inplace=True), nn.BatchNorm1d(WIDTH), nn.Dropout(), model[5]]
    whole = nn.Sequential(*layers)
    before, state = copy.deepcopy(whole.state_dict()), torch.get_rng_state()
    profile = profile_of(layers)
    torch.testing.assert_close(whole.state_dict(), before, rtol=0, atol=0)
    assert torch.equal(torch.get_rng_state(), state)
    assert all(each.grad is None for each in whole.parameters())
    assert (profile.weights[0].size_bytes, profile.weights[0].layers) == (LAYER_BYTES, (0, 4))
    assert [layer.output_bytes for layer in profile.layers] == [2 * 4 * WIDTH] * 4 + [0]
    assert profile.layers[0].saved_bytes == 2 * 4 * WIDTH
    assert profile.devices[0].links[2] == profile.devices[2].links[0]
    assert ranks.all_gather(profile) == [profile] * 3


def a_planned_pipeline_fits_the_memory_and_has_the_gradients_of_one_process():
    model, layers, loss, batch = parts()
    single = copy.deepcopy(model)
    stage = site.pipeline(model, layers, loss, batch, first=2, memory_bytes=9 * LAYER_BYTES)
    stage.step(*batch)
    loss(single(batch[0]), batch[1]).backward()
    assert [each.stop for each in stage.plan.stages] == [2, 4, 6]
    assert stage.plan.stages[0].rank == 2
    for own, expected in zip(model, single, strict=True):
        if not own.weight.is_meta:
            torch.testing.assert_close(own.weight.grad, expected.weight.grad)


def a_rank_that_holds_no_layer_of_a_meta_model_gets_no_stage():
    with torch.device("meta"):
        model = parts()[0]
    memory = 100 if dist.get_rank() == 1 else 13 * LAYER_BYTES
    stage = site.pipeline(model, model, cross_entropy, parts()[3], memory_bytes=memory)
    assert {each.rank for each in stage.plan.stages} == {0, 2}


def a_whole_batch_is_timed_only_where_it_fits():
    memory = (100, 5 * LAYER_BYTES, 100 * LAYER_BYTES)[dist.get_rank()]
    profile = profile_of(parts()[1], memory_bytes=memory, times_batch=True)
    assert [each.batch_seconds is not None for each in profile.devices] == [False, False, True]


def all_ranks_raise_what_one_of_them_meets_in_planning():
    is_odd = dist.get_rank() == 1
    with pytest.raises(TaskError, match=r"layer 1 \(Softmax\) .* on rank 1: IndexError"):
        profile_of([nn.ReLU(), nn.Softmax(5 if is_odd else 1)])
    with pytest.raises(SettingsError, match="different layers"):
        profile_of([nn.ReLU()] * (1 + is_odd))
    with pytest.raises(SettingsError, match="positive number, not -1"):
        profile_of([nn.ReLU()], memory_bytes=-1 if is_odd else None)
    with pytest.raises(SettingsError, match=r"layer 0 \(Linear\) fits no device"):
        site.pipeline(*parts(), memory_bytes=100)
    with pytest.raises(SettingsError, match="no plan found"):
        site.pipeline(*parts(), memory_bytes=5 * LAYER_BYTES)


def site_plan_prints_json_on_rank_zero_only():
    words = ["multi-machine", "plan", f"{__name__}:parts", "--memory-mib", "0.14", "--json"]
    with mock.patch.object(dist, "destroy_process_group"), redirect_stdout(io.StringIO()) as text:
        assert _cli.main(words) == 0
    if dist.get_rank():
        assert text.getvalue() == ""
    else:
        found = json.loads(text.getvalue())
        assert (found["fastest"], found["tied_bytes"]) == ("pipeline", LAYER_BYTES)
        assert len(found["stages"]) == 3


CHECKS = [
    profiling_counts_sizes_and_leaves_model_and_random_numbers_alone,
    a_planned_pipeline_fits_the_memory_and_has_the_gradients_of_one_process,
    a_rank_that_holds_no_layer_of_a_meta_model_gets_no_stage,
    a_whole_batch_is_timed_only_where_it_fits,
    all_ranks_raise_what_one_of_them_meets_in_planning,
    site_plan_prints_json_on_rank_zero_only,
]
