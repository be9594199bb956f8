"""Long turns in real processes, through a kill and beside an agent of the last release."""

import json
import os
import re
import signal
from math import sqrt

import numpy as np
import pytest

from hetertrain_core.protocol.frames import unpack_as
from hetertrain_vehicle.driver.saved_progress import FILE, SavedVector
from tests.support.compat.old_nodes import TODAY, processes, start_job
from tests.support.paths import ROOT
from tests.support.waiting import WAIT_SECONDS, wait_until

__all__ = ["processes"]

pytestmark = [pytest.mark.broker, pytest.mark.slow]
LOOP = ROOT / "tests" / "support" / "tasks" / "counting_loop.py"


def test_a_killed_long_turn_is_merged_and_so_are_a_whole_one_and_an_older_agents(
    processes, broker, old
):
    parked = [f"--parked-nodes=parked-{number}" for number in range(9)]
    history = start_job(processes, broker, TODAY, LOOP, *parked)

    def saved_steps():
        files = list((processes.directory / "state").rglob(FILE))
        return unpack_as(SavedVector, files[0].read_bytes()).steps if files else 0

    def cut_power(node):
        os.killpg(processes.started[node].pid, signal.SIGKILL)
        processes.started[node].wait(WAIT_SECONDS)

    def turn(node, release, index):
        """Return the steps of a turn's update, and its discount for the version it began with."""
        processes.start(node, release, LOOP, node, str(index), "0")
        wait_until(lambda: history.newest() == index + 1, node)
        cut_power(node)
        ((name, _, _, examples, steps, weight),) = history.row(index + 1)["contributions"]
        assert name == node
        return steps, weight / examples

    processes.start("killed", TODAY, LOOP, "killed", "0", "0.5")
    wait_until(lambda: saved_steps() > 8, "a draft of more steps than a short turn has")
    cut_power("killed")
    kept = saved_steps()
    assert not history.newest()

    nodes = {"killed": TODAY, "older": old, "whole": TODAY}
    turns = [turn(node, nodes[node], index) for index, node in enumerate(nodes)]
    steps, weights = np.transpose(turns)
    assert steps.tolist() == [kept + 8, 120, 120]
    assert min(weights) > 0.7

    processes.start("reader", TODAY, LOOP, "reader", "3", "0.5")
    wait_until(lambda: "model 3 " in processes.log("reader"), "the model with all three turns")
    model = json.loads(re.findall(r"model 3 (\[.*\])", processes.log("reader"))[0])
    sent = [sqrt(8 * kept) + 8, sqrt(8 * 120), sqrt(8 * 120)]
    pushed = 2 - (15 / 16) ** np.array([3, 2, 1])
    assert model[:3] == pytest.approx(weights * sent * pushed, rel=0.05)
