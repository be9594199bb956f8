"""Runs a released model on any inputs, with its shadow beside it, and reports how they compare.

The application's threads run the active model and score it. One thread of the runner saves pending
outputs and writes the reports, and another one talks to the shadow's process.
"""

import atexit
import math
import os
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from numbers import Integral
from pathlib import Path
from typing import Any, Self, SupportsFloat

from hetertrain._export import GRAPH
from hetertrain._inference.background import Warnings, start_thread
from hetertrain._inference.graph.feedback import Feedback
from hetertrain._inference.graph.interface import UNNAMED, Arrays, as_arrays, copied, is_finite
from hetertrain._inference.graph.model import (
    ActiveModel,
    GraphModel,
    declared_input,
    moves_classes,
    target_of,
)
from hetertrain._inference.graph.runtime import checked_runtime
from hetertrain._inference.graph.state import check_fed, checked_state
from hetertrain._inference.prediction import Prediction, Status
from hetertrain._inference.released import (
    CURRENT,
    Shadow,
    find_release,
    releases_folder,
    write_disagreements,
)
from hetertrain._inference.scoring.error_reports import ErrorReports, ReportSubject
from hetertrain._inference.scoring.losses import Loss
from hetertrain._inference.scoring.observer import Observer
from hetertrain._inference.scoring.pending import PendingPrediction, PendingPredictions
from hetertrain._inference.scoring.pending_file import PendingFile
from hetertrain._inference.scoring.scorer import Scorer
from hetertrain._inference.scoring.scoring import Score
from hetertrain._inference.shadow.comparer import (
    Disagreement,
    ShadowComparer,
    change_rule,
    is_wanted,
)
from hetertrain._inference.shadow.sequences import Sequences
from hetertrain._inference.shadow.shadow_run import Answer, ShadowRun
from hetertrain_core.base.errors import HetertrainError, SettingsError
from hetertrain_core.base.logging import configure_once
from hetertrain_core.base.systems import MACOS, require_linux
from hetertrain_core.protocol.topics import check_name
from hetertrain_core.releases.fit_file import checked_interfaces
from hetertrain_core.releases.release import DISAGREEMENT, SHADOW

TICK_SECONDS = 1.0
KEY_CHARACTERS_MAX = 256
FEEDBACK_PREDICTIONS = 1000
"""Later predictions are checked for feedback only beside a second model, which saves CPU time."""


def runner(
    job: str,
    *,
    config: Path | str | None = None,
    folder: Path | str | None = None,
    metrics: Callable[[Mapping[str, Any], Any], Mapping[str, Any]] | None = None,
    disagreement: Callable[[Mapping[str, Any], Mapping[str, Any]], SupportsFloat] | None = None,
    output: str | None = None,
    state: Mapping[str, str] | None = None,
    providers: Sequence[str | tuple[str, Mapping[str, Any]]] | None = None,
    threads: int = 1,
    interfaces: Sequence[Mapping[str, Any]] | None = None,
) -> ModelRunner:
    """Return a ``ModelRunner``, which runs the active release on any inputs and reports its error.

    Args:
        job: the model's name, as in ``release``.
        config: the vehicle's settings file, as in ``release``.
        folder: the vehicle's folder ``STATE/NODE/releases``, as in ``release``.
        metrics: a function of a model's outputs by name and the truth, which returns numbers or
            objects of ``hetertrain.metrics`` by name. Another thread may call it. By default, one
            output is scored as a regression or a classification.
        disagreement: a function of the active model's outputs by name and the second model's, which
            returns how far they are apart, from 0 upwards. It should be symmetric, since either may
            be the newer one. Another thread calls it, about once a second. The default suits
            numbers, classes, class scores and masks, but not boxes.
        output: the name of the output that the default metrics score. A release without it fails.
            By default, it is the first output that is no state, in the first release that this
            vehicle has run with a key. If you give it, the default disagreement ignores the others.
        state: the outputs that the application feeds back, as ``{"input name": "output name"}``.
            A shadow then gets its own earlier outputs in those inputs. ``{}`` declares that
            nothing is fed back, so that the runner does not check for it.
        providers: ONNX Runtime's execution providers for both models, each as a name or as a pair
            of a name and its options. By default, the models run on the CPU.
        threads: the number of CPU threads for each model's operators.
        interfaces: what the application can run, as in ``release``. The status is ``"no_model"``
            while the active release fits none of them. By default, a release waits if it cannot
            take the application's arrays, or if its signals, units, rate, window, target, classes
            or outputs differ from those of the release that the application runs.

    Raises:
        PlatformError: this system is neither Linux nor macOS.
        SettingsError: an argument is invalid, a provider does not start, or the settings or
            onnxruntime are not found.

    Example::

        import hetertrain

        runner = hetertrain.runner("fuel")
        prediction = runner.predict([80.0, 1.5, 200.0], key="trip-17")
        print(prediction.outputs or prediction.reason)
        runner.observe("trip-17", 6.4)  # At once, or days later in another process.
    """
    require_linux("hetertrain.runner", MACOS)
    check_name("job", job)
    if metrics is not None and not callable(metrics):
        raise SettingsError(f"metrics is a function of outputs and truth, not {metrics!r}")
    if disagreement is not None and not callable(disagreement):
        text = f"disagreement is a function of two models' outputs, not {disagreement!r}"
        raise SettingsError(text)
    if not isinstance(output, str | None):
        raise SettingsError(f"output is the name of one of the model's outputs, not {output!r}")
    runtime, accepted = checked_runtime(providers, threads), checked_interfaces(interfaces)
    configure_once("warning")
    releases = releases_folder(job, config, "runner") if folder is None else Path(folder)
    if state is not None:
        state = checked_state(state, releases / job / CURRENT / GRAPH)
    active = ActiveModel(releases.absolute() / job, runtime, state, output or "", accepted)
    return ModelRunner(active, metrics, disagreement=disagreement)


class ModelRunner:
    """A model that follows releases and reports its error, which ``hetertrain.runner`` returns.

    Create one runner for each model and process, and keep it. Threads may share it. A runner is
    closed at the end of a ``with`` block, or when the program exits normally.
    """

    def __init__(
        self,
        active: ActiveModel,
        metrics: Callable[[Arrays, Any], Score] | None,
        reports: ErrorReports | None = None,
        disagreement: Disagreement | None = None,
    ) -> None:
        """Use ``hetertrain.runner`` instead."""
        # A stream of signals brings its own reports. It decides when they are written and when the
        # release changes, and none of its truths outlives the process.
        self._is_driven, folder = reports is not None, active.folder
        self._active, self._state, self._warn = active, active.state or {}, Warnings(folder.name)
        self._reports = reports or ErrorReports(folder, self._warn, has_bursts=True)
        self._pending = PendingPredictions(
            None if self._is_driven else PendingFile(folder), self._warn
        )
        self._has_metrics = metrics is not None
        scorer = Scorer(metrics, self._warn, is_driven=self._is_driven)
        self._observer = Observer(self._pending, scorer, self._reports, self._warn)
        self._sequences = Sequences(self._state, self._warn) if self._state else None
        self._feedback = None if self._is_driven or active.state == {} else Feedback(self._state)
        self._shadow: ShadowRun | None = None
        self._second: Shadow | None = None
        """The second model, until a prediction needs it and it is started."""
        self._disagreement = disagreement
        self._comparer: ShadowComparer | None = None
        self._is_scoring = self._owes_notice = False
        self._shadow_link, self._subject = str(folder / SHADOW), ReportSubject("", "", (), 0)
        self._followed: object = None
        self._num_predictions = 0
        self._predicting, self._writing = threading.RLock(), threading.RLock()
        self._closed, self._pid = threading.Event(), os.getpid()
        self._busy_since: float | None = None
        if not self._is_driven:
            active.declaring.write(self._warn)
            start_thread("runner", self._run)
            atexit.register(self.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def lost_truths(self) -> dict[str, int]:
        """How many of the truths that this runner has observed gave no score, by cause.

        The causes are ``missing_truth``, ``unknown_key``, ``no_prediction``,
        ``prediction_dropped``, ``buffer_full``, ``misfit``, ``metrics_failed`` and
        ``not_reported``. Only those that have occurred are listed. A truth whose key is not
        pending counts after ten seconds, or when the runner is closed.
        """
        return self._reports.losses.counts

    def predict(self, inputs: Any, *, key: str | int | None = None) -> Prediction:
        """Run the active release, which is loaded first if it has changed.

        Args:
            inputs: an array, or a dict of arrays by the names of the graph's inputs. They are
                converted to the graph's dtypes. If they lack the batch axis, so do the outputs.
            key: a unique name for ``observe``. A prediction without a key is not kept, and the
                second model runs it only for the disagreement, or to advance its ``state``. A
                repeated key replaces the earlier prediction.

        Returns:
            The outputs, or the status ``"no_model"`` or ``"model_failed"`` with a reason. Inputs
            that do not fit the graph count as its failure, so that a release cannot end the
            application.

        Raises:
            SettingsError: the inputs are no arrays or lack one that ``state`` names, the key is
                invalid, or the runner is closed.
        """
        self._check_open()
        arrays, name = as_arrays(inputs), None if key is None else _checked_key(key)
        check_fed(self._state, arrays)
        with self._predicting:
            self._busy_since = now = time.monotonic()
            try:
                return self._predict(arrays, name, now)
            finally:
                self._busy_since = None

    def observe(self, key: str | int, truth: Any) -> bool:
        """Report the error of the models that made a prediction, even if they have been replaced.

        Args:
            key: the prediction's key, from any process of this vehicle. Observe a failed
                prediction too.
            truth: the true values or classes of the scored output, or whatever your ``metrics``
                function takes. The default metrics leave out NaN, infinity, and the void labels
                255, -1 and -100.

        Returns:
            True if a score or a failure is reported. An output that does not fit the truth is the
            model's failure. False if the truth is unusable, or no prediction with this key is
            pending. The runner then looks for the key for ten more seconds, in which another
            process may save it. ``lost_truths`` counts the truths that gave no score.

        Raises:
            SettingsError: the default metrics get a truth that is no array, the key is invalid, or
                the runner is closed.
        """
        self._check_open()
        return self._observer.observe(_checked_key(key), truth, time.monotonic())

    def flush(self, timeout_seconds: float = 30.0) -> None:
        """Wait for the shadow's answers, and write all pending outputs and reports.

        Args:
            timeout_seconds: the longest wait for the shadow.
        """
        if (shadow := self._shadow) is not None:
            shadow.wait(timeout_seconds)
        if not self._is_driven:
            self._tick(time.monotonic(), is_forced=True)
        else:
            self._write_disagreements(time.monotonic(), is_forced=True)

    def close(self, timeout_seconds: float = 30.0) -> None:
        """Flush the runner, and end its threads and the shadow's process.

        Args:
            timeout_seconds: the longest wait for the shadow.
        """
        if self._closed.is_set() or os.getpid() != self._pid:
            return
        self._closed.set()
        atexit.unregister(self.close)
        try:
            self.flush(0)  # The process may be killed while it waits.
            self.flush(timeout_seconds)
            self._reports.losses.log_totals()
        finally:
            if self._shadow is not None:
                self._shadow.close()

    def _check_open(self) -> None:
        if self._closed.is_set() or os.getpid() != self._pid:
            raise SettingsError("this runner is closed, or was made before a fork: make a new one")

    def _predict(self, inputs: Arrays, key: str | None, now: float) -> Prediction:
        if self._is_driven:
            self._write_disagreements(now)
        else:
            self._active.declaring.note({name: each.shape for name, each in inputs.items()})
            self._active.follow(now)
        if (model := self._active.model) is None:
            return self._unkept(key, Prediction(time.time(), Status.NO_MODEL, self._active.reason))
        if self._sequences:
            inputs = self._sequences.fitted(model, inputs)
        prediction = model.predict(time.time(), inputs)
        self._active.declaring.is_sure |= bool(prediction.outputs) or model.is_broken
        if not prediction.outputs:
            if not (model.failure or all(map(is_finite, inputs.values()))):  # A sensor's fault.
                return self._unkept(key, replace(prediction, reason="an input is not finite"))
            self._warn("model_failed", prediction.reason, model.release.digest)
        # A rare failure waits for its truth, or failures would be the only reports for days.
        if is_reported := not prediction.outputs and model.is_broken:
            self._reports.add(ReportSubject.of(model.release), None)
        answer = self._ask_shadow(model, inputs, prediction.outputs, now, has_key=key is not None)
        if key is not None:
            self._observer.give_up(key)  # A truth from before this prediction is not its own.
            entry = PendingPrediction(
                self._subject, copied(prediction.outputs), answer, is_reported
            )
            self._pending.add(key, entry, now)
        return prediction

    def _unkept(self, key: str | None, prediction: Prediction) -> Prediction:
        if key is not None:
            self._pending.note_absent(key, Loss.NO_PREDICTION)
        return prediction

    def _ask_shadow(
        self, model: GraphModel, inputs: Arrays, outputs: Arrays, now: float, *, has_key: bool
    ) -> Answer | None:
        """Give the inputs to the second model, unless they would favour the active one."""
        step = self._sequences.advance(model, inputs, outputs) if self._sequences else None
        is_suspect = self._may_be_fed_back(model, inputs, outputs)
        self._follow_shadow(model)
        if (is_needed := bool(has_key or step)) and not self._is_scoring:
            self._is_scoring = True
            self._keep_output(model)
        if self._owes_notice and outputs:
            self._give_notice(model)
        comparer = None if is_suspect else self._due_comparer(inputs, now)
        if not (is_needed or comparer) or (shadow := self._started(model)) is None:
            return None
        answer = None if self._sequences and not step else shadow.submit(inputs, step)
        if comparer and answer:
            comparer.add(outputs, answer, now)
        return None if is_suspect else answer

    def _useful_comparer(self) -> ShadowComparer | None:
        """A shadow without a rule shows its disagreement only for want of errors."""
        comparer, has_errors = self._comparer, self._reports.paired_with == self._subject.shadow
        return comparer if comparer and (comparer.has_rule or not has_errors) else None

    def _due_comparer(self, inputs: Arrays, now: float) -> ShadowComparer | None:
        if (comparer := self._useful_comparer()) is None or not comparer.is_due(now):
            return None
        return comparer if all(map(is_finite, inputs.values())) else None

    def _give_notice(self, model: GraphModel) -> None:
        """Tell the agent that the model runs and would be compared, so that it can say why it is
        not. A ``metrics`` function may yet report a disagreement of its own.
        """
        may_be_own = self._has_metrics and self._is_scoring and not self._is_driven
        if self._disagreement or not (may_be_own and self._reports.may_have(DISAGREEMENT)):
            self._owes_notice = False
            try:
                write_disagreements(model.release, None, [None])
            except OSError as error:
                self._warn("error_not_reported", error)

    def _may_be_fed_back(self, model: GraphModel, inputs: Arrays, outputs: Arrays) -> bool:
        self._num_predictions += 1
        if self._num_predictions > FEEDBACK_PREDICTIONS and self._shadow is None:
            return False
        if UNNAMED in inputs:
            inputs = dict.fromkeys(model.interface.inputs, inputs[UNNAMED])
        if not (self._feedback and self._feedback.suspects(inputs, outputs, model.output)):
            return False
        if self._feedback.advice and self._reports.has_fair_pairs:
            self._warn("state_not_declared", self._feedback.advice)
            self._reports.has_fair_pairs, self._followed = False, None
        return True

    def _follow_shadow(self, model: GraphModel) -> None:
        release = model.release
        followed = release.digest, model.interface, target_of(self._shadow_link)
        if followed == self._followed and not (self._shadow and self._shadow.is_withdrawn):
            return
        if self._shadow is not None:
            self._shadow.close()
        self._write_disagreements(time.monotonic(), is_forced=True)
        self._followed, self._shadow, self._second, self._comparer = followed, None, None, None
        self._subject = ReportSubject.of(release, None, model.output)
        self._is_scoring, self._owes_notice = False, change_rule(release) is not None
        try:
            if self._reports.has_fair_pairs and (shadow := release.shadow()) is not None:
                has_signals = release.manifest.get("input") or shadow.manifest.get("input")
                if has_signals and declared_input(shadow) != declared_input(release):
                    raise SettingsError("the two models declare different signals")
                if moves_classes(release, shadow):
                    raise SettingsError("the two models number their classes differently")
                self._second, self._subject = (
                    shadow,
                    ReportSubject.of(release, shadow, model.output),
                )
                if is_wanted(release, shadow):
                    names = self._active.compared(model)
                    self._comparer = ShadowComparer(
                        model, shadow, self._disagreement, names, self._warn
                    )
        except (HetertrainError, OSError) as error:
            self._warn("shadow_not_run", error, followed[-1] or "")

    def _started(self, model: GraphModel) -> ShadowRun | None:
        if (second := self._second) is not None:
            self._second, runtime = None, self._active.runtime
            self._shadow = ShadowRun(second, model.interface, self._warn, runtime, self._state)
        return self._shadow

    def _write_disagreements(self, now: float, *, is_forced: bool = False) -> None:
        if (comparer := self._useful_comparer()) and self._reports.has_fair_pairs:
            comparer.write(now, is_forced=is_forced)

    def _keep_output(self, model: GraphModel) -> None:
        if model.failure:
            return
        scored = self._active.scored
        if not self._has_metrics and (doubt := scored.doubt(model.interface.outputs, model.output)):
            self._warn("output_assumed", doubt)
        try:
            scored.keep(model.output, model.target)
        except OSError as error:
            self._warn("scored_output_not_saved", error)

    def _run(self) -> None:
        while not self._closed.wait(TICK_SECONDS):
            self._tick(time.monotonic())

    def _tick(self, now: float, *, is_forced: bool = False) -> None:
        with self._writing:
            self._active.declaring.write(self._warn)
            self._observer.match_early(math.inf if self._closed.is_set() else now)
            self._pending.save(now, is_forced=is_forced)
            backlog = shadow.backlog if (shadow := self._shadow) else 0
            self._reports.write(now, is_forced=is_forced, backlog=backlog)
            self._write_disagreements(now, is_forced=is_forced)
            # A model that hangs must fall silent, so that the agent rolls it back.
            if self._pending and now - (self._busy_since or now) < TICK_SECONDS:
                with suppress(HetertrainError, OSError):  # The agent reports a damaged release.
                    if (release := find_release(self._active.folder)) is not None:
                        self._reports.write_idle(release, now)


def _checked_key(key: object) -> str:
    text = str(key)
    if isinstance(key, str | Integral) and len(text) <= KEY_CHARACTERS_MAX and text.isprintable():
        return text
    raise SettingsError(
        f"a key is an integer or up to {KEY_CHARACTERS_MAX} printable characters, not {key!r:.60}"
    )
