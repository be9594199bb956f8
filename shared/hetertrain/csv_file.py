"""CSV files as loggers and spreadsheets save them.

The encoding comes from the bytes, separator and header from the first rows, and decimal commas from
one pass over all rows. Cells stay text. The only change to a cell is a decimal comma that becomes a
point, where the file leaves no doubt. Time and memory are linear in the size of the file.
"""

from __future__ import annotations

import csv
import io
import lzma
import re
import tarfile
import zipfile
import zlib
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from importlib import import_module
from itertools import islice
from pathlib import Path

from zstandard import ZstdError

from hetertrain.errors import TableError
from hetertrain.text import encoding_of

SEPARATORS = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "vertical bars"}
COMPRESSIONS = {".gz": "gzip", ".bz2": "bz2", ".xz": "lzma", ".zst": "zstandard"}
SAMPLE_ROWS = 200
MISSING = frozenset(("", "-", "na", "n/a", "#n/a", "nan", "null", "none"))
"""How a missing number is written, in lower case."""

_GROUPED = r"[1-9]\d{0,2}(?:[. \xa0\u202f]\d{3})+"
COMMA_NUMBER = re.compile(rf"[+-]?(?:\d*|{_GROUPED}),\d+(?:[eE][+-]?\d+)?")
POINT_NUMBER = re.compile(r"[+-]?(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][+-]?\d+)?")
AMBIGUOUS_NUMBER = re.compile(r"[+-]?[1-9]\d{0,2}[.,]\d{3}")
"""Its mark may separate decimals or thousands."""
_SEPARATOR_LINE = re.compile(r'"?sep=([^"\r\n])"?[,;\t]*\s*', re.IGNORECASE)
_TO_POINT = str.maketrans(",", ".", ". \xa0\u202f")

Record = tuple[int, list[str]]
"""A row's last line number, and its cells."""


@dataclass(frozen=True, slots=True)
class _Header:
    separator: str
    line: int
    cells: list[str]
    misfits: int = 0
    """Sampled rows below it that have too many cells, or only one."""

    @property
    def rank(self) -> tuple[int, int, int]:
        """Lowest for the likeliest header."""
        return self.misfits, self.line, -len(self.cells)


class CsvFile:
    """A table's columns and rows.

    Raises:
        TableError: the file is unreadable, or can be read in more than one way.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._content = _read_bytes(path)
        self._encoding = _encoding(self._content, path)
        csv.field_size_limit(max(csv.field_size_limit(), min(len(self._content), 2**31 - 1)))
        self._header = self._find_header()
        self.columns = tuple(cell.strip() for cell in self._header.cells)
        # Between commas, a quoted "1,2" is as likely a list as a number.
        self._comma_columns = [] if self._header.separator == "," else self._find_comma_columns()

    @property
    def features(self) -> tuple[str, ...]:
        """What keeps a plain CSV reader from reading the file, in words."""
        separator = self._header.separator
        found = {
            SEPARATORS.get(separator, repr(separator)): separator != ",",
            "decimal commas": bool(self._comma_columns),
            f"the encoding {self._encoding}": self._encoding != "utf-8-sig",
            "a byte order mark": self._content.startswith("\ufeff".encode()),
            "lines above the header": self._header.line > 1,
            "spaces around column names": list(self.columns) != self._header.cells,
        }
        return tuple(words for words, is_present in found.items() if is_present)

    def rows(self) -> Iterator[Record]:
        """Yield the rows that have values, each with one cell per column."""
        for line, cells in self._body():
            for index in self._comma_columns:
                if "," in cells[index]:
                    cells[index] = with_decimal_point(cells[index])
            yield line, cells

    def _lines(self) -> io.TextIOWrapper:
        return io.TextIOWrapper(io.BytesIO(self._content), self._encoding, newline="")

    def _records(self, separator: str, after: int, *, is_strict: bool) -> Iterator[Record]:
        lines = islice(self._lines(), after, None)
        reader, line = csv.reader(lines, delimiter=separator, strict=is_strict), after
        try:
            for cells in reader:
                line = after + reader.line_num
                if any(map(str.strip, cells)):
                    yield line, cells
        except csv.Error as error:
            raise self._error(line + 1, f"unbalanced quotation marks ({error})") from error

    def _find_header(self) -> _Header:
        declared = _SEPARATOR_LINE.fullmatch(self._lines().readline())
        samples = {
            each: list(islice(self._records(each, bool(declared), is_strict=False), SAMPLE_ROWS))
            for each in (declared[1] if declared else SEPARATORS)
        }
        if not all(samples.values()):
            raise TableError(f"{self._path} is empty: a table needs a header row")
        headers = [found for each in samples.items() if (found := _header_in(*each))]
        headers.sort(key=lambda header: header.rank)
        if not headers:  # One column, or rows that fit no header: reading them says which.
            separator = max(samples, key=lambda each: len(samples[each][0][1]))
            line, cells = samples[separator][0]
            return _Header(separator, line, cells[: _width(cells)])
        if len(headers) > 1 and headers[0].rank == headers[1].rank:
            both = " or by ".join(SEPARATORS[header.separator] for header in headers[:2])
            fix = "name the separator in a first line such as sep=;"
            raise self._error(headers[0].line, f"columns may be separated by {both}: {fix}")
        return headers[0]

    def _body(self) -> Iterator[Record]:
        header, width = self._header, len(self.columns)
        for line, cells in self._records(header.separator, header.line, is_strict=True):
            if len(cells) != width:
                if _width(cells) > width or len(cells) == 1:
                    raise self._error(
                        line,
                        f"expected {width} cells as in the header (line {header.line}), found "
                        f"{_width(cells)}: name every column, quote cells that contain "
                        f"{header.separator!r}, and remove lines that are not rows",
                    )
                cells[width:] = [""] * (width - len(cells))
            if width == 1 or cells != header.cells:  # Loggers repeat it when they restart.
                yield line, cells

    def _find_comma_columns(self) -> list[int]:
        """Return the numeric columns, if they show decimal commas and no decimal points."""
        kinds: list[dict[str, int]] = [{} for _ in self.columns]
        for line, cells in self._body():
            for seen, cell in zip(kinds, cells, strict=True):
                if "text" not in seen:
                    seen.setdefault(_kind(cell.strip()), line)
        numeric = [index for index, seen in enumerate(kinds) if "text" not in seen]
        found = {kind: line for index in numeric for kind, line in kinds[index].items()}
        if "comma" not in found or "point" in found:
            return []
        if "ambiguous point" in found:
            raise self._error(
                found["ambiguous point"],
                "a point as in 1.234 may separate decimals or thousands, since line "
                f"{found['comma']} has a decimal comma: save the file with one decimal mark and "
                "without thousands separators",
            )
        return numeric

    def _error(self, line: int, problem: str) -> TableError:
        return TableError(f"{self._path}, line {line}: {problem}")


def with_decimal_point(number: str) -> str:
    """Rewrite a ``COMMA_NUMBER`` so that ``float`` reads it, keeping every digit."""
    return number.translate(_TO_POINT)


def _kind(cell: str) -> str:
    if cell.isdigit() or cell.lower() in MISSING:
        return "neutral"
    if AMBIGUOUS_NUMBER.fullmatch(cell):
        return "ambiguous point" if "." in cell else "neutral"
    if POINT_NUMBER.fullmatch(cell):
        return "point" if "." in cell else "neutral"
    return "comma" if COMMA_NUMBER.fullmatch(cell) else "text"


def _width(cells: list[str]) -> int:
    """Count the cells up to the last one with a value."""
    return next(end for end in range(len(cells), 0, -1) if cells[end - 1].strip())


def _header_in(separator: str, sample: list[Record]) -> _Header | None:
    """Return the first row that is as wide as most; None if this separator gives no table."""
    widths = Counter(_width(cells) for _, cells in sample[len(sample) // 2 :] if len(cells) > 1)
    if not widths:
        return None
    usual = max(2, max(widths, key=lambda width: (widths[width], -width)))
    for index, (line, cells) in enumerate(sample):
        if (width := _width(cells)) >= usual:
            has_number = any(POINT_NUMBER.fullmatch(cell.strip()) for cell in cells)
            fitting = sum(len(row) > 1 and _width(row) <= width for _, row in sample[index:])
            # Below other rows, it may be data that is wider than the real header.
            if index and (has_number or fitting <= max(1, (len(sample) - index) / 2)):
                return None
            return _Header(separator, line, cells[:width], len(sample) - index - fitting)
    return None


def _read_bytes(path: Path) -> bytes:
    suffix = path.suffix.lower()
    try:
        if suffix == ".zip":
            with zipfile.ZipFile(path) as archive:
                if len(names := archive.namelist()) != 1:
                    raise TableError(f"{path} has {len(names)} files: unpack the table first")
                return archive.read(names[0])
        if ".tar" in path.suffixes[-2:]:
            with tarfile.open(path) as bundle:
                if len(files := bundle.getmembers()) != 1 or not (
                    file := bundle.extractfile(files[0])
                ):
                    raise TableError(f"{path} has {len(files)} entries: unpack the table first")
                return file.read()
        if suffix in COMPRESSIONS:
            with import_module(COMPRESSIONS[suffix]).open(path, "rb") as stream:
                return bytes(stream.read())
        return path.read_bytes()
    except (
        OSError,
        EOFError,
        ValueError,
        zlib.error,
        lzma.LZMAError,
        zipfile.BadZipFile,
        tarfile.TarError,
        ZstdError,
    ) as error:
        raise TableError(f"cannot read the table {path}: {error}") from error


def _encoding(content: bytes, path: Path) -> str:
    for encoding in (encoding_of(content), "cp1252"):
        try:
            if "\0" not in content.decode(encoding):
                return encoding
        except UnicodeDecodeError as error:
            if not content[: error.start].isascii():  # Damaged Unicode, or two files joined.
                break
    raise TableError(
        f"{path} is not text in one of UTF-8, UTF-16 and Windows-1252: save it as CSV in UTF-8"
    )
