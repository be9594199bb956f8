"""Odd models of every kind, together as one, in a fleet of real processes."""

from __future__ import annotations

from pathlib import Path

import pytest
from safetensors.torch import load_file

from hetertrain_cloud.store.history import JobHistory
from hetertrain_core.transport.brokers.broker import EmbeddedBroker
from hetertrain_lab.demo.fleet import FleetPlan, ProcessFleet
from tests.support.tasks.models import plain_model
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = pytest.mark.slow

NODES = {"vehicle-01", "vehicle-02"}


@pytest.mark.soak
@pytest.mark.broker
def test_a_fleet_trains_a_model_of_every_odd_kind_and_its_file_loads(tmp_path: Path) -> None:
    with EmbeddedBroker(tmp_path / "broker") as broker:
        plan = FleetPlan(
            job="odd",
            task="tests.support.tasks.models:OddTask",
            policy="sap",
            num_vehicles=len(NODES),
            num_edges=0,
            seed=3,
            step_seconds=0.01,
            host=broker.host,
            port=broker.port,
            directory=tmp_path,
        )
        job, fleet = plan.aggregator(), ProcessFleet(plan)

        def contributors() -> set[str]:
            versions = JobHistory(job.directory).after(0)
            return {item[0] for row in versions for item in row["contributions"]}

        fleet.start()
        try:
            wait_until(lambda: contributors() == NODES, "both nodes' work")
            cloud = fleet.processes["cloud"]
            cloud.terminate()
            cloud.join(WAIT_SECONDS)
        finally:
            fleet.stop()

    found = plain_model().load_state_dict(load_file(job.final_model), strict=False)
    assert not found.unexpected_keys
    assert {name.split(".")[-2] for name in found.missing_keys} == {"base"}, "only what is local"
