"""Makes the file that a job begins with, from the ``initial_model`` that a request names.

A package's aggregator never runs the task, so its file must have the task's own layout, headline
metric and frozen tensors. The task's process builds the model, and converts older weights into it.
The file records its origin and its source, so that the same request does not make it again.
"""

from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from safetensors import SafetensorError

from hetertrain._arrays import HEADLINE_KEY, LAYOUT_KEY, load_initial
from hetertrain._sandbox.built_model import ORIGIN_KEY, TORCH_KEY, Beginning, origin_mark
from hetertrain._sandbox.stages import InconclusiveError
from hetertrain._sandbox.task_process import INITIAL_MODEL, StartError, try_task
from hetertrain._task.conversion import Conversion
from hetertrain._task.private import origin_of
from hetertrain._task.weights import START_KEY
from hetertrain_cloud.control.db.problems import ProblemError, conflict
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.jobs.job_code import has_begun
from hetertrain_cloud.control.jobs.parameters import runs_task
from hetertrain_cloud.control.jobs.task_code import folders_for, is_installed, task_in
from hetertrain_cloud.control.operations.model_sources import ModelSource, opened, uploaded
from hetertrain_cloud.control.stores import Stores
from hetertrain_cloud.schemas.job_specification import JobSpecification
from hetertrain_cloud.store.checkpoints import metadata_of
from hetertrain_cloud.store.file_store import store_file
from hetertrain_core.base.errors import (
    FrameError,
    LayoutError,
    SettingsError,
    TaskError,
    TrainError,
)

SOURCE_KEY = "hetertrain-source"
"""In the metadata of a file that the cloud has made: the request's ``initial_model``, or ""."""
NAME = "the initial model"
_INCIDENTAL = {ORIGIN_KEY, SOURCE_KEY, START_KEY, TORCH_KEY}
"""Metadata in which two files may differ, and still give a task the same job."""


@dataclass(frozen=True, slots=True)
class SettledSpecification:
    """A request's specification as it is stored, with the SHA-256 of a usable initial model."""

    specification: JobSpecification
    is_built: bool = False
    """The task has built its model with these parameters, here or in a dry run."""
    started_from: str | None = None
    """The weights that were given; None: there are none, or they are a task's initial model."""
    conversion: Conversion | None = None
    warnings: tuple[str, ...] = ()

    def with_code(self, **options: str | None) -> SettledSpecification:
        """Return it with the task and the initial model that the cloud has found.

        A package whose model the cloud has made gets the default of ``job create --task``. Only
        its nodes can evaluate it, and it would otherwise never have a best version.
        """
        wanted = self.specification
        given = {name: getattr(wanted, name) for name in wanted.model_fields_set} | options
        if wanted.package and not wanted.privacy and given["initial_model"] != wanted.initial_model:
            given.setdefault("evaluate_on_nodes", True)
        return replace(self, specification=JobSpecification.model_validate(given))


def for_new_job(
    stores: Stores, wanted: JobSpecification, known: Job | None, *, must_check: bool
) -> SettledSpecification:
    """Find, check and convert a new job's initial model, which takes seconds.

    Args:
        stores: have the files, and get the new one.
        wanted: the request's specification.
        known: the job of this name, if the request is repeated.
        must_check: refuse a dry run's file if the cloud cannot build the task to compare it.

    Raises:
        ProblemError: 404 or 409, the model is not there; 422, no vehicle could train it.
    """
    before = known and JobSpecification(**known.specification)
    if before and _has_code(before, wanted) and _has_source(stores, before, wanted):
        return SettledSpecification(wanted).with_code(
            task=before.task, initial_model=before.initial_model
        )
    return _settle(stores, wanted, must_check=must_check)


def for_change(stores: Stores, wanted: JobSpecification, job: Job) -> SettledSpecification:
    """Do the same for a change. A package keeps its initial model unless another one is named.

    Raises:
        ProblemError: as ``for_new_job``; 409, the job would ignore the given weights.
    """
    before = JobSpecification(**job.specification)
    is_new_model, has_source = (
        wanted.generation > before.generation,
        _has_source(stores, before, wanted),
    )
    keeps_model = has_source or (wanted.package and not wanted.initial_model)
    if _has_code(before, wanted) and keeps_model and not is_new_model:
        return SettledSpecification(wanted).with_code(
            task=before.task, initial_model=before.initial_model
        )
    if has_source and wanted.initial_model and not is_new_model:  # The source may be gone.
        wanted = wanted.model_copy(update={"initial_model": before.initial_model})
    settled = _settle(stores, wanted, must_check=False)
    if settled.started_from and not (is_new_model or has_source) and has_begun(stores, job):
        text = (
            f"{job.name} has begun, so another initial model would have no effect. Raise "
            "generation to continue from it, or leave initial_model as the job shows it"
        )
        raise conflict("task_fixed", text)
    return settled


def _has_code(before: JobSpecification, wanted: JobSpecification) -> bool:
    task = wanted.task or (wanted.package and before.task)
    return (task, wanted.package) == (before.task, before.package)


def _has_source(stores: Stores, before: JobSpecification, wanted: JobSpecification) -> bool:
    """Tell whether a request names a job's initial model, or what that was made from."""
    if wanted.initial_model == before.initial_model:
        return True
    with suppress(OSError, SafetensorError):
        made = metadata_of(stores.file(before.initial_model)) if before.initial_model else {}
        return made.get(SOURCE_KEY) == (wanted.initial_model or "")
    return False


def _settle(stores: Stores, wanted: JobSpecification, *, must_check: bool) -> SettledSpecification:
    if wanted.package is not None:
        uploaded(stores, "package", wanted.package)
    try:
        if wanted.initial_model is None:  # An aggregator builds an installed task's model itself.
            return _build(stores, wanted, None) if wanted.package else SettledSpecification(wanted)
        with opened(stores, wanted.initial_model) as source:
            return _from_source(stores, wanted, source, must_check=must_check)
    except InconclusiveError as error:
        text = (
            f"the task's model cannot be built here: {error}. The cloud also builds it for each "
            "release. To train without that, use job create --task without --initial-model"
        )
        raise ProblemError(422, "task_invalid", text) from error


def _from_source(
    stores: Stores, wanted: JobSpecification, source: ModelSource, *, must_check: bool
) -> SettledSpecification:
    metadata, task = _metadata(source.file), wanted.task
    if task and metadata.get(ORIGIN_KEY) == origin_mark(task, _origin(wanted)):
        return replace(_unchecked(stores, wanted, source), is_built=True)
    if wanted.package is None and not (task and is_installed(task)):
        return _unchecked(stores, wanted, source)
    try:
        return _build(stores, wanted, source)
    except InconclusiveError as error:
        # Vehicles may have a library that the cloud lacks, and this file needs no conversion.
        is_complete = (HEADLINE_KEY if wanted.package else LAYOUT_KEY) in metadata
        if must_check or wanted.parameters or not (is_complete and task):
            raise
        text = f"the cloud could not check that {NAME} fits the task: {error}"
        return replace(_unchecked(stores, wanted, source), warnings=(text,))


def _build(
    stores: Stores, wanted: JobSpecification, source: ModelSource | None
) -> SettledSpecification:
    """Have the task build its model, and load the source into it.

    Raises:
        InconclusiveError: the task may work on another machine.
        ProblemError: 422, it does not work, or the source does not fit.
    """
    file = source.file if source else None
    # An aggregator that runs the task, and so evaluates in the cloud, loads the file by itself.
    converts = not runs_task(wanted, file) or wanted.package is not None
    metadata = {SOURCE_KEY: wanted.initial_model or ""}
    plan = Beginning(weights=file, converts=converts, origin=_origin(wanted), metadata=metadata)
    try:
        with folders_for(wanted.task or "", stores.package(wanted.package)) as folders:
            task = task_in(folders.code, wanted.task)
            tried = try_task(folders.code, folders.scratch, task, wanted.parameters, plan)
            made = folders.scratch / INITIAL_MODEL
            if made.is_symlink():  # It could lead out of the sandbox.
                raise TaskError("the task has replaced its model's file with a link")
            _check(made)
            if source and (not converts or _serves(wanted, source.file, made)):
                digest = _stored(stores, source)
            else:
                digest = store_file(made, stores.files)
    except InconclusiveError:
        raise
    except StartError as error:
        remedy = "" if converts else ". Only a task that is sent as a package converts weights"
        raise _refusal(error, file, remedy) from error
    except (FrameError, TaskError) as error:
        raise ProblemError(422, "task_invalid", str(error)) from error
    found = SettledSpecification(
        wanted, True, _weights_name(source) if source else None, tried.conversion
    )
    return found.with_code(task=wanted.task or tried.task, initial_model=digest)


def _serves(wanted: JobSpecification, given: Path, made: Path) -> bool:
    """Tell whether a given file is as good as the one that the task has made of it."""
    old, new = metadata_of(given), metadata_of(made)
    deciding = new.keys() - _INCIDENTAL if wanted.package else {LAYOUT_KEY}
    return all(old.get(key) == new.get(key) for key in deciding)


def _unchecked(
    stores: Stores, wanted: JobSpecification, source: ModelSource
) -> SettledSpecification:
    """Take a file without comparing it with a task."""
    _check(source.file)
    found = SettledSpecification(wanted, started_from=_weights_name(source))
    return found.with_code(initial_model=_stored(stores, source))


def _stored(stores: Stores, source: ModelSource) -> str:
    """Return a source's SHA-256 in the store. A version or a release is copied, as it may go."""
    return source.name if source.is_upload else store_file(source.file, stores.files)


def _weights_name(source: ModelSource) -> str | None:
    return None if HEADLINE_KEY in metadata_of(source.file) else source.name


def _origin(wanted: JobSpecification) -> str:
    return origin_of(wanted.package, wanted.parameters)


def _metadata(file: Path) -> dict[str, str]:
    """Read a file's metadata, or raise a ``ProblemError`` (422) if it is of another format."""
    try:
        return metadata_of(file)
    except SafetensorError as error:
        text = (
            f"{NAME} is not a safetensors file ({error}): write one with "
            "safetensors.torch.save_model(model, path)"
        )
        raise ProblemError(422, "model_invalid", text) from error


def _check(file: Path) -> None:
    """Raise a ``ProblemError`` (422) unless an aggregator can begin with a file."""
    try:
        load_initial(file)
    except (LayoutError, SettingsError, TrainError) as error:
        raise _refusal(error, file) from error


def _refusal(error: Exception, file: Path | None, remedy: str = "") -> ProblemError:
    """Refuse a model, without the path that its file has in the cloud."""
    text = str(error)
    if file is not None:
        text = text.replace(f"{NAME} {file}", NAME).replace(str(file), NAME)
    return ProblemError(422, "model_invalid", text + remedy)
