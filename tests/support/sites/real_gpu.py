"""The program of each rank of a multi-machine node on real GPUs, which ranks may share."""

import copy

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel

from hetertrain import site


def losses_of(step, parameters):
    optimizer, losses = torch.optim.SGD(parameters, 0.2), []
    for _ in range(4):
        optimizer.zero_grad()
        losses.append(step())
        optimizer.step()
    return losses


def main():
    device, rank, ranks = site.init(), dist.get_rank(), dist.get_world_size()
    assert device.type == "cuda"
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 32), nn.Tanh(), nn.Linear(32, 3))
    x, y = torch.randn(16, 6), torch.arange(16) % 3
    single = copy.deepcopy(model)

    def alone():
        (loss := cross_entropy(single(x), y)).backward()
        return loss.item()

    expected = pytest.approx(losses_of(alone, single.parameters()), rel=1e-4)
    wrappers = {"DDP": lambda each: DistributedDataParallel(each.to(device))}
    if "nccl" in dist.get_backend():  # Ranks that share a GPU use Gloo, which cannot shard there.
        wrappers["FSDP2"] = fully_shard
    for name, wrap in wrappers.items():
        replica = site.data_parallel(wrap(copy.deepcopy(model)), cross_entropy)
        step = lambda replica=replica: replica.step(x[rank::ranks], y[rank::ranks])  # noqa: E731
        assert losses_of(step, replica.parameters()) == expected, name
    bounds = [0, 3] if ranks == 1 else [0, 2, 3]
    places = tuple(site.Placement(each, *bounds[each : each + 2]) for each in range(ranks))
    stage = site.pipeline(model, model, cross_entropy, (x, y), plan=site.Plan(places, 4))
    assert losses_of(lambda: stage.step(x, y), stage.parameters()) == expected, "pipeline"
    assert {each.device for each in stage.parameters()} == {device}
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
