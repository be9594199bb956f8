"""Small real objects for tests: one layout of a few parameters, updates and machines of it."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from itertools import zip_longest
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hetertrain_cloud.aggregator.merge.aggregator import Aggregator
from hetertrain_cloud.store.history import add_evaluation, add_result, add_row, open_store
from hetertrain_cloud.store.records.evaluation_record import EvaluationRecord
from hetertrain_core import codec
from hetertrain_core.aggregation.gate import Gate
from hetertrain_core.base.reasons import Code, Coded, reasons_in
from hetertrain_core.evaluation.evaluation import summarise
from hetertrain_core.learning.layout import WHOLE, Range, Vector
from hetertrain_core.learning.policy import (
    SYNC_PRESETS,
    JobConfig,
    Statistics,
    SyncPolicy,
    WeightPolicy,
)
from hetertrain_core.protocol.exchanges.reports import AggregatorStatus
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import (
    NO_UPDATE,
    FleetMoments,
    NodeState,
    Trained,
    Update,
    UpdateOutcome,
    Verdict,
)
from hetertrain_core.protocol.model import Checkpoint, Model
from hetertrain_core.storage.store import FILE, Write, seal
from hetertrain_core.storage.writer import DiskJob, Done, Lane
from hetertrain_vehicle.worker.worker import Worker

LAYOUT = "test-layout"
SIZE = 8


def make_update(
    node: str,
    seq: int,
    delta: NDArray[np.float32] | float = 0.1,
    *,
    base_version: int = 0,
    examples: int = 100,
    steps: int = 10,
    sync: int | None = None,
    integers: tuple[int, ...] = (),
    covers: Range = WHOLE,
) -> Update:
    vector = np.full(SIZE, delta, np.float32) if isinstance(delta, float) else delta
    return Update(
        node=node,
        seq=seq,
        base_version=base_version,
        examples=examples,
        steps=steps,
        layout=LAYOUT,
        sync=sync,
        integers=integers,
        covers=covers,
        payload=codec.encode(vector, None).payload,
    )


def make_config(
    policy: SyncPolicy = SYNC_PRESETS["sap"], layout: str = LAYOUT, **more: Any
) -> JobConfig:
    """Return a job's configuration; ``more`` changes fields."""
    usual = {"weights": WeightPolicy(), "statistics": {0: Statistics()}}
    return JobConfig(layout=layout, policy=policy, **usual | more)


def make_model(
    version: int = 0, value: float = 0.0, sync: int | None = None, **config: Any
) -> Model:
    """Return a version whose values are all alike; ``config`` changes that."""
    return Model(make_checkpoint(version, value), make_config(**config), sync)


def make_moments(version: int, run_id: str = "") -> FleetMoments:
    """Return the fleet's second moment for ``make_model``'s versions of a run."""
    terms = make_config(run_id=run_id).terms_digest
    return FleetMoments(run_id=run_id, version=version, terms=terms, summary=b"fleet")


def make_checkpoint(version: int = 0, value: float = 0.0) -> Checkpoint:
    return Checkpoint(version, np.full(SIZE, value, np.float32), np.empty(0, np.int64))


def make_aggregator(
    policy: SyncPolicy = SYNC_PRESETS["sap"], weights: WeightPolicy | None = None
) -> Aggregator:
    gate = Gate(LAYOUT, SIZE, 0, policy.max_lag)
    return Aggregator(
        gate=gate, policy=policy, weights=weights or WeightPolicy(), checkpoint=make_checkpoint()
    )


def note_row(directory: Path, table: str, **row: object) -> None:
    """Add a row to a job's history, as its aggregator does."""
    if not (directory / FILE).exists():
        open_store(directory).close(0.0)
    with closing(sqlite3.connect(directory / FILE)) as database, database:
        add_row(database, table, row)


def note_version(directory: Path, version: int, *contributions: object, **more: object) -> None:
    """Add a version, and what went into it: node, seq, base, examples, steps and weight of each."""
    known = {"at": 1.0, "elapsed_seconds": 1.0, "run_id": "run", "digest": "digest"}
    counts = {"num_updates": len(contributions), "num_nodes": len({c[0] for c in contributions})}
    row = known | counts | {"contributions": contributions} | more
    note_row(directory, "versions", version=version, **row)


def note_metrics(directory: Path, version: int, uplink_bytes: int = 0) -> None:
    """Add what a version measured; one is made a minute, from the beginning of 1970."""
    known = {"at": 60.0 * version, "elapsed_seconds": 1.0, "metrics": {"r2": 0.5}}
    traffic = {"uplink_bytes": uplink_bytes}
    note_row(directory, "metrics", version=version, traffic=traffic, **known)


def note_results(directory, version, digest, *results, **more):
    """Add nodes' results for a version, and the evaluation that they come to."""
    known = {"version": version, "source": "nodes", "digest": digest}
    with closing(sqlite3.connect(directory / FILE)) as database, database:
        add_evaluation(database, EvaluationRecord(**known | {"summary": summarise(results)} | more))
        for result in results:
            add_result(database, replace(result, version=version))


def note_text(directory, name, text):
    """Set one of a job's notes."""
    with closing(sqlite3.connect(directory / FILE)) as database, database:
        database.execute("REPLACE INTO notes VALUES (?, ?)", (name, seal(text)))


def at_once(write: Write) -> None:
    """Do what else waits for its turn at the disk."""
    write(None)  # type: ignore[arg-type]


def file_at_once(write: Callable[[], object], _now: float) -> None:
    """Write a file that else is written beside the database."""
    write()


def make_state(node: str, **said: Any) -> NodeState:
    """Return what a vehicle at work says; ``said`` changes fields, and its texts' codes."""
    usual = {"job": "fleet", "cell": "cloud", "tier": "t2", "role": "vehicle", "is_online": True}
    if codes := reasons_in(*(said.get(name, "") for name in ("doing", "waiting_for", "failure"))):
        usual["reasons"] = codes
    return NodeState(node=node, **usual | said)


def unmet_rule(rule: str, *values: str | None) -> str:
    """Return what a vehicle says of a rule, given each condition's value; None: it is not known."""
    found = (f": it is {value or 'not known'}" for value in values)
    text = "; or ".join(map("".join, zip_longest(rule.split(" or "), found, fillvalue="")))
    return Coded.of(Code.RULE, text, rule, *(values or ("",)))


def make_status(**said: Any) -> AggregatorStatus:
    """Return what an aggregator at work says; ``said`` changes fields."""
    usual: dict[str, Any] = {
        "job": "fleet",
        "cell": "cloud",
        "version": 1,
        "elapsed_seconds": 1.0,
        "sync": 0,
        "sync_in_seconds": None,
        "is_syncing": False,
        "active": 1,
        "open_updates": 1,
        "metrics": {},
        "updates_by_lag": {},
        "refused": {},
        "waiting_code": "updates",
        "waiting_for": "2 needed, 1 present",
    }
    return AggregatorStatus(**usual | said)


def seen(node: str, active: int = 1) -> NodeState:
    """Return the heartbeat of a node; a gateway's stands for ``active`` nodes."""
    return make_state(node, active=active, awaits=NO_UPDATE)


def merged(node: str, seq: int) -> Verdict:
    """Return the verdict on what was merged."""
    return Verdict(node=node, seq=seq, outcome=UpdateOutcome.MERGED)


def refusal(node: str, reason: str, detail: str = "why", **more: Any) -> Verdict:
    """Return the verdict that an update is not merged; ``more`` sets other fields."""
    usual = {"seq": 1, "outcome": UpdateOutcome.REJECTED}
    return Verdict(node=node, reason=reason, detail=detail, **usual | more)


def report(worker: Worker, local: Vector, steps: int, seconds: float = 0.1, **more: Any) -> Trained:
    """Leave in a worker's vector what its trainer made of it, and return the report; ``more`` sets
    other fields.
    """
    worker.local.vector[:] = local
    return Trained(steps=steps, seconds=seconds, **more)


class SilentLink:
    """A connection that goes nowhere, and remembers what it was given."""

    bytes_up = bytes_down = 0

    def __init__(self) -> None:
        self.sent: list[Outgoing] = []

    def publish(self, outgoing: tuple[Outgoing, ...]) -> None:
        """Take frames."""
        self.sent.extend(outgoing)

    def resubscribe(self, subscriptions: tuple[str, ...]) -> None:
        """Take topics."""


class SlowDisk:
    """A disk that does its jobs when the test says so."""

    def __init__(self) -> None:
        self.jobs: list[DiskJob] = []

    def run(self, job: DiskJob) -> None:
        self.jobs.append(job)

    def perform(self, lane: Lane) -> Done:
        job = next(job for job in self.jobs if job.lane == lane)
        self.jobs.remove(job)
        return job.perform()

    def finish(self) -> list[Done]:
        jobs, self.jobs = self.jobs, []
        return [job.perform() for job in jobs]


def write_now(do, _now):
    """Stand for ``GatewayStores.write_file``."""
    do()
