"""What only a whole table shows: each column's decimal mark, and the rows that summarise others."""

from __future__ import annotations

from array import array
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Literal

from hetertrain.csv_file.cells import Mark
from hetertrain.csv_file.numbers import mark_of, marks_shown
from hetertrain.csv_file.summaries import Summaries
from hetertrain.errors import TableError

_BATCH_ROWS = 4096
Choice = Literal["skip", "keep"] | None


class Survey:
    """One pass over a table's rows, each with its line's number. It holds about the file's size.

    Args:
        rows: the table's rows.
        decimal: the decimal mark, if an argument gives it.
        separator: that of a CSV file.
        rewritten: the columns in which decimal commas have become points.
        typed: the columns that were not text in the file, as in Parquet.
    """

    def __init__(
        self,
        rows: Iterable[tuple[int, Sequence[str]]],
        decimal: Mark | None,
        separator: str = ",",
        *,
        rewritten: Collection[int] = (),
        typed: Collection[int] = (),
    ) -> None:
        self._lines, batches, rows = array("q"), [], iter(rows)
        while batch := list(islice(rows, _BATCH_ROWS)):
            self._lines.extend(line for line, _ in batch)
            batches.append(list(map(_joined, zip(*(cells for _, cells in batch), strict=True))))
        columns = ["\n".join(parts) for parts in zip(*batches, strict=True)]
        for index in rewritten if columns else ():
            columns[index] = columns[index].replace(".", ",")
        shown = marks_shown([text for index, text in enumerate(columns) if index not in typed])
        self.marks: list[Mark | None] = [
            "." if index in typed else decimal or mark_of(text, shown, separator)
            for index, text in enumerate(columns)
        ]
        """For each column, as ``number_in_column`` takes it."""
        self._columns = columns

    @property
    def has_unusual_end(self) -> bool:
        """Whether the first or the last rows look like summaries, before any arithmetic."""
        return bool(self._columns and Summaries(self._columns, self.marks).unusual_ends)

    def summary_rows_of_log(self) -> set[int]:
        """Return the positions of the proven summaries, if a log begins or ends with one.

        Otherwise, rows that have a time are samples, even those of a signal named "total".
        """
        found = Summaries(self._columns, self.marks)
        found.judge()
        return found.proven if found.proven & found.unusual_ends else set()

    def summary_rows(self, path: Path, in_doubt: Choice) -> set[int]:
        """Return the positions of the rows that summarise others.

        Raises:
            TableError: a row may be either, and ``in_doubt`` does not say what to do with it.
        """
        if not self._columns:
            return set()
        found = Summaries(self._columns, self.marks)
        found.prove_groups()
        found.judge()
        if found.doubtful and not in_doubt:
            raise TableError(
                f"{path}, line {self._lines[min(found.doubtful)]}: this row may be data, or a "
                "summary of other rows such as a total: delete it, or pass summaries='skip' or "
                "summaries='keep' to read_table"
            )
        return found.proven | found.doubtful if in_doubt == "skip" else found.proven


def without[T](rows: Iterable[T], positions: Collection[int]) -> Iterator[T]:
    """Yield the rows that are not at these positions."""
    return (row for position, row in enumerate(rows) if position not in positions)


def _joined(cells: Sequence[str]) -> str:
    """Return a line for each cell."""
    text = "\n".join(cells)
    if text.count("\n") < len(cells):
        return text
    return "\n".join(each.replace("\n", " ") for each in cells)
