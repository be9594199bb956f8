"""What only a whole table shows: each column's decimal mark, and the rows that summarise others."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Literal

from hetertrain._data.csv_file.cells import Mark, Record, kind_of
from hetertrain._data.csv_file.column import (
    CsvColumn,
    NumberColumn,
    Positions,
    arrow,
    column_of,
)
from hetertrain._data.csv_file.numbers import mark_of, marks_shown
from hetertrain._data.csv_file.summaries import Summaries
from hetertrain_core.base.errors import TableError

_BATCH_ROWS = 4096
_DIGITS = str.maketrans("23456789", "1" * 8)
Choice = Literal["skip", "keep"] | None


class ColumnSurvey:
    """A table's columns, and what they show.

    Args:
        columns: the cells as they are written.
        lines: each row's line number.
        decimal: the decimal mark, if an argument gives it.
        separator: that of a CSV file.
        num_skipped: the number of damaged rows that the columns lack.
    """

    def __init__(
        self,
        columns: list[CsvColumn],
        lines: Positions | range,
        decimal: Mark | None,
        separator: str = ",",
        num_skipped: int = 0,
    ) -> None:
        self.columns, self.lines, self.num_skipped = columns, lines, num_skipped
        self.evidence = ["" if decimal else each.evidence() for each in columns]
        shown = marks_shown(self.evidence)
        self.marks = [decimal or mark_of(text, shown, separator) for text in self.evidence]
        """For each column, as ``number_in_column`` takes it."""
        self.rewritten: list[int] = []
        """The columns whose decimal commas become points in ``texts``."""

    def find_decimal_commas(self, path: Path, units: Sequence[list[str]]) -> None:
        """Set ``rewritten`` to the numeric columns, if they show decimal commas and no points.

        Args:
            path: the file.
            units: the rows below the header that hold no data.

        Raises:
            TableError: a point beside decimal commas may separate decimals or thousands.
        """
        kinds = {
            index: _kinds(f"{self.evidence[index]}\n{each.words()}", [row[index] for row in units])
            for index, each in enumerate(self.columns)
            if isinstance(each, NumberColumn)
        }
        numeric = [index for index, seen in kinds.items() if "text" not in seen]
        commas = [index for index in numeric if "comma" in kinds[index]]
        has_commas = bool(commas) and not any("point" in kinds[index] for index in numeric)
        for index, seen in kinds.items():
            if seen & {"ambiguous point", "point"} == {"ambiguous point"} and (
                has_commas or "comma" in seen
            ):
                proof = self._line_of(index if "comma" in seen else commas[0], "comma")
                raise TableError(
                    f"{path}, line {self._line_of(index, 'ambiguous point')}: a point as in "
                    f"1.234 may separate decimals or thousands, since line {proof} has a decimal "
                    "comma: save the file with one decimal mark, or pass decimal=',' to take such "
                    "points for thousands"
                ).ambiguous()
        self.rewritten = numeric if has_commas else []
        for index in self.rewritten:
            column = self.columns[index]
            if column.has(" ") or not {*column.words()}.isdisjoint(".\xa0\u202f"):
                self.columns[index] = column_of(_without_thousands(column.stored))

    def _line_of(self, index: int, kind: str) -> int:
        cells = enumerate(self.columns[index].cells())
        return int(self.lines[next((row for row, cell in cells if _kind(cell) == kind), 0)])

    def texts(self, index: int) -> Any:
        """Return a CSV file's column as a ``pyarrow.ChunkedArray``, as a task is to see it."""
        stored = self.columns[index].stored
        is_rewritten = index in self.rewritten
        return arrow().compute.replace_substring(stored, ",", ".") if is_rewritten else stored

    def rows(self) -> Iterator[Record]:
        """Yield the ``texts`` row by row, with each row's line number."""
        columns = list(map(self.texts, range(len(self.columns))))
        for start in range(0, len(self.lines), _BATCH_ROWS):
            cells = (CsvColumn(each).cells(start, start + _BATCH_ROWS) for each in columns)
            lines = map(int, self.lines[start : start + _BATCH_ROWS])
            yield from zip(lines, map(list, zip(*cells, strict=True)), strict=True)

    @property
    def has_unusual_end(self) -> bool:
        """Whether the first or the last rows look like summaries, before any arithmetic."""
        return bool(len(self.lines) and Summaries(self.columns, self.marks).unusual_ends)

    def summary_rows_of_log(self) -> set[int]:
        """Return the positions of the proven summaries, if a log begins or ends with one.

        Otherwise, rows that have a time are samples, even those of a signal named "total".
        """
        if not len(self.lines) or not (found := Summaries(self.columns, self.marks)).unusual_ends:
            return set()
        found.judge()
        return found.proven if found.proven & found.unusual_ends else set()

    def summary_rows(self, path: Path, in_doubt: Choice) -> set[int]:
        """Return the positions of the rows that summarise others.

        Raises:
            TableError: a row may be either, and ``in_doubt`` does not say what to do with it.
        """
        if in_doubt == "keep" or not len(self.lines):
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


def _kind(cell: str) -> str:
    return kind_of(cell.strip().removesuffix("-"))


def _kinds(column: str, units: list[str]) -> set[str]:
    """Return the kinds of cells in a column's lines. Cells that differ only in digits are alike."""
    shapes = set(column.translate(_DIGITS).split("\n"))
    return set(map(_kind, shapes - {cell.translate(_DIGITS) for cell in units}))


def _without_thousands(cells: Any) -> Any:
    """Remove the points and spaces from the numbers that have a decimal comma."""
    compute = arrow().compute
    plain = compute.replace_substring_regex(cells, "[. \xa0\u202f]", "")
    return compute.if_else(compute.match_substring(cells, ","), plain, cells)
