"""A demo waits for its result, and says why it has none."""

from __future__ import annotations

import multiprocessing
import signal
import time

import pytest

from hetertrain_lab.demo.fleet import Fleet
from hetertrain_lab.demo.run import DemoSettings, plan_fleet, why_no_result
from hetertrain_lab.reports.report import Run
from tests.support.waiting import WAIT_SECONDS


@pytest.mark.parametrize(
    ("has_model", "versions", "final", "cause"),
    [
        (False, 12, {}, "wrote no final model"),
        (True, 0, {"r2": 0.0}, "no update reached"),
        (True, 12, {}, "not evaluated"),
        (True, 12, {"r2": 0.9}, ""),
    ],
)
def test_a_demo_without_a_result_says_why(tmp_path, has_model, versions, final, cause):
    plan = plan_fleet(DemoSettings(directory=tmp_path), "sap")
    if has_model:
        plan.aggregator().final_model.parent.mkdir(parents=True)
        plan.aggregator().final_model.touch()
    said = why_no_result(Run(label="SAP-SGD", versions=versions, final=final), plan)
    assert cause in said
    assert bool(said) == bool(cause)


def end_slowly(is_ready):
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    is_ready.set()
    signal.sigwait([signal.SIGTERM])
    time.sleep(0.2)


def test_the_cloud_may_take_longer_to_end_than_the_nodes(tmp_path):
    fleet = Fleet(plan_fleet(DemoSettings(directory=tmp_path), "sap"))
    context = multiprocessing.get_context("fork")
    cloud = context.Process(target=end_slowly, args=(is_ready := context.Event(),), name="cloud")
    cloud.start()
    assert is_ready.wait(WAIT_SECONDS)
    fleet.processes["cloud"] = cloud
    fleet.stop(0.0, cloud_seconds=WAIT_SECONDS)
    assert cloud.exitcode == 0
