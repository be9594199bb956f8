"""Corrects a regression model's output for one vehicle, with a scale and an offset.

All state is one file for each job: a ring of the latest pairs of prediction and truth, each with
its release and a checksum. The application may be a user who cannot create files in the agent's
folder, so it writes in place. A power cut can then damage only the pairs that are being written,
and a reader skips those. Nothing else is kept in memory, so emptying the file also resets a running
application. ``class_calibration.py`` keeps a classifier's offsets in the same file.
"""

import hashlib
import math
import os
import struct
import time
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from hetertrain_core.base.errors import StoreError, TrainError

PAIRS_MAX = 512
FIT_HALF_LIFE_PAIRS, GAIN_HALF_LIFE_PAIRS = 100, 30
"""The test forgets faster than the fit, so a correction that has begun to hurt is soon left out."""
OFFSET_PRIOR_PAIRS, SCALE_PRIOR = 10.0, 0.05
"""The fit begins as if this many pairs had shown no offset, and expects a scale this near to 1."""
OUTLIER_ERRORS = 2.0
"""A pair loses weight beyond this many median errors (Huber's loss)."""
WILD_ERRORS = 100.0
"""A pair beyond this many median errors is left out: a wild prediction would tilt the line."""
GAIN_ERRORS_MAX = 10.0
"""One pair counts for at most this many median errors in the test."""
TESTED_PAIRS_MIN = 5
UNTESTED_DAYS_MAX = 30
"""Without new pairs, as after a sensor has failed, nothing shows that a correction still helps."""
LAPSED = f"no truth has arrived for {UNTESTED_DAYS_MAX} days"
SCALE_MIN, SCALE_MAX = 0.5, 2.0
STUCK_PAIRS = 10
"""A truth that is the same this many times in a row may come from a sensor that is stuck."""
SYNC_SECONDS = 10.0
"""A caller that learns more often than this does not wait for the disk each time."""
_FIT_STEPS = 8
_FLOAT32_MAX = float(np.finfo(np.float32).max)
_PAIR = struct.Struct("<Q8s3f")
"""A running number, a digest of the release, and the predicted, actual and corrected values."""
PAIR_BYTES = _PAIR.size + 4


class Correction(NamedTuple):
    """A vehicle's linear correction of a model's output: ``scale * predicted + offset``."""

    scale: float = 1.0
    """The factor by which the model's output is multiplied."""
    offset: float = 0.0
    """The constant that is added after scaling, in the unit of the model's output."""
    is_applied: bool = False
    """Whether the correction is in use, which requires that it has lowered the recent error."""
    reason: str = ""
    """Why the correction is not applied, as text for people. It is empty while ``is_applied``."""
    pairs: int = 0
    """The number of pairs of prediction and true value that the correction was fitted to."""
    gain: float = 0.0
    """The recent mean reduction of the absolute error, in the output's unit. Each fit is tested on
    pairs that arrived after it."""

    def of(self, predicted: Any) -> Any:
        """Return ``scale * predicted + offset``, even if ``is_applied`` is false.

        Args:
            predicted: the model's output, as a number or an array.
        """
        return self.scale * predicted + self.offset


class Calibration:
    """A scale and an offset that adapt one output of a released model to one vehicle.

    Get it from ``Released.calibration``. ``learn`` fits the correction to pairs of prediction and
    true value, and ``apply`` uses the correction while it lowers the error.

    Args:
        release: the release's digest. Pairs of other releases are ignored.
        path: the file that stores the job's pairs, or None to keep them in memory only.
    """

    def __init__(self, release: str, path: Path | None) -> None:
        self._release, self._path = short_digest(release), path
        self._content, self._next_number = b"", 0
        self._pairs: NDArray[np.float64] = np.empty((0, 3))
        self._correction = judge(self._pairs)
        self._sync_at = -math.inf

    @property
    def correction(self) -> Correction:
        """The current ``Correction``: its scale and offset, and whether it is applied."""
        if self._path is None:
            return self._correction
        try:
            with self._path.open("rb") as file:
                content = file.read(PAIRS_MAX * PAIR_BYTES)
                age_seconds = time.time() - os.fstat(file.fileno()).st_mtime
        except OSError:  # Without its evidence, no correction is applied.
            content, age_seconds = b"", 0.0
        self._take(content)
        if self._correction.is_applied and age_seconds > UNTESTED_DAYS_MAX * 86_400:
            return self._correction._replace(is_applied=False, reason=LAPSED)
        return self._correction

    def apply(self, predicted: Any) -> Any:
        """Return the corrected output, or the unchanged output while the correction does not help.

        Args:
            predicted: the model's output, as a number or an array.
        """
        correction = self.correction
        return correction.of(predicted) if correction.is_applied else predicted

    def learn(
        self, predicted: ArrayLike, actual: ArrayLike, correction: Correction | None = None
    ) -> None:
        """Test the correction on new pairs of prediction and true value, then refit and save it.

        The latest 512 pairs count, so give about one for each minute of driving. Pass true values
        that arrive together in one call, so that none is tested with a fit that has seen its
        neighbours. A pair with NaN or infinity is left out.

        Args:
            predicted: the model's own output, never the result of ``apply``: a number or a
                sequence.
            actual: the true value for each output, in the same unit.
            correction: the value of ``Calibration.correction`` when the prediction was made. The
                default is the current correction.

        Raises:
            TrainError: a value is not a number, or ``predicted`` and ``actual`` differ in length.
            StoreError: the pairs cannot be saved.
        """
        outputs, truths = _numbers("predicted", predicted), _numbers("actual", actual)
        if len(outputs) != len(truths):
            raise TrainError(
                f"there are {len(outputs)} predicted and {len(truths)} actual values: for a "
                "classifier's scores, call calibration(classes=True)"
            )
        present = self.correction
        tested = present if correction is None else correction
        recent, pairs = self._pairs[-STUCK_PAIRS:, 1].tolist(), []
        for output, truth in zip(outputs, truths, strict=True):
            pair = output, truth, tested.of(output)
            if all(abs(each) <= _FLOAT32_MAX for each in pair):
                recent.append(float(np.float32(truth)))
                if not _is_stuck(recent, STUCK_PAIRS + 1):
                    pairs.append((output, truth, pair[2] if tested.pairs else math.nan))
        if pairs:
            self._save(pairs[-PAIRS_MAX:])

    def _save(self, pairs: Sequence[tuple[float, float, float]]) -> None:
        entries = {}
        for number, pair in enumerate(pairs, self._next_number):
            entry = _PAIR.pack(number % 2**64, self._release, *pair)
            entries[number % PAIRS_MAX * PAIR_BYTES] = entry + zlib.crc32(entry).to_bytes(4)
        if self._path is None:
            content = bytearray(self._content)
            for place, entry in entries.items():
                content[place : place + PAIR_BYTES] = entry
            self._take(bytes(content))
            return
        with opened(self._path) as file:
            for place, entry in entries.items():
                file.seek(place)
                file.write(entry)
            file.flush()
            if (now := time.monotonic()) >= self._sync_at:
                self._sync_at = now + SYNC_SECONDS
                os.fsync(file.fileno())

    def _take(self, content: bytes) -> None:
        if content == self._content:
            return
        entries = sorted(
            _PAIR.unpack(entry)
            for place in range(0, len(content) - PAIR_BYTES + 1, PAIR_BYTES)
            if zlib.crc32(entry := content[place : place + _PAIR.size]).to_bytes(4)
            == content[place + _PAIR.size : place + PAIR_BYTES]
        )
        self._content, self._next_number = content, entries[-1][0] + 1 if entries else 0
        pairs = np.array([each[2:] for each in entries if each[1] == self._release]).reshape(-1, 3)
        self._pairs = pairs[np.isfinite(pairs[:, :2]).all(axis=1)]
        self._correction = judge(self._pairs)


def short_digest(release: str) -> bytes:
    """Return the eight bytes by which the file names a release."""
    return hashlib.sha256(release.encode()).digest()[:8]


@contextmanager
def opened(path: Path) -> Iterator[BinaryIO]:
    """Open a calibration file to write in place. A failure in the block is a ``StoreError``."""
    try:
        with os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT, 0o666), "r+b") as file:
            yield file
    except OSError as error:
        raise StoreError(f"cannot save the calibration in {path}: {error}") from error


def judge(pairs: NDArray[np.float64]) -> Correction:
    """Fit a correction, and decide whether to apply it.

    Args:
        pairs: shape (pairs, 3), the oldest first: the model's output, the truth, and the output as
            corrected by the fit of that time, or NaN if there was none.
    """
    predicted, actual, corrected = pairs.T
    scale, offset = _fit(predicted, actual) if len(pairs) else (1.0, 0.0)
    gains = np.abs(predicted - actual) - np.abs(corrected - actual)
    if len(gains := gains[np.isfinite(gains)]):
        bound = GAIN_ERRORS_MAX * np.median(np.abs(predicted - actual))
        weights = _recency(len(gains), GAIN_HALF_LIFE_PAIRS)
        gain = float(np.average(gains.clip(-bound, bound), weights=weights))
    else:
        gain = 0.0
    if len(gains) < TESTED_PAIRS_MIN:
        reason = f"it has been tested on {len(gains)} of the {TESTED_PAIRS_MIN} pairs that it needs"
    elif _is_stuck(actual.tolist(), num := min(STUCK_PAIRS, len(actual))):
        reason = f"the last {num} truths are the same, so the sensor may be stuck"
    elif not SCALE_MIN <= scale <= SCALE_MAX:
        reason = f"its scale is outside {SCALE_MIN:g} to {SCALE_MAX:g}, which suggests a fault"
    else:
        reason = "" if gain > 0 else "it has not lowered the recent error"
    return Correction(scale, offset, not reason, reason, len(pairs), gain)


def _fit(predicted: NDArray[np.float64], actual: NDArray[np.float64]) -> tuple[float, float]:
    """Return scale and offset by robust ridge regression. Neither depends on the unit."""
    centre = float(np.median(predicted))
    spread, errors = predicted - centre, actual - predicted
    recency = _recency(len(errors), FIT_HALF_LIFE_PAIRS)
    slope = shift = 0.0
    for _ in range(_FIT_STEPS):
        residuals = np.abs(errors - slope * spread - shift)
        if not (typical := float(np.median(residuals))):
            break
        sizes = residuals / typical
        weights = recency * (sizes <= WILD_ERRORS) / np.maximum(1, sizes / OUTLIER_ERRORS)
        terms = np.stack([spread / typical, np.ones(len(errors))])
        # The prior's pairs lose weight as outliers do, or they would hold back a large offset.
        prior_pairs = OFFSET_PRIOR_PAIRS / max(1, abs(shift) / typical / OUTLIER_ERRORS)
        normal = (terms * weights) @ terms.T + np.diag([SCALE_PRIOR**-2, prior_pairs])
        slope, shift = np.linalg.solve(normal, (terms * weights) @ errors / typical).tolist()
        shift *= typical
    return 1 + slope, shift - slope * centre


def _recency(num: int, half_life: float) -> NDArray[np.float64]:
    return np.asarray(0.5 ** (np.arange(num)[::-1] / half_life))


def _is_stuck(truths: Sequence[float], num: int) -> bool:
    return len(truths) >= num and len(set(truths[-num:])) == 1


def _numbers(name: str, values: ArrayLike) -> list[float]:
    try:
        return list(np.asarray(values, np.float64).ravel().tolist())
    except (TypeError, ValueError) as error:
        raise TrainError(f"{name} must be a number or a sequence of numbers: {error}") from error
