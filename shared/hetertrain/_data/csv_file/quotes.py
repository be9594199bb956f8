"""Prepares blocks of a CSV file so that each of their lines is one row for pyarrow.

pyarrow accepts any quotation marks, so an open one in a cut row would swallow the next rows. Lines
with such marks, or with NUL bytes, are taken out. A row of several lines moves into its last line.
"""

import re
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from hetertrain._data.csv_file.content import LINE_BYTES_MAX

LINE_ENDS = (b"\r", b"\n")
HIDDEN_CR, HIDDEN_LF = "\ufdd0", "\ufdd1"
"""Line breaks within a cell pass the parser as these, which Unicode reserves for such uses."""
_BLANK_LINE = b" \n"
_LINE = re.compile(rb"[^\r\n]*+(?:\r\n?|\n|\Z)")
_UNQUOTED_LINES = re.compile(rb'(?:[^"\0\r\n]*+(?:\r\n?|\n))++')


class Damage(NamedTuple):
    """A line with NUL bytes or unbalanced quotation marks."""

    line: bytes
    follows_long_cell: bool
    """Below a cell of several lines, nothing shows where the next row begins."""


class Quotes:
    """Reads the quotation marks of one file, whose separator is given."""

    def __init__(self, separator: bytes) -> None:
        self._separator, between = separator, re.escape(separator)
        cell = rb'(?:"(?:[^"\0]++|"")*+"|(?!")[^%b\0\r\n]*+)' % between
        self.row = re.compile(rb"((?:%b%b)*+%b)(\r\n?|\n|\Z)" % (cell, between, cell))
        """Matches a row that has no NUL, and whose quoted cells are closed."""
        self._open_row = re.compile(rb'(?:%b%b)*+"(?:[^"]++|"")*+\Z' % (cell, between))
        self.has_long_cells = False
        """Whether a cell of several lines has occurred."""

    def prepare(self, block: bytes, later: Iterator[bytes]) -> tuple[bytes, dict[int, Damage]]:
        """Return a block with blank lines for its damaged ones, and those by their position.

        If the block ends within a quoted cell, ``later`` blocks are taken and appended to it.
        """
        if b"\0" not in block and self._are_simple(block):
            return block, {}
        lines, damaged, start = list[bytes](), dict[int, Damage](), 0
        while start < len(block):
            if found := _UNQUOTED_LINES.match(block, start):
                lines += found[0].splitlines(keepends=True)
            elif found := self.row.match(block, start):
                num_breaks = len(found[1].splitlines()) - 1
                self.has_long_cells |= num_breaks > 0
                row = found[1].replace(b"\r", HIDDEN_CR.encode()).replace(b"\n", HIDDEN_LF.encode())
                lines += [_BLANK_LINE] * num_breaks + [row + found[2]]
            else:
                found = self._open_row.match(block, start)
                if found and len(found[0]) <= LINE_BYTES_MAX and (more := next(later, b"")):
                    block += more
                    continue
                if not (found and self.has_long_cells and not block.endswith(LINE_ENDS)):
                    found = _LINE.match(block, start)  # Otherwise, the file is cut in a long cell.
                assert found is not None
                damaged[len(lines)] = Damage(found[0], self.has_long_cells)
                lines.append(_BLANK_LINE)
            start = found.end()
        return b"".join(lines), damaged

    def _are_simple(self, block: bytes) -> bool:
        """Tell whether quotation marks only enclose whole cells of one line."""
        if b'"' not in block:
            return True
        data = np.frombuffer(b"\n%b\n" % block, np.uint8)
        marks = np.flatnonzero(data <= ord('"'))  # One pass finds the line breaks too.
        is_quote = (found := data[marks]) == ord('"')
        quotes, is_break = marks[is_quote], (found == ord("\n")) | (found == ord("\r"))
        is_border = np.zeros(256, bool)
        is_border[list(b'\r\n"' + self._separator)] = True
        beside = np.append(data[quotes[::2] - 1], data[quotes[1::2] + 1])
        return bool(
            is_border[beside].all() and not np.logical_xor.accumulate(is_quote)[is_break].any()
        )
