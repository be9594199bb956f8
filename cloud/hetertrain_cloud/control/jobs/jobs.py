"""Jobs: what an operator wants of each, which nodes may work on it, and why it waits.

``wanted`` is the operator's word, ``state`` what the supervisor sees:

::

    wanted   running --pause--> paused --start--> running     any --stop--> stopped
    state    starting, running, paused, stopped, completed (by its own rule),
             failed (and tried again)
"""

import secrets
import shutil
from collections.abc import Collection, Mapping, Sequence
from datetime import datetime
from math import inf
from pathlib import Path
from typing import Any, Literal

from pydantic import Field, TypeAdapter, ValidationError
from sqlalchemy import ColumnElement, and_, case, select
from sqlalchemy.orm import Session as Transaction

from hetertrain._sandbox.task_declaration import TaskDeclaration
from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.declaration import record_of
from hetertrain_cloud.control.db.problems import ProblemError, conflict
from hetertrain_cloud.control.db.tables import AuditEntry, Job, Node, number_after
from hetertrain_cloud.control.jobs.job_input import check_record
from hetertrain_cloud.control.jobs.private_jobs import check_unchanged, completed
from hetertrain_cloud.control.nodes.fleet import Census, NodeCounts
from hetertrain_cloud.control.nodes.live import STATUS_SECONDS_MAX, LiveFleet
from hetertrain_cloud.schemas.fields import Body, Labels, Name, expected
from hetertrain_cloud.schemas.job_specification import JobSpecification as JobSpecification
from hetertrain_cloud.schemas.options.job_options import PRESET_OPTIONS
from hetertrain_cloud.schemas.options.option_kinds import Applies, names_of
from hetertrain_core.base.text import many
from hetertrain_core.learning.policy import SYNC_PRESETS, WEIGHT_PRESETS
from hetertrain_core.learning.strategies import FEDAVG
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import ASSIGNED_MAX, RECORDING_JOBS_MAX, JobOrder, WantedJob
from hetertrain_core.protocol.private import PRIVATE_NEED
from hetertrain_core.protocol.rules.recording import AWAITED, RecordPlans
from hetertrain_core.releases.phrases import reworded

JobRefusal = Literal["noise_exceeds_weights"]
Action = Literal["start", "pause", "stop"]
WANTED_BY_ACTION = {"start": "running", "pause": "paused", "stop": "stopped"}
OWN_REASONS = (
    *("turns", "budget", "reports", "key_holder", "opening", "recording"),
    *("fleet_small", "reports_spent", "reports_overdue"),
)
"""What an aggregator may wait for while no node trains."""
PLAN_ENDED = "its privacy plan has ended, so further training needs another job"
DELETED_PREFIX = ".deleted-"
"""Begins the names of folders that are being deleted; no job's name begins like this."""


class NewJob(Body):
    """A new job."""

    name: Name
    specification: JobSpecification
    check_model: bool = Field(
        False,
        description="refuse the job if the cloud cannot load its task to check `initial_model`, "
        "for example for lack of a library; false: a dry run's file is then taken with a warning",
    )
    accept: list[JobRefusal] = Field(
        [], description="go ahead despite the refusals with these codes"
    )


def presets() -> dict[str, dict[str, float | int | None]]:
    """Return what each scheme uses for options that a specification leaves out."""
    return {
        scheme: {name: getattr(policy, name) for name in PRESET_OPTIONS}
        | {"server_rate": WEIGHT_PRESETS[scheme].server_rate}
        for scheme, policy in SYNC_PRESETS.items()
    }


def _check_labels(labels: Mapping[str, str]) -> None:
    """Refuse labels that no node can have. The specification cannot: stored jobs may have some."""
    try:
        TypeAdapter(Labels).validate_python(labels)
    except ValidationError as error:
        first = error.errors()[0]
        text = f"eligible_labels: no node can have {first['input']!r}; expected {expected(first)}"
        raise ProblemError(422, "label_invalid", text) from None


def create(change: Change, wanted: NewJob, declared: TaskDeclaration | None = None) -> Job:
    """Add a job, which does not run yet. One with the same name and options is returned as it is.
    ``declared`` is the input that its task declares.

    Raises:
        ProblemError: 409, a job with other options has this name; 422, ``[record]`` is faulty.
    """
    if wanted.name == topics.NO_JOB:
        raise conflict("name_reserved", f'{wanted.name} is reserved for "no job": use another name')
    specification = completed(change.transaction, wanted.name, wanted.specification)
    specification = check_record(specification, declared)
    known = change.transaction.get(Job, wanted.name)
    if known is not None:
        stored = JobSpecification(**known.specification)
        if "strategy" not in specification.model_fields_set and stored.strategy == FEDAVG.name:
            # The same request stored this default under earlier releases.
            specification = specification.model_copy(update={"strategy": FEDAVG.name})
        record = specification.record
        if record and stored.record and "thin" not in record.model_fields_set:
            record = record.model_copy(update={"thin": stored.record.thin})
            specification = specification.model_copy(update={"record": record})
        if stored == specification:
            return known
        text = f"there is a job {wanted.name} with other options: change it, or use another name"
        raise conflict("job_exists", text)
    _check_labels(specification.eligible_labels)
    job = Job(
        name=wanted.name,
        specification=specification.model_dump(mode="json"),
        declaration=declared and declared.model_dump(mode="json"),
        wanted="stopped",
        promoted=[],
        state="stopped",
        state_at=change.now,
        created_at=change.now,
        changed_at=change.now,
        order_number=number_after(0, change.now),
    )
    change.add(job, "job_created")
    return job


def changes_code(job: Job, wanted: JobSpecification) -> bool:
    """Tell whether a specification has other code than a job, or asks for a new model."""
    before = JobSpecification(**job.specification)
    wanted = _with_generation(job, wanted)
    names = names_of(JobSpecification, Applies.CODE)
    return any(getattr(wanted, name) != getattr(before, name) for name in names)


def _with_generation(job: Job, wanted: JobSpecification) -> JobSpecification:
    """A specification that is older than the job's model, or leaves it out, keeps that model."""
    generation = max(wanted.generation, job.specification.get("generation", 0))
    return wanted.model_copy(update={"generation": generation})


def reconfigure(
    change: Change,
    job: Job,
    specification: JobSpecification,
    *,
    has_begun: bool = True,
    declared: TaskDeclaration | None = None,
) -> None:
    """Give a job other options; each takes effect as it is declared. Other code must have passed
    ``job_code.check_change``. Unless the job ``has_begun``, vehicles get that code at once.
    ``declared`` is the input that its task declares from now on.

    Raises:
        ProblemError: 409, the privacy options cannot change.
    """
    specification = check_record(_with_generation(job, specification), declared)
    if specification.eligible_labels != job.specification.get("eligible_labels"):
        _check_labels(specification.eligible_labels)
    specification = completed(change.transaction, job.name, specification)
    check_unchanged(job, specification)
    with change.to(job, "job_changed"):
        if changes_code(job, specification):
            job.earlier_code, job.code_failure = job.codes, ""
            if not has_begun:
                job.assigned_code = len(job.earlier_code)
        job.specification = specification.model_dump(mode="json")
        job.declaration = None if declared is None else declared.model_dump(mode="json")
        job.yields = job.yields_at = None
        note_change(job, change.now)


def order(change: Change, name: str, action: Action) -> Job:
    """Start, pause or stop a job.

    Raises:
        ProblemError: 404; 409, a job that is not running cannot be paused.
    """
    job = change.find(Job, name)
    if action == "pause" and job.wanted != "running":
        raise conflict("job_not_running", f"{name} is {job.wanted}, so it cannot be paused")
    with change.to(job, f"job_{action}"):
        if is_new(job):
            job.state_at = change.now
        job.wanted, job.rollback_failure = WANTED_BY_ACTION[action], ""
        job.yields = job.yields_at = None
        if action == "start":
            job.state, job.state_at, job.reason, job.restarts = "starting", change.now, "", 0
            job.tally = (job.tally or {}) | {"is_running": False}
        note_change(job, change.now)
    return job


def was_deleted(transaction: Transaction, name: str, created_at: datetime) -> bool:
    """Tell whether an operator has deleted a job. Its absence alone may be another database's."""
    entries = select(AuditEntry.number).filter_by(
        kind=Job.noun(), object=name, action="job_deleted"
    )
    return transaction.scalar(entries.where(AuditEntry.at >= created_at).limit(1)) is not None


def delete_folder(jobs_directory: Path, name: str) -> None:
    """Set a job's folder aside for ``clean_up``, at once, so that a new job of this name never
    finds the old one's versions.
    """
    if (jobs_directory / name).exists():
        deleted = f"{DELETED_PREFIX}{name}-{secrets.token_hex(4)}"
        (jobs_directory / name).rename(jobs_directory / deleted)


def unknown_folders(jobs_directory: Path, names: Collection[str]) -> list[Path]:
    """Return the job folders that a database with these jobs lacks: it may be the wrong one."""
    folders = (path for path in jobs_directory.glob("*") if topics.is_name(path.name))
    return sorted(path for path in folders if path.name not in names and path.is_dir())


def clean_up(jobs_directory: Path) -> None:
    """Delete the folders of deleted jobs, also those that a crash has left."""
    for directory in jobs_directory.glob(f"{DELETED_PREFIX}*"):
        shutil.rmtree(directory, ignore_errors=True)


def roll_back(change: Change, name: str, version: int) -> Job:
    """Let a job continue from an older version, as its next one: now, or when it is started.

    Raises:
        ProblemError: 404.
    """
    job = change.find(Job, name)
    with change.to(job, "version_rolled_back"):
        job.rollback_to, job.rollback_failure = version, ""
        job.yields = job.yields_at = None
        note_change(job, change.now)
    return job


def end_rollback(change: Change, name: str, version: int, failure: str, newest: int = 0) -> None:
    """Note that a rollback was passed on to the aggregator of a job whose newest version is
    ``newest``, or why it was not.
    """
    job = change.find(Job, name)
    if not failure:
        job.last_rollback = [version, newest]
    # Another order may have come meanwhile: it stands.
    if job.rollback_to == version:
        job.rollback_to = None
        if failure:
            job.rollback_failure = f"to version {version}: {failure}"
    if job.excluded and not failure:
        job.excluded = {
            node: None if sound is None or version <= sound else sound
            for node, sound in job.excluded.items()
        }
    if failure:
        after = {"rollback_to": version, "reason": failure}
        change.note("version_rollback_failed", job, after=after)


def keep_version(change: Change, name: str, version: int) -> Job:
    """Note that a version is one to keep.

    Raises:
        ProblemError: 404.
    """
    job = change.find(Job, name)
    if version not in job.promoted:
        with change.to(job, "version_promoted"):
            job.promoted = sorted([*job.promoted, version])
            note_change(job, change.now)
    return job


def running_first() -> tuple[ColumnElement[Any], ...]:
    """Order jobs: those that are to run, paused ones, the others."""
    is_to_run = and_(Job.wanted == "running", Job.state != "completed")
    return case((is_to_run, 0), (Job.wanted == "paused", 1), else_=2).asc(), Job.name.asc()


def jobs_of(node: Node, jobs: list[Job]) -> list[str]:
    """Return the jobs that a node may work on, by name."""
    return sorted(job.name for job in jobs if not job.missing(node.labels))


def precedence(job: Job) -> tuple[bool, bool, bool, float, int]:
    """Return the key that sorts jobs by their claim to vehicles; equal jobs share the fleet.

    Jobs that yield (``control.upkeep.yielding``) follow the other running ones. Jobs that do not
    run come last: without another job, a vehicle waits for their start.
    """
    runs, priority = job.trains, job.specification.get("priority", 0)
    fails = runs and job.yields == "failing"
    # Of jobs that all yield, the last to do so keeps its vehicles: a move would gain nothing.
    yielded = -job.yields_at.timestamp() if runs and job.yields and job.yields_at else -inf
    return not runs, job.wanted != "paused", fails, yielded, -priority


def wanted_jobs(
    labels: Mapping[str, str],
    jobs: Sequence[Job],
    order: Sequence[str] = (),
    declined: Collection[str] = (),
) -> tuple[WantedJob, ...]:
    """Return the jobs for which a vehicle is wanted, in the order in which it is to try them.

    Args:
        labels: the vehicle's labels.
        jobs: all jobs.
        order: the vehicle's ``Share.order``, which decides among jobs of equal ``precedence``.
            Jobs that it lacks follow, the oldest first.
        declined: the vehicle's ``Share.declined``. Such a job comes last unless it runs, because
            trying it again would only cost the vehicle two reconnections.
    """

    def place(job: Job) -> tuple[object, ...]:
        own = order.index(job.name) if job.name in order else len(order)
        return job.name in declined and not job.trains, precedence(job), own, job.created_at

    able = sorted((job for job in jobs if not job.missing(labels)), key=place)
    return tuple(
        WantedJob(
            job=job.name,
            task=job.task_of(job.assigned_code or 0) or "",
            package=job.codes[job.assigned_code or 0]["package"] or "",
            needs=(
                *job.specification.get("needs", ()),
                *((PRIVATE_NEED,) if job.specification.get("privacy") is not None else ()),
            ),
        )
        for job in able[:ASSIGNED_MAX]
    )


def record_frames(wanted: Sequence[WantedJob], jobs: Sequence[Job]) -> tuple[bytes, ...]:
    """Return the frame that says what a vehicle is to record for its ``wanted`` jobs, if anything.

    The first job, on which it trains, always has a place. The other places do not depend on which
    jobs yield or are paused at the moment, so that these keep recording. Ended jobs come last.
    """
    by_name = {job.name: job for job in jobs}
    own = [by_name[each.job] for each in wanted if each.job in by_name]

    def place(job: Job) -> tuple[bool, bool, int, datetime]:
        priority = job.specification.get("priority", 0)
        return job is not own[0], not _records(job), -priority, job.created_at

    asking = [(job, record) for job in sorted(own, key=place) if (record := record_of(job))]
    # In the order of their names, so that the same plans always give the same frame.
    first = sorted(asking[:RECORDING_JOBS_MAX], key=lambda each: each[0].name)
    plans = {
        job.name: record.plan(
            is_active=_records(job), instance=int(1000 * job.created_at.timestamp())
        )
        for job, record in first
    }
    return (pack(RecordPlans(plans=plans)),) if plans else ()


def _records(job: Job) -> bool:
    """Tell whether vehicles record for a job: from its creation until it stops or completes."""
    return is_new(job) or (job.wanted != "stopped" and job.state != "completed")


def is_new(job: Job) -> bool:
    """Tell whether a job was neither started nor stopped yet, so that data can come first."""
    return job.wanted == "stopped" and job.state_at == job.created_at


def order_to_nodes(job: Job) -> JobOrder:
    """Return what a job's nodes are to do now, to be signed."""
    specification = JobSpecification(**job.specification)
    state = job.state if job.state == "completed" else job.wanted
    return JobOrder(
        number=job.order_number,
        state="paused" if job.trains and job.is_changing_code else state,
        train_when=specification.train_when,
        send_when=specification.send_when,
    )


def note_change(job: Job, now: datetime) -> None:
    """Note that a job changed, so that its nodes are sent a new order."""
    job.changed_at, job.order_number = now, number_after(job.order_number, now)


def why_waiting(job: Job, census: Census, live: LiveFleet) -> tuple[str, str]:
    """Say, as a code and in words, why a job makes no new version right now."""
    return _why_changing(job) if job.is_changing_code else _why_waiting(job, census, live)


def _why_changing(job: Job) -> tuple[str, str]:
    if job.code_failure:
        return "code_failed", f"the job cannot switch to its new code: {job.code_failure}"
    return "code_changing", "the job's model is being carried over to its new code"


def _why_waiting(job: Job, census: Census, live: LiveFleet) -> tuple[str, str]:
    if job.wanted != "running":
        return f"job_{job.wanted}", _why_at_rest(job)
    if job.state == "completed":
        return "job_completed", f"the job has completed: {job.reason}; {_after_completion(job)}"
    if job.state not in ("running", "starting"):
        return f"job_{job.state}", f"the job {job.state}: {job.reason}"
    if live.broker_error:
        return "broker_unreachable", f"the broker cannot be reached: {live.broker_error}"
    status = live.status(job.name)
    if status is None:
        text = f"the aggregator has not responded for {STATUS_SECONDS_MAX:g} seconds"
        return "aggregator_starting", text
    nodes = census.job(job.name)
    if not census.num_eligible(job):  # A gateway may train too.
        return "no_eligible_nodes", "no node has the labels that the job asks for"
    own, elsewhere = census.num_assigned(job)
    counts = _in_words(nodes, census.num_vehicles(job), census.num_online(job))
    if elsewhere:
        counts += f", {own} assigned to it and {elsewhere} to other jobs"
    if declined := census.total.declined.get(job.name):
        ((reason, num),) = declined.most_common(1)
        most = "" if num == declined.total() else f", {num} of them with"
        counts += f", {many(declined.total(), 'declines', 'decline')} it{most}: {reason}"
    counts += _overhead(nodes.overhead)
    if status.active or status.waiting_code in OWN_REASONS:
        return status.waiting_code, f"{reworded(status.waiting_for)} ({counts})"
    return _why_idle(job, census, counts)


def _overhead(num: int) -> str:
    whose = many(num, "vehicle has", "vehicles have")
    return f"; {whose} spent the budget mostly on heartbeats, changes of cell or code" * bool(num)


def _why_at_rest(job: Job) -> str:
    """Describe a job that is new, paused or stopped, and whether its vehicles record."""
    has_record = record_of(job) is not None
    if is_new(job) and job.rollback_to is None:
        return "the job has not been started yet" + ", but vehicles record for it" * has_record
    recording = ", but still records" if _records(job) else " and records nothing"
    return f"the job is {job.wanted}{recording * has_record}: {_next_start(job)}"


def _why_idle(job: Job, census: Census, counts: str) -> tuple[str, str]:
    """Say why no node works on a job that runs; ``counts``: its nodes in words."""
    if job.yields == "resting":
        return "job_yields", f"the job has stopped improving, so other jobs come first ({counts})"
    nodes = census.job(job.name)
    text = f"no node works on the job: {counts}"
    if nodes.is_held:
        return "nodes_held", text
    if all(census.num_assigned(job)):  # It has its share, whatever the other vehicles do.
        return "no_active_nodes", text
    if not nodes.vehicles_online and job.name in census.total.declined:
        return "nodes_decline", text
    others = {name: num for name, each in census.by_job.items() if (num := each.vehicles_online)}
    if nodes.vehicles_online or not others:
        return "no_active_nodes", text
    other = max(others, key=lambda name: others[name])
    who = many(others[other], "node is", "nodes are")
    return "nodes_elsewhere", f"{text}; {who} online, but set to job {other}"


def _after_completion(job: Job) -> str:
    if job.specification.get("privacy") is not None:
        return PLAN_ENDED
    has_limit = job.specification.get("max_versions") is not None
    return _next_start(job) + "; first raise max_versions if it has reached that" * has_limit


def _next_start(job: Job) -> str:
    if job.rollback_to is None:
        return "start it to continue"
    return f"it continues from version {job.rollback_to} when you start it"


def _in_words(nodes: NodeCounts, num_eligible: int, num_online: int) -> str:
    """Say how many vehicles may work on a job, how many do, and what holds the others."""
    text = f"{num_eligible} eligible, {num_online} online"
    held = {"blocked by a rule": nodes.not_eligible, "with a closed link": nodes.links_closed}
    for what, rules in held.items():
        if rules:
            ((rule, num),) = rules.most_common(1)
            most = rule if num == rules.total() else f"{num} of them by {rule}"
            why = f"waiting for {most}" if most.startswith(AWAITED) else f"{what}: {most}"
            text += f", {rules.total()} {why}"
    return text
