"""CSV files as loggers and spreadsheets save them.

The encoding comes from the bytes, separator and header from the first rows, and decimal commas from
one pass over all rows. Cells stay text. The only change to a cell is a decimal comma that becomes a
point, where the file leaves no doubt. Rows that a logger did not finish are skipped and counted.
Time and memory are linear in the size of the file.

It may import what ``_data`` may.
"""

import csv
import io
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import BinaryIO

from hetertrain._data.csv_file.body import (
    SAMPLE_ROWS,
    CsvBody,
    Record,
    are_all_kept,
    check_width,
    width_of,
)
from hetertrain._data.csv_file.cells import Mark, kind_of, with_decimal_point
from hetertrain._data.csv_file.content import (
    FileText,
    PlainFile,
    check_lines,
    not_text,
    plain_file,
    read_content,
)
from hetertrain._data.csv_file.header import HeaderRow, Typed, header_in, rows_below_header
from hetertrain._data.csv_file.shifts import Shifts
from hetertrain._data.csv_file.survey import ColumnSurvey
from hetertrain_core.base.errors import TableError

SEPARATORS = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "vertical bars"}
COMPRESSIONS = {".gz": "gzip", ".bz2": "bz2", ".xz": "lzma", ".zst": "zstandard"}
BLOCK_BYTES = 4096
"""Buffers and disks write multiples of this."""
_TAIL_BYTES = 1 << 17
_SEPARATOR_LINE = re.compile(r'"?sep=([^"\r\n])"?[,;\t]*\s*', re.IGNORECASE)


class CsvFile:
    """A table's columns and rows.

    With ``is_streamed``, a large plain file is not held in memory. Reading it then raises
    ``OSError`` if it was replaced meanwhile. ``content`` is read in place of the file. With
    ``keeps_numbers``, decimal commas are neither detected nor rewritten. ``header_line`` and
    ``trailing_separator`` are those of ``read_table``.

    Raises:
        TableError: the file is unreadable, can be read in more than one way, or unpacks to more
            than ``bytes_max``.
    """

    def __init__(
        self,
        path: Path,
        bytes_max: int | None = None,
        *,
        is_streamed: bool = False,
        content: FileText | None = None,
        keeps_numbers: bool = False,
        header_line: int | None = None,
        trailing_separator: bool = False,
    ) -> None:
        self._path, self._keeps_numbers = path, keeps_numbers
        self._trailing_separator = trailing_separator
        plain = plain_file(path) if is_streamed else None
        self.content: FileText | PlainFile = content or plain or read_content(path, bytes_max)
        check_lines(path, self.content)
        csv.field_size_limit(max(csv.field_size_limit(), min(len(self.content), 2**31 - 1)))
        self._samples: dict[tuple[str, int], list[Record]] = {}
        self._header = self._find_header(header_line)
        self.columns = tuple(cell.strip() for cell in self._header.cells)
        self.header_cells = self._header.cells
        """The names as they are written."""
        self.separator, self.header_line = self._header.separator, self._header.line
        self.rows_skipped = 0

    @property
    def features(self) -> tuple[str, ...]:
        """What keeps a plain CSV reader from reading the file, in words."""
        separator, encoding = self._header.separator, self.content.encoding
        found = {
            SEPARATORS.get(separator, repr(separator)): separator != ",",
            "decimal commas": bool(self.comma_columns),
            f"the encoding {encoding}": encoding != "utf-8",
            "a byte order mark": self.content.has_mark,
            "lines above the header": self._header.line > 1,
            "spaces around column names": list(self.columns) != self._header.cells,
        }
        return tuple(words for words, is_present in found.items() if is_present)

    @property
    def may_have_decimal_commas(self) -> bool:
        """False if it has none; between commas, a quoted "1,2" is as likely a list as a number."""
        return self.separator != "," and self.content.has(b",")

    def rows(self) -> Iterator[Record]:
        """Yield the complete rows, each with one cell per column; then set ``rows_skipped``."""
        comma_columns, body = self.comma_columns, self._body()
        for line, cells in body:
            for index in comma_columns:
                if "," in cells[index]:
                    cells[index] = with_decimal_point(cells[index])
            yield line, cells
        self.rows_skipped = body.rows_skipped

    def survey(self, decimal: Mark | None, rows: Iterable[Record] | None = None) -> ColumnSurvey:
        """Survey the ``rows``; a caller that already holds them passes them."""
        rows = self.rows() if rows is None else rows
        return ColumnSurvey.of_rows(
            rows, len(self.columns), decimal, self.separator, self.comma_columns
        )

    def may_have_summaries(self, decimal: Mark | None) -> bool:
        """Tell by the first and the last rows whether a survey is worth its pass over the file."""
        rows = self.first_rows
        if len(rows) == SAMPLE_ROWS:
            tail = self.content.open(max(0, len(self.content) - _TAIL_BYTES)).read()
            with suppress(TableError):  # It may start within a quoted cell.
                last = b"".join(tail.splitlines(keepends=True)[1:][-SAMPLE_ROWS // 4 :])
                rows = rows + list(self._body(last) if last else ())
        rows = rows[len(self.rows_below_header) :]
        return ColumnSurvey.of_rows(
            rows, len(self.columns), decimal, self.separator
        ).has_unusual_end

    @cached_property
    def first_rows(self) -> list[Record]:
        """A sample of the rows as they are written, without a pass over the file."""
        return self._short_rows or list(islice(self._body(), SAMPLE_ROWS))

    @cached_property
    def _short_rows(self) -> list[Record]:
        """All rows of a short and flawless file, which the search for its header has parsed."""
        sample, content = self._samples.get((self.separator, 0), []), self.content
        if not isinstance(content, FileText) or not 1 < len(sample) < SAMPLE_ROWS:
            return []
        if content.has(b'"') or content.has(b"\0") or not content.utf8.endswith(b"\n"):
            return []
        (line, header), *rows = sample
        is_first = (line, header) == (self.header_line, self.header_cells)
        return rows if is_first and are_all_kept([cells for _, cells in rows], header) else []

    @cached_property
    def rows_below_header(self) -> list[Record]:
        """The first of the ``rows``, as far as they hold units or further names."""
        return rows_below_header(self.first_rows)

    @property
    def rows_of_units(self) -> list[Record]:
        """The ``rows_below_header`` if one has known units: others may be a table's text."""
        typed, rows = Typed(self.first_rows), self.rows_below_header
        return rows if any(typed.is_units(cells) for _, cells in rows) else []

    def units_above_header(self) -> list[str] | None:
        """Return a cell for each column, if the line above the header is a row of units."""
        if self.header_line == 1:
            return None
        near = self._sample(self.separator, max(0, self.header_line - 3), 2)
        if not (above := [cells for line, cells in near if line < self.header_line]):
            return None
        cells, width = above[-1], len(self.columns)
        fits = width_of(cells) <= width <= len(cells)
        return cells[:width] if fits and Typed(self.first_rows).is_units(cells) else None

    @property
    def has_surplus_cells(self) -> bool:
        """Whether its rows end in a separator that the header lacks, and no argument says so."""
        return self._shifts is not None and self._shifts.has_surplus

    def whole_lines(self, after: int, *, is_exact: bool = False) -> range | None:
        """Return which bytes of ``content`` lie below a line, and set ``rows_skipped``.

        Only a cut last row is left out: a faster parser must refuse other rows that do not fit.
        None: bytes are lost before the end. With ``is_exact``, it is also None wherever ``rows``
        might judge the last row otherwise.
        """
        content = self.content
        start = sum(len(line.encode()) for line in islice(_lines(content.open()), after))
        tail = content.open(max(start, len(content) - _TAIL_BYTES)).read()
        rest = tail[max(tail.rfind(b"\n"), tail.rfind(b"\r")) + 1 :]
        end = len(content) - len(rest)
        if content.has(b"\0", end) or b"\0" in rest.rstrip(b"\0") or len(rest) == _TAIL_BYTES:
            return None
        self.rows_skipped = 0
        if rest:
            is_short = len(tail) == _TAIL_BYTES and tail.count(b"\n") < 2 * SAMPLE_ROWS
            if is_exact and (is_short or b"\0" in rest or b'"' in rest):
                return None
            if len(tail) == _TAIL_BYTES:  # It starts within a row.
                tail = tail[len(tail.splitlines(keepends=True)[0]) :]
            body = self._body(tail)
            kept = [line - self._header.line for line, _ in body]
            if kept[-1:] == [len(tail.splitlines())]:
                end = len(content)
            elif is_exact and body.rows_skipped != 1:
                return None
            else:
                self.rows_skipped = 1
        return range(start, end)

    def _sample(self, separator: str, after: int, count: int = SAMPLE_ROWS) -> list[Record]:
        lines: Iterable[str] = islice(_lines(self.content.open()), after, None)
        if self.content.has(b"\0"):
            lines = ("" if "\0" in line else line for line in lines)
        reader = csv.reader(lines, delimiter=separator)
        records = []
        for cells in reader:
            check_width(self._path, line := after + reader.line_num, len(cells))
            if "".join(cells).strip():
                records.append((line, cells))
            if len(records) == count:
                break
        return records

    def _find_header(self, given: int | None) -> HeaderRow:
        first = _lines(self.content.open()).readline()
        if "\0" in first.rstrip("\0"):
            raise not_text(self._path)
        declared = _SEPARATOR_LINE.fullmatch(first)
        # One that the file lacks gives no table. The comma then stands for a single column.
        present = (each for each in SEPARATORS if each == "," or self.content.may_have(each))
        after = given - 1 if given else int(bool(declared))
        separators = declared[1] if declared else present
        samples = {each: self._sample(each, after) for each in separators}
        if given and not any(line == given for rows in samples.values() for line, _ in rows[:1]):
            raise self._error(given, "header_line names it, but it has no names")
        if not all(samples.values()):
            raise TableError(f"{self._path} is empty: a table needs a header row")
        headers = [h for each in samples.items() if (h := header_in(*each, is_first=bool(given)))]
        headers.sort(key=lambda header: header.rank)
        if not headers:  # One column, or rows that fit no header: reading them says which.
            separator = max(samples, key=lambda each: len(samples[each][0][1]))
            line, cells = samples[separator][0]
            return HeaderRow(separator, line, cells[: width_of(cells)])
        if len(headers) > 1 and headers[0].rank == headers[1].rank:
            both = " or by ".join(SEPARATORS[header.separator] for header in headers[:2])
            fix = "name the separator in a first line such as sep=;"
            raise self._error(headers[0].line, f"columns may be separated by {both}: {fix}")
        self._samples = {(headers[0].separator, after): samples[headers[0].separator]}
        return headers[0]

    def _body(self, utf8: bytes | None = None) -> CsvBody:
        """Return the rows below the header, or those of a part of the file."""
        header, whole = self._header, self.content
        lines = (
            _lines(io.BytesIO(utf8)) if utf8 else islice(_lines(whole.open()), header.line, None)
        )
        is_cut = len(whole) % BLOCK_BYTES == 0
        shifts = self._shifts
        return CsvBody(
            self._path, lines, header.separator, (header.line, header.cells), is_cut, shifts
        )

    @cached_property
    def _shifts(self) -> Shifts | None:
        if self._trailing_separator or self._short_rows:
            return None
        place = self.separator, self.header_line - 1
        (_, header), *sample = self._samples.get(place) or self._sample(*place)
        shifts = Shifts(
            header if width_of(header) == len(self.columns) else self._header.cells,
            [cells for _, cells in sample],
        )
        is_refused_anyway = any(width_of(cells) > len(self.columns) for _, cells in sample[:2])
        if self.separator == "," and not is_refused_anyway and (name := shifts.split_column()):
            raise self._error(
                self.header_line,
                f"the rows have more cells than this header, and {name!r} seems to have an "
                "unquoted comma, as in 12,345, which shifts the later columns: quote such cells, "
                "or set trailing_separator if the rows only end in a comma",
            )
        return shifts

    @cached_property
    def comma_columns(self) -> list[int]:
        """The numeric columns, if they show decimal commas and no decimal points."""
        if self._keeps_numbers or not self.may_have_decimal_commas:
            return []
        kinds, texts = self._kinds()
        numeric = [index for index in kinds if not texts[index]]
        found = {kind: line for index in numeric for kind, line in kinds[index].items()}
        has_commas = "comma" in found and "point" not in found
        for seen in kinds.values():
            if (
                "ambiguous point" in seen
                and "point" not in seen
                and (has_commas or "comma" in seen)
            ):
                raise self._error(
                    seen["ambiguous point"],
                    "a point as in 1.234 may separate decimals or thousands, since line "
                    f"{(found | seen)['comma']} has a decimal comma: save the file with one "
                    "decimal mark, or pass decimal=',' to take such points for thousands",
                )
        return numeric if has_commas else []

    def _kinds(self) -> tuple[dict[int, dict[str, int]], Counter[int]]:
        """Return each kind's first line by mostly numeric column, and their numbers of texts."""
        kinds: dict[int, dict[str, int]] = {index: {} for index in range(len(self.columns))}
        texts, count = Counter[int](), 0
        for line, cells in islice(self._body(), len(self.rows_below_header), None):
            count += 1
            for index, seen in list(kinds.items()):
                seen.setdefault(kind := kind_of(cells[index].strip().removesuffix("-")), line)
                if kind == "text":
                    texts[index] += 1
                    if texts[index] > max(SAMPLE_ROWS, count / 2):
                        del kinds[index]
        return {index: seen for index, seen in kinds.items() if texts[index] < count / 2}, texts

    def _error(self, line: int, problem: str) -> TableError:
        """Return the error for a sound file that an argument, or a first line, must settle."""
        return TableError(f"{self._path}, line {line}: {problem}").ambiguous()


def _lines(utf8: BinaryIO) -> io.TextIOWrapper:
    return io.TextIOWrapper(utf8, "utf-8", newline="")
