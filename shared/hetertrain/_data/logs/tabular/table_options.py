"""The arguments that settle how an ambiguous table is read."""

import re
from collections.abc import Iterable
from dataclasses import asdict, dataclass, fields
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from hetertrain._data.csv_file.cells import Mark
from hetertrain._data.logs.split import recording_date
from hetertrain._data.logs.tabular.dates import DAY_SECONDS, ORDERS
from hetertrain._data.tables import check_dialect
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.base.log_formats import FORMATS, format_of

PER_SECOND = {
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1.0),
    **dict.fromkeys(("ms", "msec", "millis", "milliseconds"), 1e3),
    **dict.fromkeys(("us", "usec", "\N{GREEK SMALL LETTER MU}s", "micros", "microseconds"), 1e6),
    **dict.fromkeys(("ns", "nsec", "nanos", "nanoseconds"), 1e9),
    **dict.fromkeys(("min", "minutes"), 1 / 60),
    **dict.fromkeys(("h", "hours"), 1 / 3600),
    "days": 1 / DAY_SECONDS,
}
TIME_UNITS = "s, ms, us, ns, min, h or days"


@dataclass(frozen=True, slots=True)
class TableOptions:
    """The arguments of ``read_log`` for tables. None leaves a choice to the reader."""

    time_column: str | None = None
    time_unit: str | None = None
    time_format: str | None = None
    source_column: tuple[str, ...] | None = None
    decimal: Mark | None = None
    header_line: int | None = None
    trailing_separator: bool | None = None

    @classmethod
    def of(
        cls,
        time_column: str | None,
        time_unit: str | None,
        time_format: str | None,
        source_column: str | Iterable[str] | None,
        decimal: Mark | None = None,
        header_line: int | None = None,
        trailing_separator: bool | None = None,
    ) -> TableOptions:
        """Check the arguments.

        Raises:
            SettingsError: one is invalid, or two contradict each other.
        """
        check_dialect(decimal, header_line, trailing_separator)
        is_list = isinstance(source_column, Iterable) and not isinstance(source_column, str)
        names: list[Any] = list(source_column or ()) if is_list else [source_column]
        if not all(
            isinstance(n, str | None) for n in (time_column, time_unit, time_format, *names)
        ):
            raise SettingsError("time_column, time_unit, time_format and source_column take text")
        if time_unit is not None and time_unit.casefold() not in PER_SECOND:
            raise SettingsError(f"time_unit is {TIME_UNITS}, not {time_unit!r}")
        if time_format is not None and time_format not in ORDERS:
            _check_pattern(time_format)
            if time_unit:
                raise SettingsError("pass either time_unit or a pattern as time_format")
        sources = None if source_column is None else tuple(filter(None, names))
        return cls(
            time_column,
            time_unit and time_unit.casefold(),
            time_format,
            sources,
            decimal,
            header_line,
            trailing_separator or None,
        )

    @property
    def pattern(self) -> str:
        """``time_format`` if it is a pattern of ``strptime``, and otherwise empty."""
        return "" if self.time_format in ORDERS else self.time_format or ""

    def arguments_for(self, path: Path) -> dict[str, Any]:
        """Return the arguments of ``read_log`` for one file of a folder of several formats."""
        return asdict(self) if self != NO_OPTIONS and is_table(path) else {}

    def check_effect(self, paths: Iterable[Path]) -> None:
        """Raise ``SettingsError`` if an option is set although none of these files is a table."""
        if self != NO_OPTIONS and not any(map(is_table, paths)):
            name = next(name for name, value in asdict(self).items() if value is not None)
            raise SettingsError(f"{name} applies only to CSV and Parquet logs, and none is read")


NO_OPTIONS = TableOptions()
TABLE_OPTIONS = tuple(each.name for each in fields(TableOptions))


def is_table(path: Path) -> bool:
    """Tell whether a file takes the options. A recording has a fixed layout, and does not."""
    name = format_of(path)
    return name is not None and FORMATS[name].is_table and recording_date(path.name) is None


def _check_pattern(pattern: str) -> None:
    try:
        datetime.strptime(datetime(2000, 1, 1, tzinfo=UTC).strftime(pattern), pattern)
        if "%" not in pattern:
            raise ValueError("it has no directive")
    except (ValueError, re.error) as error:
        raise SettingsError(
            "time_format is dmy, mdy, ymd or a pattern such as '%d/%m/%Y %H:%M:%S', "
            f"not {pattern!r}"
        ) from error
