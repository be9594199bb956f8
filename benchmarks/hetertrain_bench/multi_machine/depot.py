"""The ranks' program in a real job, under a memory limit: ``depot [DIRECTORY PORT CALIBRATION]``.

Rank 0 prints a line of JSON for each checkpoint that it has answered. Without arguments, one rank
tries a step of the whole model, and prints whether the limit stopped it.
"""

from __future__ import annotations

import json
import os
import resource
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

from hetertrain import site
from hetertrain.site import ranks
from hetertrain.site.profile import AGENT_COPIES
from hetertrain_bench.multi_machine import JOB, LIMIT_MIB, models
from hetertrain_bench.multi_machine.padding import Calibration, Padding
from hetertrain_bench.usage import memory_mib

FACTORS = (1, 2, 4)
MICRO_BATCHES = 3
LEARNING_RATE = 1e-3
PLANNED_MIB = LIMIT_MIB - 80
"""The rest is for threads and temporary tensors."""


def long_transformer() -> models.Parts:
    """Return a model that exceeds the limit with a micro-batch of one example."""
    return models.transformer(blocks=32, width=128, words=512, tokens=1024, examples=MICRO_BATCHES)


def train(directory: Path, port: int, calibration: Calibration) -> None:
    """Be a rank of the site, until it is ended."""
    site.init(device="cpu")
    _limit_memory()
    with torch.device("meta"):
        model, layers, loss, batch = long_transformer()
    loss = Padding(calibration, FACTORS[dist.get_rank()]).apply(layers, loss)
    memory = PLANNED_MIB * 2**20
    if dist.get_rank() == 0:
        memory -= AGENT_COPIES * sum(each.nbytes for each in model.parameters())
    stage = site.pipeline(
        model, layers, loss, batch, micro_batches=MICRO_BATCHES, memory_bytes=memory
    )
    optimizer = torch.optim.Adam(stage.parameters(), LEARNING_RATE)
    facts = {"pids": ranks.all_gather(os.getpid()), "stages": str(stage.plan)}
    with site.join(
        JOB,
        stage,
        node="depot",
        broker_port=port,
        state_directory=directory / "depot",
        agent_log=directory / "agent.log",
    ) as session:
        for checkpoint in session:
            optimizer.zero_grad()
            value = stage.step(*batch)
            optimizer.step()
            session.publish(examples=len(batch[1]), steps=1)
            _say(facts | {"time": time.monotonic(), "version": checkpoint.version, "loss": value})


def try_alone() -> None:
    """Train the whole model in this process, one example at a time."""
    site.init(device="cpu")
    _limit_memory()
    model, _, loss, (inputs, targets) = long_transformer()
    optimizer = torch.optim.Adam(model.parameters(), LEARNING_RATE)
    is_exceeded = False
    try:
        for x, y in zip(torch.split(inputs, 1), torch.split(targets, 1), strict=True):
            loss(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
    except (RuntimeError, MemoryError) as error:
        if isinstance(error, RuntimeError) and "alloc" not in str(error):
            raise
        is_exceeded = True
    _say({"is_exceeded": is_exceeded})


def _limit_memory() -> None:
    """Have the kernel refuse this process more than ``LIMIT_MIB`` beyond what PyTorch takes."""
    torch.optim.Adam([torch.zeros(1, requires_grad=True)])  # It imports much of PyTorch.
    limit = round((memory_mib(os.getpid(), "VmData") + LIMIT_MIB) * 2**20)
    resource.setrlimit(resource.RLIMIT_DATA, (limit, limit))


def _say(facts: dict[str, object]) -> None:
    if dist.get_rank() == 0:
        sys.stdout.write(json.dumps(facts) + "\n")
        sys.stdout.flush()


if __name__ == "__main__":
    if sys.argv[1:]:
        train(Path(sys.argv[1]), int(sys.argv[2]), json.loads(sys.argv[3]))
    else:
        try_alone()
