"""Gives a release the figures of its file, or fails it, if that file is not verified.

The export leaves such a release without metrics. A measurement then comes from the cloud's own
data, or from whoever signs. A refused release fails, so that it does not block the next one.
"""

from collections.abc import Collection, Mapping

from pydantic import Field

from hetertrain._export import file_figures
from hetertrain._export.file_figures import FileMeasurement, MeasuringOutcome
from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.origin import Origin, Unverified
from hetertrain_cloud.control.db.problems import ProblemError, conflict
from hetertrain_cloud.control.db.tables import Release
from hetertrain_cloud.control.jobs.doubts import LACKS
from hetertrain_cloud.control.releases.acceptance import settle
from hetertrain_cloud.control.releases.releases import refuse_files
from hetertrain_cloud.decisions.lifecycle import Phase
from hetertrain_cloud.schemas.acceptance import AcceptedCodes
from hetertrain_cloud.text.labels import label
from hetertrain_core.base.acceptance import Finding, refusal_text
from hetertrain_core.base.text import first_of
from hetertrain_core.releases.release import Manifest


class FileRefusedError(ProblemError):
    """A release has failed for its files. The code is that of a refusal, or ``figure_missing``."""


class NewMeasurement(MeasuringOutcome):
    """The figures of a release's files, or the news that there will be none."""

    accept: AcceptedCodes = Field([])


def without_figures(origin: Origin, unverified: Unverified) -> Origin:
    """Return an origin that no longer has its version's figures, which are not its files'."""
    caveat = f"no metrics: nothing has measured {first_of(list(unverified.files), 2)}"
    doubts = origin.doubts
    if origin.is_shadow and unverified.needed:  # A measurement withdraws this.
        lacking = f"{LACKS} {', '.join(unverified.needed)}, which the job's release_metrics names"
        doubts = [*doubts, f"{lacking}, so this shadow cannot be promoted"]
    return origin.changed(
        doubts=doubts,
        unverified=unverified.changed(version_metrics=origin.metrics),
        metrics={},
        groups={},
        evaluation=None,
        caveat=origin.caveat if origin.without_metrics else caveat,
        improvement=origin.improvement and f"{origin.improvement} (before any export)",
    )


def record(change: Change, name: str, given: NewMeasurement) -> Release:
    """State a measurement's figures in a release's manifest, and ``judge`` its files.

    Raises:
        ProblemError: 404; 409, the release does not wait for one, or has other files; 422, the
            figures do not fit.
    """
    release = change.find(Release, name)
    if release.state != Phase.UNSIGNED:
        raise conflict("release_not_unsigned", f"{name} is {label(release.state)}")
    if release.origin.unverified is None:
        raise conflict("files_verified", f"{name} has no file that needs a measurement")
    manifest = Manifest.model_validate_json(release.manifest)
    if given.files != file_figures.digests_of(manifest):
        raise conflict("other_files", f"the measured files are not those of {name}")
    if (found := given.measurement) is not None:
        _check_fit(release.origin, manifest, found)
        text = _text_of(file_figures.with_figures(manifest, found))
        with change.to(release, "release_measured", figures=str(found)):
            release.origin = release.origin.changed(measurement=found.model_dump())
            if not release.origin.without_metrics:
                release.manifest = text
                doubts = [each for each in release.origin.doubts if not each.startswith(LACKS)]
                stated = {"metrics": found.metrics, "caveat": "", "doubts": doubts}
                release.origin = release.origin.changed(**stated)
    judge(change, release, given.accept)
    return release


def _check_fit(origin: Origin, manifest: Manifest, found: FileMeasurement) -> None:
    compared, own = (found.headline, found.direction), origin.headline
    if found.file not in manifest.files:
        text = f"the release has no file {found.file}"
    elif own is not None and compared != (own.name, own.direction):
        text = f"the job's headline is {own.name}, with the direction {own.direction}"
    elif found.headline not in found.before_export:
        text = f"before_export lacks {found.headline}"
    else:
        return
    raise ProblemError(422, "measurement_invalid", text)


def _text_of(manifest: Manifest) -> str:
    try:
        return manifest.text()
    except ValueError as error:
        raise ProblemError(422, "measurement_invalid", f"with these metrics, {error}") from error


def judge(change: Change, release: Release, accept: Collection[str]) -> bool:
    """Tell whether an unsigned release's files may be signed. If not, the release has failed, and
    ``check_not_refused`` says why once that is stored.
    """
    origin = release.origin
    if origin.unverified is None or release.state != Phase.UNSIGNED:
        return True
    refusals = _refusals(origin, origin.unverified.files)
    is_on_trial = origin.is_shadow and origin.measurement is None  # See ``of_promotion``.
    accepted = {*accept, *origin.accepts}
    if standing := [each for each in refusals if each.code not in accepted]:
        refuse_files(change, release, standing[0].code, refusal_text(standing))
    elif not is_on_trial and (text := _missing_figures(origin)):
        refuse_files(change, release, "figure_missing", text)
    else:
        settle(change, release, refusals, accepted)
        return True
    return False


def check_not_refused(release: Release) -> None:
    """Raise the ``ProblemError`` for which ``judge`` has failed a release, if it has."""
    if (unverified := release.origin.unverified) is not None and unverified.refusal:
        raise FileRefusedError(409, unverified.refusal, release.reason)


def of_promotion(origin: Origin, *, is_compared: bool) -> list[Finding]:
    """Refuse to promote a shadow that neither a measurement nor any vehicle speaks for.

    Raises:
        ProblemError: 409, it lacks a metric that applications read from the release in use.
    """
    if text := _missing_figures(origin):
        raise conflict("figure_missing", text)
    if origin.unverified is None or origin.measurement or is_compared:
        return []
    files = first_of(list(origin.unverified.files), 2)
    finding = f"nothing has measured {files}, and no vehicle has compared the shadow"
    return [Finding(file_figures.UNMEASURED, finding, "Wait until release show has a comparison")]


def _missing_figures(origin: Origin) -> str:
    """Say which of the job's ``release_metrics`` a release's file lacks; empty: none."""
    needed = origin.unverified.needed if origin.unverified else []
    if not (lacking := [name for name in needed if name not in origin.metrics]):
        return ""
    return (
        f"its file has no figure for {', '.join(lacking)}, which the job's release_metrics names. "
        "Create the release again with --sample, or with --without-metrics if applications can do "
        "without the figure"
    )


def _refusals(origin: Origin, doubts: Mapping[str, str]) -> list[Finding]:
    """Return those that nobody has accepted yet."""
    known = {each.code for each in origin.accepted}
    refusals = file_figures.refusals_of(doubts, origin.measured, is_shadow=origin.is_shadow)
    return [each for each in refusals if each.code not in known]
