"""CSV files as loggers and spreadsheets save them.

The encoding comes from the bytes. The dialect, which is the separator, the header and the usual
length of a row, is decided once from the first rows. pyarrow then parses all rows as text. The only
change to a cell is a decimal comma that becomes a point, where the file leaves no doubt. Rows that
a logger did not finish are skipped and counted. Time and memory are linear in the size of the file.

It may import what ``_data`` may.
"""

import csv
import re
from collections.abc import Collection, Iterable
from contextlib import suppress
from functools import cached_property
from itertools import islice

from hetertrain._data.csv_file.body import SAMPLE_ROWS, CsvBody, ParsedRows, check_width
from hetertrain._data.csv_file.cells import Mark, Record, width_of
from hetertrain._data.csv_file.column import CsvColumn, arrow, column_of
from hetertrain._data.csv_file.content import FileText, not_text
from hetertrain._data.csv_file.header import HeaderRow, Typed, header_in, rows_below_header
from hetertrain._data.csv_file.shifts import Shifts
from hetertrain._data.csv_file.survey import ColumnSurvey
from hetertrain_core.base.errors import TableError

SEPARATORS = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "vertical bars"}
COMPRESSIONS = {".gz": "gzip", ".bz2": "bz2", ".xz": "lzma", ".zst": "zstandard"}
_HEAD_BYTES = _SHORT_BYTES = _TAIL_BYTES = 1 << 17
_SEPARATOR_LINE = re.compile(r'"?sep=([\t -!#-~])"?[,;\t]*\s*', re.IGNORECASE)


class CsvFile:
    """A table's dialect and rows. The keyword arguments are those of ``read_table``.

    Raises:
        TableError: the file is no table, or can be read in more than one way.
    """

    def __init__(
        self, content: FileText, *, header_line: int | None = None, trailing_separator: bool = False
    ) -> None:
        self.content, self._trailing_separator = content, trailing_separator
        csv.field_size_limit(max(csv.field_size_limit(), min(content.size, 2**31 - 1)))
        self.header, self._sampled = self._find_header(header_line)
        self.columns = tuple(cell.strip() for cell in self.header.cells)
        self.separator, self.header_line = self.header.separator, self.header.line

    def features(self, survey: ColumnSurvey) -> tuple[str, ...]:
        """Say in words what keeps a plain CSV reader from reading the file."""
        found = {
            SEPARATORS.get(self.separator, repr(self.separator)): self.separator != ",",
            "decimal commas": bool(survey.rewritten),
            f"the encoding {self.content.encoding}": self.content.encoding != "utf-8",
            "a byte order mark": self.content.has_mark,
            "lines above the header": self.header_line > 1,
            "spaces around column names": list(self.columns) != self.header.cells,
        }
        return tuple(words for words, is_present in found.items() if is_present)

    def survey(
        self, decimal: Mark | None, start: int = 0, wanted: Collection[int] | None = None
    ) -> ColumnSurvey:
        """Parse the rows from a position on. Columns that are not ``wanted`` may end early.

        Raises:
            TableError: the rows do not fit the header, or the file mixes decimal marks.
        """
        is_short = self.content.size <= _SHORT_BYTES and self._head.is_whole
        rows = self._head if is_short else self._parse(wanted)
        parsed = dict(zip(rows.table.column_names, rows.table[start:].columns, strict=True))
        columns = [
            column_of(parsed[name] if name in parsed else self._head.table[name][start:])
            for name in map(str, range(len(self.columns)))
        ]
        survey = ColumnSurvey(
            columns, rows.lines[start:], decimal, self.separator, rows.num_skipped
        )
        # Between commas, a quoted "1,2" is as likely a list as a number.
        if not decimal and self.separator != ",":
            survey.find_decimal_commas(
                self.content.path, [row for _, row in self.rows_below_header]
            )
        return survey

    def may_have_summaries(self, decimal: Mark | None) -> bool:
        """Tell by the first and the last rows whether all columns are worth a survey."""
        if self._head.is_whole:
            return True
        tables = [self._head.table[len(self.rows_below_header) : SAMPLE_ROWS]]
        start = max(0, self.content.size - _TAIL_BYTES)
        with suppress(TableError):  # It may start within a quoted cell.
            last = list(self.content.lines(start))[1:][-SAMPLE_ROWS // 4 :]
            tables.append(self._parse(start=self.content.size - sum(map(len, last))).table)
        table = arrow().concat_tables(tables)
        columns = list(map(column_of, table.columns))
        return ColumnSurvey(columns, range(len(table)), decimal, self.separator).has_unusual_end

    @cached_property
    def first_rows(self) -> list[Record]:
        """A sample of the rows as they are written, without a pass over the file."""
        columns = (CsvColumn(each).cells(0, SAMPLE_ROWS) for each in self._head.table.columns)
        rows = map(list, zip(*columns, strict=True))
        return list(zip(self._head.lines[:SAMPLE_ROWS].tolist(), rows, strict=True))

    @cached_property
    def rows_below_header(self) -> list[Record]:
        """The first rows, as far as they hold units or further names."""
        return rows_below_header(self.first_rows)

    @property
    def rows_of_units(self) -> list[Record]:
        """The ``rows_below_header`` if one has known units: others may be a table's text."""
        typed, rows = Typed(self.first_rows), self.rows_below_header
        return rows if any(typed.is_units(cells) for _, cells in rows) else []

    def units_above_header(self) -> list[str] | None:
        """Return a cell for each column, if the line above the header is a row of units."""
        near = self._sample(self.separator, max(0, self.header_line - 3), 2)
        if not (above := [cells for line, cells in near if line < self.header_line]):
            return None
        cells, width = above[-1], len(self.columns)
        fits = width_of(cells) <= width <= len(cells)
        return cells[:width] if fits and Typed(self.first_rows).is_units(cells) else None

    @property
    def has_surplus_cells(self) -> bool:
        """Whether its rows end in a separator that the header lacks, and no argument says so."""
        return self._shifts.has_surplus

    def _sample(self, separator: str, after: int, count: int = SAMPLE_ROWS) -> list[Record]:
        """Split the first rows below a line as they would be with this separator."""
        lines = islice(self.content.lines(), after, None)
        texts = ("" if b"\0" in line else line.decode() for line in lines)
        reader, records = csv.reader(texts, delimiter=separator), []
        for cells in reader:
            check_width(self.content.path, line := after + reader.line_num, len(cells))
            if "".join(cells).strip():
                records.append((line, cells))
            if len(records) == count:
                break
        return records

    def _find_header(self, given: int | None) -> tuple[HeaderRow, list[Record]]:
        """Return the header, and the sample that begins with it."""
        path, first = self.content.path, next(self.content.lines(), b"").decode()
        if "\0" in first.rstrip("\0"):
            raise not_text(path)
        declared, head = _SEPARATOR_LINE.fullmatch(first), self.content.read(0, _HEAD_BYTES)
        # One that the file lacks gives no table. The comma then stands for a single column.
        is_long = bool(given) or head.count(b"\n") < SAMPLE_ROWS < self.content.size - len(head)
        present = (each for each in SEPARATORS if each == "," or is_long or each.encode() in head)
        after = given - 1 if given else int(bool(declared))
        samples = {
            each: self._sample(each, after) for each in (declared[1] if declared else present)
        }
        if given and not any(line == given for rows in samples.values() for line, _ in rows[:1]):
            raise self._error(given, "header_line names it, but it has no names")
        if not all(samples.values()):
            raise TableError(f"{path} is empty: a table needs a header row")
        headers = [h for each in samples.items() if (h := header_in(*each, is_first=bool(given)))]
        headers = [h for h in headers if not any(g.has_data(h, samples) for g in headers)]
        headers.sort(key=lambda header: header.rank)
        if not headers:  # One column, or rows that fit no header: reading them says which.
            separator = max(samples, key=lambda each: len(samples[each][0][1]))
            line, cells = samples[separator][0]
            headers = [HeaderRow(separator, line, cells[: width_of(cells)])]
        if len(headers) > 1 and headers[0].rank == headers[1].rank:
            both = " or by ".join(SEPARATORS[header.separator] for header in headers[:2])
            fix = "name the separator in a first line such as sep=;"
            raise self._error(headers[0].line, f"columns may be separated by {both}: {fix}")
        return headers[0], [
            row for row in samples[headers[0].separator] if row[0] >= headers[0].line
        ]

    @cached_property
    def _head(self) -> ParsedRows:
        return self._parse(rows_min=SAMPLE_ROWS)

    def _parse(
        self, wanted: Iterable[int] | None = None, start: int = 0, rows_min: int | None = None
    ) -> ParsedRows:
        start = start or sum(map(len, islice(self.content.lines(), self.header_line)))
        wanted = range(len(self.columns)) if wanted is None else wanted
        return CsvBody(self.content, self.header, self._shifts, wanted).read(start, rows_min)

    @cached_property
    def _shifts(self) -> Shifts:
        header, *sample = (cells for _, cells in self._sampled)
        shifts = Shifts(header, sample, is_trailing=self._trailing_separator)
        is_refused_anyway = any(width_of(cells) > len(self.columns) for cells in sample[:2])
        if self.separator == "," and not is_refused_anyway and (name := shifts.split_column()):
            raise self._error(
                self.header_line,
                f"the rows have more cells than this header, and {name!r} seems to have an "
                "unquoted comma, as in 12,345, which shifts the later columns: quote such cells, "
                "or set trailing_separator if the rows only end in a comma",
            )
        if shifts.has_row_names:
            raise self._error(
                self.header_line,
                "the rows have a cell more than this header, and begin with a row number: name "
                "that column, or save the table without row names",
            )
        return shifts

    def _error(self, line: int, problem: str) -> TableError:
        """Return the error for a sound file that an argument, or a first line, must settle."""
        return TableError(f"{self.content.path}, line {line}: {problem}").ambiguous()
