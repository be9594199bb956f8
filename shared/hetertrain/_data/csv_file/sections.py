"""Joins the sections of a file whose logger restarted with other columns, as Torque does."""

import csv
import io
from collections import Counter
from collections.abc import Iterator
from itertools import islice, pairwise

from hetertrain._data.csv_file import CsvFile
from hetertrain._data.csv_file.body import width_of
from hetertrain._data.csv_file.cells import is_units_row
from hetertrain._data.csv_file.content import EXPANDED_BYTES_FREE, FileText
from hetertrain_core.base.errors import LogError

_GROWTH_MAX = 8
Names = tuple[tuple[str, int], ...]
"""A header's names, each with a number that tells equal ones apart."""


def join_sections(file: CsvFile, lines_max: int | None = None) -> tuple[FileText, int] | None:
    """Return one table with the columns of all sections, and the number of rows left out.

    The result is None unless the header changes within ``lines_max`` lines.

    Raises:
        LogError: the sections have so little in common that the table would be too large.
    """
    if len(set(_headers(file, lines_max).values())) < 2:
        return None
    headers = _headers(file, None)
    columns = list(dict.fromkeys(name for names in headers.values() for name in names))
    text, num_skipped = io.StringIO(), 0
    writer = csv.DictWriter(text, columns, delimiter=file.separator)
    writer.writerow({each: each[0] for each in columns})
    names: Names = ()
    for number, line in enumerate(_lines(file)):
        if number in headers:
            names = headers[number]
        elif names and line.strip():
            cells = _cells(file, line)
            if _fits(cells, len(names)) and line.endswith("\n") and "\0" not in line:
                writer.writerow(dict(zip(names, cells, strict=False)))
            else:
                num_skipped += 1
        if text.tell() > max(EXPANDED_BYTES_FREE, _GROWTH_MAX * len(file.content)):
            raise LogError("its columns change too much: split it at its headers")
    return FileText(text.getvalue().encode(), "utf-8-sig", False), num_skipped


def _headers(file: CsvFile, lines_max: int | None) -> dict[int, Names]:
    """Find the lines that begin like the header, have names, and fit the row below them.

    The result may be empty if there is only one.
    """
    found, first = {}, file.columns[0]
    if not first or not is_units_row([first]):
        return {}
    if isinstance(file.content, FileText) and file.content.utf8.count(first.encode()) < 2:
        return {}
    for number, (line, below) in enumerate(pairwise(islice(_lines(file), lines_max))):
        if first in line and (cells := _cells(file, line))[0] == first:
            names, row = cells[: width_of(cells)], _cells(file, below)
            is_similar = len(set(names) & set(file.columns)) > 1
            is_new = number >= file.header_line and is_units_row(names)  # Titles lie above.
            fits = all(names) and _fits(row, len(names)) and not is_units_row(row)
            if tuple(names) == file.columns or (fits and (is_similar or is_new)):
                found[number] = tuple(_numbered(names))
    return found


def _numbered(names: list[str]) -> Iterator[tuple[str, int]]:
    counts = Counter[str]()
    for name in names:
        counts[name] += 1
        yield name, counts[name]


def _fits(cells: list[str], width: int) -> bool:
    return len(cells) >= width > 1 and not any(cells[width:])


def _lines(file: CsvFile) -> io.TextIOWrapper:
    return io.TextIOWrapper(file.content.open(), "utf-8")


def _cells(file: CsvFile, line: str) -> list[str]:
    return [cell.strip() for cell in next(csv.reader([line], delimiter=file.separator))]
