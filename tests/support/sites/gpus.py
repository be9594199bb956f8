"""Checks that three real Gloo ranks run with stand-ins for GPUs and for NCCL's groups."""

from __future__ import annotations

import copy
import os
import secrets
import time
from contextlib import contextmanager
from datetime import timedelta
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel

from hetertrain import site
from hetertrain.site import profile, ranks
from hetertrain_core.base import hardware
from hetertrain_core.base.errors import SettingsError
from tests.support.sites import planning, sessions
from tests.support.sites.engines import backward, batch, network, plan_of
from tests.support.sites.stand_in_gpu import FREE_BYTES, machine_with
from tests.support.waiting import WAIT_SECONDS

NCCL, GLOO = "cpu:gloo,gpu:nccl", "cpu:gloo,gpu:gloo"
SEPARATE, SHARED, MIXED = ("a", "b", "c"), ("a", "a", "b"), ("a", None, "b")
"""The GPU of each rank."""


@contextmanager
def site_with(gpus, *, has_nccl=True, **options):
    """Start the site again on these GPUs; yield the back end that it has asked for."""
    with machine_with(gpus[dist.get_rank()], has_nccl=has_nccl) as asked:
        dist.destroy_process_group()
        site.init(WAIT_SECONDS, **options)
        assert dist.group.WORLD.name() == "gloo"
        yield asked[0]


@contextmanager
def own_group():
    """Act like ``init_process_group("nccl", device_id=...)``, whose group refuses CPU tensors."""
    rank, timeout = dist.get_rank(), timedelta(seconds=WAIT_SECONDS + 1)
    store = dist.PrefixStore(
        ranks.broadcast(secrets.token_hex()), next(dist.rendezvous("env://"))[0]
    )
    dist.destroy_process_group()
    with (
        machine_with(SEPARATE[rank]),
        patch.object(dist.distributed_c10d, "_get_split_source") as nccl,
    ):
        dist.init_process_group("gpu:nccl", store=store, rank=rank, world_size=3, timeout=timeout)
        dist.group.WORLD.bound_device_id = torch.device("gpu:0")
        yield
        assert dist.group.WORLD.bound_device_id == torch.device("gpu:0")
        assert ranks.group()._get_backend(torch.device("cpu")).options._timeout == timeout
    # A split is collective, and would hang because the members of a Gloo group skip it.
    nccl.return_value.perform_nocolor_split.assert_not_called()


def assert_a_planned_pipeline_is_exact(kinds):
    """Train three stages with tied weights, under both schedules, and evaluate them."""
    model, layers, loss, example = planning.parts()
    single = copy.deepcopy(model)
    stage = site.pipeline(model, layers, loss, example, memory_bytes=9 * planning.LAYER_BYTES)
    for size in (8, 14):  # Seven micro-batches take the plain 1F1B schedule.
        data = torch.randn(size, planning.WIDTH), torch.arange(size)
        assert stage.step(*data) == pytest.approx(backward(single, *data))
    assert [each.device.type for each in stage.parameters()] == [kinds[dist.get_rank()]] * 2
    for own, expected in zip(model, single, strict=True):
        if not own.weight.is_meta:
            torch.testing.assert_close(own.weight.grad.cpu(), expected.weight.grad)
    torch.testing.assert_close(stage.evaluate([example])[0], single(example[0]))


def init_returns_only_when_every_rank_has_connected():
    store, key = next(dist.rendezvous("env://"))[0], ranks.broadcast(secrets.token_hex())
    connect = dist.init_process_group

    def connect_slowly(*arguments, **options):
        connect(*arguments, **options)
        time.sleep(0.5 * (dist.get_rank() == 1))
        store.add(key, 1)

    dist.destroy_process_group()
    with patch.object(dist, "init_process_group", connect_slowly):
        site.init(WAIT_SECONDS, device="cpu")
    assert store.add(key, 0) == 3


def all_ranks_choose_nccl_only_if_each_of_them_can_use_it():
    is_odd = dist.get_rank() == 1
    for gpus, options, expected in (
        (SEPARATE, {}, NCCL),
        (SEPARATE, {"has_nccl": not is_odd}, GLOO),
        (SEPARATE, {"device": "cpu" if is_odd else "gpu"}, GLOO),
        (SEPARATE, {"device": "cpu"}, "gloo"),
        (SHARED, {}, GLOO),
        (MIXED, {}, GLOO),
    ):
        with site_with(gpus, **options) as backend:
            assert backend == expected, (gpus, options)
    with patch.object(hardware, "is_jetson", lambda: is_odd), site_with(SEPARATE) as backend:
        assert backend == GLOO


def all_ranks_name_the_rank_that_cannot_use_its_device():
    is_odd = dist.get_rank() == 1
    with machine_with("a"):
        dist.destroy_process_group()
        for wrong, cause in (("gpu:1", "finds 1 usable"), ("cuda", "finds 0"), ("?", "not a dev")):
            with pytest.raises(SettingsError, match=f"rank 1 cannot use its device: .*{cause}"):
                site.init(device=wrong if is_odd else None)
        assert site.init(WAIT_SECONDS) == site.init(device="gpu") == torch.device("gpu:0")
        with pytest.raises(SettingsError, match="uses gpu:0 already"):
            site.init(device="cpu")
    with own_group(), pytest.raises(SettingsError, match="rank 1 cannot use its device"):
        site.init(device="cuda" if is_odd else None)


def a_pipeline_on_three_gpus_has_the_gradients_of_one_process():
    with patch.dict(os.environ, LOCAL_RANK="0"), site_with(SEPARATE):
        assert_a_planned_pipeline_is_exact(["gpu"] * 3)


def a_pipeline_mixes_cpus_and_gpus_without_nccl():
    with site_with(MIXED, has_nccl=False):
        assert_a_planned_pipeline_is_exact(["gpu", "cpu", "gpu"])


def ranks_on_one_gpu_share_its_memory_and_a_jetson_shares_it_with_the_agent():
    with site_with(SHARED):
        cards = planning.profile_of(planning.parts()[1][:1]).devices
        with patch.object(hardware, "is_jetson", lambda: True):
            boards = planning.profile_of(planning.parts()[1][:1]).devices
    free = [each.memory_bytes / profile.USABLE_SHARE + profile.RESERVED_BYTES for each in cards]
    assert free == pytest.approx([FREE_BYTES / 2, FREE_BYTES / 2, FREE_BYTES])
    assert cards[1].agent_bytes == 0 < boards[1].agent_bytes


def a_site_trains_a_job_in_a_group_that_refuses_cpu_tensors():
    with sessions.job_with("--policy=fedavg") as settings, own_group():
        assert_a_planned_pipeline_is_exact(["gpu"] * 3)
        model = network()
        plan = plan_of((2, 0, 3), (1, 3, 6), micro_batches=2)
        stage = site.pipeline(model, model, cross_entropy, batch(sessions.EXAMPLES), plan=plan)
        with site.join("fleet", stage, **settings) as session:
            while (checkpoint := next(session)).version == 0:
                sessions.train(stage, checkpoint.steps)
                assert len(set(ranks.all_gather(session.is_due))) == 1
                session.publish(examples=sessions.EXAMPLES, steps=checkpoint.steps)
    expected = sessions.after_steps(network(), sessions.ROUND_STEPS)
    for name, own in model.state_dict().items():
        if not own.is_meta:
            torch.testing.assert_close(own.cpu(), expected[name], **sessions.CODEC_ERROR)


def data_parallelism_follows_its_module_in_any_group():
    def assert_a_step_is_exact(group):
        module = DistributedDataParallel(network(), process_group=group)
        own = (each.chunk(3)[dist.get_rank()] for each in batch(12))
        loss = site.data_parallel(module, cross_entropy).step(*own)
        assert loss == pytest.approx(backward(network(), *batch(12)))

    with site_with(MIXED):
        assert_a_step_is_exact(None)
    with own_group():
        assert_a_step_is_exact(ranks.new_group(range(3)))


def all_ranks_refuse_shards_on_gpus_without_nccl():
    with site_with(MIXED):
        mesh = init_device_mesh(ranks.device().type, (3,))
        model = fully_shard(network().to("meta"), mesh=mesh)
    with pytest.raises(SettingsError, match=r"rank 0 .* FSDP2 needs NCCL"):
        site.data_parallel(model, cross_entropy)
    with pytest.raises(SettingsError, match="FSDP2 needs NCCL"):
        site.join("fleet", model)


CHECKS = [
    init_returns_only_when_every_rank_has_connected,
    all_ranks_choose_nccl_only_if_each_of_them_can_use_it,
    all_ranks_name_the_rank_that_cannot_use_its_device,
    a_pipeline_on_three_gpus_has_the_gradients_of_one_process,
    a_pipeline_mixes_cpus_and_gpus_without_nccl,
    ranks_on_one_gpu_share_its_memory_and_a_jetson_shares_it_with_the_agent,
    a_site_trains_a_job_in_a_group_that_refuses_cpu_tensors,
    data_parallelism_follows_its_module_in_any_group,
    all_ranks_refuse_shards_on_gpus_without_nccl,
]
