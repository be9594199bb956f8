"""Does one machine carry 10,000 connected vehicles? A real cloud with its managed Mosquitto and
default settings, and vehicles that each enrol, and hold a TLS session of their own.

The fleet connects at once and takes a small model. It idles: the invited vehicles follow, the
others stand by, and nobody sends an update. Then it trains, and the broker is killed meanwhile. A
fleet of a tenth the size shows how time and memory grow. The vehicles share the processors with the
cloud, so each time is that of both. ``session_reports`` puts as many vehicles behind a shard.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from statistics import median

from hetertrain_bench.harness import Bench, Results, Target
from hetertrain_bench.scale.session_cloud import JOB, Cloud, managed_cloud
from hetertrain_bench.scale.session_fleet import Fleets, fleets
from hetertrain_bench.scale.session_reports import measure_reports
from hetertrain_bench.scale.session_rights import try_rights
from hetertrain_core.aggregation.pacing.turns import QUIET_SECONDS
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.transport.brokers.mosquitto import raise_open_files_limit

CONNECT_SECONDS_MAX, CORE_PERCENT_MAX, PAGE_SECONDS_MAX = 300.0, 10.0, 1.0
GROWTH_MAX = 1.25
"""Of a cost per node, from the small fleet to the large one: linear, with a quarter for noise."""
GROWING = ("enrol_seconds", "connect_seconds", "job_seconds", "cloud_mib", "broker_mib")
LISTENERS = ("aggregator", "control_plane", "broker")
PHASE_SECONDS_MAX, LOOK_SECONDS, SETTLE_SECONDS_MAX = 900.0, 0.5, 60.0
SPARE_FILES = 256


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How much is measured."""

    small: int
    large: int
    idle_seconds: float
    work_seconds: float
    small_runs: int = 1
    """One before the large fleet, the others after it. Their median counts: a single run takes
    seconds, so a change in the machine's speed would look like growth."""


WHOLE = Plan(small=1000, large=10_000, idle_seconds=QUIET_SECONDS, work_seconds=20.0, small_runs=3)
"""It idles for a whole period of a resting vehicle's heartbeats, which may come in a wave."""
QUICK = Plan(small=20, large=100, idle_seconds=4.0, work_seconds=3.0)


def run(bench: Bench) -> Results:
    """Measure both fleets, and compare with the targets.

    Raises:
        SettingsError: a process may not open enough files.
        HetertrainError: a part did not start, or ended.
    """
    plan = bench.choose(WHOLE, QUICK)
    if (limit := raise_open_files_limit()) < plan.large + SPARE_FILES:
        raise SettingsError(
            f"the broker needs {plan.large + SPARE_FILES} open files, and the hard limit is "
            f"{limit}: raise it (ulimit -Hn)"
        )
    small = [measure(bench, plan, plan.small, bench.part(0, 0.05).on_progress)]
    large = measure(bench, plan, plan.large, bench.part(0.05, 0.8).on_progress)
    large["shard_reports"] = measure_reports(bench.part(0.8, 0.9), plan.large)
    while len(small) < plan.small_runs:
        small.append(measure(bench, plan, plan.small))
        bench.on_progress(0.9 + 0.1 * len(small) / plan.small_runs)
    growth = [_growth(key, small, large, plan) for key in GROWING]
    return large | {"growth": growth, "targets": targets(large, growth, plan.large)}


def measure(
    bench: Bench, plan: Plan, num_nodes: int, on_progress: Callable[[float], None] = lambda _: None
) -> Results:
    """Measure one fleet; if it is not the plan's large one, only until it has joined."""
    with managed_cloud(bench.new_directory()) as cloud, fleets(cloud.site, num_nodes) as fleet:
        run = _Run(cloud, fleet, num_nodes, on_progress)
        results = run.join()
        if num_nodes == plan.large:
            results |= run.idle(plan.idle_seconds) | run.train(plan.work_seconds)
            results |= try_rights(cloud) | {"phases": run.phases}
    on_progress(1.0)
    return results


class _Run:
    """One fleet's phases."""

    def __init__(
        self, cloud: Cloud, fleet: Fleets, num_nodes: int, on_progress: Callable[[float], None]
    ) -> None:
        self._cloud, self._fleet, self._num_nodes = cloud, fleet, num_nodes
        self._on_progress = on_progress
        self.phases: list[Results] = []
        self._began_at, self._busy = 0.0, Counter[str]()

    def join(self) -> Results:
        """Enrol, connect, and tell all of a new job."""
        cloud, fleet = self._cloud, self._fleet
        cloud.create_job(JOB)
        cloud.start_job(JOB)
        claim = cloud.claim(self._num_nodes)
        self._begin()
        fleet.call("enrol", claim)
        enrol_seconds = self._until_all("enrolled", "enrolment", 0.0, 0.2)
        fleet.call("prepare")
        self._begin()
        fleet.call("connect")
        connect_seconds = self._until_all("holding", "cold start", 0.25, 0.45)
        sessions = fleet.count()["holding"]
        self._begin()
        cloud.create_job("next")
        job_seconds = self._until_all("told", "a new job", 0.45, 0.5)
        memory = cloud.memory_mib()
        return {
            "sessions": sessions,
            "enrol_seconds": enrol_seconds,
            "connect_seconds": connect_seconds,
            "job_seconds": job_seconds,
            "broker_mib": round(memory.pop("broker"), 1),
            "cloud_mib": round(sum(memory.values()), 1),
        }

    def idle(self, seconds: float) -> Results:
        """Measure the listeners while nobody sends an update, and then the fleet's pages."""
        self._begin()
        self._pass(seconds, 0.5, 0.75)
        shares = self._end("idle")
        pages = self._cloud.page_seconds()
        return {
            "listener_core_percent": max(shares[part] for part in LISTENERS),
            **{f"{part}_core_percent": shares[part] for part in LISTENERS},
            "fleet_page_seconds": round(max(pages.values()), 3),
            "pages": [{"page": path, "seconds": round(each, 3)} for path, each in pages.items()],
        }

    def train(self, seconds: float) -> Results:
        """Send updates, kill the broker, and compare acknowledgements with the job's history."""
        fleet = self._fleet
        self._begin()
        fleet.call("work", True)
        self._pass(seconds, 0.75, 0.78)
        self._await(lambda: fleet.count()["acknowledged"] > 0)
        self._end("training")
        self._cloud.kill_broker()
        before = fleet.count()["acknowledged"]
        self._begin()
        self._busy["broker"] = 0  # Its successor's clock starts at zero.
        return_seconds = self._until_all("back", "broker killed", 0.78, 0.95)
        back = fleet.count()["acknowledged"]
        has_resumed = self._await(lambda: fleet.count()["acknowledged"] > back)
        fleet.call("work", False)
        self._await(lambda: not fleet.count()["sending"])
        acknowledged = {key for keys in fleet.call("acknowledgements") for key in keys}
        merged, version = self._cloud.merged()

        def is_all_merged() -> bool:  # The last ones wait for their cut.
            nonlocal version
            more, version = self._cloud.merged(version)
            merged.update(more)
            return acknowledged <= merged.keys()

        self._await(is_all_merged)
        return {
            "acknowledged_updates": len(acknowledged),
            "acknowledged_before_kill": before,
            "lost_updates": len(acknowledged - merged.keys()),
            "updates_merged_twice": sum(num > 1 for num in merged.values()),
            "refused_updates": fleet.count()["refused"],
            "return_seconds": return_seconds,
            "training_resumes": has_resumed,
        }

    def _begin(self) -> None:
        self._busy, self._began_at = self._cloud.cpu_seconds(), time.monotonic()

    def _end(self, phase: str) -> dict[str, float]:
        """Note a phase; return the share of a core that each part took, in per cent."""
        seconds, busy = time.monotonic() - self._began_at, self._cloud.cpu_seconds()
        shares = {
            part: round(100 * (busy[part] - self._busy[part]) / seconds, 1) for part in LISTENERS
        }
        percents = {f"{part}_percent": share for part, share in shares.items()}
        self.phases.append({"phase": phase, "seconds": round(seconds, 1)} | percents)
        return shares

    def _until_all(self, count: str, phase: str, first: float, last: float) -> float | None:
        """Return how long it took until a count was that of all nodes; None: too long."""
        while (num := self._fleet.count()[count]) < self._num_nodes:
            self._on_progress(first + (last - first) * num / self._num_nodes)
            if time.monotonic() > self._began_at + PHASE_SECONDS_MAX:
                self._end(f"{phase}, unfinished")
                return None
            time.sleep(LOOK_SECONDS)
        seconds = round(time.monotonic() - self._began_at, 2)
        self._end(phase)
        return seconds

    def _pass(self, seconds: float, first: float, last: float) -> None:
        while (passed := time.monotonic() - self._began_at) < seconds:
            self._on_progress(first + (last - first) * passed / seconds)
            time.sleep(LOOK_SECONDS)

    def _await(self, condition: Callable[[], bool]) -> bool:
        deadline = time.monotonic() + SETTLE_SECONDS_MAX
        while not (is_so := condition()) and time.monotonic() < deadline:
            time.sleep(LOOK_SECONDS)
        return is_so


def _growth(key: str, runs: list[Results], large: Results, plan: Plan) -> Results:
    values = [each[key] for each in runs]
    small, ratio = None if None in values else median(values), None
    if small and large[key] is not None:
        ratio = round(large[key] / plan.large / (small / plan.small), 2)
    sizes = {f"{plan.small}_nodes": small, f"{plan.large}_nodes": large[key]}
    spread = {"small_runs": ", ".join(map(str, values))}
    return {"figure": key.replace("_", " "), **sizes, "ratio_per_node": ratio, **spread}


def targets(results: Results, growth: list[Results], num_nodes: int) -> list[Results]:
    """Say of each target whether it is met; one that could not be measured is missed."""

    def at_most(what: str, measured: float | None, limit: float, *, counts: bool = True) -> Results:
        is_met = counts and Target(at_most=limit).is_met(measured)
        return row(f"{what} ≤ {limit:g}", measured, is_met)

    def row(target: str, measured: object, is_met: bool) -> Results:
        return {"target": target, "measured": measured, "result": "met" if is_met else "missed"}

    has_killed = bool(results["acknowledged_before_kill"] and results["training_resumes"])
    reports = results["shard_reports"]
    unreported = max(num_nodes - each["reported"] for each in reports)
    return [
        at_most(
            f"seconds until {num_nodes:,} are connected and hold the model",
            results["connect_seconds"],
            CONNECT_SECONDS_MAX,
        ),
        at_most(
            "% of a core for an idle listener", results["listener_core_percent"], CORE_PERCENT_MAX
        ),
        at_most("acknowledged updates lost", results["lost_updates"], 0, counts=has_killed),
        at_most("updates merged twice", results["updates_merged_twice"], 0, counts=has_killed),
        at_most("seconds until all are back", results["return_seconds"], CONNECT_SECONDS_MAX),
        at_most("seconds for the fleet page", results["fleet_page_seconds"], PAGE_SECONDS_MAX),
        at_most("vehicles that a shard does not report", unreported, 0),
        *(
            at_most(f"growth per node of {each['figure']}", each["ratio_per_node"], GROWTH_MAX)
            for each in growth
        ),
        *(
            row(target, "yes" if results[key] else "no", results[key])
            for target, key in (
                ("a revocation ends a live session", "revocation_ends_session"),
                ("a vehicle cannot read another job", "foreign_job_unreadable"),
            )
        ),
    ]
