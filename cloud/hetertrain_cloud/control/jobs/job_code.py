"""A change of a job's code: what is refused, and which code vehicles and exports get.

::

    change accepted -> nodes rest -> the aggregator carries the models over -> vehicles get the code

The order to train follows the assignments (``leader.orders``). A vehicle that misses its own still
tells the new package's versions from the old one's (``protocol.code_mark``).
"""

from contextlib import suppress
from pathlib import Path

from safetensors import SafetensorError
from sqlalchemy import select

from hetertrain._arrays import load_initial
from hetertrain._sandbox.task_declaration import TaskDeclaration
from hetertrain._task.names import Names, recorded_names
from hetertrain_cloud.control.bucket.placement import is_to_run
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.declaration import declaration_of
from hetertrain_cloud.control.db.problems import ProblemError, conflict
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.jobs.models import best, kept, model_file
from hetertrain_cloud.control.jobs.parameters import installed_layout, runs_task
from hetertrain_cloud.control.stores import Stores
from hetertrain_cloud.schemas.job_specification import JobSpecification
from hetertrain_cloud.schemas.jobs import UploadedCode
from hetertrain_cloud.store.checkpoints import metadata_of, read_fitting
from hetertrain_cloud.store.records.code_record import code_at
from hetertrain_core.base.errors import HetertrainError, SettingsError, StoreError, TaskError
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.protocol.description import ModelDescription

NEW_MODEL = (
    "To continue from a new model, under the same name and history, give --task with "
    "--initial-model job:NAME, which keeps what it has learnt, or --new-model (in a specification: "
    "raise generation)"
)
BOUND = "A private job's plan is bound to its model: create another job"


def has_begun(stores: Stores, job: Job) -> bool:
    """Tell whether a job may have versions."""
    return is_to_run(job) or stores.history(job.name).newest() is not None


def check_metrics(stores: Stores, job: Job, wanted: JobSpecification) -> None:
    """Refuse a change after which the aggregator would lack the metrics that an option needs.

    Raises:
        ProblemError: 422, naming the option.
    """
    name, before = wanted.lacks_metrics(), JobSpecification(**job.specification)
    is_changed = name != before.lacks_metrics() or wanted.package != before.package
    if name and is_changed and not _builds_task(stores, wanted):
        text = f"{name} needs metrics, and the cloud does not run this task: set evaluate_on_nodes"
        raise ProblemError(422, "metrics_missing", text)


def check_budget(stores: Stores, wanted: JobSpecification) -> None:
    """Refuse a ``megabytes_per_month`` that does not pay for the first model and one turn.

    Raises:
        ProblemError: 422, naming the least that does.
    """
    if wanted.megabytes_per_month is not None:
        try:
            wanted.budget(layout_of(stores, wanted).size)
        except SettingsError as error:
            raise ProblemError(422, "budget_too_small", str(error)) from error


def check_change(stores: Stores, job: Job, wanted: JobSpecification) -> None:
    """Refuse code with which a job could not go on. An installed task is built, in seconds.

    Raises:
        ProblemError: 409, naming the tensor that does not fit; 422, there is no such model.
    """
    before, new = JobSpecification(**job.specification), layout_of(stores, wanted)
    if not has_begun(stores, job) or wanted.generation > before.generation:
        return
    if (wanted.task, wanted.package) == (before.task, before.package) and not wanted.package:
        raise conflict("task_fixed", f"another initial model would have no effect. {NEW_MODEL}")
    try:
        old = layout_of(stores, before)
    except ProblemError:
        if wanted.privacy is not None:
            raise
        return  # The old task may be gone; the aggregator compares with its checkpoint.
    if wanted.privacy is not None and old.digest != new.digest:
        why = ModelDescription(old).mismatch(new, adapts=False)
        raise conflict("plan_bound", f"the new code differs from the job's model: {why}. {BOUND}")
    if why := misfit(old, new) or names_of(stores, wanted).misfit(_old_names(stores, job)):
        raise conflict("model_unfit", f"the job's model does not fit: {why}. {NEW_MODEL}")


def check_declared(
    stores: Stores, job: Job, wanted: JobSpecification, declared: TaskDeclaration | None
) -> None:
    """Refuse code or parameters with which a ``SignalTask`` would misread the job's model.

    Raises:
        ProblemError: 409, naming what has changed.
    """
    before = declaration_of(job)
    if declared is None or before is None or declared.input == before.input:
        return
    now = Names.of_input(declared.input)
    # A package's versions record the names of its initial model, even before the first one.
    why = now.misfit(names_of(stores, wanted)) if wanted.package else ""
    if has_begun(stores, job) and wanted.generation <= job.specification.get("generation", 0):
        why = now.misfit(Names.of_input(before.input)) or why
    if why:
        raise conflict("model_unfit", f"the job's model does not fit: {why}. {NEW_MODEL}")


def names_of(stores: Stores, job: JobSpecification) -> Names:
    """Return the signals and classes that a job's uploaded initial model records."""
    return _recorded(_file(stores, job.initial_model)) if job.initial_model else Names()


def _old_names(stores: Stores, job: Job) -> Names:
    """Return a job's present names. Its initial model may be older than some of them, or lost."""
    declared = declaration_of(job)
    names = Names.of_input(declared.input if declared else None)
    with suppress(ProblemError):
        return names.completed(names_of(stores, JobSpecification(**job.specification)))
    return names


def _recorded(file: Path) -> Names:
    try:
        return recorded_names(metadata_of(file))
    except OSError, SafetensorError, TaskError:
        return Names()  # Whoever loads the file says what is wrong with it.


def misfit(old: ParameterLayout, new: ParameterLayout) -> str:
    """Name the first trained tensor that one layout lacks, or has in another shape; empty: none."""
    had, has = ({p.name: p.shape for p in each.places if p.role.travels} for each in (old, new))
    for name in had | has:
        if name not in has:
            return f"the new code does not train and share tensor {name!r}"
        if name not in had:
            return f"tensor {name!r} is new"
        if had[name] != has[name]:
            return f"tensor {name!r} has shape {had[name]}, and {has[name]} in the new code"
    return ""


def layout_of(stores: Stores, job: JobSpecification) -> ParameterLayout:
    """Return the layout that a job's aggregator would have.

    Raises:
        ProblemError: 422, its initial model cannot be read, or its task cannot be built.
    """
    try:
        if job.task is not None and _builds_task(stores, job):
            return installed_layout(job.task, job.parameters)
        return load_initial(_file(stores, job.initial_model))[1]
    except StoreError:
        raise
    except HetertrainError as error:
        raise ProblemError(422, "task_invalid", str(error)) from error


def _builds_task(stores: Stores, job: JobSpecification) -> bool:
    return runs_task(job, None if job.initial_model is None else _file(stores, job.initial_model))


def _file(stores: Stores, name: str | None) -> Path:
    assert name is not None, "the specification names it"
    return stores.file(name)


def keep_trained(stores: Stores, name: str) -> int | None:
    """Keep the model of a job's best version for good, else of its newest one that is kept; return
    that version. It stays within reach, with its own code, if the change turns out badly.
    """
    models = stores.models(name)
    version = best(models) or max(kept(models), default=0)
    if not version:
        return None
    model_file(models, version, is_promoted=True)
    return version


def check_rollback(stores: Stores, job: Job, version: int, model: Path) -> None:
    """Refuse to go back to a ``model`` of earlier code that the present code cannot train.

    Raises:
        ProblemError: 409, naming the tensor.
    """
    if code_at(stores.history(job.name), version).code.number < len(job.earlier_code):
        present = JobSpecification(**job.specification)
        try:
            read_fitting(model, layout_of(stores, present))
            why = _old_names(stores, job).misfit(_recorded(model))
        except StoreError as error:
            why = str(error)
        if why:
            text = f"version {version} does not fit the job's current code: {why}"
            raise conflict("model_unfit", text)


def uploaded_code(database: Database) -> list[UploadedCode]:
    """List the jobs that have a package, newest first."""
    query = select(Job.name, Job.specification).order_by(Job.created_at.desc(), Job.name)
    with database.read() as transaction:
        return [
            UploadedCode(job=name, specification=JobSpecification(**given))
            for name, given in transaction.execute(query)
            if given.get("package")
        ]
