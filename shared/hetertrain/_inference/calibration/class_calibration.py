"""The calibration of a classifier: what an application calls, and how its evidence is stored.

The evidence lies in the job's calibration file, behind the ring of a regression's pairs, and is
written in place for the same reason. The two latest releases have two slots each, with checksums.
A slot that has reached the disk is not overwritten before the other one has, so a power cut loses
at most the pairs of ten seconds. The file is read at each call, so emptying it resets a running
application.
"""

import os
import struct
import threading
import time
import zlib
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from hetertrain._inference.calibration.class_offsets import (
    Floats,
    OffsetEvidence,
    as_logits,
    corrected,
    learnt,
    objection,
)
from hetertrain._inference.calibration.regression import (
    LAPSED,
    PAIR_BYTES,
    PAIRS_MAX,
    SYNC_SECONDS,
    UNTESTED_DAYS_MAX,
    opened,
    short_digest,
)
from hetertrain_core.base.errors import StoreError, TrainError

CLASSES_MAX, SLOTS = 4096, 4
_HEAD = struct.Struct("<8sQ?ddIQ6d")
"""The fields of a ``_Record`` after its slot, and then the numbers of its ``OffsetEvidence``."""
_CLASS_BYTES = 4 * 4
_SLOT_BYTES = 4096 + CLASSES_MAX * _CLASS_BYTES


class ClassCorrection(NamedTuple):
    """A vehicle's correction of a classifier: one offset for each class's logit."""

    offsets: NDArray[np.float64]
    """What is added to each class's logit, from -2 to 2. A single output has two: for the classes 0
    and 1. The array is empty before the first pair."""
    is_applied: bool = False
    """Whether the correction is in use, which requires that it has lowered the recent error."""
    reason: str = ""
    """Why the correction is not applied, as text for people. It is empty while ``is_applied``."""
    pairs: int = 0
    """The number of pairs of output and true class that the correction has learnt from."""
    gain: float = 0.0
    """The recent reduction of the share of wrong answers. Each pair is counted before it is
    learnt."""


class _Record(NamedTuple):
    slot: int
    release: bytes
    number: int
    """Counts the writes to the file, so that the order needs no clock."""
    is_synced: bool
    synced_at: float
    learnt_at: float
    evidence: OffsetEvidence


class ClassCalibration:
    """One offset for each class, which adapts a released classifier to one vehicle.

    Get it from ``Released.calibration(classes=True)``. It takes the scores of one of the model's
    outputs, with the shape ``(classes,)`` or ``(inputs, classes)``. They may be logits,
    log-probabilities or probabilities. A single score is the logit or the probability of class 1.

    Args:
        release: the release's digest. What other releases have learnt is ignored.
        path: the job's calibration file, or None to keep everything in memory.
    """

    def __init__(self, release: str, path: Path | None) -> None:
        self._release, self._path = short_digest(release), path
        self._records: list[_Record] = []
        self._answered: Floats = np.zeros(0)
        """The release's answers that are not saved yet."""
        self._save_at, self._lock = 0.0, threading.Lock()

    @property
    def correction(self) -> ClassCorrection:
        """The current ``ClassCorrection``: its offsets, and whether they are applied."""
        with self._lock:
            return _correction(self._read())

    def apply(self, predicted: Any) -> Any:
        """Return the corrected scores, or the unchanged ones while the correction does not help.

        Pass every prediction, also one that will get no truth: that is how the calibration notices
        classes without truths. Probabilities stay probabilities, and logits stay logits. Scores
        that are not finite, or are unlike those of ``learn``, stay unchanged.

        Args:
            predicted: the model's scores.
        """
        try:
            outputs = _scores(predicted)
        except TrainError:  # Only ``learn`` complains, so that the prediction is still shown.
            return predicted
        with self._lock:
            if (own := self._read()) is None or outputs.shape[1] != own.evidence.width:
                return predicted
            correction, has_logits = _correction(own), own.evidence.has_logits
            logits = as_logits(outputs, has_logits=has_logits)
            answers = logits[~np.isnan(logits[:, 0])].argmax(axis=1)
            counts = np.bincount(answers, minlength=len(self._answered))
            self._answered += counts
            if (now := time.monotonic()) >= self._save_at:  # Another process may be the learner.
                self._save_at, evidence = now + SYNC_SECONDS, own.evidence
                with suppress(StoreError):
                    self._save(own, evidence._replace(answered=evidence.answered + counts))
        if not correction.is_applied:
            return predicted
        given = np.asarray(predicted)
        result = corrected(outputs, correction.offsets, has_logits=has_logits)
        return result.reshape(given.shape).astype(given.dtype)[()]

    def learn(
        self, predicted: ArrayLike, actual: ArrayLike, correction: ClassCorrection | None = None
    ) -> None:
        """Test the offsets on new pairs of scores and true class, then improve and save them.

        Give the truths of right answers too. Pass truths that arrive together in one call, so that
        none is tested with offsets that have seen its neighbours. A pair is left out if its scores
        are not finite, or if the model lacks its class, as with NaN or the void label -1.

        Args:
            predicted: the model's own scores, never the result of ``apply``.
            actual: the index of the true class for each input, from 0.
            correction: the value of ``ClassCalibration.correction`` when the prediction was made.
                The default is the current correction.

        Raises:
            TrainError: the scores are not floating-point numbers of one of the two shapes, or there
                is not one class for each input.
            StoreError: the offsets cannot be saved.
        """
        if not len(truths := _array("actual", actual, "biuf").ravel()):
            return
        if len(truths) != len(outputs := _scores(predicted)):
            raise TrainError(
                f"scores of the shape {outputs.shape} need {len(outputs)} class indices, not "
                f"{len(truths)}: put the classes on the last axis, and give no one-hot truth"
            )
        with self._lock:
            own, width = self._read(), outputs.shape[1]
            old = (
                own.evidence if own and own.evidence.width == width else OffsetEvidence.empty(width)
            )
            new, tested = old, old.offsets if correction is None else correction.offsets
            if len(tested) != len(old.offsets):  # There were none at that time.
                tested = np.zeros(len(old.offsets))
            for row, truth in zip(outputs, truths.tolist(), strict=True):
                if 0 <= truth < len(old.offsets) and truth == int(truth):
                    new = learnt(new, row, int(truth), tested)
            if new is not old:
                self._save(own, new, is_learnt=True)

    def _read(self) -> _Record | None:
        """Return this release's newest record, with the answers that are not saved yet."""
        if self._path is not None:
            self._records = _records(self._path)
        own = next((each for each in self._records if each.release == self._release), None)
        if own is None or len(self._answered) != len(own.evidence.answered):
            self._answered = np.zeros(0 if own is None else len(own.evidence.answered))
            return own
        evidence = own.evidence._replace(answered=own.evidence.answered + self._answered)
        return own._replace(evidence=evidence)

    def _save(
        self, own: _Record | None, evidence: OffsetEvidence, *, is_learnt: bool = False
    ) -> None:
        now, newest = time.time(), next(iter(self._records), None)
        if own is not None:
            slot = own.slot ^ own.is_synced
            is_synced = is_learnt and not 0 <= now - own.synced_at < SYNC_SECONDS
        else:  # It replaces the release that was used longer ago.
            slot, is_synced = (newest.slot ^ 2 if newest else 0), True
        record = _Record(
            slot=slot,
            release=self._release,
            number=newest.number + 1 if newest else 0,
            is_synced=is_synced,
            synced_at=own.synced_at if own and not is_synced else now,
            learnt_at=own.learnt_at if own and not is_learnt else now,
            evidence=evidence,
        )
        if self._path is None:
            self._records = [record]
        else:
            _write(self._path, record, is_new=own is None)
        self._answered = np.zeros(len(evidence.answered))


@lru_cache(maxsize=16)
def shared_calibration(release: str, path: Path) -> ClassCalibration:
    """Return this process's one object for a release, which counts the answers between writes."""
    return ClassCalibration(release, path)


def _correction(record: _Record | None) -> ClassCorrection:
    if record is None:
        return ClassCorrection(np.zeros(0), reason=objection(OffsetEvidence.empty(1)))
    evidence = record.evidence
    has_lapsed = time.time() - record.learnt_at > UNTESTED_DAYS_MAX * 86_400
    reason, gain = LAPSED if has_lapsed else objection(evidence), evidence.saved / evidence.weight
    return ClassCorrection(evidence.offsets.copy(), not reason, reason, evidence.pairs, gain)


def _records(path: Path) -> list[_Record]:
    """Return the sound records, the newest first. Without its evidence, nothing is applied."""
    found = []
    with suppress(OSError), path.open("rb", buffering=0) as file:
        for slot in range(SLOTS):
            if len(head := os.pread(file.fileno(), _HEAD.size, _place(slot))) < _HEAD.size:
                break
            fields = _HEAD.unpack(head)
            size = min(max(fields[5], 2), CLASSES_MAX) * _CLASS_BYTES
            rest = os.pread(file.fileno(), size + 4, _place(slot) + _HEAD.size)
            if zlib.crc32(head + rest[:size]).to_bytes(4) == rest[size:]:
                arrays = np.frombuffer(rest[:size], "<f4").astype(np.float64).reshape(4, -1)
                evidence = OffsetEvidence._make((*fields[5:], *arrays))
                found.append(_Record._make((slot, *fields[:5], evidence)))
    return sorted(found, key=lambda each: -each.number)


def _write(path: Path, record: _Record, *, is_new: bool) -> None:
    content = _HEAD.pack(*record[1:-1], *record.evidence[:-4])
    content += np.array(record.evidence[-4:], "<f4").tobytes()
    with opened(path) as file:
        if not (is_new or file.seek(0, os.SEEK_END)):
            return  # The owner has erased the file since it was read.
        if is_new:  # The replaced release must not find half of its slots again.
            file.seek(_place(record.slot ^ 1))
            file.write(bytes(_HEAD.size))
        file.seek(_place(record.slot))
        file.write(content + zlib.crc32(content).to_bytes(4))
        file.flush()
        if record.is_synced:
            os.fsync(file.fileno())


def _place(slot: int) -> int:
    return PAIRS_MAX * PAIR_BYTES + slot * _SLOT_BYTES


def _scores(predicted: ArrayLike) -> Floats:
    """Return scores with the shape (inputs, width)."""
    scores = np.atleast_2d(_array("predicted", predicted, "f"))
    if scores.ndim > 2 or not 1 <= scores.shape[1] <= CLASSES_MAX:
        raise TrainError(
            f"scores have the shape (classes,) or (inputs, classes), with 1 to {CLASSES_MAX:,} "
            f"classes, and not {scores.shape}"
        )
    return np.array(scores, np.float64)


def _array(name: str, values: ArrayLike, kinds: str) -> Any:
    wanted = "floating-point scores, so dequantise them" if kinds == "f" else "class indices"
    try:
        array = np.asarray(values)
    except (TypeError, ValueError, RuntimeError) as error:  # The last is torch's.
        raise TrainError(f"{name} is not an array: {error}") from error
    if array.dtype.kind not in kinds:
        raise TrainError(f"{name} has the type {array.dtype}, but must be {wanted}")
    return array
