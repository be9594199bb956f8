"""The messages that bring code and models to vehicles, and say who may publish them."""

from __future__ import annotations

from dataclasses import field
from typing import Annotated

from pydantic import Field

from hetertrain.core.frames import Message, Payload, message
from hetertrain.core.messages import RELEASES_MAX, Certificate, Count, Name, Signature
from hetertrain.ota.release import FILES_MAX, MANIFEST_BYTES_MAX
from hetertrain.wire.files import FileName

RECALLED_MAX = 32


@message(20)
class Publishers(Message):
    """The publishers of a fleet, signed with its owner's key. A new list replaces the old one:
    whoever is not on it may no longer publish.
    """

    number: Count
    """A later list has a greater one."""
    keys: dict[Name, Certificate]
    """Their public keys (DER), by name."""
    fleet_key: Certificate
    """The public key (DER) that this is signed with."""
    signature: Signature = b""


@message(15)
class TaskPackage(Message):
    """A task's code: the payload is an archive, signed by its publisher."""

    publisher: Name
    publishers: bytes
    """The frame of the list that names it."""
    signature: Signature = b""
    payload: Payload = field(default=b"", repr=False)
    frame: Payload = field(default=b"", init=False, compare=False, repr=False)
    """How it came; its SHA-256 is the package's name."""


@message(23)
class Release(Message):
    """A model that may go to work in a vehicle."""

    manifest: Annotated[bytes, Field(max_length=MANIFEST_BYTES_MAX)]
    """JSON of a ``ota.release.Manifest``."""
    publisher: Name
    publishers: bytes
    """The frame of the list that names it."""
    signature: Signature = b""
    """The publisher's, over the manifest."""
    packed: Annotated[
        tuple[tuple[FileName, FileName | None, FileName], ...], Field(max_length=2 * FILES_MAX)
    ] = ()
    """How its files come: a file, the base that it is a difference to (None: none), and what is
    fetched; see ``ota.ways``. Each must become what the manifest says."""


@message(62)
class Recall(Message):
    """The releases that a vehicle is to leave. It travels inside a signed ``Assignment``."""

    releases: Annotated[tuple[tuple[Name, FileName], ...], Field(max_length=RECALLED_MAX)] = ()
    """Taken back for good: the job, and the SHA-256 of the manifest."""
    unfit: Annotated[tuple[FileName, ...], Field(max_length=RECALLED_MAX)] = ()
    """Meant for other labels: the release on offer replaces them even if it is older."""


@message(65)
class Shadows(Message):
    """The releases that a vehicle is to run beside the active ones, and never to activate. It
    travels inside a signed ``Assignment``, and agents before 0.6 skip it.
    """

    releases: Annotated[tuple[bytes, ...], Field(max_length=RELEASES_MAX)] = ()
    """Frames of ``Release``, whose signatures allow a shadow only."""
