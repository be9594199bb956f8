"""Writes one table in CSV and in Parquet."""

import io
import re

import pandas as pd
import pytest

from hetertrain import read_log
from hetertrain_core.base.errors import LogError

JUNE = 1_780_272_000
"""Midnight at the start of 1 June 2026."""
ROWS = range(20)
PARSERS = ("csv", "parquet")


def write(path, header, rows):
    path.write_text("".join(f"{each}\n" for each in (header, *rows)), encoding="utf-8")
    return path


def line_in(error):
    """Return the first line number that an error names, or None."""
    found = re.search(r"line (\d+)", str(error))
    return found and int(found[1])


def refusal(path, signals=None):
    """Return the message with which a file is refused as ambiguous."""
    with pytest.raises(LogError) as error:
        read_log(path, signals)
    assert error.value.is_ambiguous
    return str(error.value)


def writer(parser, folder):
    def table(header, rows, **options):
        if parser != "parquet":
            return write(folder / "log.csv", header, rows)
        text = io.StringIO("\n".join((header, *rows)))
        frame = pd.read_csv(text, sep=";" if ";" in header else ",", **options)
        frame.to_parquet(folder / "log.parquet")
        return folder / "log.parquet"

    return table
