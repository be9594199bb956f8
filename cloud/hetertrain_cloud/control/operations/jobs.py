"""Creates, changes and deletes jobs. Slow checks come first, outside any transaction."""

from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

from hetertrain._task.names import Names
from hetertrain._task.private import Suitability
from hetertrain_cloud.control.bucket import placement
from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.problems import ProblemError, check_revision, conflict
from hetertrain_cloud.control.db.tables import Job, Participation
from hetertrain_cloud.control.jobs import job_code
from hetertrain_cloud.control.jobs import jobs as rules
from hetertrain_cloud.control.jobs.job_input import check_record, find_declaration
from hetertrain_cloud.control.jobs.job_libraries import find_libraries
from hetertrain_cloud.control.jobs.jobs import delete_folder
from hetertrain_cloud.control.jobs.parameters import check_parameters
from hetertrain_cloud.control.jobs.private_jobs import (
    check_key_holder,
    check_noise,
    end_plan,
    privacy_of,
)
from hetertrain_cloud.control.jobs.strategies import check_strategy
from hetertrain_cloud.control.jobs.suitability import examine_job
from hetertrain_cloud.control.operations import initial_model
from hetertrain_cloud.control.operations.initial_model import SettledSpecification
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.control.queries.rules import detach
from hetertrain_cloud.control.releases.create.lineage import Parent, find_parent, successor_advice
from hetertrain_cloud.control.releases.released_versions import releases_of
from hetertrain_cloud.decisions.lifecycle import ENDED
from hetertrain_cloud.store.history import HistoryError
from hetertrain_cloud.store.records.privacy_record import plan_of
from hetertrain_core.base.errors import PrivateFileError
from hetertrain_core.releases.packages.private_files import check_archive


def create_job(
    plane: ControlPlane, actor: str, new: rules.NewJob
) -> tuple[Job, SettledSpecification]:
    """Check and add a job. Return it, with what was found about its model.

    Raises:
        ProblemError: 404 or 409, its initial model is not there; 409, another job has its name;
            422, it could not run as specified.
    """
    with plane.database.read() as transaction:
        known = transaction.get(Job, new.name)
    _check_options(plane, new.specification)
    _check_package(plane, new.specification, known)
    settled = initial_model.for_new_job(
        plane.stores, new.specification, known, must_check=new.check_model
    )
    wanted = settled.specification
    new = new.model_copy(update={"specification": wanted})
    _check_task(plane, settled, known)
    declared, warnings = find_declaration(
        wanted, known, lambda: plane.stores.package(wanted.package)
    )
    model = _check_model(plane, wanted, is_new=known is None)
    warnings += [*model.obstacles, *model.warnings]
    parent = _parent(plane, wanted) if known is None else None
    libraries, lacking = find_libraries(plane.stores.package(wanted.package))
    warnings += successor_advice(new.name, parent) + lacking
    with plane.change(actor) as change:
        job = rules.create(change, new, declared)
        warnings += check_noise(job, model, new.accept) if known is None else []
        job.libraries = libraries
        job.parent = dict(parent) if parent else job.parent
    plane.access_changed.set()
    return job, replace(settled, warnings=(*settled.warnings, *warnings))


def change_job(
    plane: ControlPlane,
    actor: str,
    name: str,
    wanted: rules.JobSpecification,
    if_match: str | None,
    accept: Collection[str] = (),
) -> tuple[Job, SettledSpecification]:
    """Give a job other options or code. Return it, with what was found about its model.

    Raises:
        ProblemError: 404; 409 or 422, it could not go on; otherwise as ``check_revision``.
    """
    _check_options(plane, wanted)
    seen = plane.database.find(Job, name)
    check_revision(if_match, seen.revision)
    _check_package(plane, wanted, seen)
    settled = initial_model.for_change(plane.stores, wanted, seen)
    wanted = settled.specification
    _check_task(plane, settled, seen)
    job_code.check_metrics(plane.stores, seen, wanted)
    declared, warnings = find_declaration(
        wanted, seen, lambda: plane.stores.package(wanted.package)
    )
    check_record(wanted, declared)  # Before a model is kept for the change.
    job_code.check_declared(plane.stores, seen, wanted, declared)
    trained, has_begun = None, job_code.has_begun(plane.stores, seen)
    libraries, model = seen.libraries, Suitability()
    if rules.changes_code(seen, wanted):
        job_code.check_change(plane.stores, seen, wanted)
        libraries, lacking = find_libraries(plane.stores.package(wanted.package))
        model = _check_model(plane, wanted, is_new=True)
        warnings += [*model.obstacles, *model.warnings, *lacking]
        trained = job_code.keep_trained(plane.stores, name)
    elif wanted.server_rate != seen.specification.get("server_rate"):
        model = _check_model(plane, wanted, is_new=False)
    parent = seen.parent
    is_new_model = wanted.generation != seen.specification.get("generation", 0)
    if is_new_model or (rules.changes_code(seen, wanted) and not has_begun):
        parent = (found := _parent(plane, wanted)) and dict(found)
    with plane.change(actor) as change:
        job = change.find(Job, name)
        check_revision(if_match, job.revision)
        job.parent, job.libraries = parent, libraries
        if job.codes != seen.codes:
            raise conflict("code_changing", f"the code of {name} has changed meanwhile: try again")
        rules.reconfigure(change, job, wanted, has_begun=has_begun or job.trains, declared=declared)
        warnings += check_noise(job, model, accept)
        if trained is not None:
            rules.keep_version(change, name, trained)
    plane.access_changed.set()
    return job, replace(settled, warnings=(*settled.warnings, *warnings))


def _check_options(plane: ControlPlane, wanted: rules.JobSpecification) -> None:
    """Refuse a broken strategy or key holder."""
    check_strategy(wanted.strategy_config())
    if wanted.privacy is not None:
        check_key_holder(plane.key_holders, wanted.privacy)


def _check_package(plane: ControlPlane, wanted: rules.JobSpecification, known: Job | None) -> None:
    """Refuse a new package with a secret, as the commands up to 0.10.0 can make one."""
    is_new = known is None or known.specification.get("package") != wanted.package
    if is_new and (package := plane.stores.package(wanted.package)) is not None:
        try:
            check_archive(package.file)
        except PrivateFileError as error:
            raise ProblemError(422, "private_file", str(error)) from error


def _check_task(plane: ControlPlane, settled: SettledSpecification, known: Job | None) -> None:
    """Refuse new parameters that a task does not take, and a budget that its model exceeds."""
    wanted, before = settled.specification, known.specification if known else {}
    is_new = any(before.get(n) != getattr(wanted, n) for n in ("task", "package", "parameters"))
    if wanted.task is not None and wanted.parameters and is_new and not settled.is_built:
        package = plane.stores.package(wanted.package)
        names = Names() if package is None else job_code.names_of(plane.stores, wanted)
        check_parameters(wanted.task, package, wanted.parameters, names)
    job_code.check_budget(plane.stores, wanted)


def _check_model(
    plane: ControlPlane, wanted: rules.JobSpecification, *, is_new: bool
) -> Suitability:
    """Refuse a private job's new code if its model cannot train privately; return the findings."""
    if wanted.privacy is None:
        return Suitability()
    initial = None if wanted.initial_model is None else plane.files.fetch(wanted.initial_model)
    found = examine_job(wanted, initial, lambda: plane.stores.package(wanted.package))
    if found.obstacles and is_new and not wanted.privacy.allow_untrained:
        anyway = "To use it anyway, create a job with allow_untrained = true in [privacy]"
        raise ProblemError(422, "model_unsuitable", f"{'; '.join(found.obstacles)}. {anyway}")
    return found


def _parent(plane: ControlPlane, wanted: rules.JobSpecification) -> Parent | None:
    with plane.database.read() as transaction:
        return find_parent(transaction, plane.files, wanted.initial_model, wanted.generation)


def delete_job(plane: ControlPlane, actor: str, name: str, *, is_confirmed: bool) -> None:
    """Delete a job, then remove its folder and end its privacy plan.

    Raises:
        ProblemError: as ``delete``.
    """
    try:
        plan = plan_of(plane.history(name))
    except HistoryError:  # Deleting is a remedy for that.
        plan = b""
    needs_copy = not is_confirmed and _is_trained(plane, name)
    with plane.change(actor) as change:
        privacy = privacy_of(change.find(Job, name))
        delete(change, name, None if plane.objects else plane.jobs_directory, needs_copy=needs_copy)
    plane.access_changed.set()
    rules.clean_up(plane.jobs_directory)
    if privacy is not None and plan:
        end_plan(plane.key_holders, privacy, plan)


def _is_trained(plane: ControlPlane, name: str) -> bool:
    """Tell whether a job may have a version after its initial model."""
    try:
        return bool(plane.history(name).newest())
    except HistoryError:
        return True


def delete(
    change: Change, name: str, jobs_directory: Path | None, *, needs_copy: bool = False
) -> None:
    """Delete a job that does not run, with its versions and models. ``jobs_directory``: where
    its folder is; None: its supervisor deletes that. If it ``needs_copy``, a release must hold a
    trained model of it.

    Raises:
        ProblemError: 404; 409, it runs, has not quite stopped, or has the only copy.
    """
    job = change.find(Job, name)
    if job.wanted == "running" and job.state != "completed":
        raise conflict("job_running", f"{name} is running: stop it first")
    if job.state in ("starting", "running"):
        raise conflict(
            "job_running",
            f"{name} is still stopping: try again in a few seconds; if its supervisor is lost, "
            "use job move --force",
        )
    if job.is_changing_code and not job.code_failure:
        raise conflict("job_running", f"{name} is changing its code: try again in a few seconds")
    live = (
        r for r in releases_of(change.transaction, job) if r.state not in ENDED and r.tally is None
    )
    if needs_copy and not any(release.is_signed and release.version for release in live):
        text = (
            f"{name} has the only copy of its trained model in the cloud: release it, or save it "
            "with hetertrain version download. To delete it, add --yes, or confirm=true in the API"
        )
        raise conflict("only_copy", text)
    placement.forget(change.transaction, name)
    detach(change, name)
    change.transaction.query(Participation).filter_by(job=name).delete()
    change.note("job_deleted", job, before=job.audited())
    change.transaction.delete(job)
    change.transaction.flush()
    if jobs_directory is not None:
        delete_folder(jobs_directory, name)
