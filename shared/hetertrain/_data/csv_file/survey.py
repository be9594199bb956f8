"""What only a whole table shows: each column's decimal mark, and the rows that summarise others."""

from array import array
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Literal

import numpy as np

from hetertrain._data.csv_file.cells import Mark
from hetertrain._data.csv_file.column import CsvColumn, Positions, TextColumn
from hetertrain._data.csv_file.numbers import mark_of, marks_shown
from hetertrain._data.csv_file.summaries import Summaries
from hetertrain_core.base.errors import TableError

_BATCH_ROWS = 4096
Choice = Literal["skip", "keep"] | None


class ColumnSurvey:
    """A table's columns, and what they show.

    Args:
        columns: the cells as they are written.
        lines: each row's line number.
        decimal: the decimal mark, if an argument gives it.
        separator: that of a CSV file.
        rewritten: the columns whose decimal commas become points in a row's cells.
        typed: the columns that were not text in the file, as in Parquet.
    """

    def __init__(
        self,
        columns: Sequence[CsvColumn],
        lines: Positions,
        decimal: Mark | None,
        separator: str = ",",
        *,
        rewritten: Collection[int] = (),
        typed: Collection[int] = (),
    ) -> None:
        self.columns, self.lines, self.rewritten = columns, lines, rewritten
        texts = ["" if decimal else each.evidence() for each in columns]
        shown = marks_shown(texts)
        self.marks: list[Mark | None] = [
            "." if index in typed else decimal or mark_of(text, shown, separator)
            for index, text in enumerate(texts)
        ]
        """For each column, as ``number_in_column`` takes it."""

    @classmethod
    def of_rows(
        cls,
        rows: Iterable[tuple[int, Sequence[str]]],
        width: int,
        decimal: Mark | None,
        separator: str,
        rewritten: Collection[int] = (),
    ) -> ColumnSurvey:
        """Make one pass over rows, each with its line's number. It holds about the file's size."""
        lines, parts, rows = array("q"), [list[str]() for _ in range(width)], iter(rows)
        while batch := list(islice(rows, _BATCH_ROWS)):
            lines.extend(line for line, _ in batch)
            for part, cells in zip(
                parts, zip(*(row for _, row in batch), strict=True), strict=True
            ):
                part.append(TextColumn.joined(cells))
        columns = [TextColumn("\n".join(parts.pop()), len(lines)) for _ in range(width)][::-1]
        for index in rewritten:
            columns[index].text = columns[index].text.replace(".", ",")
        return cls(columns, np.array(lines, np.intp), decimal, separator, rewritten=rewritten)

    @property
    def has_unusual_end(self) -> bool:
        """Whether the first or the last rows look like summaries, before any arithmetic."""
        return bool(len(self.lines) and Summaries(self.columns, self.marks).unusual_ends)

    def summary_rows_of_log(self) -> set[int]:
        """Return the positions of the proven summaries, if a log begins or ends with one.

        Otherwise, rows that have a time are samples, even those of a signal named "total".
        """
        found = Summaries(self.columns, self.marks)
        found.judge()
        return found.proven if found.proven & found.unusual_ends else set()

    def summary_rows(self, path: Path, in_doubt: Choice) -> set[int]:
        """Return the positions of the rows that summarise others.

        Raises:
            TableError: a row may be either, and ``in_doubt`` does not say what to do with it.
        """
        if not len(self.lines):
            return set()
        found = Summaries(self.columns, self.marks)
        found.prove_groups()
        found.judge()
        if found.doubtful and not in_doubt:
            raise TableError(
                f"{path}, line {self.lines[min(found.doubtful)]}: this row may be data, or a "
                "summary of other rows such as a total: delete it, or pass summaries='skip' or "
                "summaries='keep' to read_table"
            )
        return found.proven | found.doubtful if in_doubt == "skip" else found.proven


def without[T](rows: Iterable[T], positions: Collection[int]) -> Iterator[T]:
    """Yield the rows that are not at these positions."""
    return (row for position, row in enumerate(rows) if position not in positions)
