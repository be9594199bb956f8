"""Declares the formats of logs, for the readers in ``logs`` and for fleet statistics.

It imports none of their libraries: an idle agent uses it too.
"""

from dataclasses import dataclass
from pathlib import PurePath


@dataclass(frozen=True, slots=True)
class Format:
    """What is known of a format without importing its reader."""

    title: str
    """Its name in messages."""
    suffixes: tuple[str, ...]
    """In lower case, with the dot."""
    libraries: tuple[str, ...] = ()
    """The top-level modules of the extra ``logs`` that its reader imports. Unless it may be CSV, a
    vehicle without the first of them refuses questions about it."""
    compressions: tuple[str, ...] = ()
    """The further suffixes, such as ``.gz``, that its reader unpacks."""
    needs_dbc: bool = False
    """It holds raw CAN frames only."""
    is_table: bool = False
    """``tables`` reads it too."""
    may_be_csv: bool = False
    """A file with its suffix may be CSV, so statistics try that first."""


_CAN = ("cantools", "can")
FORMATS = {
    "csv": Format(
        "CSV",
        (".csv", ".tsv"),
        compressions=(".gz", ".bz2", ".xz", ".zst"),
        is_table=True,
        may_be_csv=True,
    ),
    "parquet": Format("Parquet", (".parquet", ".pq"), ("pyarrow",), is_table=True),
    "mdf": Format("MDF4", (".mf4", ".mdf"), ("asammdf", *_CAN)),
    "candump": Format("candump", (".log",), _CAN, (".gz",), needs_dbc=True, may_be_csv=True),
    "asc": Format("ASC", (".asc",), _CAN, (".gz",), needs_dbc=True, may_be_csv=True),
    "blf": Format("BLF", (".blf",), _CAN, needs_dbc=True),
    "trc": Format("TRC", (".trc",), _CAN, (".gz",), needs_dbc=True),
    "mcap": Format("MCAP", (".mcap",), ("mcap", "mcap_protobuf", "mcap_ros2", "google", "lz4")),
}
"""By the name of the reader's module in ``logs.formats``."""


def suffixes() -> dict[str, str]:
    """Return each suffix of a log, and its format's key in ``FORMATS``."""
    return {suffix: name for name, each in FORMATS.items() for suffix in each.suffixes}


def format_of(path: PurePath | str) -> str | None:
    """Return a file's key in ``FORMATS``, by its name; None: it is not a log."""
    parts = (s.lower() for s in PurePath(path).suffixes if not s[1:].isdigit())  # As in .log.1
    *_, inner, last = "", "", *parts
    known = suffixes()
    if inner in known and last in FORMATS[known[inner]].compressions:
        return known[inner]
    return known.get(last)
