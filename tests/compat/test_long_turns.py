"""Long turns in real processes, through a kill and beside an agent that knows only short ones."""

import json
import os
import re
import signal
from math import sqrt

import pytest

from hetertrain.core.frames import unpack_as
from hetertrain_vehicle.saved_progress import FILE, SavedVector
from tests.support.compat.old_nodes import TODAY, processes, start_job
from tests.support.compat.releases import extract
from tests.support.paths import ROOT
from tests.support.waiting import WAIT_SECONDS, wait_until

__all__ = ["processes"]

pytestmark = [pytest.mark.broker, pytest.mark.slow]
LOOP = ROOT / "tests" / "support" / "tasks" / "counting_loop.py"


def test_a_killed_long_turn_is_merged_and_so_are_a_whole_one_and_an_older_agents(processes, broker):
    parked = [f"--parked-nodes=parked-{number}" for number in range(9)]
    history = start_job(processes, broker, TODAY, LOOP, *parked)

    def saved_steps():
        files = list((processes.directory / "state").rglob(FILE))
        return unpack_as(SavedVector, files[0].read_bytes()).steps if files else 0

    def cut_power(node):
        os.killpg(processes.started[node].pid, signal.SIGKILL)
        processes.started[node].wait(WAIT_SECONDS)

    def turn(node, release, index, version):
        """Return the model that a turn began with, and the steps of its update."""
        processes.start(node, release, LOOP, node, str(index), "0")
        wait_until(lambda: processes.log("aggregator") and history.newest() == version, node)
        model = re.findall(r"model (\[.*\])", processes.log(node))[-1]
        cut_power(node)
        (made,) = history.row(version)["contributions"]
        assert made[0] == node
        return json.loads(model), made[4]

    processes.start("killed", TODAY, LOOP, "killed", "0", "0.5")
    wait_until(lambda: saved_steps() > 8, "a draft of more steps than a short turn has")
    cut_power("killed")
    kept = saved_steps()
    assert not history.newest()

    assert turn("killed", TODAY, 0, 1)[1] == kept + 8
    model, steps = turn("older", extract("4dcaa275"), 1, 2)
    assert (model, steps) == (pytest.approx([sqrt(8 * kept) + 8, 0, 0], rel=0.05), 8)
    assert turn("whole", TODAY, 2, 3)[1] == 120
    assert turn("reader", TODAY, 0, 4)[0] == pytest.approx([model[0], 8, sqrt(8 * 120)], rel=0.1)
