"""Loads the ONNX graph of the active release, and runs it."""

import math
import os
from contextlib import suppress
from pathlib import Path

from hetertrain._export import GRAPH
from hetertrain._inference.declaring import Declaring
from hetertrain._inference.graph.interface import Arrays, Interface, is_finite
from hetertrain._inference.graph.runtime import ONE_CPU_THREAD, Runtime, import_runtime
from hetertrain._inference.graph.state import State, lacking
from hetertrain._inference.prediction import Prediction, Status
from hetertrain._inference.released import CURRENT, Released, Shadow, find_release, misfit
from hetertrain._inference.scoring.scored_output import ScoredOutput
from hetertrain._inference.shadow.shadow_process import describe, open_session
from hetertrain_core.base.errors import HetertrainError, SettingsError
from hetertrain_core.protocol.signals.declaration import SignalInput
from hetertrain_core.releases.fit import DeclaredInterfaces
from hetertrain_core.releases.release import unpack_input

RELOAD_SECONDS = 10.0
"""How often a release that could not be loaded is tried again, since the agent may repair it."""
FAILURES_MIN = 3
NO_RELEASE = "the vehicle has no active release of {job}"


def declared_input(release: Released | Shadow) -> SignalInput:
    """Return a release's signals; raises ``SettingsError`` if it has no usable declaration."""
    what = f"the release of version {release.version}"
    if release.manifest.get("input") is None:
        raise SettingsError(f"{what} declares no input: make its task a hetertrain.SignalTask")
    try:
        return SignalInput.model_validate(unpack_input(release.manifest["input"]))
    except ValueError as error:
        raise SettingsError(f"{what} declares an input that needs newer software") from error


def moves_classes(one: Released, other: Shadow) -> bool:
    """Tell whether a class has different indices in two releases. A digest of a list hides it."""
    lists = [(each.manifest.get("interface") or {}).get("classes") for each in (one, other)]
    ours, theirs = (each if isinstance(each, list) else [] for each in lists)
    return any(name in theirs and theirs.index(name) != at for at, name in enumerate(ours))


class GraphModel:
    """A release's graph in this process."""

    def __init__(
        self,
        release: Released,
        runtime: Runtime = ONE_CPU_THREAD,
        state: State | None = None,
        scored: ScoredOutput | None = None,
    ) -> None:
        """Raises ``SettingsError`` if the release has no graph here."""
        self.release, what = release, f"the release of version {release.version}"
        self.interface = Interface({}, {})
        self._num_failed = self._num_answered = 0
        self._fitting: tuple[object, ...] = ()
        self.target = ""
        """The signal that the release declares as its target."""
        with suppress(SettingsError):
            self.target = target.signal if (target := declared_input(release).target) else ""
        if not (release.path / GRAPH).exists():
            raise SettingsError(f"{what} has no {GRAPH} in this vehicle: see model_formats")
        versions = f"onnxruntime {import_runtime().__version__}"
        self.failure = ""
        """Why the graph cannot be used at all."""
        try:
            self._session = open_session(release.path / GRAPH, *runtime)
            self.interface = Interface.of(describe(self._session), release.path / GRAPH)
            if lack := lacking(state or {}, self.interface):
                self.failure = f"{what} {lack}"
        except Exception as error:  # onnxruntime's errors have no common base.
            if verified := release.manifest.get("runtime"):
                versions += f" (it was verified with {verified})"
            self.failure = f"{what} cannot be loaded by {versions}: {str(error)[:300]}"
        scored, outputs = scored or ScoredOutput(release.path.parent), self.interface.outputs
        self.output = scored.choose(release, outputs, self.target)
        """The name of the output that is scored by default."""
        if self.output not in outputs:  # Looking it up would end the application.
            self.failure = self.failure or (
                f"{what} has no output {self.output}, only {', '.join(outputs)}: if that is "
                "intended, give hetertrain.runner the new name as output"
            )
        elif self.target:  # Outcomes and calibrations take the first output.
            outputs = {self.output: outputs[self.output]} | outputs
            self.interface = self.interface._replace(outputs=outputs)

    @property
    def is_broken(self) -> bool:
        """Whether the graph cannot be loaded, or fails on most finite inputs."""
        return bool(self.failure) or self._num_failed >= max(FAILURES_MIN, self._num_answered + 1)

    def predict(self, time: float, inputs: Arrays) -> Prediction:
        """Run the model. A failure becomes the status."""
        status, reason, outputs = self.answer(inputs)
        return Prediction(time, status, reason, self.release, outputs)

    def answer(self, inputs: Arrays) -> tuple[Status, str, Arrays]:
        """Run the model; return the status, the reason and the outputs of its ``Prediction``."""
        if not (failure := self.failure):
            try:
                return Status.OK, "", self._run(inputs)
            except Exception as error:
                failure = str(error)[:300]
        self._num_failed += all(map(is_finite, inputs.values()))
        return Status.MODEL_FAILED, failure, {}

    def _feed(self, inputs: Arrays) -> tuple[Arrays, bool]:
        """Fit the inputs, unless one array has the form of the last, which fitted as it was."""
        if len(inputs) != 1:
            return self.interface.feed(inputs)
        ((name, array),) = inputs.items()
        if (form := (name, array.shape, array.dtype)) == self._fitting:
            return dict.fromkeys(self.interface.inputs, array), False
        feed, is_single = self.interface.feed(inputs)
        if next(iter(feed.values())) is array:
            self._fitting = form
        return feed, is_single

    def _run(self, inputs: Arrays) -> Arrays:
        feed, is_single = self._feed(inputs)
        results = self._session.run(list(self.interface.outputs), feed)
        if self.target and results[0].size != len(next(iter(feed.values()))):
            raise ValueError(
                f"the output {self.output} has {results[0].size} values for one target"
            )
        if self.target and results[0].dtype.hasobject:
            raise ValueError(f"the output {self.output} is not a number")
        outputs = self.interface.named(results, is_single=is_single)
        self._num_answered += 1
        return outputs


class ActiveModel:
    """Follows the link ``current`` in a model's ``folder``."""

    def __init__(
        self,
        folder: Path,
        runtime: Runtime = ONE_CPU_THREAD,
        state: State | None = None,
        output: str = "",
        accepted: DeclaredInterfaces | None = None,
    ) -> None:
        self._accepted = accepted or DeclaredInterfaces()
        self.declaring = Declaring(folder, self._accepted, state or {}, output)
        self.runtime, self.state, self._output = runtime, state, output
        self.scored = ScoredOutput(folder, (state or {}).values(), output)
        self.folder, self._current = folder, str(folder / CURRENT)
        self.model: GraphModel | None = None
        self.reason = ""
        """Why there is no model."""
        self._link: str | None = None
        self._reload_at = -math.inf

    def compared(self, model: GraphModel) -> list[str]:
        """Name the outputs that the default disagreement covers."""
        names, fed = list(model.interface.outputs), (self.state or {}).values()
        if self._output in names:
            return [self._output]
        return [name for name in names if name not in fed] or names

    def follow(self, now: float) -> bool:
        """Load the active release if that is due, and return whether it was."""
        if (link := target_of(self._current)) == self._link and now < self._reload_at:
            return False
        self.model = None  # First, so that two models never share the memory.
        self._link, self._reload_at = link, now + RELOAD_SECONDS
        try:
            if (release := find_release(self.folder)) is None:
                raise SettingsError(NO_RELEASE.format(job=self.folder.name))
            if why := misfit(release, self._accepted):
                raise SettingsError(why)
            self.model = GraphModel(release, self.runtime, self.state, self.scored)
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
