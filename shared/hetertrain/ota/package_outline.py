"""What a package needs of a vehicle, which its first few kilobytes tell before the rest is fetched.

The frame's head has the size, and the archive's first entry the rest. The signature can only be
checked at the end, so an outline serves only to refuse or postpone a download.
"""

from __future__ import annotations

import struct
from pathlib import Path
from typing import Annotated

from pydantic import BaseModel, Field, NonNegativeInt, ValidationError

from hetertrain.core.frames import HEAD, HEADER_BYTES_MAX, carries
from hetertrain.ota.messages import TaskPackage
from hetertrain.ota.package_reuse import ENTRY
from hetertrain.wire.files import FileName

OUTLINE = ".hetertrain/outline.json"
OUTLINE_BYTES_MAX = 1 << 19
FORMAT_FACT, FORMAT = "package_format", 2
FORMAT_NEED = f"{FORMAT_FACT} >= {FORMAT}"
"""Makes older agents decline a job whose package has hub files or exceeds ``OLDER_BYTES_MAX``."""
OLDER_BYTES_MAX = 64 << 20


class Outline(BaseModel, frozen=True):
    """The content of the entry ``OUTLINE``. A package without it has the defaults."""

    # A counted repetition of Unicode's \w would compile to 12 MiB in every agent.
    libraries: tuple[Annotated[str, Field(pattern=r"^\w+$", max_length=128)], ...] = ()
    """The top-level modules without which the task cannot train."""
    large_files: dict[FileName, NonNegativeInt] = Field(default_factory=dict)
    """The sizes, by SHA-256, of the files that a vehicle may have from another package."""


def read_outline(part: Path) -> tuple[int, Outline] | None:
    """Return the size and the outline of a package from its beginning, or None if too little of it
    has come. What is malformed has an empty outline, and is refused when it is installed.
    """
    try:
        with part.open("rb") as file:
            head = file.read(HEAD.size)
            header_bytes, payload_bytes = HEAD.unpack(head)[3:5]
            if not carries(head, TaskPackage) or header_bytes > HEADER_BYTES_MAX:
                return 0, Outline()
            size_bytes = file.seek(HEAD.size + header_bytes) + payload_bytes
            _, _, length, name_bytes, extra_bytes = ENTRY.unpack(file.read(ENTRY.size))
            if name_bytes != len(OUTLINE) or length > OUTLINE_BYTES_MAX:
                return size_bytes, Outline()
            rest = struct.Struct(f"{name_bytes}s{extra_bytes}x{length}s")
            name, content = rest.unpack(file.read(rest.size))
    except (OSError, struct.error):
        return None
    try:
        return size_bytes, Outline.model_validate_json(
            content if name == OUTLINE.encode() else "{}"
        )
    except ValidationError:
        return size_bytes, Outline()
