"""The numbers of stored formats, and the checks that refuse those of a later software version.

Numbers only grow, and none is used twice. These are taken:

=======  ===========  ===========  ===========  ==========  =======  ================
release  vehicle      gateway      job          model file  codec    control database
=======  ===========  ===========  ===========  ==========  =======  ================
0.1.0    1 (no file)  1 (no file)  1 (no file)  2           1 and 2  0006
0.2.0    2 (no file)  2 (no file)  2 (no file)  1           1        0001
0.3.0    3            3            3            3           1        0012
0.4.0    3            3            4            3           1        0017
0.5.0    3            6            5            3           1 and 3  0021
0.6.0    3            6            7            3           1 and 3  0023
0.7.0    3            6            7            3           1 and 3  0027
0.8.0    3            9            8            3           1 and 3  0031
0.9.0    3            9            8            3           1 and 3  0032
0.10.0   3            9            8            3           1 and 3  0033
0.11.0   3            9            8            3           1 and 3  0036
=======  ===========  ===========  ===========  ==========  =======  ================

The columns for a vehicle, a gateway and a job have the formats of their folders.

Raise a folder's format whenever a file without a number of its own changes in a way that the
version before would take for damage. A job's format 4 has the attendance in its journal's cuts,
format 5 has the median steps in that attendance, and format 7 names the recipe of each cut. Format
8, which this version writes, has decisions on BatchNorm's statistics, each version's training loss,
and gateways' chains. A gateway's format 9, which this version writes too, has the steps of local
versions. From 5 on, a folder may hold payloads of codec 3. A vehicle's folder stays at 3, so that
its software can be rolled back. The next folder format is 10, and the next codec 4.
"""

import hashlib
import re
from contextlib import suppress
from pathlib import Path

from hetertrain_core.base.errors import FormatError, StoreError
from hetertrain_core.codec.payload import CODEC_VERSION, SCALED_VERSION
from hetertrain_core.protocol.frames import HEAD, PROTOCOL_VERSION
from hetertrain_core.storage.files import write_whole
from hetertrain_core.storage.notes import seal, unseal

FOLDER_FILE, FOLDER_FORMAT = "format", "hetertrain-state-3"
JOB_FOLDER_FORMAT = "hetertrain-state-8"
GATEWAY_FOLDER_FORMAT = "hetertrain-state-9"
FOLDER_FORMATS = tuple(f"hetertrain-state-{number}" for number in range(3, 10))
MODEL_FORMAT, OLD_MODEL_FORMAT = "hetertrain-3", "hetertrain-2"
MODEL_FORMATS = ("hetertrain-1", OLD_MODEL_FORMAT, MODEL_FORMAT)
OLD_INBOX, OLD_OUTBOX, OLD_CODEC = "inbox.db", "outbox.db", 2
_VECTOR_KINDS = {"model.frame": (18, 82), "progress.frame": (54,), "residual.frame": (16, 55)}


def check_folder(directory: Path) -> None:
    """Raise ``FormatError`` if a folder of state says that it has another format."""
    if (found := _stamp_of(directory)) not in (None, *FOLDER_FORMATS):
        raise FormatError.of(directory, f"format {found}")


def stamp_folder(directory: Path, name: str = FOLDER_FORMAT) -> None:
    """Note a folder's format. A full disk keeps no part from starting: the next start notes it."""
    if _stamp_of(directory) != name:
        with suppress(StoreError):
            write_whole(directory / FOLDER_FILE, (seal(name).encode(),))


def _stamp_of(directory: Path) -> str | None:
    """It is sealed, so that a flipped bit is not taken for a later version."""
    with suppress(OSError):
        return unseal((directory / FOLDER_FILE).read_text(encoding="utf-8", errors="replace"))
    return None


def check_model(path: Path, found: str) -> None:
    """Insist on a known format of a model's file.

    Raises:
        FormatError: it is a later version's.
        StoreError: it is no name of a format, so the file is damaged or foreign.
    """
    if found in MODEL_FORMATS:
        return
    if re.fullmatch(r"hetertrain-\d+", found):
        raise FormatError.of(path, f"format {found}")
    raise StoreError(f"{path} is of format {found}, not {MODEL_FORMAT}")


def check_vectors(directory: Path) -> None:
    """Raise ``FormatError`` for a saved vector that is intact and unknown. Its reader would take
    it for damaged, and replace it.
    """
    codecs = (CODEC_VERSION, OLD_CODEC if (directory / OLD_OUTBOX).exists() else SCALED_VERSION)
    for name, kinds in _VECTOR_KINDS.items():
        path = directory / name
        with suppress(OSError), path.open("rb") as file:
            head = file.read(HEAD.size).ljust(HEAD.size, b"\0")
            _, protocol, kind, header_bytes, _, _ = HEAD.unpack(head)
            file.seek(HEAD.size + header_bytes)
            codec = int.from_bytes(file.read(1))
            is_known = protocol <= PROTOCOL_VERSION and kind in kinds and codec in codecs
            if not is_known and is_intact(path.read_bytes()):
                raise FormatError.of(path, f"protocol {protocol}, kind {kind} and codec {codec}")


def frame_digest(frame: bytes) -> bytes:
    """Return the digest that belongs into a frame's head, whatever the frame carries."""
    hasher = hashlib.blake2b(frame[: HEAD.size - 8] + bytes(8), digest_size=8)
    hasher.update(memoryview(frame)[HEAD.size :])
    return hasher.digest()


def is_intact(frame: bytes) -> bool:
    """Tell whether a frame is as it was written."""
    return frame[HEAD.size - 8 : HEAD.size] == frame_digest(frame)
