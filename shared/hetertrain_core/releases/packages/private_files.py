"""Recognises what must never reach a vehicle in a package or a release: keys, tokens and state.

A key or a token is known by its content, so renaming it changes nothing. Only a password that a
person has chosen is known by its file's name. Compressed archives are not opened.
"""

import os
import re
import zipfile
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import IO

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_der_private_key

from hetertrain_core.base.config import DEFAULT_FILE
from hetertrain_core.base.errors import PrivateFileError
from hetertrain_core.storage.database import LOCK_FILE

_BLOCK_BYTES, _OVERLAP_BYTES = 1 << 20, 1 << 10
_RECORD_BYTES_MAX = 1 << 20
_PEM = (
    rb"PRIVATE KEY(?: BLOCK)?-----"
    # In source code and JSON, quotes and escapes stand between the lines.
    rb"""(?:[\s"',+#]|\\[rn]|b["']|[A-Z][\w-]+: [^\n\\]*)*+[A-Za-z0-9+/]{60}"""
)
"""A header alone is no key: libraries that parse keys quote it."""
_ANYWHERE = (
    (b"PRIVATE KEY", _PEM, "a private key"),
    (b"htt_", rb"htt_[0-9a-f]{16}_[\w-]{43}", "an API token"),
    (b"htc.", rb"htc\.[0-9a-f]{16}\.[\w-]{32}", "an enrolment token"),
    (b"hf_", rb"hf_(?<!\whf_)(?:(?:oauth_)?[A-Za-z0-9]{30}|jwt_eyJ)", "a Hugging Face token"),
    (b"api_org_", rb"api_org_(?<!\wapi_org_)[A-Za-z0-9]{30}", "a Hugging Face token"),
)
"""For each kind of secret, a text that is quick to search for, its pattern, and its name."""
_GENERATED = re.compile(rb"(?=.*[a-z])(?=.*[A-Z])[\w-]{42}[AEIMQUYcgkosw048]\s*")
"""32 bytes in URL-safe Base64, as the fleet CA's passphrase and a key holder's token are."""
_PKCS_12 = re.compile(rb"(?s)\x30.{1,4}\x02\x01\x03\x30.{1,4}\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01")
_PASSWORD_FILE = re.compile(r"(?i)(.*[._-])?pass(word|phrase)(\.txt)?")
_STATE_MARKS = (LOCK_FILE, f"control/{LOCK_FILE}", "authority.key", "fleet.key", "node.key")


def secret_in(name: str, file: IO[bytes]) -> str:
    """Return the kind of secret in a file of this name, such as "a private key", or else ""."""
    name, block = PurePosixPath(name).name, file.read(_BLOCK_BYTES)
    if _GENERATED.fullmatch(block) or (block and _PASSWORD_FILE.fullmatch(name)):
        return "a password or a token"
    if name == DEFAULT_FILE:
        return "a node's settings"
    if _is_binary_key(block):
        return "a private key"
    while block:
        for mark, pattern, kind in _ANYWHERE:
            if mark in block and re.search(pattern, block):
                return kind
        more = file.read(_BLOCK_BYTES)
        block = more and block[-_OVERLAP_BYTES:] + more
    return ""


def refuse_secrets(files: Mapping[str, Path], remedy: str) -> None:
    """Check files, by the names under which vehicles would get them.

    Raises:
        OSError: one cannot be read.
        PrivateFileError: one holds a secret. The message ends with the ``remedy``.
    """
    for name, path in files.items():
        with path.open("rb") as file:
            if kind := secret_in(name, file):
                raise PrivateFileError(
                    f"{name} contains {kind}, which every vehicle would get. {remedy}"
                )


def check_archive(package: Path) -> None:
    """Check a package that another program has made. Its libraries' own files are not examined.

    Raises:
        PrivateFileError: it has a secret or a part's state.
    """
    # Whoever unpacks a damaged package refuses it.
    damage = (zipfile.BadZipFile, EOFError, OSError, ValueError, RuntimeError)
    with suppress(*damage), zipfile.ZipFile(package) as archive:
        # Vehicles refuse compressed entries, whose size nothing here would bound.
        names = [e.filename for e in archive.infolist() if e.compress_type == zipfile.ZIP_STORED]
        installed = set()
        for record in (PurePosixPath(n) for n in names if n.endswith(".dist-info/RECORD")):
            with archive.open(str(record)) as file:
                lines = file.read(_RECORD_BYTES_MAX).decode(errors="replace").splitlines()
            installed |= {str(record.parents[1] / line.rsplit(",", 2)[0]) for line in lines}
        for name in (name for name in names if name not in installed):
            with archive.open(name) as file:
                is_lock = PurePosixPath(name).name == LOCK_FILE
                if kind := "a state directory" if is_lock else secret_in(name, file):
                    raise PrivateFileError(
                        f"the package has {kind} ({name[:200]!r}), which every vehicle would get. "
                        "Pack the task again with Heter-Train 0.11.0 or later"
                    )


def is_state(folder: Path) -> bool:
    """Tell whether a folder holds a part's state, a node's enrolment or publishers' keys."""
    # A vehicle has data before its agent has first run, and has made the lock.
    marks = (*_STATE_MARKS, "../node.key") if folder.name == "state" else _STATE_MARKS
    return any(os.path.lexists(folder / mark) for mark in marks)


def _is_binary_key(content: bytes) -> bool:
    """Recognise a key in DER, encrypted or not, and a PKCS #12 container."""
    if not content.startswith(b"\x30"):
        return False
    try:
        load_der_private_key(content, None, unsafe_skip_rsa_key_validation=True)
    except TypeError, UnsupportedAlgorithm:  # It needs a password, or is of a rare kind.
        return True
    except ValueError:
        return _PKCS_12.match(content) is not None
    return True
