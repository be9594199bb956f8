"""The benchmark of sessions, with a real cloud and a fleet that is larger than a cohort."""

from __future__ import annotations

from pathlib import Path

import pytest

from hetertrain_bench.harness import Bench, tables
from hetertrain_bench.scale import session_reports, sessions
from tests.support.programs import need_mosquitto

REPORTS = {"reported": 10}
GOOD = {
    "shard_reports": [REPORTS],
    "connect_seconds": 1,
    "listener_core_percent": 1,
    "return_seconds": 1,
    "fleet_page_seconds": 1,
    "lost_updates": 0,
    "updates_merged_twice": 0,
    "acknowledged_before_kill": 1,
    "training_resumes": True,
    "revocation_ends_session": True,
    "foreign_job_unreadable": True,
}


@pytest.mark.parametrize(
    ("results", "num_missed"),
    [
        ({}, 0),
        ({"connect_seconds": None}, 1),
        ({"listener_core_percent": 10.1}, 1),
        ({"lost_updates": 1}, 1),
        ({"shard_reports": [REPORTS | {"reported": 9}]}, 1),
        ({"acknowledged_before_kill": 0}, 2),
        ({"foreign_job_unreadable": False}, 1),
    ],
)
def test_a_target_without_evidence_is_missed(results: dict, num_missed: int) -> None:
    targets = sessions.targets(GOOD | results, [], 10)
    assert sum(each["result"] == "missed" for each in targets) == num_missed


@pytest.mark.parametrize(("small", "ratio"), [([1.0, 2.0, 9.0], 1.5), ([1.0, None, 1.0], None)])
def test_growth_is_against_the_median_of_the_small_fleets_if_all_finished(small, ratio) -> None:
    runs = [{"seconds": each} for each in small]
    growth = sessions._growth("seconds", runs, {"seconds": 30.0}, sessions.WHOLE)
    assert growth["ratio_per_node"] == ratio


def test_a_shard_reports_all_vehicles_in_few_bytes(tmp_path):
    for row in session_reports.measure_reports(Bench(directory=tmp_path), 24):
        assert row["reported"] == 24
        assert row["bytes"] < 450


@pytest.mark.slow
@pytest.mark.broker
def test_a_fleet_joins_outlives_its_broker_and_keeps_to_its_rights(tmp_path: Path) -> None:
    need_mosquitto()
    results = sessions.measure(Bench(directory=tmp_path), sessions.QUICK, sessions.QUICK.large)

    assert results["sessions"] == sessions.QUICK.large
    assert results["acknowledged_updates"] > results["acknowledged_before_kill"] > 0
    assert (results["lost_updates"], results["updates_merged_twice"]) == (0, 0)
    assert results["revocation_ends_session"]
    assert results["foreign_job_unreadable"]
    assert results["phases"][-1]["broker_percent"] > 0, "after the kill, the new broker's share"
    assert len(tables("sessions", results)) > 1
