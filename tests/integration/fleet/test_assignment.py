"""Vehicles that nobody touches work on the jobs that the control plane names."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.processes.production import Production
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.broker, pytest.mark.slow]

REGIONS = {"car-0": "north", "car-1": "south", "car-2": "north"}
PACE = {"pacing": "fixed", "pace_seconds": 2.0}
"""The tests tell a vehicle's job by its training, so none may rest on a plateau."""


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Production]:
    """Three vehicles without a job: one is in a cell whose gateway works on none of them, and the
    owner of the last one does not take every job.
    """
    made = Production(tmp_path_factory.mktemp("assignment"))
    try:
        made.start()
        made.environment["HETERTRAIN_VEHICLE_STEP_SECONDS_MIN"] = "0.25"
        for index, (node, region) in enumerate(REGIONS.items()):
            settings = str(made.enrol(node, "vehicle", "--label", f"region={region}"))
            labels = ("--labels", f"index={index}", "--labels", f"of={len(REGIONS)}")
            more = ("--accept-jobs", "every*") if node == "car-2" else ()
            if node == "car-1":
                more = ("--cell", "edge-9", "--cell-patience-seconds", "2")
            made.spawn(node, "vehicle", "--config", settings, *labels, *more)
        yield made
    finally:
        codes = made.stop()
    assert set(codes.values()) <= {0}, {name: made.logs(name)[-2000:] for name in codes}


def jobs_of(fleet: Production) -> dict[str, tuple[str, str]]:
    """Return on which job each vehicle works, and what it does there."""
    live = {node["name"]: node["live"] for node in fleet.json("node", "list")}
    return {name: (each["job"], each["doing"]) for name, each in live.items() if each}


def work_on(fleet: Production, *jobs: str) -> bool:
    """Tell whether the vehicles train for these jobs, in their order."""
    wanted = dict(zip(REGIONS, jobs, strict=True))
    found = jobs_of(fleet).items()
    return {name: job for name, (job, doing) in found if doing == "training"} == wanted


def test_a_job_with_priority_takes_those_that_its_labels_name_and_gives_them_back(
    fleet: Production,
) -> None:
    wait_until(lambda: set(jobs_of(fleet).values()) == {("none", "no_job")}, "idle vehicles")
    fleet.create_job("everyday", **PACE)
    wait_until(lambda: work_on(fleet, "everyday", "everyday", "everyday"), "all at work")

    fleet.create_job("urgent", priority=5, eligible_labels={"region": "north"}, **PACE)
    wait_until(lambda: work_on(fleet, "urgent", "everyday", "everyday"), "one that changes")
    refused = fleet.json("node", "show", "car-2")["live"]["refused_jobs"]
    assert refused == {"urgent": "its owner accepts only every*"}
    wait_until(lambda: fleet.version("urgent") > 0, "a version of the urgent job")

    fleet.run("job", "stop", "urgent")
    wait_until(lambda: work_on(fleet, "everyday", "everyday", "everyday"), "the one that returns")
    counted = [
        item[:2] for row in fleet.history("everyday").after(0) for item in row["contributions"]
    ]
    assert len(counted) == len({tuple(each) for each in counted})


def test_a_job_that_needs_more_than_a_vehicle_has_is_refused_with_the_reason(
    fleet: Production,
) -> None:
    fleet.create_job("heavy", priority=9, needs=["memory_mib >= 1e9"])

    def refused() -> dict[str, str]:
        return fleet.json("node", "show", "car-1")["live"]["refused_jobs"]

    wait_until(refused, "a refusal")
    assert "memory_mib >= 1e9" in refused()["heavy"]
    fleet.run("job", "stop", "heavy")


def test_jobs_of_equal_priority_train_side_by_side(fleet: Production) -> None:
    fleet.create_job("every-left", priority=20, **PACE)
    fleet.create_job("right", priority=20, **PACE)

    def trained() -> dict[str, str]:
        return {name: job for name, (job, doing) in jobs_of(fleet).items() if doing == "training"}

    def is_split() -> bool:
        found = trained()
        return len(found) == len(REGIONS) and set(found.values()) == {"every-left", "right"}

    wait_until(is_split, "vehicles on both jobs")
    wait_until(lambda: fleet.version("right") and fleet.version("every-left"), "versions of both")
    assert trained()["car-2"] == "every-left", "its owner does not accept the other job"
    split = fleet.json("job", "status", "right")["split"]
    parts = {each["job"]: each["vehicles"] for each in split}
    assert sorted((parts["every-left"], parts["right"])) == [1, 2]


def test_a_vehicle_with_a_fixed_job_and_no_task_trains_that_jobs_task(fleet: Production) -> None:
    fleet.create_job("minor", priority=0, **PACE)
    settings, labels = str(fleet.enrol("car-3")), ("--labels", "index=0", "--labels", "of=3")
    fleet.spawn("car-3", "vehicle", "--config", settings, "--job", "minor", *labels)

    wait_until(
        lambda: fleet.processes["car-3"].poll() is not None or "car-3" in jobs_of(fleet),
        "its start",
    )
    assert fleet.processes["car-3"].poll() is None, fleet.logs("car-3")
    wait_until(lambda: jobs_of(fleet)["car-3"] == ("minor", "training"), "its training")
