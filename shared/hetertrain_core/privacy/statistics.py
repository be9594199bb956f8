"""A question about a table or a log, and the vector with which one vehicle answers it.

Values are clamped to a column's bounds and scaled to x in [-1, 1]. Each column has ``HEAD`` values
(1 if the vehicle has any, their number as a share of the cap, mean x, mean x²) and then the share
of its values in each bin. Each of these five parts has a norm of 1 at most.
"""

import math
import re
from collections.abc import Mapping, Sequence
from fractions import Fraction
from typing import Annotated, Literal, Self

import numpy as np
from pydantic import AfterValidator, Field, model_validator

from hetertrain_core.base.errors import PrivacyError
from hetertrain_core.base.log_formats import FORMATS, format_of, suffixes
from hetertrain_core.privacy.records import Record
from hetertrain_core.protocol.messages import NAME_PATTERN

HEAD = 4
COLUMNS_MAX, BINS_MAX, ROWS_CAP_MAX = 32, 50, 1_000_000
BINS, ROWS_CAP = 10, 1000
BOUND_MAX = 1e15
EDGE_TOLERANCE = 1e-9
"""In widths of a bin. A value so close below an edge is on it, as 0.7 + 0.1 is on 0.8."""
RECORDINGS = "recordings:"
"""Before a job's name, in place of a file: what the vehicles have recorded for that job."""
CHUNK_VALUES = 1 << 20
_OTHER_FORMAT = re.compile(
    r"\.(xls[xmb]?|ods|bag|db3?|sqlite3?|jsonl?|ndjson|xml|np[yz]|h5|hdf5|mat"
    r"|feather|arrow|avro|orc|pkl|pt|png|jpe?g|mp4|wav)"
)
"""Suffixes that are no CSV file's, as trips.log may be. An entry in ``FORMATS`` overrides this."""
_SUFFIXES = re.compile(r"(\.[^.]+)(\.(?:gz|bz2|xz|zst|zip))?$")


def check_file_name(name: str) -> str:
    """Return the name of a file below a data folder; raise ``ValueError`` for any other path."""
    if not name.isprintable() or "\\" in name or {"", ".", ".."} & set(name.split("/")):
        raise ValueError("name a file within the vehicles' data folder, such as trips.csv")
    return name


def has_wildcards(name: str) -> bool:
    """Tell whether a file's name is a shell pattern."""
    return bool(re.search(r"[*?]|\[[^/]+\]", name))


def recording_job(name: str) -> str | None:
    """Return the job whose recordings a question's ``file`` stands for; None: it names files."""
    return name.removeprefix(RECORDINGS) if name.startswith(RECORDINGS) else None


def is_log_only(name: str) -> bool:
    """Tell whether a file's name is that of a log which cannot be a table."""
    key = format_of(name)
    return key is not None and not (FORMATS[key].is_table or FORMATS[key].may_be_csv)


def why_unanswerable(name: str) -> str:
    """Return why no vehicle can answer about a name or pattern, whatever its data; else empty."""
    if (job := recording_job(name)) is not None:
        return "" if re.fullmatch(NAME_PATTERN, job) else f"name one job, as in {RECORDINGS}fuel"
    if "**" in name:
        return "a pattern cannot have **: name one depth, as in logs/*/*.csv"
    found = _SUFFIXES.search(name.lower())
    if found is None or format_of(name) is not None:
        return ""
    key = suffixes().get(found[1])  # Known: a log in a compression that its reader lacks.
    may_be_csv = FORMATS[key].may_be_csv if key else not _OTHER_FORMAT.fullmatch(found[1])
    *titles, last = (each.title for each in FORMATS.values())
    reason = f"statistics read {', '.join(titles)} and {last} files, not {found[0]}"
    return "" if may_be_csv else reason


def parameter_stem(column: str) -> str:
    """Return how a task's parameters begin that are about a column: ``Top Speed`` → top_speed."""
    return re.sub(r"\W+", "_", column.casefold()).strip("_")


Bound = Annotated[float, Field(ge=-BOUND_MAX, le=BOUND_MAX)]
FileName = Annotated[str, Field(max_length=255), AfterValidator(check_file_name)]


class Column(Record):
    """A column of a table, and the bounds to which its values are clamped."""

    name: Annotated[str, Field(min_length=1, max_length=128)]
    low: Bound
    high: Bound

    @model_validator(mode="after")
    def _check(self) -> Self:
        if not self.name.isprintable() or not self.name.strip():
            raise ValueError("a column's name must be printable text")
        if not self.high - self.low >= 1 / BOUND_MAX:
            raise ValueError(f"the lower bound of {self.name} must be below the upper one")
        return self

    def edges(self, bins: int) -> list[float]:
        """Return the ``bins + 1`` edges of equal bins, each as its decimal would be read."""
        low, high = Fraction(repr(self.low)), Fraction(repr(self.high))
        return [float(low + (high - low) * n / bins) for n in range(bins + 1)]


class Definition(Record):
    """What is asked. A plan's scope has the SHA-256 of its bytes."""

    file: FileName
    columns: Annotated[tuple[Column, ...], Field(min_length=1, max_length=COLUMNS_MAX)]
    bins: Annotated[int, Field(ge=1, le=BINS_MAX)] = BINS
    rows_cap: Annotated[int, Field(ge=1, le=ROWS_CAP_MAX)] = ROWS_CAP
    """A vehicle counts as so many rows at most. Its other figures are of all its rows."""

    @model_validator(mode="after")
    def _check(self) -> Self:
        names = ["_".join(column.name.casefold().split()) for column in self.columns]
        if len(set(names)) < len(names):
            raise ValueError("a column is named twice")
        return self

    @property
    def size(self) -> int:
        """Values in an answer."""
        return len(self.columns) * (HEAD + self.bins)

    @property
    def clip(self) -> float:
        """The greatest norm of an answer."""
        return math.sqrt((HEAD + 1) * len(self.columns))


class PatternDefinition(Definition):
    """A question about all files that match ``file``, about a binary log, or about recordings.

    Agents that would open ``file`` as one table, and pay for zeros, refuse the further field.
    """

    is_pattern: Literal[True]


def for_vehicles(plain: Definition) -> Definition:
    """Return a definition as the kind that only those agents accept which can answer it."""
    name = plain.file
    if has_wildcards(name) or is_log_only(name) or recording_job(name) is not None:
        return PatternDefinition(**dict(plain), is_pattern=True)
    return plain


def read_definition(source: bytes | Mapping[str, object]) -> Definition:
    """Return a definition of the right kind, from its bytes or its stored fields.

    Raises:
        PrivacyError: ``malformed``, for bytes.
    """
    if not isinstance(source, bytes):
        return (PatternDefinition if "is_pattern" in source else Definition).model_validate(source)
    try:
        return PatternDefinition.decode(source)
    except PrivacyError:
        return Definition.decode(source)


def answer_vector(definition: Definition, columns: Sequence[Sequence[float]]) -> list[float]:
    """Return a vehicle's answer, from its finite values of each column; zeros where it has none."""
    vector: list[float] = []
    for column, values in zip(definition.columns, columns, strict=True):
        counts, total, squares = np.zeros(definition.bins), 0.0, 0.0
        width = column.high - column.low
        slack = EDGE_TOLERANCE * width / definition.bins
        starts = [edge - slack for edge in column.edges(definition.bins)[1:-1]]
        for first in range(0, len(values), CHUNK_VALUES):
            chunk = np.asarray(values[first : first + CHUNK_VALUES], np.float64)
            counts += np.bincount(np.searchsorted(starts, chunk, "right"), minlength=len(counts))
            x = 2 * (chunk.clip(column.low, column.high) - column.low) / width - 1
            total, squares = total + float(x.sum()), squares + float((x * x).sum())
        divisor = max(1, len(values))
        vector += [float(len(values) > 0), min(1.0, len(values) / definition.rows_cap)]
        vector += [each / divisor for each in (total, squares, *counts.tolist())]
    return vector
