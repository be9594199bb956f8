"""Reads a DBC file with cantools, apart from its faulty lines."""

import re
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from hetertrain_core.base.errors import SettingsError
from hetertrain_core.base.text import encoding_of, printable

BYTES_MAX, MESSAGES_MAX, SIGNALS_MAX = 32 << 20, 10_000, 100_000
"""The limits of one file. The whole of J1939 has about 2,000 messages and 12,000 signals."""
_MESSAGE = re.compile(r'\bBO_\s++\w++\s++[^\s:"]++\s*+:')
_SIGNAL = re.compile(r'\bSG_\s++[^\s:"]++\s*+\w*+\s*+:\s*+\d++\s*+\|')
_MULTIPLEXED = re.compile(r"^[ \t]*SG_\s+\w+\s+(?!M\b)\w+\s*:", re.MULTILINE)


class Dbc(NamedTuple):
    """The usable content of a DBC file."""

    database: Any
    """A ``cantools.database.Database``."""
    faults: tuple[str, ...] = ()
    """A sentence for each line that was repaired or left out, with file name and line number."""


def dbc_content(path: Path) -> bytes:
    """Return the bytes of a DBC file.

    Raises:
        OSError: it cannot be read.
        SettingsError: it has more than ``BYTES_MAX`` bytes.
    """
    with path.open("rb") as file:
        content = file.read(BYTES_MAX + 1)
    if len(content) > BYTES_MAX:
        raise _too_large(path, f"{BYTES_MAX >> 20} MiB")
    return content


def _too_large(path: Path, limit: str) -> SettingsError:
    return SettingsError(f"{path} has more than {limit}: keep only the messages that you need")


@lru_cache(maxsize=8)
def read_dbc(path: Path, content: bytes) -> Dbc:
    """Parse the ``content`` of the DBC file at ``path``.

    Raises:
        SettingsError: it is not a DBC file, or exceeds ``MESSAGES_MAX`` or ``SIGNALS_MAX``.
    """
    from cantools import database

    text, reason = _text(content), ""
    for pattern, most, noun in (
        (_MESSAGE, MESSAGES_MAX, "messages"),
        (_SIGNAL, SIGNALS_MAX, "signals"),
    ):
        if sum(1 for _ in pattern.finditer(text)) > most:
            raise _too_large(path, f"{most:,} {noun}")
    try:
        loaded: Any = database.load_string(text, "dbc", strict=False)
    except database.errors.Error as error:
        reason = printable(str(error)[:200])
    else:
        if _count_multiplexed(loaded) >= len(_MULTIPLEXED.findall(text)):
            return Dbc(loaded)
    try:
        loaded, faults = _repaired(text)
    except database.errors.Error as error:
        raise SettingsError(f"{path} is not a DBC file: {reason or str(error)[:200]}") from error
    if reason and not any(each.signals for each in loaded.messages):
        raise SettingsError(f"{path} is not a DBC file: {reason}")
    sentences = [printable(f"{path.name}, line {line}: {fault}.") for line, fault in sorted(faults)]
    if reason and not sentences:
        sentences = [
            f"{path.name}: a fault that does not affect its signals is ignored ({reason})."
        ]
    return Dbc(loaded, tuple(sentences))


def _text(content: bytes) -> str:
    # Latin-1 decodes any byte, so a comment in an Asian code page does not cost the signals.
    text = content.decode(encoding_of(content, "cp1252", "latin_1"), "replace")
    return text.replace("\r\n", "\n").replace("\r", "\n") + "\n"


def _count_multiplexed(loaded: Any) -> int:
    """Count the signals that have a multiplexer. cantools takes one without it for a plain one."""
    count = 0
    for message in loaded.messages:
        names = {each.name for each in message.signals}
        count += sum(s.multiplexer_signal in names for s in message.signals if s.multiplexer_ids)
    return count


def _repaired(text: str) -> tuple[Any, list[tuple[int, str]]]:
    from cantools import database

    from hetertrain._data.signals.dbc_repair import Repair

    repair = Repair(text)
    loaded: Any = database.load_string(repair.text, "dbc", strict=False)
    for message in loaded.messages:
        message.name = repair.names[message.name]
        for signal in message.signals:
            signal.name = repair.names[signal.name]
            signal.multiplexer_signal = repair.names.get(signal.multiplexer_signal)
    loaded.refresh()
    return loaded, repair.faults
