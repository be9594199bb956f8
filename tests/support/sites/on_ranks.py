"""The program of each rank: runs the checks in order, and notes each one that has passed."""

from __future__ import annotations

import sys
from pathlib import Path

import torch.distributed as dist

from hetertrain import site
from tests.support.processes.client_job import forked_agents
from tests.support.sites import engines, gpus, planning, sessions
from tests.support.sites.namespace import own_fork_server
from tests.support.waiting import WAIT_SECONDS

CHECKS = [*engines.CHECKS, *planning.CHECKS, *sessions.CHECKS, *gpus.CHECKS]
"""The checks with GPUs come last, because PyTorch cannot unregister their stand-in device."""

if __name__ == "__main__":
    folder, *selected = sys.argv[1:]
    with own_fork_server(), forked_agents():
        site.init(WAIT_SECONDS, device="cpu")
        rank = dist.get_rank()
        for check in CHECKS:
            if check.__name__ in selected:
                check()
                Path(folder, f"{check.__name__}-{rank}").touch()
        dist.destroy_process_group()
