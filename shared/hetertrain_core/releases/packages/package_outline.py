"""What a package needs of a vehicle, which its first few kilobytes tell before the rest is fetched.

The frame's head has the size, and the archive's first entry the rest. The signature can only be
checked at the end, so an outline serves only to refuse or postpone a download.
"""

import struct
from pathlib import Path
from typing import Annotated

from pydantic import BaseModel, Field, NonNegativeInt, ValidationError

from hetertrain_core.protocol.exchanges.files import FileName
from hetertrain_core.protocol.frames import HEAD, HEADER_BYTES_MAX, carries
from hetertrain_core.releases.files.compression import SECTION_BYTES
from hetertrain_core.releases.messages import TaskPackage
from hetertrain_core.releases.packages.package_reuse import ENTRY

OUTLINE = ".hetertrain/outline.json"
OUTLINE_BYTES_MAX = 1 << 19
FORMAT_FACT, FORMAT = "package_format", 3
"""Stored jobs may have this fact in ``needs``."""
# A counted repetition of Unicode's \w would compile to 12 MiB in every agent.
_Module = Annotated[str, Field(pattern=r"^\w+$", max_length=128)]


class Distribution(BaseModel, frozen=True):
    """A library, as its metadata describe it."""

    name: str
    version: str
    python: str = ""
    """The versions of Python that it supports."""
    tags: tuple[str, ...] = ()
    """Its wheel's compatibility tags, of which a machine must support one."""
    extras: tuple[str, ...] = ()
    optional: tuple[str, ...] = ()
    """The requirements of its extras."""
    folder: str = ""
    """The bundle for one architecture that has it; empty: every machine imports it."""


class Libraries(BaseModel, frozen=True):
    """The libraries that a task needs, and those that its package has."""

    libraries: tuple[_Module, ...] = ()
    """The top-level modules without which the task cannot train."""
    for_export: tuple[_Module, ...] = ()
    """Those without which the cloud cannot build its model."""
    requirements: tuple[str, ...] = ()
    """As in PEP 508."""
    bundled: tuple[Distribution, ...] = ()
    with_extras: tuple[Distribution, ...] = ()
    """The publisher's copies of those whose extras are required. No inventory lists extras."""


class Outline(Libraries, frozen=True):
    """The content of the entry ``OUTLINE``. A package without it has the defaults."""

    large_files: dict[FileName, NonNegativeInt] = Field(default_factory=dict)
    """The sizes, by SHA-256, of the files that a vehicle may have from another package."""
    compressed: tuple[Annotated[int, Field(ge=0, le=2 * SECTION_BYTES)], ...] = ()
    """About how many bytes travel for each MiB of the files; empty: as many as they have."""

    def travelling_share(self, rest_bytes: int) -> float:
        """Estimate the share of the package's last ``rest_bytes`` that compression leaves."""
        # The last section is a partial one, so the rest may reach into one more.
        sections = self.compressed[-(rest_bytes // SECTION_BYTES + 2) :]
        return min(sum(sections) / max(rest_bytes, 1), 1.0) if sections else 1.0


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
    except OSError, struct.error:
        return None
    try:
        return size_bytes, Outline.model_validate_json(
            content if name == OUTLINE.encode() else "{}"
        )
    except ValidationError:
        return size_bytes, Outline()
