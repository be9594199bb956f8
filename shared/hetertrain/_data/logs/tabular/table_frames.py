"""Recognises and decodes a table that has a row for each raw CAN frame.

In an unknown layout, ``0x``, a letter or a leading zero means hexadecimal, and a byte of three
digits or a Parquet integer means decimal.
"""

import re
from base64 import b64decode
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from itertools import repeat
from typing import Any, NamedTuple

import numpy as np

from hetertrain._data.csv_file.cells import POINT_NUMBER
from hetertrain._data.logs.log import Log, Samples, SignalSelection
from hetertrain._data.logs.tabular.table_columns import Column, NumericColumn, as_texts
from hetertrain._data.logs.tabular.table_head import Head
from hetertrain._data.logs.tabular.table_sources import Grouping
from hetertrain._data.logs.tabular.table_times import TableTimes
from hetertrain_core.base.errors import LogError

_ROLES = re.compile(
    r"(?:candataframe|can|frame|message|msg)?(?:"
    r"(?P<id>(?:arbitration|arb)?id|identifier|addr|address)"
    r"|(?P<data>(?:raw|hex)?(?:data|payload|bytes)(?:bytes|field)?)"
    r"|(?P<byte>(?:d|b|db|data|byte|databyte)(?P<place>\d\d?))"
    r"|(?P<length>(?:data)?len(?:gth)?)|(?P<dlc>dlc)"
    r"|(?P<extended>(?:is)?extended(?:id)?|ext|ide|xtd)"
    r"|(?P<remote>(?:is)?remote(?:frame)?|rtr)|(?P<error>(?:is)?error(?:frame)?)"
    r"|(?P<bus>bus|(?:bus)?channel|chn?|interface)"
    r"|(?P<other>dir|direction|edl|brs|esi|(?:is)?fdf?|type|flags?|index|no|count|counter|)"
    r")(?:hex|dec)?"
)
_SAVVYCAN, _CANEDGE = ["timestamp", "id", "extended"], ["timestampepoch", "buschannel", "id"]
_PYTHON_CAN = ["timestamp", "arbitrationid", "extended", "remote", "error", "dlc", "data"]
_DIGITS = re.compile(r"(?:0x)?[\da-f]+[hx]?|\d+\.0", re.IGNORECASE)
_HEXADECIMAL = re.compile(r"[a-fh]|^0[\dx]", re.IGNORECASE)
_TOKEN = re.compile(r"[^\s,:;|\[\]()-]+")
_FD_LENGTHS = {9: 12, 10: 16, 11: 20, 12: 24, 13: 32, 14: 48, 15: 64}
_EPOCH_MILLISECONDS = 9e11


class _Frame(NamedTuple):
    """The attributes of python-can's message that decoding needs."""

    timestamp: float
    arbitration_id: int
    is_extended_id: bool
    channel: int | str | None
    data: bytes
    is_remote_frame: bool = False
    is_error_frame: bool = False


class FrameColumns:
    """The columns of a table's raw frames. ``positions`` is empty if it has none."""

    def __init__(self, head: Head, selection: SignalSelection) -> None:
        self._head = head
        wants_columns = selection.names and selection.names <= set(head.names)
        self.are_expected = bool(selection.dbc) and not wants_columns
        """Whether a DBC file is given, and the selected signals are not the table's own columns."""
        matches = {n: m for n, name in enumerate(head.folded) if (m := _ROLES.fullmatch(name))}
        self._named = set(matches)
        # Beside "can_id", a column "id" numbers the rows.
        ranked = sorted(matches, key=lambda n: (head.folded[n] != "id", -n))
        self._roles = {matches[n].lastgroup: n for n in ranked}
        places = {int(m["place"]): n for n, m in matches.items() if m["place"]}
        message = head.first_of(["message"])
        if message is not None and not places:
            cells = head.cells(message)
            if cells and all(cell.startswith("0x") for cell in cells):
                self._roles.setdefault("data", message)
        self._is_joined = "data" in self._roles
        self._data = (
            [self._roles["data"]] if self._is_joined else [places[n] for n in sorted(places)]
        )
        self._is_base64 = head.folded == _PYTHON_CAN and self._has_base64()
        self.positions = self._named if self._are_frames() else set()

    def _has_base64(self) -> bool:
        """Tell python-can's payloads from hexadecimal ones under the same header."""
        cells, lengths = self._head.cells(self._data[0]), self._head.cells(self._roles["dlc"])
        sizes = {4 * -(-int(each) // 3) for each in lengths if each.isdecimal()}
        fitting = sum(len(cell) in sizes and " " not in cell for cell in cells)
        is_hexadecimal = all(map(_DIGITS.fullmatch, cells)) and "2" in lengths
        return 2 * fitting >= len(cells) and not is_hexadecimal

    def _are_frames(self) -> bool:
        if "id" not in self._roles or not self._data:
            return False
        head, identifier = self._head, self._roles["id"]
        if self._is_base64 or self._roles.keys() & {"dlc", "extended"}:
            return True
        data = [t for n in self._data for cell in head.cells(n) for t in _TOKEN.findall(cell)]
        for tokens in (head.cells(identifier), data):
            if sum(map(bool, map(_DIGITS.fullmatch, tokens))) <= 0.9 * len(tokens):
                return False
        return (
            self.are_expected
            or any(map(_HEXADECIMAL.search, data))
            or any(cell.startswith("0x") for cell in head.cells(identifier))
            or head.folded[identifier].startswith(("can", "arb"))
            or bool(self._roles.keys() & {"length", "bus"})
            or (self._is_joined and len(data) > len(head.cells(self._data[0])))
            or (len(self._data) == 8 and all(len(t) < 3 or t.zfill(9) < "000000256" for t in data))
        )

    def has_other_numbers(self, time: TableTimes) -> bool:
        """Tell whether further columns may be signals that were already decoded."""
        others = set(range(len(self._head.names))) - self._named - time.positions
        return any(POINT_NUMBER.fullmatch(c) for n in others for c in self._head.cells(n)[:1])

    def log(
        self,
        columns: Mapping[int, Column],
        time: TableTimes,
        selection: SignalSelection,
        grouping: Grouping,
    ) -> Log:
        """Decode the frames, and let ``grouping`` classify the other columns.

        Raises:
            LogError: their numbers may be decimal or hexadecimal, or their time is unclear.
        """
        from hetertrain._data.logs.formats.can_signals import decode_messages

        head, unit = self._head, "s" * self._is_base64
        if not self.positions <= columns.keys():
            raise LogError("it holds raw CAN frames in columns of an unsupported type")
        if head.folded[:3] == _SAVVYCAN and not (head.units[0] or selection.table.time_unit):
            cells = [each.lstrip("-") for each in head.cells(0)]
            if all(each.isdecimal() and int(each) < _EPOCH_MILLISECONDS for each in cells):
                head.assume(
                    "Its times are read as SavvyCAN's microseconds; time_unit sets another unit."
                )
                unit = "us"
        codes = as_texts(columns[self._roles["id"]]).codes
        times = time.seconds(columns, codes == np.bincount(codes, minlength=1).argmax(), unit)
        grouping.classify(columns, times, time.days)
        if grouping.sources and selection.names:  # A name may begin with its source.
            endings = {
                n.split(".", k)[-1] for n in selection.names for k in range(n.count(".") + 1)
            }
            selection = replace(selection, names=frozenset(endings))
        return decode_messages(self._frames(columns, times), selection)

    def _frames(self, columns: Mapping[int, Column], times: Samples) -> Iterator[_Frame | None]:
        def cells(role: str, parse: Callable[[str], Any]) -> Iterator[Any]:
            index = self._roles.get(role)
            return repeat(None) if index is None else _parsed(columns[index], parse)

        radix = self._radix(columns, [self._roles["id"]], is_data=False)
        for time, number, data, length, bus, is_extended, *flags in zip(
            times,
            cells("id", lambda cell: _number(cell, radix)),
            self._payloads(columns),
            cells("length" if "length" in self._roles else "dlc", _length),
            cells("bus", self._bus),
            cells("extended", _is_set) if "extended" in self._roles else cells("id", _ends_in_x),
            cells("remote", _is_set),
            cells("error", _is_set),
            strict=False,
        ):
            if any(flags):
                yield _Frame(time, 0, False, bus, b"", is_remote_frame=True)
                continue
            size = len(data or b"") if length is None else _FD_LENGTHS.get(length, length)
            if length in _FD_LENGTHS and (
                "length" in self._roles or len(data or b"") in (8, length)
            ):
                size = min(length, len(data or b""))
            if number is None or data is None or time != time or not size <= len(data) <= 64:
                yield None
            else:
                is_long = bool(is_extended) or number > 0x7FF
                yield _Frame(time, number & 0x1FFFFFFF, is_long, bus, data[:size])

    def _bus(self, cell: str) -> int | str:
        if not cell.isdecimal():
            return cell or 0
        return int(cell) if self._head.folded[self._roles["bus"]] == "bus" else f"CAN{int(cell)}"

    def _payloads(self, columns: Mapping[int, Column]) -> Iterator[bytes | None]:
        if self._is_base64:
            return _parsed(columns[self._data[0]], lambda cell: b64decode(cell, validate=True))
        radix = self._radix(columns, self._data, is_data=True)
        if self._is_joined:
            return _parsed(columns[self._data[0]], lambda cell: _payload(cell, radix))
        parts = (_parsed(columns[n], lambda c: bytes([_number(c, radix)])) for n in self._data)
        return (b"".join(row[: row.index(None)]) for row in zip(*parts, repeat(None), strict=False))

    def _radix(self, columns: Mapping[int, Column], positions: list[int], *, is_data: bool) -> int:
        head, first = self._head, positions[0]
        if stated := re.search("hex|dec", f"{head.headings[first]} {head.units[first]}".lower()):
            return 16 if stated[0] == "hex" else 10
        cells = (cell for n in positions for cell in as_texts(columns[n]).distinct)
        tokens = {t for cell in cells for t in _TOKEN.findall(cell) if _DIGITS.fullmatch(t)}
        sizes = {len(each.removesuffix(".0")) for each in tokens}
        is_typed = all(isinstance(columns[n], NumericColumn) for n in positions)
        is_packed = is_data and self._is_joined and max(sizes, default=0) > 3
        is_wide = not is_packed and max(sizes, default=0) > (2 if is_data else 8)
        # Typed numbers under a hexadecimal layout's header may be its digits, read as decimals.
        is_known = head.folded[:3] in (_SAVVYCAN, _CANEDGE)
        is_decimal = (
            (is_typed and not is_known) or sizes <= {1} or "dataframe" in head.folded[first]
        )
        has_pairs = is_packed and not any(size % 2 for size in sizes)
        if is_wide and all(each.removesuffix(".0").isdecimal() for each in tokens):
            radix = 10
        elif any(map(_HEXADECIMAL.search, tokens)) or ((is_known or has_pairs) and not is_typed):
            radix = 16
        elif is_decimal and not is_packed:
            radix = 10
        else:
            name = head.names[first]
            raise head.refusal(
                f"it holds raw CAN frames, and {name!r} may be hexadecimal or decimal: name the "
                f"column '{name} (hex)' or '{name} (dec)'"
            )
        what = "data bytes" if is_data else "identifiers"
        head.assume(f"The {what} of its CAN frames are read as {'hexa' * (radix == 16)}decimal.")
        return radix


def _parsed(column: Column, parse: Callable[[str], Any]) -> Iterator[Any]:
    """Parse each distinct cell once, and yield each row's value, or None if it is malformed."""
    texts = as_texts(column)
    values: list[Any] = [None] * len(texts.distinct)
    for index, cell in enumerate(texts.distinct):
        with suppress(ValueError):
            values[index] = parse(cell.strip())
    return map(values.__getitem__, texts.codes.data)


def _number(cell: str, radix: int) -> int:
    if (number := int(cell.rstrip("hHxX").removesuffix(".0"), radix)) >> 32:
        raise ValueError("the number is negative or has more than 32 bits")
    return number


def _length(cell: str) -> int:
    return _number(cell, 16 if cell.isalpha() else 10)


def _payload(cell: str, radix: int) -> bytes:
    if len(tokens := _TOKEN.findall(cell)) == 1 and radix == 16 and len(tokens[0]) > 1:
        return bytes.fromhex(tokens[0].lower().removeprefix("0x"))
    return bytes(_number(each, radix) for each in tokens)


def _is_set(cell: str) -> bool:
    return cell.lower() in ("1", "1.0", "true", "t", "yes", "x", "ext", "extended")


def _ends_in_x(cell: str) -> bool:
    return cell.endswith(("x", "X"))
