"""Hands a new token to the operator: on standard output, or in a private file."""

import argparse
import os
import re
import sys
from datetime import datetime
from pathlib import Path

from hetertrain_core.base.errors import SettingsError
from hetertrain_core.base.text import printable
from hetertrain_core.storage.outputs import check_file

TOKEN = re.compile(rb"ht[ct][._]\S+\s*")
TOKEN_BYTES_MAX = 1024
OUTPUT = (
    ("--output",),
    {"type": Path, "metavar": "FILE", "help": "write it to this file, which only you may read"},
)


def check_output(a: argparse.Namespace) -> None:
    """Refuse an ``--output`` before the token is created, because a token is shown only once.

    Raises:
        SettingsError: the path holds something other than a token, or ``--json`` is given too.
    """
    if (path := a.output) is None:
        return
    if a.json:
        raise SettingsError("--json prints the token: leave out --json or --output")
    if path.is_symlink() or (os.path.lexists(path) and not path.is_file()):
        raise SettingsError(f"--output {path} is not a regular file: choose another path")
    check_file(path, _holds_token)


def hand_over(a: argparse.Namespace, secret: str, expires_at: datetime) -> None:
    """Print a token, or write it to ``--output``.

    Raises:
        StoreError: the file cannot be written.
    """
    from hetertrain_core.identity.security import (
        write_private,  # Help does not wait for its library.
    )

    # A token can expire sooner than was asked: with its creator's login.
    ends, line = f"it expires on {expires_at:%Y-%m-%d}", f"{printable(secret)}\n"
    if a.output is None:
        sys.stderr.write(f"keep this secret: it is not shown again; {ends}\n")
        sys.stdout.write(line)
    else:
        write_private(a.output, line.encode())
        sys.stderr.write(f"wrote the secret token to {a.output}; {ends}\n")


def _holds_token(path: Path) -> bool:
    return path.stat().st_size <= TOKEN_BYTES_MAX and bool(TOKEN.fullmatch(path.read_bytes()))
