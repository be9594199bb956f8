"""Measures a release's files on a sample before they are signed.

Only the cloud says which files need that. It cannot change the figures that are measured here.
The files are those whose SHA-256 the manifest has. The task's code is what a publisher of the fleet
has signed, and runs in the dry run's sandbox. The cloud gets figures only, and no error's text,
which could quote the data.
"""

import importlib.util
import sys
import tempfile
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from hetertrain._cli.progress import working
from hetertrain._export.file_figures import (
    FileMeasurement,
    Measuring,
    MeasuringOutcome,
    can_run,
    digests_of,
    parse_headline,
    refusals_of,
    with_figures,
)
from hetertrain_cloud.client import routes
from hetertrain_cloud.operator.releases.publishers import Keys
from hetertrain_cloud.operator.releases.release_terms import ReleaseTerms, read_manifest
from hetertrain_cloud.operator.releases.samples import sample_of
from hetertrain_cloud.operator.transport import Client
from hetertrain_core.base.acceptance import refusal_text
from hetertrain_core.base.errors import (
    ControlError,
    CredentialError,
    SettingsError,
    TaskError,
    install_advice,
)
from hetertrain_core.base.text import printable
from hetertrain_core.releases.packages.packages import PackageFile, check_package, unpack_archive
from hetertrain_core.releases.release import Manifest
from hetertrain_core.storage.files import sha256_of

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.releases import ReleaseStory, Unverified


def check_samples(folders: Sequence[Path]) -> None:
    """Refuse a ``--sample`` that is no folder, before anything is created."""
    for folder in folders:
        if not folder.is_dir():
            raise SettingsError(f"--sample {folder} is not a folder")


def measured(
    client: Client,
    release: ReleaseStory,
    terms: ReleaseTerms,
    samples: Sequence[Path],
    accept: Collection[str],
    *,
    is_own: bool,
    is_waived: bool,
) -> ReleaseStory:
    """Return an unsigned release whose files may be signed, with their own figures if need be.

    Args:
        client: the connection.
        release: as it was exported.
        terms: what its manifest must state.
        samples: the folders of ``--sample``; without any, the job's remembered one is used.
        accept: the codes of ``--accept``.
        is_own: this command has created it, and so lets it fail if nothing can measure it.
        is_waived: its manifest must state no metrics.

    Raises:
        ControlError: a file is clearly worse than its model, or is not measured.
        CredentialError: the cloud's files, code or manifest are not what they must be.
    """
    if not release.manifest:
        return release
    if (unverified := release.origin.unverified) is None:
        check_figures(release, None, terms, accept, is_waived=is_waived)
        _note_unused(samples, "the cloud says that it has verified the files against the model")
        return release
    manifest, found = read_manifest(release.manifest.encode()), release.origin.measurement
    terms.require(ReleaseTerms.of(manifest, shadow=terms.shadow))
    if not all(map(can_run, unverified.files)):
        _note_unused(samples, "a file has a format that cannot be run here")
    if samples or found is None:
        folders = samples or list(filter(None, [sample_of(client, terms.job)]))
        if (own := _attempt(client, release, unverified, manifest, folders)) or is_own:
            release = _report(client, release, manifest, own, accept, is_waived=is_waived)
        found = own or found
    check_figures(release, found, terms, accept, is_waived=is_waived)
    return release


def check_figures(
    release: ReleaseStory,
    found: FileMeasurement | None,
    terms: ReleaseTerms,
    accept: Collection[str],
    *,
    is_waived: bool,
) -> None:
    """Refuse files that the measurement ``found`` does not allow, and metrics without a basis.

    The other arguments and the errors are those of ``measured``.
    """
    if (unverified := release.origin.unverified) is not None:
        refusals = refusals_of(unverified.files, found, is_shadow=terms.shadow)
        if standing := [each for each in refusals if each.code not in accept]:
            raise ControlError(standing[0].code, refusal_text(standing))
    if is_waived or (unverified is not None and found is None):
        _require_no_metrics(release)
    if found is not None:
        sys.stderr.write(f"{printable(str(found))}\n")


def _require_no_metrics(release: ReleaseStory) -> None:
    if read_manifest(release.manifest.encode()).metrics:
        raise CredentialError(
            "not signed: the manifest states metrics, although they are waived or not measured. "
            "The cloud may be compromised"
        )


def _note_unused(samples: Sequence[Path], why: str) -> None:
    if samples:
        sys.stderr.write(f"warning: --sample is not used, because {why}\n")


def _attempt(
    client: Client,
    release: ReleaseStory,
    unverified: Unverified,
    manifest: Manifest,
    folders: Sequence[Path],
) -> FileMeasurement | None:
    """Measure the files, or else say why that has failed."""
    obstacle = unverified.obstacle
    if folders and all(map(can_run, unverified.files)):
        listed = ", ".join(unverified.files), ", ".join(map(str, folders))
        sys.stderr.write(printable("measuring {} on the sample {} …".format(*listed)) + "\n")
        try:
            check_samples(folders)
            _check_machine()
            with working("Measuring"), tempfile.TemporaryDirectory(prefix="hetertrain-") as name:
                return _measure(client, release, unverified, manifest, folders, Path(name))
        except (SettingsError, TaskError) as error:
            obstacle = str(error)
    if obstacle:
        sys.stderr.write(f"the measurement has failed: {printable(obstacle)}\n")
    return None


def _check_machine() -> None:
    from hetertrain._sandbox.sandbox import weaknesses

    if sys.platform != "linux":
        raise TaskError("the cloud's files only run in a sandbox, which needs Linux")
    if weak := weaknesses(allow_older_landlock=True):
        raise TaskError(f"the cloud's files only run in a sandbox, and {weak[0]}")
    if not all(map(importlib.util.find_spec, ("torch", "onnxruntime", "onnx_ir"))):
        raise TaskError(f"it needs torch and the ONNX libraries: {install_advice('cloud')}")


def _measure(
    client: Client,
    release: ReleaseStory,
    unverified: Unverified,
    manifest: Manifest,
    folders: Sequence[Path],
    work: Path,
) -> FileMeasurement:
    from hetertrain._sandbox.task_process import measure_task

    code, files, weights = work / "code", work / "files", work / "version.safetensors"
    _fetch_code(client, release, unverified.task, code)
    if not unverified.files.keys() <= manifest.files.keys():
        raise CredentialError("not signed: the cloud names a file that the manifest lacks")
    files.mkdir()
    for name, digest in digests_of(manifest).items():
        _fetch(client, release, digest, files / name)
    job = manifest.trained_by or manifest.job
    client.http.download(routes.download_model(job, manifest.version).path, weights)
    plan = Measuring(
        task=unverified.task,
        parameters=release.origin.parameters,
        weights=weights,
        folder=files,
        doubted=list(unverified.files),
        headline=parse_headline(manifest.headline),
        keeps=unverified.needed,
        samples=folders,
    )
    return measure_task(code, work / "scratch", plan)


def _fetch(client: Client, release: ReleaseStory, digest: str, file: Path) -> None:
    client.http.download(routes.download_release_file(release.name, digest).path, file)
    if sha256_of(file) != digest:
        raise CredentialError(f"not signed: the cloud's {file.name} does not have its SHA-256")


def _fetch_code(client: Client, release: ReleaseStory, task: str, code: Path) -> None:
    """Unpack the package that has a task, if a current publisher has signed it."""
    if release.origin.package is None:
        raise TaskError("its task is installed in the cloud, and only signed code runs here")
    keys, file = Keys.here(), code.with_name("package")
    _fetch(client, release, release.origin.package, file)
    package = PackageFile.read(file)
    if keys.has_revoked(package.publisher, check_package(package, keys.fleet_key)):
        raise TaskError(
            f"the key with which {package.publisher} signed its task was revoked. Send the task "
            "again with job change"
        )
    module = task.partition(":")[0].replace(".", "/")
    if unpack_archive(file, code).keys().isdisjoint((f"{module}.py", f"{module}/__init__.py")):
        raise CredentialError(f"not signed: the signed package has no task {printable(task)}")


def _report(
    client: Client,
    release: ReleaseStory,
    manifest: Manifest,
    found: FileMeasurement | None,
    accept: Collection[str],
    *,
    is_waived: bool,
) -> ReleaseStory:
    """Send the figures, and insist that nothing else in the manifest has changed."""
    body = MeasuringOutcome(files=digests_of(manifest), measurement=found).model_dump()
    stated = client.send(routes.measure_release(release.name, body=body | {"accept": [*accept]}))
    if found is not None and not is_waived:
        manifest = read_manifest(with_figures(manifest, found).text().encode())
    if read_manifest(stated.manifest.encode()) != manifest:
        raise CredentialError(
            "not signed: the cloud's manifest does not have the measured files with their figures. "
            "The cloud may be compromised"
        )
    return stated
