"""A fleet's trips from a table of recorded ones.

This is no part of ``UsageSchedule``, which the cloud uses too: only a scenario may name a file.
"""

import math
import random
import unicodedata
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

from hetertrain._data.csv_file.cells import MISSING
from hetertrain._data.tables import Row, iter_data_rows
from hetertrain_cloud.forecast.schedule import DAY_SECONDS, DAYS_MAX, STOP_SECONDS_MIN, IgnitionSpan
from hetertrain_core.base.errors import ColumnError, TableError

WEEK_DAYS = 7
TRIP_SECONDS_MAX = WEEK_DAYS * DAY_SECONDS
START_SECONDS_MAX = 1e11
"""A later start is a Unix time in a smaller unit."""
DELAY_SECONDS_MAX = 1800.0
"""The copies of a vehicle drive up to this much later, so that they never start together."""


class TripTable:
    """Recorded trips, which repeat for further days and vehicles."""

    def __init__(self, path: Path) -> None:
        """Read the columns ``vehicle``, ``start_s`` and ``seconds``.

        Raises:
            TableError: the file is unreadable, has no trip, or has an impossible one.
        """
        self._path, self._num_dealt = path, 0
        self.last_ends: list[float] = []
        """For each vehicle of the last ``deal``, when its last trip before the run has ended."""
        found = defaultdict[str, set[tuple[float, float]]](set)
        for number, row in enumerate(iter_data_rows(path), 1):
            vehicle, start, seconds = _parse(row, f"{path}, trip {number}")
            if seconds:
                found[vehicle].add((start, seconds))
        if not found:
            raise TableError(f"{path} has no trip that lasts longer than 0 seconds")
        days = [int(start // DAY_SECONDS) for own in found.values() for start, _ in own]
        self._midnight, self._days = min(days) * DAY_SECONDS, max(days) - min(days) + 1
        if self._days > DAYS_MAX:
            raise TableError(f"{path} spans more than {DAYS_MAX} days: is 'start_s' in seconds?")
        self._vehicles = sorted(map(sorted, found.values()), key=lambda own: (-len(own), own))

    def deal(
        self, count: int, first_day: int, seconds: float, seed: str
    ) -> list[list[IgnitionSpan]]:
        """Return the next ``count`` vehicles' trips, for ``seconds`` from the table's
        ``first_day``. Those with the most trips come first.

        Raises:
            TableError: the table ends before that day, or none of the vehicles drives in that time.
        """
        if first_day >= self._days:
            raise TableError(
                f"trips_from_day is {first_day}, but {self._path} ends on day {self._days - 1}"
            )
        rng, dealt = random.Random(seed), []  # noqa: S311  # replayed
        stride = WEEK_DAYS if self._days >= 2 * WEEK_DAYS else 1
        period, self.last_ends = self._days * DAY_SECONDS, []
        for index in range(self._num_dealt, self._num_dealt + count):
            copy, rank = divmod(index, len(self._vehicles))
            zero = self._midnight + (first_day + copy * stride) * DAY_SECONDS
            zero -= rng.random() * DELAY_SECONDS_MAX if copy else 0.0
            once = sorted(((at - zero) % period, length) for at, length in self._vehicles[rank])
            self.last_ends.append(min(0.0, sum(once[-1]) - period))
            laps = (lap * period for lap in range(math.ceil(seconds / period)))
            spans = ((lap + at, length) for lap in laps for at, length in once)
            dealt.append(_joined(span for span in spans if span[0] < seconds))
        self._num_dealt += count
        if dealt and not any(dealt):
            raise TableError(
                f"no trip of {self._path} begins during the run: set days or trips_from_day"
            )
        return dealt


def _parse(row: Row, where: str) -> tuple[str, float, float]:
    vehicle = unicodedata.normalize("NFKC", str(row["vehicle"])).strip()
    if row["vehicle"] is None or vehicle.lower() in MISSING:
        raise TableError(f"{where}: 'vehicle' is missing")
    start, seconds = _number(row, "start_s"), _number(row, "seconds")
    if abs(start) > START_SECONDS_MAX:
        raise TableError(f"{where}: 'start_s' is {start:g}, which is not a time in seconds")
    if not 0 <= seconds <= TRIP_SECONDS_MAX:
        raise TableError(f"{where}: 'seconds' must be between 0 and a week, not {seconds:g}")
    return vehicle, start, seconds


def _number(row: Row, name: str) -> float:
    try:
        return row.number(name)
    except ColumnError:
        raise
    except TableError as error:  # Its advice is for the authors of tasks.
        where, column, problem = str(error).rpartition(repr(name))
        advice = "write seconds as in 1234.5, in one column"
        raise TableError(f"{where}{column}{problem.partition(':')[0]}: {advice}") from error


def _joined(spans: Iterable[tuple[float, float]]) -> list[IgnitionSpan]:
    """Make trips of sorted starts and lengths; those without a real stop between are one."""
    trips: list[IgnitionSpan] = []
    for start, seconds in spans:
        if trips and start < (last := trips[-1]).end + STOP_SECONDS_MIN:
            trips[-1] = IgnitionSpan(last.start, max(last.end, start + seconds), last.start)
        else:
            trips.append(IgnitionSpan(start, start + seconds, start))
    return trips
