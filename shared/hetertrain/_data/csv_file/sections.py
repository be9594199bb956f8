"""Joins the sections of a file whose logger restarted with other columns, as Torque does."""

import csv
from collections.abc import Iterator
from itertools import pairwise

from hetertrain._data.csv_file import CsvFile
from hetertrain._data.csv_file.body import CsvBody
from hetertrain._data.csv_file.cells import is_units_row, width_of
from hetertrain._data.csv_file.column import arrow
from hetertrain._data.csv_file.content import EXPANDED_BYTES_FREE, FileText
from hetertrain._data.csv_file.header import HeaderRow
from hetertrain._data.csv_file.shifts import Shifts
from hetertrain_core.base.errors import LogError

_GROWTH_MAX = 8


def join_sections(file: CsvFile) -> tuple[FileText, int] | None:
    """Return one table with the columns of all sections, and the number of rows left out.

    The result is None unless the header changes.

    Raises:
        LogError: the sections have so little in common that the table would be too large.
    """
    headers = list(_headers(file))
    if len({tuple(each.cells) for each in headers}) < 2:
        return None
    pa, path, lines = arrow(), file.content.path, list(file.content.lines())
    tables, num_skipped, names = [], 0, dict[str, str]()
    for header, stop in zip(headers, [*(h.line - 1 for h in headers[1:]), None], strict=True):
        own = lines[header.line : stop]  # A title, which has no separator, may precede a header.
        titles = {line for line in own if file.separator.encode() not in line and line.strip()}
        section = FileText.of(path, b"".join(b" \n" if line in titles else line for line in own))
        shifts = Shifts(header.cells, [], is_trailing=True)
        rows = CsvBody(section, header, shifts, range(len(header.cells))).read(0)
        cells = header.cells  # A number tells equal names apart.
        keys = [f"{cells[:index].count(name)} {name}" for index, name in enumerate(cells)]
        names |= zip(keys, cells, strict=True)
        tables.append(rows.table.rename_columns(keys))
        num_skipped += rows.num_skipped + sum(line in titles for line in own)
    if len(lines) * len(names) > max(EXPANDED_BYTES_FREE, _GROWTH_MAX * file.content.size):
        raise LogError("its columns change too much: split it at its headers")
    table = pa.concat_tables(tables, promote_options="default").rename_columns([*names.values()])
    pa.csv.write_csv(
        table, text := pa.BufferOutputStream(), pa.csv.WriteOptions(delimiter=file.separator)
    )
    return FileText.of(path, bytes(text.getvalue())), num_skipped


def _headers(file: CsvFile) -> Iterator[HeaderRow]:
    """Yield the lines that begin like the header, have names, and fit the row below them."""
    first = file.columns[0].encode()
    if not first or not is_units_row([file.columns[0]]):
        return
    blocks = file.content.blocks(0, 1 << 18)  # Looking for one letter is many times as fast.
    if sum(block.count(first) for block in blocks if first[:1] in block) < 2:
        return
    for number, (line, below) in enumerate(pairwise(file.content.lines()), 1):
        if (
            line.lstrip(b' "').startswith(first)
            and (cells := _cells(file, line))[0] == file.columns[0]
        ):
            names, row = cells[: width_of(cells)], _cells(file, below)
            is_similar = len(set(names) & set(file.columns)) > 1
            is_new = number > file.header_line and is_units_row(names)  # Titles lie above.
            fits = all(names) and len(row) >= len(names) > 1 and not any(row[len(names) :])
            if tuple(names) == file.columns or (
                fits and not is_units_row(row) and (is_similar or is_new)
            ):
                yield HeaderRow(file.separator, number, names)


def _cells(file: CsvFile, line: bytes) -> list[str]:
    return [cell.strip() for cell in next(csv.reader([line.decode()], delimiter=file.separator))]
