"""Nodes that cannot take part in a private job send nothing into it, and are told why."""

from __future__ import annotations

import pytest

from tests.compat.test_old_nodes import TODAY, Processes, processes, release_of, second, start_job
from tests.integration.waiting import WAIT_SECONDS, wait_until

pytestmark = [pytest.mark.broker, pytest.mark.slow]
__all__ = ["processes", "release_of", "second"]


def test_nodes_of_9600e20_and_own_loops_are_told_that_the_job_is_private(
    second, broker, processes: Processes
) -> None:
    example, folder = second.tree / "examples" / "numpy_loop.py", processes.directory
    (folder / "job.toml").write_text("[aggregator.privacy]\nbatch_min = 2\n")
    private = ("--config", folder / "job.toml", "--own-key-holder-state", folder / "keys")
    history = start_job(processes, broker, TODAY, example, *private)
    processes.start("old-0", second, example, "--node", "old-0")
    old_gateway = ("-m", "hetertrain", "edge", "--job", "fleet", "--node", "old-stop")
    processes.start("old-stop", second, *old_gateway)
    processes.start("loop", TODAY, example, "--node", "car-1")

    def refused() -> set[tuple[str, str]]:
        return {(row["node"], row["reason"]) for row in history.refusals(100)}

    old = ("old-0", "old-stop")
    wait_until(lambda: all("job-is-private" in processes.log(n) for n in old), "their notices")
    assert processes.started["loop"].wait(WAIT_SECONDS) != 0
    assert "fleet is a private job: hetertrain.join" in (folder / "loop.log").read_text()
    wait_until(lambda: len(refused()) >= len(old), "the operator's notices")
    assert refused() == {(node, "frame_privacy") for node in old}
    assert "gateway_recovered" not in processes.log("old-stop")  # It has no model to serve.
    assert history.newest() == 0
