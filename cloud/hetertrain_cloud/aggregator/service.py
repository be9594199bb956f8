"""The cloud's aggregator of one job as a process: drives the job with the broker's connection, and
evaluates its versions.

One thread takes events from one mailbox.
"""

import secrets
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar, Self

from pydantic import Field

from hetertrain_cloud.aggregator.assembly import Assembly
from hetertrain_cloud.aggregator.driver import JobDriver
from hetertrain_cloud.aggregator.fence import Fence
from hetertrain_cloud.aggregator.initial_model import InitialModel, from_file, from_task
from hetertrain_cloud.aggregator.job_folder import prepare_job
from hetertrain_cloud.aggregator.run_id import run_id_at
from hetertrain_cloud.evaluation.evaluator import Evaluated
from hetertrain_cloud.evaluation.job import EvaluationSetup, JobEvaluation
from hetertrain_cloud.schemas.options.job_options import JobOptions, TaskReference
from hetertrain_cloud.schemas.options.privacy_options import DEFAULTS
from hetertrain_cloud.store.checkpoints import FINAL_DUE_FILE, CheckpointStore
from hetertrain_cloud.store.supervisor_files import EXCLUSIONS_FILE
from hetertrain_core.base.errors import SettingsError, StoreError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.link.service import BrokerSettings, Mailbox, Stop
from hetertrain_core.link.upstream import Link
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.storage.database import own_directory, store_errors
from hetertrain_core.storage.files import takes_writes
from hetertrain_core.storage.modes import close_folder
from hetertrain_core.storage.records import FileFollower
from hetertrain_core.storage.spill import Spill
from hetertrain_core.storage.writer import Done, WriterThreads
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.single_instance import SingleInstance

if TYPE_CHECKING:
    from hetertrain_cloud.aggregator.private.driver import PrivateJobDriver

STATUS_SECONDS = 0.5
STORE_RETRY_SECONDS = 2.0
CLAIM_STATUSES = 3
"""A new aggregator listens for as long as another one would take to publish this many statuses."""


class AggregatorSettings(JobOptions, BrokerSettings):
    """Settings of a job's aggregator."""

    section: ClassVar[str] = "aggregator"
    is_prompt: ClassVar[bool] = True

    task: TaskReference | None = Field(
        None,
        description="the task to train, as module:Class; unset: nodes run their own training loops",
    )
    initial_model: Path | None = Field(
        None,
        description="safetensors file with the initial weights; with a task, a warm start",
    )

    package: str | None = Field(
        None, description="SHA-256 of the task's package, recorded in the job's history"
    )

    code_number: int = Field(
        0,
        ge=0,
        description="how often the job's code has changed; when this number or the package "
        "changes, the job's model becomes a new version in a new run",
    )

    parked_nodes: tuple[str, ...] = Field(
        (),
        description="vehicles that count as part of the fleet for a week before they first connect",
    )

    key_holders_file: Path | None = Field(
        None, description="TOML file with the addresses of the key holders that privacy may name"
    )
    own_key_holder_state: Path | None = Field(
        None,
        description="state directory of the cloud's own key holder, unless key_holders_file lists "
        "that; a backup must never restore it",
    )
    plan_instance: str = Field(
        "",
        max_length=128,
        description="distinguishes a private job from earlier jobs with the same name; unset: its "
        "folder identifies it",
    )

    @property
    def directory(self) -> Path:
        """The folder of this job's state."""
        return self.state_directory / self.job

    @property
    def final_model(self) -> Path:
        """Where the best model stands after a stop, or the newest if none was measured."""
        return self.directory / "final.safetensors"

    def with_privacy_defaults(self, layout: ParameterLayout) -> Self:
        """Complete a standalone job's ``privacy``, with the defaults that its folder began with.

        Raises:
            StoreError: the folder has checkpoints, but no intact one of this ``layout``.
        """
        if self.privacy is None:
            return self
        edition = None
        if "defaults" not in self.privacy.model_fields_set:  # A control plane gives every key.
            stored = CheckpointStore(self.directory / "checkpoints", layout).load()
            edition = stored.snapshot.get("privacy", {}).get("defaults") if stored else DEFAULTS
        return self.model_copy(update={"privacy": self.privacy.with_defaults(edition)})

    def first_model(self, on_result: Callable[[Evaluated], None]) -> InitialModel:
        """Return what the job begins with.

        Raises:
            HetertrainError: neither task nor model is given, or it cannot be loaded.
        """
        match self.task, self.initial_model:
            case str(task), warm_start:
                is_private = self.privacy is not None
                first = from_task(
                    task, self.seed, on_result, self.parameters, warm_start, is_private=is_private
                )
                if warm_start is not None and not (self.code_number or self.generation):
                    try:
                        CheckpointStore(self.directory / "checkpoints", first.layout).load()
                    except StoreError:  # An earlier release began it in the file's own order.
                        return from_file(warm_start)
                return first
            case None, Path() as path:
                if name := self.lacks_metrics():
                    raise SettingsError(f"{name} needs metrics: set a task or evaluate_on_nodes")
                return from_file(path)
            case _:
                raise SettingsError(
                    "aggregator needs either task or initial_model: give --task module:Class, or "
                    "--initial-model FILE if nodes run their own training loops"
                )


Input = mqtt.Event | Evaluated | Done


class AggregatorService:
    """One job's aggregator at work."""

    def __init__(
        self,
        settings: AggregatorSettings,
        fence: Callable[[Path], Fence] | None = None,
        frozen: Collection[str] | None = None,
        opens_at: float = 0.0,
    ) -> None:
        """``fence`` takes the lease for the job's folder, where other machines may run the job.
        ``frozen`` names the tensors that get no noise; None: the task or the initial model does.
        A private job invites no vehicle before ``opens_at``, in seconds since 1970.
        """
        self._opens_at = opens_at
        topics.check_name("job", settings.job)
        self._owner = own_directory(settings.directory)
        close_folder(settings.directory)
        self._settings = settings
        self._mailbox: Mailbox[Input] = Mailbox()
        self._log = get_logger(job=settings.job)
        self._spill = Spill(settings.directory)
        first_model = settings.first_model(self._mailbox.put)
        first_model = replace(first_model, initial=self._spilled(first_model.initial))
        self._layout, self._evaluator = first_model.layout, first_model.evaluation
        self._start = first_model.start
        if frozen is not None:
            self._layout = replace(self._layout, frozen=frozenset(frozen))
        prepare_job(settings.directory, self._layout)
        self._settings = settings = settings.with_privacy_defaults(self._layout)
        if self._evaluator is not None and settings.evaluate_on_nodes:
            has_data = self._evaluator.evaluate(first_model.initial).result.metrics
            self._evaluator = self._evaluator if has_data else None
        in_cloud = None if self._evaluator is None else self._evaluator.offer
        self._setup = EvaluationSetup(
            settings.with_headline(*first_model.headline),
            first_model.frozen,
            in_cloud,
            against=None if self._evaluator is None else self._evaluator.compare_with,
            torch_version=first_model.torch_version,
            names=first_model.names,
        )
        self._fence = None if fence is None else fence(settings.directory)
        self._connection = self._connect()
        self._link: Link = self._connection
        if self._fence is not None:
            self._link = self._fence.guard(self._connection)
        self._caller = WriterThreads(self._mailbox.put)
        """Calls a private job's key holder."""
        self._driver = self._build_driver(first_model.initial)
        self._status_at = 0.0
        self.outcome = ""
        """Why the job is complete; empty: it is not."""

    def _spilled(self, initial: Checkpoint) -> Checkpoint:
        """Move the model that a driver begins with out of memory: the driver keeps it for good."""
        return replace(initial, vector=self._spill.put(initial.vector))

    def _connect(self) -> mqtt.Connection:
        job, claim = self._settings.job, None
        if self._fence is None:
            endpoint = self._settings.endpoint(f"{job}-aggregator")
            claim = SingleInstance(
                endpoint=endpoint,
                topic=topics.status(job, topics.CLOUD_CELL),
                seconds=CLAIM_STATUSES * STATUS_SECONDS,
                is_repeated=True,
            )
        else:  # The lease decides: an earlier holder must neither keep us out nor end our session.
            endpoint = self._settings.endpoint(f"{job}-aggregator-{self._fence.epoch}")
        subscriptions = Downlink(job, topics.CLOUD_CELL).subscriptions
        return mqtt.Connection(endpoint, subscriptions, self._mailbox.put, claim=claim)

    def _build_driver(self, initial: Checkpoint) -> JobDriver | PrivateJobDriver:
        settings, privacy = self._settings, self._settings.privacy
        marked_code = settings.package if settings.code_number and privacy is None else None
        assembly = Assembly(
            job=settings.job,
            setup=self._setup,
            layout=self._layout,
            initial=self._spilled(initial),
            start=self._start,
            run_id=run_id_at(time.time(), secrets.randbits(16), marked_code),
            directory=settings.directory,
            link=self._link,
            wall_seconds=time.time,
            log=self._log,
            parked=settings.parked_nodes,
            package=settings.package,
            code_number=settings.code_number,
            sign=settings.signer(),
            check=settings.verifier(),
            spill=self._spill,
        )
        if privacy is None:
            return assembly.plain_driver(JobDriver, time.monotonic())
        # A plain job's aggregator does not load the key holder's client.
        from hetertrain_cloud.aggregator.private.driver import PrivateJobDriver
        from hetertrain_cloud.key_holder.key_holders import KeyHolders

        key_holders = KeyHolders(settings.key_holders_file, settings.own_key_holder_state)
        return PrivateJobDriver(
            key_holder=key_holders.reach(privacy.key_holder),
            caller=self._caller,
            instance=settings.plan_instance,
            opens_at=self._opens_at,
            seed=secrets.randbits(128),
            parked=assembly.parked,
            **assembly.arguments(),
        )

    @property
    def version(self) -> int:
        """The newest version."""
        return self._driver.newest[1].version

    @property
    def _evaluation(self) -> JobEvaluation:
        assert self._driver.evaluation is not None, "the driver was given a set-up"
        return self._driver.evaluation

    def run(self) -> int:
        """Work until stopped; return the exit code."""
        self._mailbox.stop_on_signals()
        with suppress(OSError):  # The journal reports a disk that takes nothing.
            (self._settings.directory / FINAL_DUE_FILE).touch()
        if self._evaluator is not None:
            self._evaluator.start()
        self._connection.start()
        self._start_driver()
        try:
            self._serve()
        finally:
            self._end()
        return 0

    def close(self) -> None:
        """In place of ``run``: publish what recovery has made, and end without a connection."""
        if self._fence is not None:
            self._fence.attach(self._driver.store, self._newest)
        self._write_final(self._driver.store.close)
        if self._fence is not None:
            self._fence.close()

    def _write_final(self, close: Callable[[float], None]) -> None:
        """Close the journal, and write the final model even if that fails. After a failure, the
        mark stays that makes a supervisor repeat both.
        """
        try:
            close(time.monotonic())
        finally:
            self._driver.write_final(self._settings.final_model)
        with store_errors(f"write in {self._settings.directory}"):
            (self._settings.directory / FINAL_DUE_FILE).unlink(missing_ok=True)

    def _start_driver(self) -> None:
        if self._fence is not None:
            self._fence.attach(self._driver.store, self._newest)
        self._driver.cell.downlink.connected(self._connection.packet_bytes_max)
        self._driver.start(time.monotonic(), WriterThreads(self._mailbox.put))
        self._exclusions = FileFollower(EXCLUSIONS_FILE, self._settings.directory)
        self._poll_exclusions(time.monotonic())
        self._poll_released()

    def _poll_released(self) -> None:
        """Learn which versions are released, and whether a release has decayed."""
        released = self._evaluation.poll_released()
        self._driver.cell.on_degradation(released.decayed_at, time.monotonic())

    def _poll_exclusions(self, now: float) -> None:
        """Apply what the supervisor has written since; a damaged file changes nothing."""
        try:
            found = self._exclusions.poll()
        except StoreError as error:
            self._log.error("exclusions_unreadable", error=str(error))
            return
        if found is not None:
            self._driver.leave_out(found, now)

    def _newest(self) -> tuple[str, int]:
        run_id, checkpoint = self._driver.newest
        return run_id, checkpoint.version

    def _serve(self) -> None:
        """Work until stopped. Where something cannot be made durable, take the job up again from
        the disk when that is well: nothing of it was acknowledged, so the nodes keep it, train on,
        and send it again.
        """
        while True:
            try:
                while self._work():
                    pass
            except StoreError as error:
                self._log.error("store_failed", error=str(error))
                if self._await_store(str(error)):
                    return
            else:
                return

    def _await_store(self, error: str) -> bool:
        """Show what is wrong until the job is taken up again from the disk; return whether stopped
        before.
        """
        with suppress(StoreError):  # What it cannot write was not acknowledged.
            self._driver.close(time.monotonic())
        waiting: list[Evaluated] = []
        try_at = time.monotonic() + STORE_RETRY_SECONDS
        while True:
            event = self._mailbox.take(min(try_at, self._status_at))
            now = time.monotonic()
            match event:
                case Stop():
                    return True
                case mqtt.Connected() | mqtt.Disconnected():
                    self._driver.cell.take(event, now)
                case Evaluated():
                    waiting.append(event)
            if now >= self._status_at:
                self._publish_status(now, store_error=error)
            if now >= try_at:
                try_at = now + STORE_RETRY_SECONDS
                if self._recovers():
                    for event in waiting:
                        self._evaluation.take_cloud(event, time.monotonic())
                    return False

    def _recovers(self) -> bool:
        """Take the job up again from the disk, if that takes something by now."""
        if not takes_writes(self._settings.directory):
            return False
        try:
            self._driver = self._build_driver(self._driver.newest[1])
        except StoreError as error:
            self._log.error("store_failed", error=str(error))
            return False
        self._start_driver()
        return True

    def _work(self) -> bool:
        """Take one event and do what is due; return false when stopped."""
        event = self._mailbox.take(min(self._driver.wakes_at, self._status_at))
        now = time.monotonic()
        match event:
            case Stop():
                return False
            case Evaluated():
                self._evaluation.take_cloud(event, time.monotonic())
            case Done():
                self._driver.written(event, now)
            case None:
                pass
            case _:
                self._driver.take(event, now)
        if self._mailbox.is_empty or now >= self._driver.wakes_at:
            self._driver.tick(now)
        if now >= self._status_at:
            self._poll_exclusions(now)
            self._poll_released()
            self._publish_status(now)
        if self._is_complete():
            return False
        if isinstance(self._driver, JobDriver) and self._driver.must_roll_back:
            self._roll_back(self._driver)
        return True

    def _roll_back(self, before: JobDriver) -> None:
        """Take the job up again from the disk, which has the order for the rollback."""
        before.close(time.monotonic())
        self._driver = driver = self._build_driver(before.newest[1])
        assert isinstance(driver, JobDriver), "the settings are the same"
        self._start_driver()
        driver.take_over(before.cell, time.monotonic())

    def _is_complete(self) -> bool:
        """Tell whether the job is to end by itself."""
        driver = self._driver
        self.outcome = driver.check_end() if isinstance(driver, JobDriver) else driver.outcome
        if self.outcome:
            self._log.info("job_completed", reason=self.outcome)
        return bool(self.outcome)

    def _publish_status(self, now: float, store_error: str = "") -> None:
        self._status_at = now + STATUS_SECONDS
        if self._fence is not None:
            store_error = self._fence.look() or store_error
        if not self._driver.cell.is_connected:
            return  # It would be an old one when it goes out.
        topic = topics.status(self._settings.job, topics.CLOUD_CELL)
        status = self._driver.status(now, self._evaluation.standing.metrics)
        if store_error:
            status = replace(status, waiting_code="store", waiting_for=store_error[:500])
        self._connection.publish((Outgoing(topic, pack(status)),))

    def _end(self) -> None:
        self._mailbox.close()
        if self._evaluator is not None:
            self._evaluator.stop()
        _, checkpoint = self._driver.newest
        while (event := self._mailbox.take(0.0)) is not None:
            if isinstance(event, Evaluated):
                self._evaluation.take_cloud(event, time.monotonic())
        try:
            self._write_final(self._driver.close)
        except StoreError as error:  # The journal and an older checkpoint have the job.
            self._log.error("final_model_not_written", error=str(error))
        if self._fence is not None:
            self._fence.close()
        self._connection.stop()
        self._log.info("aggregator_stopped", version=checkpoint.version)
