"""Matches CAN frames to the messages of a DBC file, and defines their signals' names and values."""

import math
import struct
from collections.abc import Iterator
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Any

from hetertrain._data.signals.dbc import dbc_content, read_dbc
from hetertrain._data.signals.validity import is_invalid_choice
from hetertrain_core.protocol.signals.names import Origin
from hetertrain_core.protocol.signals.timing import default_hold

EXTENDED = 1 << 31
"""Marks a 29-bit identifier, as in a DBC file."""
_ANY_ADDRESS = (0xFE, 0xFF)
"""J1939's null and global addresses, which DBC files use as placeholders."""
_PROPRIETARY_FORMATS = (0xEF, 0xFF)
_FLOATS = {16: "<e", 32: "<f", 64: "<d"}


def bus_name(channel: int | str | None) -> str:
    """Return the name of a bus by python-can's channel, which counts from 0 if it is a number."""
    return channel if isinstance(channel, str) else f"CAN{(channel or 0) + 1}"


class CanSignal:
    """One signal of a message; ``definition`` is its description by cantools."""

    def __init__(self, definition: Any, message: CanMessage) -> None:
        self.definition, self.message = definition, message
        self.name: str = definition.name
        self.unit: str = definition.unit or ""
        self.length: int = definition.length
        self.is_little = definition.byte_order == "little_endian"
        self.start: int = definition.start if self.is_little else definition.start ^ 7
        """Counted from the first byte's lowest bit for Intel, and from its highest for Motorola."""
        self.end = -(-(self.start + self.length) // 8)
        """The number of bytes that a frame must have for it."""
        self.is_float: bool = definition.is_float
        self.is_signed = definition.is_signed and not self.is_float
        self.is_number = self.length in _FLOATS if self.is_float else 0 < self.length <= 64
        self.scale, self.offset = definition.scale, definition.offset
        self.choices = {int(raw): str(text) for raw, text in (definition.choices or {}).items()}
        is_unsigned = not (self.is_signed or self.is_float)
        self._has_reserved = message.is_j1939 and is_unsigned and self.length in (8, 16, 24, 32)

    @cached_property
    def multiplexers(self) -> list[tuple[CanSignal, list[int]]]:
        """The signals that select this one, each with the raw values that do so."""
        by_name, each = {each.name: each for each in self.message.signals}, self.definition
        found: list[tuple[CanSignal, list[int]]] = []
        # The limit ends a cycle.
        while each.multiplexer_ids and each.multiplexer_signal and len(found) < len(by_name):
            found.append((by_name[each.multiplexer_signal], each.multiplexer_ids))
            each = found[-1][0].definition
        return found

    @cached_property
    def _invalid_choices(self) -> list[int]:
        low, high = self.definition.minimum or 0, self.definition.maximum or 0
        margin = abs(self.scale) / 2  # DBC files round their limits.

        def is_in_range(raw: int) -> bool | None:
            scaled = raw * self.scale + self.offset
            return low - margin <= scaled <= high + margin if low < high else None

        has_unit = self.unit.strip().lower() not in ("", "-", "bit", "enum", "n/a", "none")
        is_measurement = has_unit or (self.scale, self.offset) != (1, 0)
        return [
            raw
            for raw, label in self.choices.items()
            if is_invalid_choice(label, is_in_range=is_in_range(raw), is_measurement=is_measurement)
        ]

    def is_invalid(self, raw: Any, scaled: Any) -> Any:
        """Tell whether a value, or each of an array, stands for an error or "not available"."""
        found = False
        for value in self._invalid_choices:
            found |= raw == value
        if self._has_reserved:  # SAE J1939-71 reserves these, unless the DBC file uses them.
            is_reserved, maximum = raw >= 0xFB << self.length - 8, self.definition.maximum
            found |= is_reserved & (scaled > maximum if maximum else True)
        return found

    def decode(self, data: bytes) -> float | None:
        """Return its value in one frame: NaN if it is invalid, and None if the frame lacks it."""
        for multiplexer, values in self.multiplexers:
            if multiplexer._raw(data) not in values:
                return None
        if (raw := self._raw(data)) is None:
            return None
        scaled: float = float(raw) * self.scale + self.offset
        return scaled if math.isfinite(scaled) and not self.is_invalid(raw, scaled) else math.nan

    def _raw(self, data: bytes) -> float | None:
        if len(data) < self.end or not self.is_number:
            return None
        if self.is_little:
            bits = int.from_bytes(data, "little") >> self.start
        else:
            bits = int.from_bytes(data, "big") >> 8 * len(data) - self.start - self.length
        bits &= (1 << self.length) - 1
        if self.is_float:
            content = bits.to_bytes(self.length // 8, "little")
            return float(struct.unpack(_FLOATS[self.length], content)[0])
        return bits - (bits >> self.length - 1 << self.length) if self.is_signed else bits


class CanMessage:
    """One message of a DBC file; ``definition`` is its description by cantools."""

    def __init__(self, definition: Any, *, is_j1939: bool) -> None:
        self.definition, self.is_j1939 = definition, is_j1939
        self.name: str = definition.name
        self.identifier: int = definition.frame_id | EXTENDED * definition.is_extended_frame
        cycle = definition.cycle_time
        self.hold_seconds = default_hold(cycle / 1000 if isinstance(cycle, int | float) else 0)

    @cached_property
    def signals(self) -> list[CanSignal]:
        """Its signals."""
        return [CanSignal(each, self) for each in self.definition.signals]

    def origin(self, identifier: int) -> Origin:
        """Return the parts of its signals' names that follow the bus: the message and, for J1939,
        the source and destination addresses in a frame's ``identifier``.
        """
        if not self.is_j1939:
            return (self.name,)
        destination = [f"DA{identifier >> 8 & 0xFF}"] * _has_destination(identifier)
        return self.name, f"SA{identifier & 0xFF}", *destination


class Catalog:
    """The messages of one DBC file; ``faults`` names the lines that were repaired or left out."""

    def __init__(self, path: Path, content: bytes) -> None:
        """Raises ``SettingsError`` if the content is not a DBC file."""
        dbc = read_dbc(path, content)
        loaded, self.faults = dbc.database, dbc.faults
        protocol = loaded.dbc.attributes.get("ProtocolType") if loaded.dbc else None
        is_all_j1939 = protocol is not None and protocol.value == "J1939"
        self._by_id: dict[int, CanMessage] = {}
        self._by_group: dict[int, list[CanMessage]] = {}
        for each in loaded.messages:
            is_j1939 = each.is_extended_frame and (is_all_j1939 or each.protocol == "j1939")
            message = CanMessage(each, is_j1939=is_j1939)
            self._by_id.setdefault(message.identifier, message)
            if is_j1939:
                self._by_group.setdefault(_parameter_group(each.frame_id), []).append(message)

    def __iter__(self) -> Iterator[CanMessage]:
        return iter(self._by_id.values())

    def match(self, identifier: int) -> CanMessage | None:
        """Return the message that describes frames with this identifier, if there is one.

        J1939 frames match by PGN at any priority. Among several messages of one PGN, the addresses
        decide. A proprietary PGN means something else for each sender, so none is guessed for it.
        """
        if identifier in self._by_id or not identifier & EXTENDED:
            return self._by_id.get(identifier)
        found = self._by_group.get(_parameter_group(identifier), [])
        is_proprietary = identifier >> 16 & 0xFF in _PROPRIETARY_FORMATS
        for shift in (0, 8):  # The source, then the destination.
            if len(found) > 1:
                own = [m for m in found if not (m.identifier ^ identifier) >> shift & 0xFF]
                general = [m for m in found if m.identifier >> shift & 0xFF in _ANY_ADDRESS]
                found = own or general or ([] if is_proprietary else found)
        return found[0] if found else None


_cached_catalog = lru_cache(maxsize=8)(Catalog)


def load_catalog(path: Path) -> Catalog:
    """Read a DBC file; raises ``OSError``, or ``SettingsError`` if it is not one."""
    return _cached_catalog(path, dbc_content(path))


def _has_destination(identifier: int) -> bool:
    """Below format 240, the PGN's last byte is a destination address (SAE J1939-21)."""
    return identifier >> 16 & 0xFF < 240


def _parameter_group(identifier: int) -> int:
    return identifier >> 8 & (0x3FF00 if _has_destination(identifier) else 0x3FFFF)
