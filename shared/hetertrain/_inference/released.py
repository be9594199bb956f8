"""The model that is at work in a vehicle, for the vehicle's own program.

::

    model = hetertrain.release("driving", format="onnx")
    session = onnxruntime.InferenceSession(model.path / "model.onnx")
    ...
    model.report(error=0.12)

``docs/reference/application.md`` describes the files behind this module, for other languages.
"""

from __future__ import annotations  # `inspect.signature` must work without the late imports.

import json
import logging
import math
import re
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Literal, SupportsFloat, overload

from pydantic import Field

from hetertrain_core.base.config import DEFAULT_FILE, Settings, given, load
from hetertrain_core.base.errors import SettingsError, StoreError, TrainError
from hetertrain_core.base.systems import MACOS, require_linux
from hetertrain_core.learning.metrics import METRICS_MAX, check_metrics
from hetertrain_core.releases.canary.detections import COUNTS, counts_of
from hetertrain_core.releases.fit import DeclaredInterfaces
from hetertrain_core.releases.fit_file import FitFile, checked_interfaces
from hetertrain_core.releases.release import DISAGREEMENT, SHADOW, Manifest, files_of

if TYPE_CHECKING:
    from hetertrain._inference.calibration.class_calibration import ClassCalibration
    from hetertrain._inference.calibration.regression import Calibration

CURRENT, MANIFEST, REPORTS, CALIBRATION = "current", "manifest.json", "reports", "calibration"
PENDING, PENDING_JOURNAL, SCORED = "pending", "pending-journal", "scored"
FOLDER = "releases"
"""In a node's folder."""
REPORTS_BYTES_MAX = 1 << 20
"""In a file of this size, a report leaves only an empty line, by which the agent counts it as
dropped. At twice the size, it leaves nothing."""
_asked: set[Path] = set()
"""The models' folders for which this process has called ``release``."""


class _Place(Settings):
    """Where a vehicle keeps its state."""

    section: ClassVar[str] = "vehicle"
    is_partial: ClassVar[bool] = True

    node: str = Field(description="this node's stable id")
    state_directory: Path = Path("state")


@dataclass(frozen=True, slots=True)
class Released:
    """A released model that is installed in this vehicle, which ``hetertrain.release`` returns.

    The model's files stay unchanged while this release or the next one is active. After that they
    may be deleted, so call ``release`` at each start of the application.
    """

    path: Path
    """The folder with the release's files: by default ``model.onnx`` and ``model.safetensors``."""
    version: int
    """The version of the job's model that was released."""
    digest: str
    """The SHA-256 of the release's manifest, which identifies the release."""
    manifest: dict[str, Any]
    """The parsed content of the release's ``manifest.json``."""

    def figure(self, name: str) -> float:
        """Return a metric from the evaluation of this model, such as a detector's threshold.

        The value is part of the signed manifest. ``manifest["basis"]`` describes the evaluation
        that it comes from. If the export has changed the model, as quantisation does, the value was
        measured on the release's file.

        Args:
            name: the metric's name, as the task's ``evaluate`` returns it.

        Raises:
            SettingsError: the release has no such metric.
        """
        metrics = self.manifest.get("metrics", {})
        if name not in metrics:
            has = f"it has {', '.join(metrics)}" if metrics else self.manifest.get("caveat")
            raise SettingsError(
                f"the release of version {self.version} has no metric {name!r} ({has or 'none'}): "
                "release a version for which the task's evaluate has returned it"
            )
        return float(metrics[name])

    @overload
    def calibration(self, *, classes: Literal[False] = False) -> Calibration: ...
    @overload
    def calibration(self, *, classes: Literal[True]) -> ClassCalibration: ...
    def calibration(self, *, classes: bool = False) -> Calibration | ClassCalibration:
        """Return the calibration that adapts one output of this model to this vehicle.

        Its ``learn`` fits a correction, which stays on the vehicle's disk. Its ``apply`` corrects
        an output while that lowers the error. Use the uncorrected outputs for ``learn`` and for
        ``report``, so that a rollout judges the released model itself.

        Args:
            classes: whether the output has a classifier's scores. The result is then a
                ``ClassCalibration``, with one offset for each class. Otherwise it is a
                ``Calibration``, with a scale and an offset.
        """
        from hetertrain._inference.calibration.class_calibration import shared_calibration
        from hetertrain._inference.calibration.regression import Calibration  # Both need numpy.

        path = self.path.parent / CALIBRATION
        return shared_calibration(self.digest, path) if classes else Calibration(self.digest, path)

    def report(self, **metrics: SupportsFloat) -> None:
        """Report metrics that the application has measured with this model to the vehicle's agent.

        Call this method at any time. The agent sends the means to the cloud, and uses them to
        decide whether the vehicle keeps the release. NaN and infinity are left out of the means,
        but fail a release in its canary period if they are more than a tenth of the watched
        metric's reports.

        Args:
            metrics: numbers by name, such as ``mae=0.4``. A call without metrics says that the
                application runs but has nothing to measure, which prevents a rollback for silence.
                A binary ``metrics.f1`` also reports its ``true_positives``, ``false_positives``
                and ``false_negatives``.

        Raises:
            TrainError: a value is not a number.
            OSError: the application cannot write to the job's ``reports`` file.
        """
        write_report(self.path.parent, self.digest, metrics)

    def shadow(self) -> Shadow | None:
        """Return the candidate that is to run beside this release, or None if there is none.

        A candidate comes from ``release create --shadow``, or is the previous release during a
        canary period. Run it on the same inputs as this model, report both errors with
        ``Shadow.report``, and use its outputs for nothing else. Its files may be deleted at any
        time. ``hetertrain.runner`` and ``hetertrain.predictions`` do all of this by themselves.

        Raises:
            StoreError: the candidate's manifest is damaged.
        """
        found = find_release(self.path.parent, SHADOW)
        if found is None or found.digest == self.digest:
            return None
        return Shadow(found.path, found.version, found.digest, found.manifest, self.digest)


@dataclass(frozen=True, slots=True)
class Shadow:
    """A candidate model that runs beside the active release, which ``Released.shadow`` returns."""

    path: Path
    """The folder with the candidate's files."""
    version: int
    """The version of the job's model that is the candidate."""
    digest: str
    """The SHA-256 of the candidate's manifest."""
    manifest: dict[str, Any]
    """The parsed content of the candidate's ``manifest.json``."""
    active_digest: str
    """The digest of the release that the candidate is compared with."""

    def report(
        self, *, candidate: Mapping[str, SupportsFloat], active: Mapping[str, SupportsFloat]
    ) -> None:
        """Report what the application has measured with both models on the same inputs.

        This does not replace ``Released.report`` for the active release.

        Args:
            candidate: the candidate's metrics, such as ``{"mae": 0.3}``. Give NaN if it has failed.
            active: the active release's values of the same metrics, likewise.

        Raises:
            TrainError: a value is not a number, or the two have different names.
            OSError: the application cannot write to the ``reports`` file.
        """
        write_pair(self.path.parent, self.active_digest, self.digest, candidate, active)


def report(
    job: str,
    digest: str,
    metrics: Mapping[str, SupportsFloat],
    *,
    shadow: tuple[str, Mapping[str, SupportsFloat]] | None = None,
    config: Path | str | None = None,
    folder: Path | str | None = None,
) -> None:
    """Report metrics for the release that made a prediction, even if its files are gone.

    Args:
        job: the model's name, as in ``release``.
        digest: the ``Released.digest`` that you stored with the prediction.
        metrics: that release's metrics, as in ``Released.report``.
        shadow: the ``Shadow.digest`` and the metrics of the model that ran beside it. The pair is
            then reported too, as by ``Shadow.report``.
        config: the vehicle's settings file, as in ``release``.
        folder: the vehicle's folder ``STATE/NODE/releases``, as in ``release``.

    Raises:
        PlatformError: this system is neither Linux nor macOS.
        SettingsError: a digest is malformed, or the vehicle's settings are not found.
        TrainError: a value is not a number, or the two models' metrics have different names.
        OSError: the application cannot write to the job's ``reports`` file.
    """
    require_linux("hetertrain.report", MACOS)
    if shadow is not None and not (isinstance(shadow, tuple | list) and len(shadow) == 2):
        raise SettingsError("give shadow as a pair of its digest and its metrics")
    for each in (digest, shadow[0]) if shadow else (digest,):
        if not re.fullmatch("[0-9a-f]{64}", str(each)):
            raise SettingsError(f"a release's digest has 64 hexadecimal digits, unlike {each!r}")
    place = (releases_folder(job, config, "report") if folder is None else Path(folder)) / job
    if shadow is not None:
        write_pair(place, digest, *shadow, metrics)
    write_report(place, digest, metrics)


def write_report(folder: Path, digest: str, metrics: Mapping[str, SupportsFloat]) -> bool:
    """Append one release's metrics to the reports in a model's folder; False if they are full."""
    return _append(folder, {"release": digest, "metrics": with_counts(metrics)})


def write_pair(
    folder: Path,
    digest: str,
    shadow: str,
    candidate: Mapping[str, SupportsFloat],
    active: Mapping[str, SupportsFloat],
) -> None:
    """Append the metrics of a ``shadow`` and of the active release, which has the ``digest``."""
    ours, theirs = with_counts(candidate), with_counts(active)
    if lone := candidate.keys() ^ active.keys():
        raise TrainError(f"report {min(lone)!r} for both the candidate and the active release")
    fewer, more = sorted((ours, theirs), key=len)
    for name in more.keys() - fewer.keys():  # Only one model's metric has come with counts.
        if all(map(math.isfinite, fewer.values())):
            del more[name]
        else:
            fewer[name] = math.nan
    _append(folder, {"release": digest, "shadow": shadow, "candidate": ours, "active": theirs})


def write_disagreements(
    active: Released, shadow: str | None, results: Iterable[float | str | None]
) -> None:
    """Append a report for each input that both models have had.

    A result is the disagreement, the digest of the model that has failed, or None if the outputs
    cannot be compared. Without a ``shadow``, it says that the active model runs alone.
    """
    pair = {"release": active.digest, "shadow": shadow}
    reports = (
        {DISAGREEMENT: None, "failed": each} if isinstance(each, str) else {DISAGREEMENT: each}
        for each in results
    )
    _append(active.path.parent, *({**pair, **each} for each in reports))


def with_counts(metrics: Mapping[str, SupportsFloat]) -> dict[str, float]:
    """Return metrics as numbers, with the counts behind the one named ``f1`` if it has any."""
    found = check_metrics(metrics)
    classes = getattr(metrics.get("f1"), "binary_classes", None)
    if classes is not None and len({*found, *COUNTS}) <= METRICS_MAX:
        found |= {n: count for n, count in counts_of(*classes).items() if n not in found}
    return found


def _append(folder: Path, *reports: Mapping[str, object]) -> bool:
    import fcntl  # Windows lacks it, and must be able to import this module.

    lines = "".join(json.dumps(each) + "\n" for each in reports)
    with (folder / REPORTS).open("a", encoding="utf-8") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        if has_room := file.tell() < REPORTS_BYTES_MAX:
            file.write(lines)
        elif file.tell() < 2 * REPORTS_BYTES_MAX:
            file.write("\n" * len(reports))
    if not has_room:
        _warn_once(folder, time.monotonic() // 60)
    return has_room


@lru_cache(maxsize=16)
def _warn_once(folder: Path, _minute: float) -> None:
    logging.getLogger("hetertrain").warning("report dropped in %s: is the agent running?", folder)


def release(
    job: str,
    *,
    config: Path | str | None = None,
    folder: Path | str | None = None,
    format: str | None = None,  # noqa: A002  # as in model_formats
    interfaces: Sequence[Mapping[str, Any]] | None = None,
) -> Released | None:
    """Find the released model of a job that is active in this vehicle.

    Args:
        job: the model's name, which is that of its job unless ``release create --as`` gave another.
        config: the vehicle's settings file. By default it is found as the agent finds it, for
            example through ``HETERTRAIN_CONFIG``.
        folder: the vehicle's folder ``STATE/NODE/releases``, for programs that cannot read the
            settings.
        format: the file extension that the program needs, such as ``"onnx"``.
        interfaces: what the program can run, such as ``[{"classes": ["calm", "hasty"]}]``, with
            the keys of the manifest's ``interface``. The vehicle keeps other releases waiting.
            By default, the program is bound to the active release's interface. ``[{}]`` accepts
            every release.

    Returns:
        The model's folder, version and manifest. None if the vehicle has no active release, or if
        that fits none of the ``interfaces``.

    Raises:
        PlatformError: this system is neither Linux nor macOS.
        SettingsError: the vehicle's settings are not found, ``interfaces`` is malformed, or the
            vehicle does not have the model in this ``format``.
        StoreError: the manifest is damaged.

    Example::

        import hetertrain
        import onnxruntime

        released = hetertrain.release("consumption", format="onnx")
        if released is not None:
            runtime = onnxruntime.InferenceSession(released.path / "model.onnx")
            ...  # Predict, and measure the error.
            released.report(mae=0.4)
    """
    require_linux("hetertrain.release", MACOS)
    accepted = checked_interfaces(interfaces)
    place = (releases_folder(job, config) if folder is None else Path(folder)).absolute() / job
    is_first = place not in _asked
    _asked.add(place)
    try:
        if accepted.objects is not None:
            FitFile(place).write(accepted.objects)
        elif is_first:  # The application that has used a runner may have been replaced.
            FitFile(place).forget_guess()
    except (OSError, StoreError) as error:  # A full disk must not cost the application its model.
        logging.getLogger("hetertrain").warning("interfaces not declared: %s", error)
    found = find_release(place)
    if found is not None and (why := misfit(found, accepted)):
        logging.getLogger("hetertrain").warning("%s", why)
        return None
    if found is not None and format is not None:
        _check_format(found, job, format)
    return found


def misfit(model: Released, accepted: DeclaredInterfaces) -> str:
    """Say why an application cannot run a release; empty if it can. Raises ``StoreError``."""
    if accepted.objects is None:
        return ""
    try:
        manifest = Manifest.model_validate(model.manifest)
    except ValueError as error:
        raise StoreError(f"{model.path / MANIFEST} is damaged: the agent repairs it") from error
    why = accepted.misfit(model.digest, manifest.interface, manifest.input)
    return why and f"the release of version {model.version} fits none of the interfaces: {why}"


def _check_format(model: Released, job: str, wanted: str) -> None:
    exported, what = model.manifest["files"], f"version {model.version} of {job}"
    if not (names := files_of((wanted,), exported)):
        only = ", ".join(exported)
        raise SettingsError(f"{what} has no file of the format {wanted!r}, only {only}")
    if missing := sorted(name for name in names if not (model.path / name).exists()):
        raise SettingsError(
            f"this vehicle has not downloaded {missing[0]} of {what}: add {wanted!r} to "
            "model_formats in its settings, and restart the agent"
        )


def releases_folder(job: str, config: Path | str | None, function: str = "release") -> Path:
    """Return the folder of all releases by the vehicle's settings.

    Raises:
        SettingsError: there are none; the message shows how to call ``function`` for the ``job``.
    """
    file = None if config is None else Path(config)
    if "node" not in given(_Place, {}, file).values:
        raise SettingsError(
            f"found no vehicle's settings in {file or Path.cwd()}: call "
            f'hetertrain.{function}("{job}", config="DIRECTORY/{DEFAULT_FILE}") with the '
            "directory of the enrolment, or set HETERTRAIN_CONFIG to that file"
        )
    place = load(_Place, {}, file).settings
    return place.state_directory / place.node / FOLDER


def find_release(folder: Path, link: str = CURRENT) -> Released | None:
    """Return the release that a link in a model's folder leads to; by default the active one."""
    path = (folder / link).resolve()
    try:
        content = (path / MANIFEST).read_bytes()
    except FileNotFoundError:
        return None
    try:
        manifest = json.loads(content)
        return Released(path, int(manifest["version"]), path.name, manifest)
    except (ValueError, KeyError, TypeError) as error:
        raise StoreError(f"{path / MANIFEST} is damaged: the agent repairs it") from error
