"""Loads a release's ONNX graph, and runs it on one window."""

from __future__ import annotations

import os
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hetertrain.errors import SettingsError, install_advice
from hetertrain.export import GRAPH
from hetertrain.inference.prediction import Prediction, Status
from hetertrain.ota.release import unpack_input
from hetertrain.ota.released import Released
from hetertrain.signals.declaration import SignalInput


def import_runtime() -> Any:
    """Return onnxruntime; raises ``SettingsError`` if it is not installed."""
    os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")  # Read when onnxruntime is imported.
    try:
        import onnxruntime
    except ImportError as error:
        raise SettingsError(f"predictions need onnxruntime: {install_advice('predict')}") from error
    return onnxruntime


class Model:
    """A release that declares its input."""

    def __init__(self, release: Released) -> None:
        """Raises ``SettingsError`` if the release has no usable declaration or no graph here."""
        self.release, what = release, f"the release of version {release.version}"
        if release.manifest.get("input") is None:
            raise SettingsError(f"{what} declares no input: make its task a hetertrain.SignalTask")
        try:
            self.declared = SignalInput.model_validate(unpack_input(release.manifest["input"]))
        except ValueError as error:
            raise SettingsError(f"{what} declares an input that needs newer software") from error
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
            self._input = self._session.get_inputs()[0].name
            self._outputs = [each.name for each in self._session.get_outputs()]
        except Exception as error:  # onnxruntime's errors have no common base.
            versions = f"onnxruntime {runtime.__version__}"
            if verified := release.manifest.get("runtime"):
                versions += f" (it was verified with {verified})"
            self.failure = f"{what} cannot be loaded by {versions}: {str(error)[:300]}"

    def predict(self, time: float, window: NDArray[np.float32]) -> Prediction:
        """Run the model on a window of shape (rows, signals). A failure becomes the status."""
        if not (failure := self.failure):
            try:
                return Prediction(time, Status.OK, "", self.release, self._run(window), window)
            except Exception as error:
                failure = str(error)[:300]
        return Prediction(time, Status.MODEL_FAILED, failure, self.release, window=window)

    def _run(self, window: NDArray[np.float32]) -> dict[str, Any]:
        results, outputs = self._session.run(self._outputs, {self._input: window[None]}), {}
        for name, result in zip(self._outputs, results, strict=True):
            if not np.isfinite(result).all():
                raise ValueError(f"the output {name} is not finite")
            outputs[name] = result[0] if result.shape[:1] == (1,) else result[()]
        if self.declared.target is not None and results[0].size != 1:
            raise ValueError(f"the first output has {results[0].size} values for one target")
        return outputs
