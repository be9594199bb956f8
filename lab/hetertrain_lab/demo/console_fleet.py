"""The members of the console's demo: two equal fleets, a depot, and a vehicle that awaits approval.

Each vehicle of the first job has a twin in the second, with the same data, speed, link, route and
rules. The jobs' curves therefore differ only by their policies.
"""

import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from hetertrain_core.base.errors import ControlError
from hetertrain_core.base.url_paths import url_path
from hetertrain_core.identity.control import ControlClient
from hetertrain_core.identity.enrolment import enrol
from hetertrain_core.protocol.messages import GATEWAY_ROLE
from hetertrain_core.storage.files import write_whole
from hetertrain_edge.service import GatewaySettings
from hetertrain_edge.shard.service import ShardService
from hetertrain_edge.shard.settings import ShardSettings
from hetertrain_lab.demo.fleet import FleetPlan, ProcessFleet
from hetertrain_vehicle.settings import VehicleSettings

CHARGING = "Vehicle.Powertrain.TractionBattery.Charging.IsCharging"
RIVAL = "fedavg"
"""The second job's policy."""
NORTH, SOUTH = {"region": "north"}, {"region": "south"}
"""The labels of the first and of the second job's nodes."""
NEWCOMER = "vehicle-new"
DEPOT, DEPOT_HOST = "depot-1", "127.0.0.2"
"""A depot needs an address of its own, and this one is on the loopback interface too."""


@dataclass(frozen=True, slots=True)
class DemoNodes:
    """Enrols and starts the nodes of both jobs. The ``fleet``'s plan describes one job's nodes."""

    client: ControlClient
    fleet: ProcessFleet
    fleet_key: str
    """The fingerprint by which vehicles trust the demo's releases."""
    depot_port: int | None
    """None: the demo has no depot."""

    def start(self) -> list[VehicleSettings]:
        """Start the jobs and their nodes, and return the vehicles."""
        plan = self.fleet.plan
        rival = f"{plan.job}-{RIVAL}"
        # The first job is for all vehicles, as its releases are. The second takes half of them.
        self._start_job(rival, policy=RIVAL, eligible_labels=SOUTH, priority=1)
        self._start_job(plan.job, policy=plan.policy)
        if self.depot_port is not None:
            self._start_depot(self.depot_port)
        north, south = self._start_half(plan.job, NORTH, 0), self._start_half(rival, SOUTH, 1)
        try:
            self._enrol(NEWCOMER, "vehicle", labels=NORTH, needs_approval=True)
        except ControlError as error:
            if error.problem != "approval_pending":
                raise
        return north + south

    def _start_job(self, name: str, **options: object) -> None:
        # With the default pacing, the job would reach its plateau in minutes, and then be idle.
        specification = {"task": self.fleet.plan.task, "pacing": "fixed", **options}
        self.client.post("/jobs", {"name": name, "specification": specification})
        self.client.post(url_path("jobs", name, "start"))

    def _start_depot(self, port: int) -> None:
        directory = self.fleet.plan.directory / "nodes"
        token = self.client.post("/claims", {"role": GATEWAY_ROLE, "cell_hosts": [DEPOT_HOST]})
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_whole(file := directory / "depot-token", (token["secret"].encode(),))
        settings = ShardSettings(
            node=DEPOT,
            depot=True,
            control_url=self.client.url,
            claim_file=file,
            state_directory=directory,
            advertised_host=DEPOT_HOST,
            listen_host=DEPOT_HOST,
            listen_port=port,
        )
        self.fleet.start_part(DEPOT, run_depot, settings, has_children=True)

    def _start_half(self, job: str, labels: dict[str, str], half: int) -> list[VehicleSettings]:
        """Start one job's gateways and vehicles. The second ``half`` continues their numbers."""
        plan, cells, vehicles = self.fleet.plan, {}, []
        for number, edge in enumerate(plan.edges(), 1 + half * plan.num_edges):
            cells[edge.node] = node = f"gateway-{number}"
            enrolled = self._enrol(node, GATEWAY_ROLE, labels=labels)
            self.fleet.start_gateway(GatewaySettings(**enrolled | {"job": job}))
        names = vehicle_names(plan)[half * plan.num_vehicles :]
        for index, planned in enumerate(plan.vehicles()):
            node = names[index]
            given = planned.model_dump(exclude_unset=True) | {
                "job": job,
                "cell": cells.get(planned.cell, planned.cell),
                "limit_link": True,
                "signals": f"file:{signals_file(plan, node)}",
                "share_position": True,
                "train_when": (f"{CHARGING} == true",) if index == 1 else (),
            }
            if index == 0 and self.depot_port is not None:
                del given["cell"]
                given["depot"] = f"{DEPOT}={DEPOT_HOST}:{self.depot_port}"
            vehicles.append(VehicleSettings(**given | self._enrol(node, "vehicle", labels=labels)))
            self.fleet.start_vehicle(vehicles[-1])
        return vehicles

    def _enrol(self, node: str, role: str, **claimed: object) -> dict[str, Any]:
        """Enrol a node with a token of its own, and return the settings that it was given."""
        token = self.client.post("/claims", {"role": role, **claimed})["secret"]
        enrolled = enrol(
            url=self.client.url,
            claim=f"{token}.{self.fleet_key}",
            node=node,
            directory=self.fleet.plan.directory / "nodes" / node,
            job=None,
            wait_seconds=0,
            on_waiting=lambda: None,
            role=role,
        )
        # Not `config.load`: the user's HETERTRAIN_ variables may name a real fleet.
        tables = tomllib.loads(enrolled.settings.read_text(encoding="utf-8"))
        return {**tables["common"], **tables[role]}


def vehicle_names(plan: FleetPlan) -> list[str]:
    """Name the first job's vehicles, and then their twins."""
    return [f"vehicle-{index + 1:02d}" for index in range(2 * plan.num_vehicles)]


def signals_file(plan: FleetPlan, node: str) -> Path:
    """Return the file from which a vehicle reads its signals."""
    return plan.directory / "signals" / f"{node}.json"


def run_depot(settings: ShardSettings) -> None:
    """Be the depot."""
    ShardService(settings, "info", logs_json=True).run()
