"""The files of releases: exported by the job's task, and packed for their way to vehicles."""

import shutil
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from sqlalchemy import select
from sqlalchemy.exc import SQLAlchemyError

from hetertrain._export import WEIGHTS
from hetertrain._export.file_figures import FileMeasurement, Measuring, digests_of, parse_headline
from hetertrain._sandbox.task_process import export_task, measure_task
from hetertrain._task.names import Names
from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.origin import Origin, RecordedFigure, Unverified, json_of
from hetertrain_cloud.control.db.problems import ProblemError, conflict
from hetertrain_cloud.control.db.tables import Job, Json, Release, number_after
from hetertrain_cloud.control.jobs.models import model_file
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.control.releases.create import facts, measurements
from hetertrain_cloud.control.releases.create.interface import (
    declare,
    declared_differences,
    file_differences,
    spelt_like,
)
from hetertrain_cloud.control.releases.create.lineage import line_of
from hetertrain_cloud.control.releases.create.packing import Packing
from hetertrain_cloud.control.releases.create.provenance import facts_of
from hetertrain_cloud.control.releases.released_versions import in_use
from hetertrain_cloud.control.releases.releases import end_export
from hetertrain_cloud.control.replicas.leadership import NotLeaderError
from hetertrain_cloud.control.stored_package import StoredPackage
from hetertrain_cloud.decisions.canary import WEATHER
from hetertrain_cloud.decisions.lifecycle import Phase
from hetertrain_cloud.store.file_store import FileStore, FolderStore
from hetertrain_cloud.store.records.code_record import code_at
from hetertrain_cloud.store.work_folders import work_folder
from hetertrain_core.base.errors import HetertrainError, TaskError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.base.text import first_of
from hetertrain_core.protocol.signals.declaration import SignalInput
from hetertrain_core.releases.files.ways import Way
from hetertrain_core.releases.interface import Interface
from hetertrain_core.releases.release import Basis, Manifest, NoisyBasis, ReleaseFile, WatchRule

EARLIER = {Phase.COMPLETE: 5, Phase.ROLLING_OUT: 1, Phase.TAKEN_BACK: 1}
"""By state, the releases to which a new one has differences: vehicles may have missed some."""
CODE = "code"
Packed = list[Way]
WHO_WAITS = (
    "A vehicle keeps a release with other signals, units, targets, classes or ONNX tensors waiting "
    "until its application declares that interface"
)
ATTEMPTS_MAX = 2
"""When memory runs out, a container's processes are all killed, the control plane too."""
SIGNAL_SECONDS = 0.5
"""A signal to all our processes may end the export this long before the control plane stops."""


@dataclass(slots=True)
class _Told:
    """What an export says beside its files."""

    input: SignalInput | None = None
    names: Names = field(default_factory=Names)
    runtime: str = ""
    unverified: Unverified | None = None
    measurement: FileMeasurement | None = None
    warnings: list[str] = field(default_factory=list)


def export_next(plane: ControlPlane) -> bool:
    """Export the release that has waited longest, in seconds to minutes; False: none waits."""
    with plane.database.read() as transaction:
        waiting = (
            select(Release).where(Release.state == Phase.EXPORTING).order_by(Release.created_at)
        )
        release = transaction.scalars(waiting).first()
        if release is None:
            return False
        job = transaction.get(Job, release.job)
        mine = Release.model == release.model
        signed = select(Release).where(mine, Release.frame.is_not(None))
        signed = signed.order_by(Release.number.desc())
        before = [
            each
            for state, num in EARLIER.items()
            for each in transaction.scalars(signed.where(Release.state == state).limit(num))
        ]
        # Only signed ones count, so that a serial which a publisher has refused is not inherited.
        is_signed = Release.frame.is_not(None) | Release.shadow_frame.is_not(None)
        earlier = select(Release.manifest).where(mine, is_signed)
        last = transaction.scalar(earlier.order_by(Release.number.desc()).limit(1))
    if _begin_attempt(plane, release.name):
        _attempt(plane, job, release, before, last)
    return True


def _begin_attempt(plane: ControlPlane, name: str) -> bool:
    """Record an attempt, or fail the release after too many; return whether to export."""
    with plane.change("exporter") as change:
        release = change.find(Release, name)
        if release.state != Phase.EXPORTING or plane.stopping.is_set():
            return False
        lost = _other_exporters(plane, release)
        if len(lost) >= ATTEMPTS_MAX:
            failure = (
                f"the control plane was killed or lost in each of {len(lost)} attempts to export "
                "it, probably for lack of memory: raise its memory limit, and release again"
            )
            end_export(change, name, "", (), failure)
            return False
        release.origin = release.origin.changed(exporters=[*lost, plane.leadership.name])
    return True


def withdraw_attempts(plane: ControlPlane) -> None:
    """Record that no export has killed this control plane; it need not lead any more."""
    with plane.database.begin() as transaction:
        waiting = select(Release).where(Release.state == Phase.EXPORTING).order_by(Release.name)
        for release in transaction.scalars(waiting.with_for_update()):
            release.origin = release.origin.changed(exporters=_other_exporters(plane, release))


def _other_exporters(plane: ControlPlane, release: Release) -> list[str]:
    return [name for name in release.origin.exporters if name != plane.leadership.name]


def _attempt(
    plane: ControlPlane, job: Job | None, release: Release, before: list[Release], last: str | None
) -> None:
    """Export it, with differences to the releases ``before``; ``last`` is the newest manifest."""
    manifest, packed, downloads, failure = "", Packed(), list[Json](), ""
    sealed, code, doubts, told = None, None, list[str](), _Told()
    try:
        if job is None:
            raise TaskError(f"the job {release.job} was deleted")
        known = [Manifest.model_validate_json(each.manifest).files for each in before]
        with work_folder("release") as folder:
            exported = _export(plane, job, release, folder, told)
            told.names, told.input = spelt_like(_names_of(plane, last), told.names, told.input)
            interface = declare(exported, told.names)
            changes = _check_interface(plane, release, exported, told.input, interface)
            doubts = told.warnings + changes
            packing = Packing(exported, plane.files, known, folder / CODE)
        packed, downloads = packing.ways, packing.downloads(before[0].name if before else "")
        serial = Manifest.model_validate_json(last).serial if last else 0
        made_of = facts_of(plane.stores, job, release.name)
        if told.unverified is not None:  # Those are the version's figures.
            made_of[facts.GROUP] = {}
        sealed, code = facts.seal(made_of), made_of[facts.ABOUT]["code"]
        origin = _restated(release.origin, told)
        figures = origin.evaluation.figures if origin.evaluation else {}
        described = Manifest(
            job=release.model,
            trained_by=release.job if release.job != release.model else "",
            facts=facts.digest_of(sealed),
            number=release.number,
            serial=number_after(serial, release.created_at),
            version=release.version,
            files=packing.files,
            watch=release.watch,
            reports=release.reports_min,
            metrics=origin.metrics,
            basis={name: _basis(figure) for name, figure in figures.items()},
            headline=json_of(origin.headline),
            caveat=origin.caveat,
            parameters=origin.parameters,
            input=told.input,
            interface=interface,
            runtime=told.runtime,
        )
        manifest = described.text()
    except NotLeaderError, SQLAlchemyError:
        raise
    except (HetertrainError, OSError, ValueError) as error:
        failure = str(error)
        if job is not None and isinstance(error, TaskError):
            failure += _remedy(plane, job, release.version)
    except Exception as error:  # Such as MemoryError: the next attempt would only repeat it.
        get_logger(part="control").exception("export_crashed", release=release.name)
        failure = f"the export crashed with {error!r}"
    if not (failure and plane.stopping.wait(SIGNAL_SECONDS)):
        with plane.change("exporter") as change:
            restate = partial(_restated, told=told)
            end = partial(end_export, facts=sealed, code=code, doubts=doubts, restate=restate)
            end(change, release.name, manifest, packed, failure, downloads)
            if told.measurement is not None and not failure:
                _record(change, release.name, manifest, told.measurement)


def _names_of(plane: ControlPlane, manifest: str | None) -> Names:
    """Return an earlier release's names, as far as its files are still kept."""
    if manifest is None:
        return Names()
    old = Manifest.model_validate_json(manifest)
    try:
        return Names.of_release(old, lambda name: plane.stores.file(old.files[name].sha256))
    except OSError:
        return Names.of_input(old.input)


def _restated(origin: Origin, told: _Told) -> Origin:
    """Return an origin with only the figures that hold for the exported files."""
    unverified = told.unverified
    return origin if unverified is None else measurements.without_figures(origin, unverified)


def _record(change: Change, name: str, manifest: str, found: FileMeasurement) -> None:
    """State the cloud's own measurement. Without it, the release stays one that needs another."""
    files = digests_of(Manifest.model_validate_json(manifest))
    with suppress(ProblemError):  # It was taken back meanwhile, or its manifest has no room.
        given = measurements.NewMeasurement(files=files, measurement=found)
        measurements.record(change, name, given)


def _check_interface(
    plane: ControlPlane,
    release: Release,
    exported: Path,
    declared: SignalInput | None,
    interface: Interface,
) -> list[str]:
    """Warn if applications cannot run an export in place of the releases that it replaces.

    Raises:
        ProblemError: nobody has asked for another interface, or the export is a shadow that needs
            other windows.
    """
    with plane.database.read() as transaction:
        replaced = in_use(line_of(transaction, release.model), release.labels)
    warnings, is_known = [], False
    for old in replaced:
        manifest = Manifest.model_validate_json(old.manifest)
        found = [
            *declared_differences(interface, declared, manifest),
            *file_differences(exported, manifest, plane.files),
        ]
        has_other_windows = declared != manifest.input
        if not (found or has_other_windows):
            # A release under way has brought this interface, so the older ones refuse nothing.
            is_known |= old.labels.items() <= release.labels.items()
            continue
        text = f"its interface differs from that of {old.name}: {first_of(found, 4)}"
        text = text if found else f"it reads its signals in another way than {old.name}"
        if has_other_windows and release.origin.is_shadow and not is_known:
            advice = "A shadow must run on the same windows, so leave out --shadow"
            raise conflict("other_interface", f"{text}. {advice}")
        if found and not (release.origin.other_interface or is_known):
            advice = "If that is intended, give --other-interface"
            raise conflict("other_interface", f"{text}. {WHO_WAITS}. {advice}")
        canary = _effect_on_canary(release, old, has_other_signals=has_other_windows)
        if found or canary:
            warnings.append(f"{text}. {WHO_WAITS}{canary}" if found else text + canary)
    return warnings


def _effect_on_canary(release: Release, old: Release, *, has_other_signals: bool) -> str:
    """Say what another interface means for a rule that compares the two models."""
    if release.watch and WatchRule.parse(release.watch).bounds_disagreement:
        return ". Its rule bounds their disagreement, so it stalls unless both take the same inputs"
    if not release.watch or WatchRule.parse(release.watch).limit is not None:
        return ""
    if has_other_signals:
        return f". The two cannot run on the same inputs: {WEATHER}"
    return (
        f". Its rule compares with current, so {old.name} runs as the shadow during the canary "
        f"period. Unless the application can run both, {WEATHER}"
    )


def _remedy(plane: ControlPlane, job: Job, version: int) -> str:
    """Say how a version whose export has failed gets other code."""
    if code_at(plane.history(job.name), version).code.number == len(job.earlier_code):
        return f". To correct the code and keep the model: hetertrain job change {job.name} --task"
    return (
        f". Version {version} has the job's earlier code; hetertrain version rollback {job.name} "
        f"{version} makes a version of its weights with the current code"
    )


def _basis(figure: RecordedFigure) -> Basis:
    basis = Basis(nodes=figure.nodes, examples=figure.examples, text=figure.basis)
    if (private := figure.private) is None:
        return basis
    mean = private.mean
    return NoisyBasis(
        **dict(basis),
        interval=(mean.low, mean.high),
        bounds=(private.low, private.high),
        is_swamped=mean.is_swamped,
    )


def _export(
    plane: ControlPlane,
    job: Job,
    release: Release,
    folder: Path,
    told: _Told,
) -> Path:
    """Let the task write its model; return the folder with its files. Without a task there are the
    weights alone.
    """
    weights = model_file(plane.stores.models(job.name), release.version)
    task = job.task_of(code_at(plane.history(job.name), release.version).code.number)
    package = release.origin.package
    if task is None:
        (folder / "exported").mkdir()  # ``Packing`` works beside it.
        shutil.copyfile(weights, folder / "exported" / WEIGHTS)
        return folder / "exported"
    code = None
    if package is not None:
        code = folder / CODE
        if (file := plane.files.fetch(package)) is None:
            raise TaskError(f"the code that trained version {release.version} is no longer kept")
        StoredPackage(file, plane.allow_older_landlock).unpack(code)
    # The cloud and private evaluations have ``local`` tensors as the task builds them, and so as a
    # release has them.
    origin = release.origin
    by_default = "nodes" if job.specification.get("initial_model") else "cloud"
    is_on_nodes = (origin.evaluation.source if origin.evaluation else by_default) == "nodes"
    is_private = bool(origin.evaluation and origin.evaluation.question)
    refuses = is_on_nodes and not is_private and not origin.without_metrics
    doubted: dict[str, str] = {}
    exported = export_task(
        code,
        folder / "scratch",
        task,
        origin.parameters,
        weights,
        refuses_personal=refuses,
        on_input=partial(setattr, told, "input"),
        on_names=partial(setattr, told, "names"),
        on_runtime=partial(setattr, told, "runtime"),
        on_doubts=doubted.update,
        on_warning=told.warnings.append,
    )
    if doubted:
        needed = [] if origin.without_metrics else job.specification.get("release_metrics") or []
        told.unverified = Unverified(files=doubted, task=task, needed=needed)
        if code is None or not is_on_nodes:  # Only then can the cloud have held-out data.
            plan = Measuring(
                task=task,
                parameters=origin.parameters,
                weights=weights,
                folder=exported,
                doubted=list(doubted),
                headline=parse_headline(json_of(origin.headline)),
                keeps=needed,
            )
            try:
                told.measurement = measure_task(code, folder / "measuring", plan)
            except TaskError as error:
                told.unverified = told.unverified.changed(obstacle=str(error))
    return exported


def keep_files(
    exported: Path, store: FileStore | Path, known: Mapping[str, ReleaseFile]
) -> tuple[dict[str, ReleaseFile], Packed]:
    """Keep exported files in a store by their SHA-256, as they are and packed for their way: whole,
    and as differences to the files of the release before, which are ``known`` by name.

    Raises:
        StoreError: the disk is full or broken.
        TaskError: the task has exported nothing, or more than plain files.
    """
    packing = Packing(exported, FolderStore(store) if isinstance(store, Path) else store, [known])
    return packing.files, packing.ways
