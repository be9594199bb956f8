"""``hetertrain vehicle inspect``: all that would leave this vehicle, and nothing leaves it.

What it shows is made by the vehicle's own machines (``VehicleDriver``, and with it worker, codec
and uplink) on a link that goes nowhere: the very frames that an agent would publish. The update is
the one that waits in the outbox, which is only read and may be a running agent's; or that of a dry
run: the task is trained for some steps on the node's own data, from its own initial model.
"""

import hashlib
import queue
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from dataclasses import asdict, dataclass, replace
from math import isfinite
from pathlib import Path
from typing import Any

import numpy as np
import torch

from hetertrain._data.live.sources import source_of
from hetertrain._data.live.table import (
    POSITION,
    Position,
    SignalsHeard,
    SignalTable,
    coarse_position,
)
from hetertrain._task.failures import code_of, summarise
from hetertrain_core import codec
from hetertrain_core.base.errors import FrameError, HetertrainError, TaskError
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.codec.payload import Memory
from hetertrain_core.evaluation.outliers import AGREEMENT
from hetertrain_core.evaluation.pooling import Statistic
from hetertrain_core.learning.batch_norm.layers import layers_of
from hetertrain_core.learning.batch_norm.reports import decode_report
from hetertrain_core.learning.classes.shares import decode_shares
from hetertrain_core.learning.layout import ParameterLayout, Role
from hetertrain_core.learning.moments import decode_summary, plan_summary, summary_size
from hetertrain_core.learning.policy import SYNC_PRESETS, WEIGHT_PRESETS, JobConfig
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.service import first_number, resident_mib
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.description import ModelDescription
from hetertrain_core.protocol.frames import header_of, pack, unpack, unpack_as
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import (
    Invitation,
    Mode,
    NodeState,
    Pull,
    TrainCommand,
    Trained,
    Update,
)
from hetertrain_core.protocol.model import Checkpoint, Model
from hetertrain_core.storage.outbox import Outbox, Pending, read_pending
from hetertrain_core.storage.store import FILE, Store
from hetertrain_core.transport import mqtt
from hetertrain_vehicle.commands.task_check import TaskCheck, try_on_vehicle
from hetertrain_vehicle.driver.driver import VehicleDriver
from hetertrain_vehicle.dry_run import task_steps
from hetertrain_vehicle.releases.assignment import JobChoice
from hetertrain_vehicle.rules.budgets import BudgetLedger
from hetertrain_vehicle.rules.permission import Circumstances
from hetertrain_vehicle.settings import VehicleSettings
from hetertrain_vehicle.trainer.process.trainer_process import node_of
from hetertrain_vehicle.worker.class_share import ClassShare
from hetertrain_vehicle.worker.extras import Extras
from hetertrain_vehicle.worker.worker import Worker

POLICY = "sap"
"""A dry run has no job to follow, so it keeps to the preset."""
TRIAL_SECONDS_MAX = 86_400.0
SIGNALS_SECONDS = 3.0
"""How long the source of signals may take to say where the vehicle is."""


@dataclass(frozen=True, slots=True)
class Leaving:
    """What would leave a vehicle."""

    source: str
    content: bytes
    """The update's frame, as it goes into chunks and as its aggregator puts it together again."""
    heartbeat: NodeState
    frames: tuple[Outgoing, ...]
    """All that would be published, in order; the heartbeat is the last."""
    data_directory: Path
    layout: ParameterLayout | None
    """None: the task cannot be loaded, ``reason`` says why."""
    reason: str = ""
    evaluation: Trained | None = None
    """What it would report of a version; None: the task cannot be loaded."""


class Nowhere:
    """A link that keeps what is published on it, and a trainer that is told what to do."""

    bytes_up = bytes_down = 0

    def __init__(self) -> None:
        self.frames: list[Outgoing] = []

    def publish(self, outgoing: tuple[Outgoing, ...]) -> None:
        """Keep frames."""
        self.frames.extend(outgoing)

    def resubscribe(self, subscriptions: tuple[str, ...]) -> None:
        """Hear nothing."""

    def command(self, command: TrainCommand, vector: Memory) -> None:
        """Leave it to ``_try``."""

    def interrupt(self) -> None:
        """Do nothing: an order is carried out when it is looked at."""

    def rest(self) -> None:
        """Do nothing."""

    def resume(self) -> None:
        """Do nothing."""


def inspect(
    settings: VehicleSettings, *, steps: int, is_dry_run: bool, choice: JobChoice | None = None
) -> Leaving:
    """Find out what would leave the vehicle: the update in the outbox if there is one, and no dry
    run is wanted; else what ``steps`` steps of training make. ``choice`` has the job's package.

    Raises:
        StoreError: the outbox cannot be read.
        TaskError: for a dry run, the task cannot be loaded or trained.
    """
    file = settings.job_directory / FILE
    pending = None if is_dry_run or not file.exists() else read_pending(file)
    # What the user's code prints is not ours to print.
    with redirect_stdout(sys.stderr):
        try:
            trial, reason = _try(settings, choice, steps if pending is None else 0), ""
        except HetertrainError as error:
            if pending is None:
                raise
            trial, reason = None, str(error)
        with _driver(settings) as (driver, outbox, nowhere):
            if pending is None:
                assert trial is not None, "else loading has raised"
                _encode(driver, trial)
            else:
                _offer(driver, outbox, pending)
            update = outbox.pending()
            assert update is not None, "an update was put there"
            frames = _publish_all(driver, nowhere)
    layout = ModelDescription.from_bytes(trial.ready.description).layout if trial else None
    evaluation = trial.evaluation if trial else None
    heartbeat = unpack(frames[-1].frame)
    assert isinstance(heartbeat, NodeState), "it was asked for last"
    source = f"the outbox {file}" if pending is not None else f"a dry run of {steps} steps"
    data_directory = node_of(settings).data_directory
    assert data_directory is not None, "a vehicle has one"
    return Leaving(
        source, update.content, heartbeat, frames, data_directory, layout, reason, evaluation
    )


@contextmanager
def _driver(settings: VehicleSettings) -> Iterator[tuple[VehicleDriver, Outbox, Nowhere]]:
    """Build the vehicle as its agent does, with an outbox that is thrown away."""
    tier, nowhere = TIERS[settings.tier], Nowhere()
    with tempfile.TemporaryDirectory(prefix="hetertrain-inspect-") as directory:
        outbox = Outbox(Store(Path(directory) / FILE), first_number())
        worker = Worker(
            node=settings.node,
            policy=SYNC_PRESETS[POLICY],
            tier=tier,
            examples=0,
            layout="",
            next_seq=outbox.next_seq,
            classes=ClassShare(is_allowed=settings.share_classes),
            extras=Extras(),  # The most that a job can ask for.
        )
        uplink = Uplink(settings.state(), tier, sign=settings.signer())
        driver = VehicleDriver(worker, uplink, outbox, nowhere, nowhere, silent_logger())
        ledger = BudgetLedger(settings.directory, settings.limits, silent_logger())
        driver.circumstances = Circumstances(
            budgets=ledger.shown(),
            month_bytes=ledger.month_bytes,
            rss_mib=resident_mib(),
            position=_position(settings),
        )
        # An update that is offered before the connection stands is resumed, and less is sent.
        driver.handle(mqtt.Connected(), 0.0)
        nowhere.frames.clear()
        try:
            yield driver, outbox, nowhere
        finally:
            driver.close(0.0)


def _position(settings: VehicleSettings) -> Position | None:
    """Ask the signals' source where the vehicle is, if that would leave; it may not know."""
    heard: queue.SimpleQueue[SignalsHeard] = queue.SimpleQueue()
    if not settings.share_position or (source := source_of(settings, heard.put)) is None:
        return None
    table, deadline = SignalTable(None), time.monotonic() + SIGNALS_SECONDS
    position = None
    try:
        source.want(POSITION)
        while position is None:
            try:
                said = heard.get(timeout=max(0.0, deadline - time.monotonic()))
            except queue.Empty:
                break
            table.take(said, time.monotonic(), POSITION)
            position = coarse_position(table.known(time.monotonic()))
    finally:
        source.stop()
    return position


def _offer(driver: VehicleDriver, outbox: Outbox, pending: Pending) -> None:
    outbox.put(pending.seq, pending.content)
    outbox.store.commit(0.0)
    driver.recover(0.0)


def _try(settings: VehicleSettings, choice: JobChoice | None, steps: int) -> TaskCheck:
    """Train and evaluate: here, or in the sandbox if the task needs that."""
    if settings.task is None:
        if choice is not None and choice.refused:
            raise TaskError("the vehicle declines its jobs: hetertrain vehicle doctor shows why")
        raise TaskError("there is no task to load: a training loop of your own has the model")
    if choice is not None and choice.lacks:
        raise TaskError("the job's package is not installed: hetertrain vehicle doctor shows why")
    if settings.needs_sandbox:
        seconds = settings.trainer_load_seconds + steps * settings.trainer_patience_seconds
        code = None if choice is None else choice.code
        return try_on_vehicle(settings, code, steps=steps, seconds=min(seconds, TRIAL_SECONDS_MAX))
    torch.set_num_threads(settings.trainer_threads)
    try:
        trainer = task_steps.load(settings.task, node_of(settings))
        ready, initial = trainer.ready(), task_steps.train(trainer, 0)
        trained = task_steps.train(trainer, steps, share_log=settings.share_log)
    except HetertrainError:
        raise
    except Exception as error:  # the user's code may raise anything
        raise TaskError(f"{settings.task}: {summarise(error, code_of(settings.task))}") from error
    evaluation = task_steps.evaluate(trainer, share_log=settings.share_log)
    return TaskCheck(ready, initial, trained, evaluation)


def _encode(driver: VehicleDriver, trial: TaskCheck) -> None:
    """Let the vehicle hold the initial model, and encode what was learnt as it always does.

    Its aggregator pulls, so that it does not wait for its pace; the budget is that of one period.
    """
    uplink, initial, report = driver.uplink, trial.initial, trial.trained
    if not len(initial.payload) == len(report.payload) == 4 * trial.ready.size:
        raise TaskError("the task's process returned a model of another size")
    driver.introduce(trial.ready)
    config = JobConfig(
        layout=trial.ready.layout,
        policy=SYNC_PRESETS[POLICY],
        weights=WEIGHT_PRESETS[POLICY],
        statistics={},
    )
    vector = np.frombuffer(initial.payload, np.float32).copy()
    driver.hold(Model(Checkpoint(0, vector, np.array(initial.integers, np.int64)), config), 0.0)
    # Only a job with adaptive pacing, which is the default, gets ``Update.progress``.
    uplink.invitation = Invitation(number=1, mode=Mode.CONTINUOUS, steps=report.steps)
    driver.handle(mqtt.Received(topics.inbox(uplink.state.node), pack(Pull())), 0.0)
    driver.worker.local.vector[:] = np.frombuffer(report.payload, np.float32)
    driver.trained(replace(report, payload=b""), 0.0)
    driver.store.commit(0.0)


def _publish_all(driver: VehicleDriver, nowhere: Nowhere) -> tuple[Outgoing, ...]:
    """Let the broker take each frame in its time, until there is none left but the heartbeat."""
    now, taken = 0.0, 0
    while taken < len(nowhere.frames):
        outgoing = nowhere.frames[taken]
        taken += 1
        now += driver.uplink.tier.seconds_for(len(outgoing.frame))
        if outgoing.token is not None:
            driver.handle(mqtt.Delivered(outgoing.token), now)
    driver.beat(None, now)
    return tuple(nowhere.frames)


def is_update_file(path: Path) -> bool:
    """Tell whether a file holds an update, as ``--content`` writes it."""
    try:
        unpack_as(Update, path.read_bytes())
    except FrameError:
        return False
    return True


def describe(leaving: Leaving, *, num_values: int) -> dict[str, Any]:
    """Return all of it as plain values, with the first ``num_values`` values of the update."""
    update = unpack_as(Update, leaving.content)
    decoded = codec.parse(update.payload, codec.announced_size(update.payload))
    layout = leaving.layout
    is_known = layout is not None and layout.digest == update.layout
    reason = leaving.reason or ("" if is_known else "the update is of another task's layout")
    local = [p.name for p in layout.places if p.role is Role.LOCAL] if layout is not None else None
    decoded_below = "moments", "batch_norm", "classes"
    return {
        "source": leaving.source,
        "update": {
            name: each for name, each in header_of(update).items() if name not in decoded_below
        },
        "moments": _moments(update.moments, layout if is_known else None),
        "batch_norm": _batch_norm(update.batch_norm, layout if is_known else None),
        "classes": {head: decode_shares(each).tolist() for head, each in update.classes.items()},
        "payload": {
            "values_kept": decoded.num_kept,
            "values": decoded.size,
            "bytes": len(update.payload),
            "bytes_as_float32": 4 * decoded.size,
            "norm": decoded.norm(),
        },
        "content": {
            "bytes": len(leaving.content),
            "sha256": hashlib.sha256(leaving.content).hexdigest(),
        },
        "values": _values(decoded, layout if is_known else None, num_values),
        "frames": _frames(leaving.frames),
        "heartbeat": asdict(leaving.heartbeat),
        "evaluation": None if leaving.evaluation is None else _evaluation(leaving.evaluation),
        "stays": {
            "data_directory": str(leaving.data_directory),
            "local_tensors": local,
            "unknown_because": reason,
        },
    }


def _moments(summary: bytes, layout: ParameterLayout | None) -> dict[str, Any] | None:
    """Return an update's summary of squared gradients, by tensor if the layout is known."""
    plan, tensors = plan_summary(layout.places if layout else ()), None
    if (values := decode_summary(summary, summary_size(plan))) is not None:
        tensors = {
            name: {"rows": own[: place.rows].tolist(), "columns": own[place.rows :].tolist()}
            for name, place in plan.items()
            if np.isfinite(own := values[place.start : place.end]).all()
        }
    return {"bytes": len(summary), "tensors": tensors} if summary else None


def _batch_norm(content: bytes, layout: ParameterLayout | None) -> dict[str, Any] | None:
    """Return an update's report on its batches, by layer if the layout is known."""
    layers = {
        name: {
            "means": each.mean.tolist(),
            "variances": each.variance.tolist(),
            "noise": each.noise,
        }
        for name, each in decode_report(content, layers_of(layout.places if layout else ())).items()
        if each is not None
    }
    return {"bytes": len(content), "layers": layers} if content else None


def _evaluation(report: Trained) -> dict[str, Any]:
    metrics = {n: value if isfinite(value) else None for n, value in report.metrics.items()}
    return {
        "agreement": metrics.pop(AGREEMENT, None),
        "metrics": metrics,
        "statistics": {name: _statistic(each) for name, each in report.statistics.items()},
        "examples": report.evaluated_examples,
        "failure": report.failure,
    }


def _statistic(content: bytes) -> dict[str, Any]:
    found = Statistic.from_bytes(content)
    return {
        "kind": found.kind.name.lower(),
        "bytes": len(content),
        "examples": found.count,
        "argument": found.argument,
        "sums" if found.sizes is None else "scores": found.numbers.tolist(),
    }


def _values(
    decoded: codec.Decoded, layout: ParameterLayout | None, count: int
) -> list[dict[str, Any]]:
    vector = decoded.dense()
    places = np.flatnonzero(vector)[:count]
    names = [None if layout is None else layout.name_at(int(index)) for index in places]
    return [
        {"index": int(index), "tensor": name, "value": float(value)}
        for index, name, value in zip(places, names, vector[places], strict=True)
    ]


def _frames(frames: tuple[Outgoing, ...]) -> list[dict[str, Any]]:
    """Count what is published, by topic and kind."""
    counts: Counter[tuple[str, str]] = Counter()
    sizes: Counter[tuple[str, str]] = Counter()
    for outgoing in frames:
        key = outgoing.topic, type(unpack(outgoing.frame)).__name__
        counts[key] += 1
        sizes[key] += len(outgoing.frame)
    return [
        {"topic": topic, "kind": kind, "count": counts[topic, kind], "bytes": sizes[topic, kind]}
        for topic, kind in counts
    ]
