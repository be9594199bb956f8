"""Runs a released model on any inputs, with its shadow beside it, and reports both errors.

The application's threads run the active model and score it. One thread of the runner saves pending
outputs and writes the reports, and another one talks to the shadow's process.
"""

from __future__ import annotations

import atexit
import os
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from functools import partial
from numbers import Integral
from pathlib import Path
from typing import Any, Self

from hetertrain.errors import HetertrainError, SettingsError
from hetertrain.inference.background import Warnings, start_thread
from hetertrain.inference.error_reports import ErrorReports, Subject
from hetertrain.inference.interface import Arrays, as_arrays, copied, is_finite
from hetertrain.inference.model import ActiveModel, Model, declared_input, import_runtime, target_of
from hetertrain.inference.pending import Entry, Pending
from hetertrain.inference.pending_file import PendingFile
from hetertrain.inference.prediction import Prediction, Status
from hetertrain.inference.scoring import ADVICE, FROM_COUNTS, Score, default_score
from hetertrain.inference.shadow_run import Answer, ShadowRun
from hetertrain.logging import configure_once
from hetertrain.metrics import Metric
from hetertrain.ota.detections import COUNTS
from hetertrain.ota.release import SHADOW
from hetertrain.ota.released import find_release, releases_folder, with_counts
from hetertrain.systems import MACOS, require_linux
from hetertrain.wire.topics import check_name

TICK_SECONDS = 1.0
EARLY_SECONDS, EARLY_TRUTHS_MAX = 10.0, 256
"""A truth with an unknown key is kept this long, since another process may yet save that key."""
KEY_CHARACTERS_MAX = 256


def runner(
    job: str,
    *,
    config: Path | str | None = None,
    folder: Path | str | None = None,
    metrics: Callable[[Mapping[str, Any], Any], Mapping[str, Any]] | None = None,
) -> ModelRunner:
    """Return a ``ModelRunner``, which runs the active release on any inputs and reports its error.

    Args:
        job: the model's name, as in ``release``.
        config: the vehicle's settings file, as in ``release``.
        folder: the vehicle's folder ``STATE/NODE/releases``, as in ``release``.
        metrics: a function of a model's outputs by name and the truth, which returns numbers or
            objects of ``hetertrain.metrics`` by name. Another thread may call it. By default, the
            first output is scored as a regression or a classification.

    Raises:
        PlatformError: this system is neither Linux nor macOS.
        SettingsError: an argument is invalid, or the settings or onnxruntime are not found.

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
    import_runtime()
    configure_once("warning")
    releases = releases_folder(job, config, "runner") if folder is None else Path(folder)
    return ModelRunner(ActiveModel(releases.absolute() / job), metrics)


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
    ) -> None:
        """Use ``hetertrain.runner`` instead."""
        # A stream of signals brings its own reports. It decides when they are written and when the
        # release changes, and none of its truths outlives the process.
        self._is_driven, folder = reports is not None, active.folder
        self._active, self._metrics, self._warn = active, metrics, Warnings(folder.name)
        self._reports = reports or ErrorReports(folder, self._warn, has_bursts=True)
        self._pending = Pending(None if self._is_driven else PendingFile(folder), self._warn)
        self._early: dict[str, tuple[Any, float]] = {}
        self._shadow: ShadowRun | None = None
        self._shadow_link, self._subject = str(folder / SHADOW), Subject("", "", (), 0)
        self._followed: object = None
        self._predicting, self._observing, self._writing = (threading.RLock() for _ in range(3))
        self._closed, self._pid = threading.Event(), os.getpid()
        self._busy_since: float | None = None
        if not self._is_driven:
            start_thread("runner", self._run)
            atexit.register(self.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def predict(self, inputs: Any, *, key: str | int | None = None) -> Prediction:
        """Run the active release, which is loaded first if it has changed.

        Args:
            inputs: an array, or a dict of arrays by the names of the graph's inputs. They are
                converted to the graph's dtypes. If they lack the batch axis, so do the outputs.
            key: a unique name for ``observe``. A prediction without a key is neither kept nor
                given to the shadow. A repeated key replaces the earlier prediction.

        Returns:
            The outputs, or the status ``"no_model"`` or ``"model_failed"`` with a reason. Inputs
            that do not fit the graph count as its failure, so that a release cannot end the
            application.

        Raises:
            SettingsError: the inputs are no arrays, the key is invalid, or the runner is closed.
        """
        self._check_open()
        arrays, name = as_arrays(inputs), None if key is None else _checked_key(key)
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
            truth: the true values or classes of the first output, or whatever your ``metrics``
                function takes.

        Returns:
            False if the truth is not finite, or no prediction with this key is pending. The
            runner then looks for the key for ten more seconds, in which another process may save
            it.

        Raises:
            SettingsError: the truth does not fit the output, the key is invalid, or the runner is
                closed.
            TrainError: your ``metrics`` function has not returned numbers by name.
        """
        self._check_open()
        key = _checked_key(key)
        if not is_finite(truth):
            self._warn("truth_ignored", f"the truth of {key} is not finite", "value")
            return False
        with self._observing:
            if entry := self._pending.find([key]).get(key):
                self._count(key, entry, truth)
            elif len(self._early) < EARLY_TRUTHS_MAX and not self._is_driven:
                self._early[key] = deepcopy(truth), time.monotonic() + EARLY_SECONDS
        return entry is not None

    def flush(self, timeout_seconds: float = 30.0) -> None:
        """Wait for the shadow's answers, and write all pending outputs and reports.

        Args:
            timeout_seconds: the longest wait for the shadow.
        """
        if (shadow := self._shadow) is not None:
            shadow.wait(timeout_seconds)
        if not self._is_driven:
            self._tick(time.monotonic(), is_forced=True)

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
        finally:
            if self._shadow is not None:
                self._shadow.close()

    def _check_open(self) -> None:
        if self._closed.is_set() or os.getpid() != self._pid:
            raise SettingsError("this runner is closed, or was made before a fork: make a new one")

    def _predict(self, inputs: Arrays, key: str | None, now: float) -> Prediction:
        if not self._is_driven:
            self._active.follow(now)
        if (model := self._active.model) is None:
            return Prediction(time.time(), Status.NO_MODEL, self._active.reason)
        prediction = model.predict(time.time(), inputs)
        if not prediction.outputs:
            if not (model.failure or all(map(is_finite, inputs.values()))):  # A sensor's fault.
                return replace(prediction, reason="an input is not finite")
            self._warn("model_failed", prediction.reason, model.release.digest)
        # A rare failure waits for its truth, or failures would be the only reports for days.
        if is_reported := not prediction.outputs and model.is_broken:
            self._reports.add(Subject.of(model.release), None)
        if key is not None:
            self._follow_shadow(model)
            answer = self._shadow.submit(inputs) if self._shadow else None
            self._early.pop(key, None)
            entry = Entry(self._subject, copied(prediction.outputs), answer, is_reported)
            self._pending.add(key, entry, now)
        return prediction

    def _follow_shadow(self, model: Model) -> None:
        release = model.release
        followed = release.digest, model.interface, target_of(self._shadow_link)
        if followed == self._followed and not (self._shadow and self._shadow.is_withdrawn):
            return
        if self._shadow is not None:
            self._shadow.close()
        self._followed, self._shadow, self._subject = followed, None, Subject.of(release)
        try:
            if (shadow := release.shadow()) is not None:
                has_signals = release.manifest.get("input") or shadow.manifest.get("input")
                if has_signals and declared_input(shadow) != declared_input(release):
                    raise SettingsError("the two models declare different signals")
                self._shadow = ShadowRun(shadow, model.interface, self._warn)
                self._subject = Subject.of(release, shadow)
        except (HetertrainError, OSError) as error:
            self._warn("shadow_not_run", error, followed[-1] or "")

    def _count(self, key: str, entry: Entry, truth: Any) -> None:
        kept = deepcopy(truth) if entry.answer else None
        score = self._score(entry.outputs, truth, entry.subject)
        self._pending.remove(key)
        if not entry.is_reported:
            self._reports.add(entry.subject, score)
        if entry.answer is not None:
            entry.answer.add_done_callback(partial(self._pair, entry.subject, score, kept))

    def _pair(self, subject: Subject, active: Score | None, truth: Any, answer: Answer) -> None:
        if (outputs := answer.result()) is not None:
            try:
                self._reports.add(subject, active, self._score(outputs, truth, subject))
            except Exception as error:  # The application's function may raise anything.
                self._warn("shadow_not_scored", repr(error), subject.shadow)

    def _score(self, outputs: Arrays, truth: Any, subject: Subject) -> Score | None:
        if not outputs:
            return None
        if self._metrics is None:
            score = default_score(outputs, truth, subject.watched, self._warn)
        else:
            given = self._metrics(outputs, truth)
            score = with_counts(given) | {n: v for n, v in given.items() if isinstance(v, Metric)}
        for name in subject.watched:
            if name not in score and not (name in FROM_COUNTS and score.keys() >= set(COUNTS)):
                advice = "report it yourself" if self._is_driven else f"{ADVICE} that returns it"
                reason = f"a rule watches {name}, which is not among {', '.join(score)}: {advice}"
                self._warn("metric_not_reported", reason, name)
        return score

    def _run(self) -> None:
        while not self._closed.wait(TICK_SECONDS):
            self._tick(time.monotonic())

    def _tick(self, now: float, *, is_forced: bool = False) -> None:
        with self._writing:
            self._match_early(now)
            self._pending.save(now, is_forced=is_forced)
            self._reports.write(now, is_forced=is_forced)
            # A model that hangs must fall silent, so that the agent rolls it back.
            if self._pending and now - (self._busy_since or now) < TICK_SECONDS:
                with suppress(HetertrainError, OSError):  # The agent reports a damaged release.
                    if (release := find_release(self._active.folder)) is not None:
                        self._reports.write_idle(release, now)

    def _match_early(self, now: float) -> None:
        with self._observing:
            found = self._pending.find(early := self._early.copy())
            for key, (truth, deadline) in early.items():
                is_due = key in found or now >= deadline or self._closed.is_set()
                if not is_due or self._early.pop(key, None) is None:
                    continue
                try:
                    if key not in found:
                        raise SettingsError(f"no prediction with the key {key} is pending")
                    self._count(key, found[key], truth)
                except Exception as error:  # The application's function may raise anything.
                    self._warn("truth_ignored", error, type(error).__name__)


def _checked_key(key: object) -> str:
    text = str(key)
    if isinstance(key, str | Integral) and len(text) <= KEY_CHARACTERS_MAX and text.isprintable():
        return text
    raise SettingsError(
        f"a key is an integer or up to {KEY_CHARACTERS_MAX} printable characters, not {key!r:.60}"
    )
