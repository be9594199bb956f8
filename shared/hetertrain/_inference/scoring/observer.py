"""Matches truths with pending predictions. Each truth is either reported or counted as lost."""

import threading
from copy import deepcopy
from functools import partial
from typing import Any, NamedTuple

from hetertrain._inference.background import Warnings
from hetertrain._inference.scoring.error_reports import ErrorReports, ReportSubject
from hetertrain._inference.scoring.losses import Loss
from hetertrain._inference.scoring.pending import PendingPrediction, PendingPredictions
from hetertrain._inference.scoring.scorer import Scorer, ScoreResult
from hetertrain._inference.scoring.truth import is_missing, size_bytes
from hetertrain._inference.shadow.shadow_run import Answer

EARLY_SECONDS, EARLY_BYTES_MAX, TRUTH_BYTES = 10.0, 1 << 26, 512
"""A truth with an unknown key is kept this long, since another process may yet save that key."""


class _Early(NamedTuple):
    truth: Any
    deadline: float
    size_bytes: int


class Observer:
    """Takes truths from any thread."""

    def __init__(
        self, pending: PendingPredictions, scorer: Scorer, reports: ErrorReports, warn: Warnings
    ) -> None:
        self._pending, self._scorer, self._reports, self._warn = pending, scorer, reports, warn
        self._lose = reports.losses.add
        self._early: dict[str, _Early] = {}
        self._early_bytes = 0
        # A prediction takes only the second lock, which is never held while the disk is read.
        self._observing, self._early_lock = threading.RLock(), threading.Lock()

    def observe(self, key: str, truth: Any, now: float) -> bool:
        """Return whether the truth has given a score or a failure at once."""
        self._scorer.check(truth)
        if is_missing(truth):
            self._lose(Loss.MISSING_TRUTH, f"the truth of {key} is not finite")
            return False
        with self._observing:
            self.give_up(key)
            if entry := self._pending.find([key]).get(key):
                return self._count(key, entry, truth)
            if not self._pending.is_shared:
                self._lose_unmatched(key)
            elif self._early_bytes + (size := TRUTH_BYTES + size_bytes(truth)) > EARLY_BYTES_MAX:
                self._lose(Loss.BUFFER_FULL, "too many truths await their predictions")
            else:
                early = _Early(deepcopy(truth), now + EARLY_SECONDS, size)
                with self._early_lock:
                    self._early[key] = early
                    self._early_bytes += size
        return False

    def match_early(self, now: float) -> None:
        """Score the truths whose predictions have been saved by now, and give up overdue ones."""
        with self._observing:
            found = self._pending.find(waiting := self._early.copy())
            for key, early in waiting.items():
                if key in found and self._take(key):
                    self._count(key, found[key], early.truth)
                elif now >= early.deadline:
                    self.give_up(key)

    def give_up(self, key: str) -> None:
        """Count the truth that waits under a key as lost, if there is one."""
        if self._take(key):
            self._lose_unmatched(key)

    def _take(self, key: str) -> bool:
        with self._early_lock:
            if early := self._early.pop(key, None):
                self._early_bytes -= early.size_bytes
        return early is not None

    def _lose_unmatched(self, key: str) -> None:
        self._lose(self._pending.why_absent(key), f"no prediction with the key {key} is pending")

    def _count(self, key: str, entry: PendingPrediction, truth: Any) -> bool:
        subject, kept = entry.subject, deepcopy(truth) if entry.answer else None
        result = self._scorer.score(entry.outputs, truth, subject, subject.active)
        if result.loss:
            self._lose(result.loss, result.reason)
        if entry.answer is not None and result.loss is not Loss.MISSING_TRUTH:
            entry.answer.add_done_callback(partial(self._pair, subject, result, kept))
        if result.is_excused:  # The prediction stays pending, since a better truth may follow.
            return False
        if result.loss:
            self._warn("model_failed", result.reason, subject.active)
        self._pending.remove(key)
        if not entry.is_reported:
            self._reports.add(subject, result.score)
        return True

    def _pair(
        self, subject: ReportSubject, active: ScoreResult, truth: Any, answer: Answer
    ) -> None:
        if (outputs := answer.result()) is None:
            return
        other = self._scorer.score(outputs, truth, subject, subject.shadow)
        # A truth that fits one of the models is sound, so the other one has no excuse.
        is_sound = active.score is not None or other.score is not None
        is_excused = (active.is_excused or other.is_excused) and not is_sound
        if is_excused or other.loss is Loss.MISSING_TRUTH:
            return
        if other.loss:
            self._warn("shadow_failed", other.reason, subject.shadow)
        self._reports.add(subject, active.score, other.score)
