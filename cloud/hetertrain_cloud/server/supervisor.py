"""``hetertrain cloud``: starts the control plane and an aggregator for each job that is to run, and
restarts what fails. The setting ``role`` limits it to one of the two.

The control plane writes what operators want into the database; the supervisor carries it out and
writes what it sees. Neither needs the other to run. All children end with the supervisor, however
it ends.
"""

import time
from collections.abc import Callable
from concurrent.futures import wait
from contextlib import nullcontext
from datetime import datetime
from functools import partial
from typing import Any

from pydantic import ValidationError
from sqlalchemy import select
from sqlalchemy.exc import SQLAlchemyError

from hetertrain_cloud.aggregator.job_folder import prepare_histories
from hetertrain_cloud.backup.resume import check_complete, take_up
from hetertrain_cloud.cluster.handover import INITIAL_FILE
from hetertrain_cloud.cluster.member import ClusterMember
from hetertrain_cloud.control.access.pki.authority import CERTIFICATE_FILE, Authority, write_own
from hetertrain_cloud.control.access.pki.shared_authority import bind, open_authority
from hetertrain_cloud.control.broker.access import AGGREGATOR
from hetertrain_cloud.control.bucket.opening import check_store, open_objects
from hetertrain_cloud.control.bucket.placement import is_to_run
from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.declaration import record_of
from hetertrain_cloud.control.db.readiness import DatabaseProbe
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.jobs.jobs import (
    JobSpecification,
    clean_up,
    delete_folder,
    end_rollback,
    note_change,
    was_deleted,
)
from hetertrain_cloud.control.jobs.models import order_rollback
from hetertrain_cloud.control.jobs.parameters import runs_task
from hetertrain_cloud.control.nodes.parked import parked_nodes
from hetertrain_cloud.control.settings import EMBEDDED_FOLDER, CloudSettings
from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_cloud.schemas.options.option_kinds import Applies, names_of
from hetertrain_cloud.server import bootstrap
from hetertrain_cloud.server.children import run_aggregator, run_child, run_control, run_files
from hetertrain_cloud.server.erasing import JobEraser
from hetertrain_cloud.server.exclusions import ExclusionsWriter
from hetertrain_cloud.server.mosquitto import ManagedMosquitto
from hetertrain_cloud.server.stopping import END_SECONDS, JobStop
from hetertrain_cloud.store.history import JobHistory, noted_newest
from hetertrain_cloud.store.records.code_record import code_at
from hetertrain_core.base.child_process import ChildProcess, Function
from hetertrain_core.base.errors import (
    HetertrainError,
    LayoutError,
    PrivacyError,
    SettingsError,
    StoreError,
    TaskError,
)
from hetertrain_core.base.logging import get_logger
from hetertrain_core.base.logging import options as log_options
from hetertrain_core.identity.security import utc_now
from hetertrain_core.link.service import Mailbox, Stop
from hetertrain_core.storage.database import own_directory
from hetertrain_core.storage.modes import close_folder
from hetertrain_core.transport.brokers.broker import EmbeddedBroker
from hetertrain_core.transport.http.probes import ProbeServer

LOOK_SECONDS = 0.5
RENEWAL_SECONDS = 30.0
IDLE_SECONDS_MAX = 15.0
"""Of a transaction: a paused supervisor must not keep its jobs from being moved."""
CONTROL_PLANE, FILES = "control-plane", "files"
LASTING_EXITS = {each.exit_code for each in (SettingsError, TaskError, LayoutError, PrivacyError)}
"""Exit codes of failures that a restart alone does not cure."""


class Supervisor:
    """The cloud side's processes."""

    def __init__(self, settings: CloudSettings) -> None:
        if settings.role == "aggregators" and settings.store_url is None:
            raise SettingsError(
                "role aggregators needs store_url: else no control plane sees its jobs' models"
            )
        settings.check_broker_files()
        self._owner = own_directory(settings.directory)
        for folder in settings.own_folders:
            close_folder(folder)
        check_complete(settings)
        self._settings = settings
        self._log = get_logger(part="supervisor")
        self._mailbox: Mailbox[None] = Mailbox()
        self._database = settings.open_database()
        self._member: ClusterMember | None = None
        objects = open_objects(settings, self._database)
        if objects is not None and settings.runs_aggregators:
            self._database.idle_seconds_max = IDLE_SECONDS_MAX
            self._member = ClusterMember(objects, settings.supervisor, settings.jobs_directory)
        self._exclusions = ExclusionsWriter(self._database, settings.jobs_directory)
        self._eraser = JobEraser(self._database, settings.jobs_directory)
        self._children: dict[str, ChildProcess[Function]] = {}
        self._stops: dict[str, JobStop] = {}
        """By child, the stop of a job that needs no aggregator any more."""
        self._options: dict[str, list[Any]] = {}
        """By child, the restarting options with which it runs, or has failed."""
        self._failed_at: dict[str, tuple[str, int]] = {}
        """By child whose failure may last, the job's newest run and version at that time."""
        self._created_at: dict[str, datetime] = {}
        """Of the jobs for which an aggregator was started, by name."""
        self._probes: ProbeServer | None = None
        self._renewing: Authority | None = None
        self._renews_at = 0.0

    def run(self) -> int:
        """Supervise until stopped; return the exit code."""
        self._mailbox.stop_on_signals()
        self._database.room.insist(self._database.migrate)
        check_store(self._database, is_shared=self._settings.store_url is not None)
        if self._settings.store_url is None:
            prepare_histories(self._settings.jobs_directory)
        take_up(self._settings, self._database, utc_now())
        authority = open_authority(self._settings, utc_now())
        if self._database.is_shared:
            with self._database.begin() as transaction:
                bind(transaction, authority, may_replace=self._settings.role == "all")
        write_own(authority, self._settings.directory / "credentials", utc_now())
        if self._settings.runs_control:  # So that a wrong token file ends us, not just a child.
            bootstrap.offer(self._settings, self._database)
        else:
            self._stand_in(authority)
        broker: EmbeddedBroker | ManagedMosquitto | None = None
        if self._settings.broker == "embedded":
            directory = self._settings.state_directory / EMBEDDED_FOLDER
            broker = EmbeddedBroker(directory, self._settings.broker_port, log=self._log)
        elif self._settings.broker == "managed":
            broker = ManagedMosquitto(self._settings, authority, self._database, utc_now)
        with broker or nullcontext():
            self._supervise(broker)
        return 0

    def _stand_in(self, authority: Authority) -> None:
        """Take over what a control plane beside us would do: probes and our certificates."""
        host, port = self._settings.listen_host, self._settings.listen_port
        check = partial(_readiness, DatabaseProbe(self._database))
        try:
            self._probes = ProbeServer(host, port, check)
        except OSError as error:
            text = f"cannot serve probes on {host}:{port} (see listen_host and listen_port)"
            raise SettingsError(f"{text}: {error}") from error
        self._renewing = authority

    def _renew(self, moment: float) -> None:
        if self._renewing is None or moment < self._renews_at:
            return
        self._renews_at = moment + RENEWAL_SECONDS
        try:
            write_own(self._renewing, self._settings.directory / "credentials", utc_now())
        except HetertrainError as error:
            self._log.error("certificate_not_renewed", error=str(error))

    def _supervise(self, broker: ManagedMosquitto | EmbeddedBroker | None) -> None:
        try:
            while not isinstance(self._mailbox.take(time.monotonic() + LOOK_SECONDS), Stop):
                self._database.room.keep_reserve()
                if broker is not None:
                    broker.poll(time.monotonic())
                if self._probes is not None:
                    self._probes.report({})
                self._renew(time.monotonic())
                self._poll(time.monotonic())
        finally:
            self._end_all()
            if self._probes is not None:
                self._probes.stop()
            self._database.close()

    def _end_all(self) -> None:
        """End all children. The aggregators write their final models side by side."""
        began, jobs = time.monotonic(), self._children.keys() - {CONTROL_PLANE, FILES}
        for name in jobs:
            self._children[name].terminate(began)
        for name in list(self._children):
            if name in jobs and (process := self._process(name)) is not None:
                process.wait(max(0.0, began + END_SECONDS - time.monotonic()))
            self._end(name)

    def _poll(self, moment: float) -> None:
        """Start and end processes, so that what is wanted runs."""
        if self._settings.runs_control:
            self._keep(CONTROL_PLANE, moment, run_control, self._settings)
        if not self._settings.runs_aggregators:
            return
        try:
            with self._database.read() as transaction:
                jobs = list(transaction.scalars(select(Job)))
            self._clear_deleted(jobs)
            ours = jobs if self._member is None else self._member.look(jobs)
        except SQLAlchemyError as error:
            self._log.error("database_unavailable", error=type(error).__name__)
            return
        for name in self._children.keys() - {CONTROL_PLANE, FILES, *(_child(j.name) for j in ours)}:
            self._end(name)  # Its job was moved.
        for name in self._stops.keys() - {_child(job.name) for job in ours}:
            del self._stops[name]
        if self._member is not None and not self._member.serves_files:
            self._end(FILES)
        elif jobs:  # Without one nobody asks for files, and a new broker has no rights for us yet.
            self._keep(FILES, moment, run_files, self._settings)
        for job in ours:
            try:
                self._poll_job(job, moment)
            except Exception as error:  # one job must not end the others
                self._log.error("job_not_supervised", job=job.name, error=repr(error))

    def _clear_deleted(self, jobs: list[Job]) -> None:
        """End the aggregators of deleted jobs, and delete what they have written since: a job that
        fails may be deleted while it is tried again.
        """
        existing = {(job.name, job.created_at) for job in jobs}
        for name, created_at in self._created_at.items() - existing:
            self._end(_child(name))
            with self._database.read() as transaction:
                is_deleted = was_deleted(transaction, name, created_at)
            del self._created_at[name]
            self._stops.pop(_child(name), None)
            try:
                if is_deleted:
                    delete_folder(self._settings.jobs_directory, name)
                    clean_up(self._settings.jobs_directory)
            except OSError as error:
                self._log.error("job_folder_not_deleted", job=name, error=str(error))

    def _poll_job(self, job: Job, moment: float) -> None:
        name = _child(job.name)
        if self._is_stopping(job, name, moment):
            return
        if self._member is None:
            self._eraser.poll(job.name, partial(self._end, name))
        if self._member is not None and (held := self._member.hold(job, partial(self._end, name))):
            self._note(job, *held)
            return
        if not job.trains:
            if job.is_changing_code:
                self._keep_job(job, name, moment)
            if job.wanted != "running":
                stop = self._stops.get(name)
                self._note(job, job.wanted, "" if stop is None else stop.failure)
            return
        if job.rollback_to is not None:
            self._end(name)
            self._roll_back(job)
        process = self._process(name)
        code = None if process is None else process.poll()
        if process is not None and code == 0 and (reason := _exit_reason(process)):
            self._note(job, "completed", reason)
            self._end(name)
            return
        self._keep_job(job, name, moment, has_ended=code is not None)

    def _is_stopping(self, job: Job, name: str, moment: float) -> bool:
        """End the aggregator of a job that needs none, and tell whether that is under way."""

        def repair() -> Function:
            self._created_at[job.name] = job.created_at
            return _launch(run_aggregator, self._aggregator_settings(job))

        if is_to_run(job):
            if self._stops.pop(name, None) is not None:
                self._end(name)
            return False
        if name not in self._stops:
            child = ChildProcess(name, self._log, repair, _exit_reason)
            child = self._children.setdefault(name, child)
            self._stops[name] = JobStop(self._settings.jobs_directory / job.name, child, moment)
        return not self._stops[name].poll(moment, repair)

    def _keep_job(self, job: Job, name: str, moment: float, *, has_ended: bool = True) -> None:
        """Have a job's aggregator run with the job's options: to train, or else only until it has
        carried the models over to new code. Unless it ``has_ended`` already, its end is left to the
        next poll, which can tell a completed job from a failure.
        """
        try:
            settings = self._aggregator_settings(job)
        except (SettingsError, ValidationError) as error:
            self._note_failure(job, f"its options are invalid: {error}", None)
            return
        has_run = name in self._options
        if self._options.get(name) != (options := _restarting(settings)):
            self._end(name)  # The next one goes on from the journal, and tells the nodes.
            self._options[name] = options
        process = self._process(name)
        if process is not None and not job.trains and process.poll() is None:
            return  # Were it to finish between the checks below, its exit would count as a failure.
        if process is not None and job.is_changing_code and self._has_new_code(job, process):
            self._assign_code(job)
            return
        self._created_at[job.name] = job.created_at
        if process is None:
            with self._database.read() as transaction:
                settings["parked_nodes"] = parked_nodes(transaction, job, utc_now())
        elif process.poll() in LASTING_EXITS:
            self._failed_at[name] = noted_newest(self._settings.jobs_directory / job.name)
        try:
            self._exclusions.update(job.name, is_starting=process is None)
        except StoreError as error:  # The aggregator says what is wrong with its disk.
            self._log.error("exclusions_not_written", job=job.name, error=str(error))
        is_due = process is None or has_ended
        if is_due and (failure := self._keep(name, moment, run_aggregator, settings)):
            self._note_failure(job, failure, job.restarts + 1)
        elif job.trains and self._process(name) and not self._still_fails(job, name):
            # Reset the state after a restart, so that the job is not reported as silent.
            self._note(job, "running", "", job.restarts if has_run and process is None else None)

    def _still_fails(self, job: Job, name: str) -> bool:
        """Tell whether a failure stands although the aggregator was started again: it may fail only
        when a node connects. A new version, other options or the operator's start lift it.
        """
        if name in self._failed_at and (
            job.state != "failed"
            or self._failed_at[name] != noted_newest(self._settings.jobs_directory / job.name)
        ):
            del self._failed_at[name]
        return name in self._failed_at

    def _has_new_code(self, job: Job, process: Function) -> bool:
        """Tell whether the job's versions have its present code, for all who read them."""
        history = JobHistory(self._settings.jobs_directory / job.name)
        is_sound = process.poll() == (None if job.trains else 0)
        return is_sound and code_at(history).code.number == len(job.earlier_code)

    def _assign_code(self, job: Job) -> None:
        """Let the vehicles have the code that the aggregator has, and train again."""
        with self._database.begin() as transaction:
            row = transaction.get(Job, job.name, with_for_update=True)
            if row is not None and row.created_at == job.created_at:
                row.assigned_code, row.code_failure = len(job.earlier_code), ""
                note_change(row, utc_now())

    def _note_failure(self, job: Job, reason: str, restarts: int | None) -> None:
        if job.trains:
            self._note(job, "failed", reason, restarts)
        if job.is_changing_code and job.code_failure != reason:
            with self._database.begin() as transaction:
                row = transaction.get(Job, job.name, with_for_update=True)
                if row is not None and row.earlier_code == job.earlier_code:
                    row.code_failure = reason

    def _aggregator_settings(self, job: Job) -> dict[str, Any]:
        specification = JobSpecification.model_validate(job.specification)
        settings = self._settings
        authority = str(settings.authority / CERTIFICATE_FILE)
        options = specification.model_dump(include=set(JobOptions.model_fields))
        file = None
        if specification.initial_model is not None:
            file = settings.files_directory / specification.initial_model
        if self._member is not None:
            options["cloud"] = settings
            file = file and settings.jobs_directory / job.name / INITIAL_FILE
        options["task"] = specification.task if runs_task(specification, file) else None
        options["initial_model"] = file
        options["package"], options["code_number"] = specification.package, len(job.earlier_code)
        options["trains"] = job.trains
        if specification.privacy is not None:
            options["key_holders_file"] = settings.key_holders.file
            options["own_key_holder_state"] = settings.key_holders.state_directory
            # A restore and a move keep it, and a job that is created again has another.
            options["plan_instance"] = f"{job.created_at.timestamp():.6f}"
            if (record := record_of(job)) is not None and record.wait_seconds:
                options["opens_at"] = job.created_at.timestamp() + record.wait_seconds
            if options["task"] is None:
                options["examined"] = settings, specification
        same = ("broker_host", "broker_port", "broker_websocket_path")
        # Nodes that log in with certificates sign what they send.
        trusted = {} if settings.broker == "embedded" else {"authority_file": authority}
        return (
            options
            | {name: getattr(settings, name) for name in same}
            | settings.credential(AGGREGATOR)
            | trusted
            | {"job": job.name, "state_directory": settings.jobs_directory}
        )

    def _keep(
        self, name: str, moment: float, target: Callable[[Any], str | None], argument: object
    ) -> str:
        """Start a process that does not run; if it has just failed, return why."""
        launch = partial(_launch, target, argument)
        child = self._children.setdefault(name, ChildProcess(name, self._log, launch, _exit_reason))
        child.launch = launch
        return child.poll(moment)

    def _process(self, name: str) -> Function | None:
        return self._children[name].process if name in self._children else None

    def _end(self, name: str) -> None:
        if name in self._children:
            self._children.pop(name).stop()
        self._failed_at.pop(name, None)

    def _roll_back(self, job: Job) -> None:
        assert job.rollback_to is not None, "it was ordered"
        failure, newest = "", 0
        try:
            newest = order_rollback(self._settings.jobs_directory / job.name, job.rollback_to)
        except HetertrainError as error:
            failure = str(error)
            self._log.error("rollback_failed", job=job.name, error=failure)
        with self._database.begin() as transaction:
            change = Change(transaction, "supervisor", utc_now())
            end_rollback(change, job.name, job.rollback_to, failure, newest)

    def _note(self, job: Job, state: str, reason: str, restarts: int | None = None) -> None:
        """Write down a job's state, if it has changed."""
        if (job.state, job.reason) == (state, reason) and restarts is None:
            return
        with self._database.begin() as transaction:
            row = transaction.get(Job, job.name, with_for_update=True)
            is_ours = self._member is None or self._member.may_note(transaction, job.name)
            # An operator's order may have come meanwhile; it is looked at next.
            if is_ours and row is not None and row.wanted == job.wanted:
                row.state, row.reason = state, reason
                row.restarts = row.restarts if restarts is None else restarts
                row.state_at = utc_now()
                note_change(row, row.state_at)


def _launch(target: Callable[[Any], str | None], argument: object) -> Function:
    return Function(partial(run_child, target, argument, log=log_options()))


def _exit_reason(process: Function) -> str:
    """Return what ``run_child`` has said of its end; empty: it was killed before it could."""
    try:
        return process.pipe.recv_bytes(4096).decode(errors="replace") if process.pipe.poll() else ""
    except OSError, EOFError:
        return ""


def _readiness(probe: DatabaseProbe) -> dict[str, Any]:
    wait([probe.check()], probe.wait_seconds)
    error = probe.verdict()
    return {"is_ready": not error, "database": error}


def _restarting(settings: Any) -> list[Any]:
    """Return the values of the options whose change restarts an aggregator."""
    # The number stands for all options of ``Applies.CODE``.
    names = ("trains", "code_number", *names_of(JobSpecification, Applies.RESTART))
    return [*(settings[name] for name in names), settings.get("opens_at")]


def _child(job: str) -> str:
    return f"job {job}"
