"""Are the simulator and ``hetertrain try`` true, and is the simulator fast?

Here, the same fleet runs as real processes over a real broker, and in virtual time. Compared are
the time between versions and the bytes that vehicles send and receive, in a window after the start:
joining takes real processes a moment that the simulator does not model. ``trials`` has the rest.
"""

from __future__ import annotations

from contextlib import ExitStack

from hetertrain_bench.harness import Bench, Results, Target, missed
from hetertrain_bench.learning import simulator_speed as speed
from hetertrain_bench.learning.trials import causes, forecasts
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.protocol import topics
from hetertrain_core.transport.brokers.broker import EmbeddedBroker
from hetertrain_lab.demo.fleet import FleetPlan, ProcessFleet
from hetertrain_lab.demo.monitor import Monitor, await_condition
from hetertrain_lab.sim.scenario import Scenario, parse_scenario
from hetertrain_lab.sim.simulator import simulate

TASK = "hetertrain_lab.driving:DrivingTask"
NUM_VEHICLES, NUM_EDGES = 8, 2
STEP_SECONDS = 0.05
WINDOW = (10.0, 50.0)
SEED = 1
START_SECONDS_MAX = 60.0
SEEDS = (3,)
"""Of the planted causes and the forecasts."""
TARGETS = {
    "causes_ranked_first": Target(at_least=0.9),
    "forecast_500_cpu_seconds": Target(at_most=120),
}
SPEED_TARGETS = {"ratio": Target(at_most=2)}
FORECAST_TARGETS = {
    "megabytes_ratio": Target(at_least=0.7, at_most=1.3),
    "days_ratio": Target(at_least=0.5, at_most=2),
}

Totals = tuple[float, int, int, int]
"""Seconds of training, versions, bytes up and bytes down so far."""


def run(bench: Bench) -> Results:
    """Run all parts. ``failures`` lists each figure that misses its target."""
    found = compare_with_processes(bench) | speed.measure(bench.part(0.05, 0.1))
    seeds = bench.choose_seeds(SEEDS)
    found["causes"] = causes.measure(bench.part(0.1, 0.3), seeds)
    found |= forecasts.measure(bench.part(0.3, 1.0), seeds)
    firsts = [row["first"] == row["planted"] for row in found["causes"]]
    found["causes_ranked_first"] = sum(firsts) / len(firsts)
    failures = [*missed(found, TARGETS, "try")]
    for row in found["speed"]:
        failures += missed(row, SPEED_TARGETS, row["task"])
    for row in found["forecasts"]:
        failures += missed(row, FORECAST_TARGETS, f"{row['vehicles']} vehicles")
    return found | {"failures": failures}


def compare_with_processes(bench: Bench) -> Results:
    """Measure both, and the simulator's figures as shares of the real ones."""
    directory = bench.new_directory()
    with ExitStack() as ends:
        broker = ends.enter_context(EmbeddedBroker(directory / "broker"))
        plan = FleetPlan(
            job="fidelity",
            task=TASK,
            policy="sap",
            num_vehicles=NUM_VEHICLES,
            num_edges=NUM_EDGES,
            seed=SEED,
            step_seconds=STEP_SECONDS,
            host=broker.host,
            port=broker.port,
            directory=directory,
        )
        monitor = ends.enter_context(Monitor(broker.host, broker.port, plan.job))
        fleet = ProcessFleet(plan)
        ends.callback(fleet.stop)
        fleet.start()
        real = _between(*(_await_totals(monitor, seconds) for seconds in WINDOW))
    scenario = scenario_of(plan)
    simulated = _between(*(_simulate(scenario, seconds) for seconds in WINDOW))
    ratios = {name: round(simulated[name] / real[name], 3) for name in real}
    return {"processes": real, "simulator": simulated, "ratios": ratios}


def _between(first: Totals, last: Totals) -> dict[str, float]:
    seconds, versions, up, down = (late - early for early, late in zip(first, last, strict=True))
    return {"seconds_per_version": seconds / versions, "bytes_up": up, "bytes_down": down}


def scenario_of(plan: FleetPlan) -> Scenario:
    """Describe a fleet of processes to the simulator."""
    vehicles = [
        {
            "count": 1,
            "step_seconds": (v.step_seconds_min, v.step_seconds_min),
            "step_jitter": 0.02,
            "rate_bits_per_second": (float(TIERS[v.tier].rate_bits_per_second),) * 2,
            "latency_seconds": 0.001,
        }
        for v in plan.vehicles()
    ]
    rate = float(TIERS["t4"].rate_bits_per_second)
    gateways = {"count": plan.num_edges, "rate_bits_per_second": (rate, rate)}
    return parse_scenario(
        {
            "name": "fidelity",
            "policy": plan.policy,
            "vehicles": vehicles,
            "gateways": gateways | {"latency_seconds": 0.001},
            "learning": {"task": plan.task},
        }
    )


def _simulate(scenario: Scenario, seconds: float) -> Totals:
    result = simulate(scenario.model_copy(update={"seconds": seconds}), SEED, is_checked=False)
    return seconds, result.versions, result.bytes_up, result.bytes_down


def _await_totals(monitor: Monitor, seconds: float) -> Totals:
    """Wait until the fleet has trained this long; return its totals."""

    def has_trained() -> bool:
        status = monitor.statuses().get(topics.CLOUD_CELL)
        return status is not None and status.elapsed_seconds >= seconds

    await_condition(has_trained, START_SECONDS_MAX + seconds, f"{seconds:g} s of training")
    status = monitor.statuses()[topics.CLOUD_CELL]
    nodes = [node for node in monitor.nodes().values() if node.role == "vehicle"]
    up, down = sum(node.bytes_up for node in nodes), sum(node.bytes_down for node in nodes)
    return status.elapsed_seconds, status.version, up, down
