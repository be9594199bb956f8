"""Parses dates and times of day as loggers, phones and spreadsheets write them.

The result never depends on the machine's locale or time zone: a date without a zone is in UTC.
"""

import math
import re
import unicodedata
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import lru_cache
from itertools import pairwise, takewhile
from typing import NamedTuple

DAY_SECONDS = 86_400
ORDERS = {"dmy": "day, month, year", "mdy": "month, day, year", "ymd": "year, month, day"}
_MONTHS = (
    "jan ene gen sty oca tammi янв січ",
    "feb fev lut sub helmi фев лют",
    "mar mrz mrt maa мар бер",  # noqa: RUF001
    "apr avr abr kwi nis huhti апр кві",
    "may mai mag mei maj touko маи мая тра",
    "jun juin giu cze haz kesa июн чер",
    "jul juil lug lip tem heina июл лип",
    "aug aou ago sie agu elo авг сер",  # noqa: RUF001
    "sep set wrz eyl syys szep сен вер",
    "oct okt ott out paz eki loka окт жов",
    "nov lis kas marras ноя лис",
    "dec dez dic des gru ara joulu дек гру",  # noqa: RUF001
)
"""How the names of each month begin, without accents."""
_MONTH_OF = {start: n for n, starts in enumerate(_MONTHS, 1) for start in starts.split()}
_ZONE_HOURS = {"Z": 0, "UTC": 0, "GMT": 0, "CET": 1, "CEST": 2, "MEZ": 1, "MESZ": 2, "EET": 2}
_ZONE_HOURS |= {"EEST": 3, "JST": 9, "EDT": -4, "EST": -5, "MDT": -6, "MST": -7, "PDT": -7}
_ZONE_HOURS |= {"PST": -8}
_ISO = re.compile(r"\d{4}-\d\d-\d\d[T ]\d\d(?!\d?[-.])|\d{8}[T_ ]\d{6}")
_CLOCK = re.compile(
    r"(?<![\d:])(?P<h>\d+):(?P<m>[0-5]?\d)(?::(?P<s>[0-5]?\d))?"
    r"(?:(?:[.,]|:(?=\d{3}))(?P<fraction>\d+))?(?![\d:])\s*(?:(?P<half>[AaPp])\.?\s?[Mm]\b\.?)?"
    r"\s*(?P<zone>Z|[A-Z]{2,4}[TCZK]\b)?(?:(?P<sign>[+-])(?P<zh>\d\d?):?(?P<zm>\d\d)?\b)?"
)
_CLOCK_WITHOUT_COLONS = re.compile(r"(?<=\d[ T_])(\d\d?)([-._])(\d\d)\2(\d\d)")
_DOTTED_CLOCK = re.compile(r"([01]?\d|2[0-3])[.-][0-5]\d[.-]([0-5]\d)(?:[.,]\d+)?")
_NUMERIC_DATE = re.compile(r"(?:[^\W\d]+\.?,? )?(\d{1,4})([-/._]) ?(\d\d?)\2 ?(\d{1,4})\.?")
_FRACTION = re.compile(r"(?<=\d:\d\d[.,])\d+")
_DAYS = re.compile(r"(\d+) days?")
_CHARACTERS_MAX = 80


class Moment(NamedTuple):
    """A cell's date and time, before the order of day and month is decided."""

    days: tuple[float, ...]
    """The date's midnight in seconds since 1970, for each of ``ORDERS``. It is NaN where the date
    cannot have that order. A time without a date has no entries."""
    seconds: float
    """Since that midnight, in UTC."""
    has_zone: bool = False


def parse_moment(text: str, pattern: str = "") -> Moment | None:
    """Parse a date, a time of day or both, optionally with a pattern of ``strptime``."""
    if len(text := text.strip()) > _CHARACTERS_MAX:
        return None
    if pattern:
        return _with_pattern(text, pattern)
    if _ISO.match(text):
        with suppress(ValueError):
            return _moment(datetime.fromisoformat(text))
    if ":" not in text:
        text = _CLOCK_WITHOUT_COLONS.sub(r"\1:\3:\4", text)
    if not (clock := _CLOCK.search(text)):
        return Moment(days, 0.0) if not text.isdecimal() and (days := _days(text)) else None
    date = f"{text[: clock.start()].rstrip('T_-,@ ')} {text[clock.end() :]}".strip(", ")
    return _with_clock(date, clock)


def cell_seconds(cell: str, *, with_date: bool = False) -> float:
    """Return a cell's finite number, or its time of day in seconds, or else NaN."""
    if ":" in cell and (moment := parse_moment(cell)):
        days = (day for day in moment.days if with_date and not math.isnan(day))
        return moment.seconds + next(days, 0)
    with suppress(ValueError):
        return value if math.isfinite(value := float(cell.replace(",", "."))) else math.nan
    return math.nan


def are_dotted_clocks(cells: list[str]) -> bool:
    """Tell times such as ``14.05.09`` from dates: their last part runs past any month's days."""
    matches = list(takewhile(bool, map(_DOTTED_CLOCK.fullmatch, cells)))
    lasts = {int(each[2]) for each in matches if each}
    is_last_running = len(lasts) > len({each[1] for each in matches if each})
    return len(matches) == len(cells) and is_last_running and not lasts <= set(range(1, 32))


def with_leading_zeros(cells: Sequence[str]) -> list[str]:
    """Repair times in which a logger writes 45 ms as ``.45``. Other times give an empty list.

    As decimals, such fractions would run back within a second, or end in 0 although they vary in
    length.
    """
    found = []
    for cell in cells:
        if fraction := _FRACTION.search(cell):
            if len(digits := fraction[0]) > 3 or re.match(r"0\d", digits):
                return []
            found.append((cell[: fraction.start()], digits))
    steps = [(a, b) for (one, a), (two, b) in pairwise(found) if one == two]
    written = {digits for _, digits in found} - {"0"}
    is_count = any(a > b for a, b in steps) or any(each.endswith("0") for each in written)
    if not is_count or len(set(map(len, written))) < 2 or max(map(len, written)) < 3:
        return []
    if any(int(a) > int(b) for a, b in steps):
        return []
    return [_FRACTION.sub(lambda fraction: fraction[0].zfill(3), cell) for cell in cells]


def _with_clock(date: str, clock: re.Match[str]) -> Moment | None:
    hours, minutes, fraction = int(clock["h"]), int(clock["m"]), clock["fraction"] or ""
    if not (clock["s"] or clock["half"] or date):  # Only a fraction tells minutes from hours.
        return Moment((), 60 * hours + float(f"{minutes}.{fraction}")) if fraction else None
    if clock["half"] and hours <= 12:
        hours = hours % 12 + 12 * (clock["half"] in "Pp")
    seconds = 3600 * hours + 60 * minutes + float(f"{clock['s'] or 0}.{fraction}")
    offset = 3600 * _ZONE_HOURS.get(clock["zone"], 0)
    if sign := clock["sign"]:
        offset = int(f"{sign}60") * (60 * int(clock["zh"]) + int(clock["zm"] or 0))
    has_zone = bool(sign) or clock["zone"] in _ZONE_HOURS
    if elapsed := _DAYS.fullmatch(date):
        return Moment((), DAY_SECONDS * int(elapsed[1]) + seconds)
    days = _days(date)
    return None if date and (not days or hours > 24) else Moment(days, seconds - offset, has_zone)


def _with_pattern(text: str, pattern: str) -> Moment | None:
    if pattern.startswith("%H%M%S") and text[:1].isdigit():  # A number loses its leading zeros.
        text = text.replace(",", ".") if "," not in pattern else text
        text = "0" * (6 - len(re.split("[.,]", text)[0])) + text
    for each in (pattern, pattern.replace(".%f", "")):
        with suppress(ValueError):
            moment = _moment(datetime.strptime(text, each))
            return moment if re.search("%[djcx]", pattern) else moment._replace(days=())
    return None


def _moment(time: datetime) -> Moment:
    seconds = 3600 * time.hour + 60 * time.minute + time.second + time.microsecond / 1e6
    offset = time.utcoffset()
    days = (_midnight(time.year, time.month, time.day),) * len(ORDERS)
    return Moment(days, seconds - (offset.total_seconds() if offset else 0), offset is not None)


@lru_cache(maxsize=1024)
def _days(date: str) -> tuple[float, ...]:
    date = re.sub(r"^(\d{4})[年년] ?(\d+)[月월] ?(\d+)[日일]$", r"\1-\2-\3", date)
    date = re.sub(r"^(20\d\d)([01]\d)([0-3]\d)$", r"\1-\2-\3", date)
    if not (match := _NUMERIC_DATE.fullmatch(date)):
        days = (_with_month_name(date),) * len(ORDERS)
    else:
        first, second, third = map(int, match.group(1, 3, 4))
        year_first = _midnight(first, second, third)
        days = (_midnight(third, second, first), _midnight(third, first, second))
        if len(match[1]) == 4:
            days = (year_first,) * len(ORDERS)
        elif len(match[4]) in (2, 4):
            days += (year_first,)
        else:
            return ()
    return () if all(map(math.isnan, days)) else days


def _with_month_name(date: str) -> float:
    if numbered := re.fullmatch(r"(\d\d?)-(\d\d?)[月월]-(\d{4})", date):
        return _midnight(int(numbered[3]), int(numbered[2]), int(numbered[1]))
    letters = unicodedata.normalize("NFKD", date.casefold())
    words = re.findall(r"[^\W\d_]+", "".join(c for c in letters if not unicodedata.combining(c)))
    # The last word and its longest start decide: a weekday such as "mardi" precedes the month.
    starts = (word[:size] for word in reversed(words) for size in (6, 5, 4, 3))
    month = next((_MONTH_OF[each] for each in starts if each in _MONTH_OF), 0)
    if len(numbers := re.findall(r"\d{1,5}", date)) != 2:
        return math.nan
    day, year = numbers[::-1] if len(numbers[0]) == 4 else numbers
    return _midnight(int(year), month, int(day)) if len(year) in (2, 4) else math.nan


@lru_cache(maxsize=1024)
def _midnight(year: int, month: int, day: int) -> float:
    if year < 100:
        year += 2000 if year < 69 else 1900
    try:
        return datetime(year, month, day, tzinfo=UTC).timestamp()
    except ValueError:
        return math.nan
