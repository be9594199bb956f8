"""Loads the ONNX graph of the active release, and runs it."""

from __future__ import annotations

import math
import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from hetertrain.errors import HetertrainError, SettingsError, install_advice
from hetertrain.export import GRAPH
from hetertrain.inference.interface import Arrays, Interface, checked_outputs, is_finite
from hetertrain.inference.prediction import Prediction, Status
from hetertrain.inference.shadow_process import describe
from hetertrain.ota.release import unpack_input
from hetertrain.ota.released import CURRENT, Released, Shadow, find_release
from hetertrain.signals.declaration import SignalInput

RELOAD_SECONDS = 10.0
"""How often a release that could not be loaded is tried again, since the agent may repair it."""
FAILURES_MIN = 3
NO_RELEASE = "the vehicle has no active release of {job}"


def import_runtime() -> Any:
    """Return onnxruntime; raises ``SettingsError`` if it is missing or broken."""
    os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")  # Read when onnxruntime is imported.
    try:
        import onnxruntime
    except ImportError as error:
        if not isinstance(error, ModuleNotFoundError) or error.name != "onnxruntime":
            # The extra would overwrite this build, which may only lack its GPU's libraries.
            raise SettingsError(f"onnxruntime is installed, but fails to load: {error}") from error
        raise SettingsError(f"predictions need onnxruntime: {install_advice('predict')}") from error
    return onnxruntime


def declared_input(release: Released | Shadow) -> SignalInput:
    """Return a release's signals; raises ``SettingsError`` if it has no usable declaration."""
    what = f"the release of version {release.version}"
    if release.manifest.get("input") is None:
        raise SettingsError(f"{what} declares no input: make its task a hetertrain.SignalTask")
    try:
        return SignalInput.model_validate(unpack_input(release.manifest["input"]))
    except ValueError as error:
        raise SettingsError(f"{what} declares an input that needs newer software") from error


class Model:
    """A release's graph in this process."""

    def __init__(self, release: Released) -> None:
        """Raises ``SettingsError`` if the release has no graph here."""
        self.release, what = release, f"the release of version {release.version}"
        self.interface = Interface({}, {})
        self._has_target, self._num_failed, self._num_answered = False, 0, 0
        with suppress(SettingsError):
            self._has_target = declared_input(release).target is not None
        if not (release.path / GRAPH).exists():
            raise SettingsError(f"{what} has no {GRAPH} in this vehicle: see model_formats")
        runtime = import_runtime()
        options = runtime.SessionOptions()
        options.intra_op_num_threads = 1  # Idle threads of a pool would spin between windows.
        options.log_severity_level = 4  # Errors reach the application as a status.
        self.failure = ""
        """Why onnxruntime could not load the graph."""
        try:
            self._session = runtime.InferenceSession(
                release.path / GRAPH, options, ["CPUExecutionProvider"]
            )
            self.interface = Interface(*describe(self._session))
        except Exception as error:  # onnxruntime's errors have no common base.
            versions = f"onnxruntime {runtime.__version__}"
            if verified := release.manifest.get("runtime"):
                versions += f" (it was verified with {verified})"
            self.failure = f"{what} cannot be loaded by {versions}: {str(error)[:300]}"

    @property
    def is_broken(self) -> bool:
        """Whether the graph cannot be loaded, or fails on most finite inputs."""
        return bool(self.failure) or self._num_failed >= max(FAILURES_MIN, self._num_answered + 1)

    def predict(self, time: float, inputs: Arrays) -> Prediction:
        """Run the model. A failure becomes the status."""
        if not (failure := self.failure):
            try:
                return Prediction(time, Status.OK, "", self.release, self._run(inputs))
            except Exception as error:
                failure = str(error)[:300]
        self._num_failed += all(map(is_finite, inputs.values()))
        return Prediction(time, Status.MODEL_FAILED, failure, self.release)

    def _run(self, inputs: Arrays) -> Arrays:
        feed, is_single = self.interface.feed(inputs)
        results = self._session.run(None, feed)
        if self._has_target and results[0].size != len(next(iter(feed.values()))):
            raise ValueError(f"the first output has {results[0].size} values for one target")
        outputs = checked_outputs(self.interface.outputs, results, is_single=is_single)
        self._num_answered += 1
        return outputs


class ActiveModel:
    """Follows the link ``current`` in a model's ``folder``."""

    def __init__(self, folder: Path) -> None:
        self.folder, self._current = folder, str(folder / CURRENT)
        self.model: Model | None = None
        self.reason = ""
        """Why there is no model."""
        self._link: str | None = None
        self._reload_at = -math.inf

    def follow(self, now: float) -> bool:
        """Load the active release if that is due, and return whether it was."""
        if (link := target_of(self._current)) == self._link and now < self._reload_at:
            return False
        self.model = None  # First, so that two models never share the memory.
        self._link, self._reload_at = link, now + RELOAD_SECONDS
        try:
            if (release := find_release(self.folder)) is None:
                raise SettingsError(NO_RELEASE.format(job=self.folder.name))
            self.model = Model(release)
            self._reload_at = self._reload_at if self.model.failure else math.inf
        except (HetertrainError, OSError) as error:
            self.reason = str(error)
        return True


def target_of(link: str) -> str | None:
    """Return where a link leads, or None if there is no link."""
    try:
        return os.readlink(link)  # noqa: PTH115  # a Path for each prediction is slow
    except OSError:
        return None
