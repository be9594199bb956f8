"""The messages that bring code and models to vehicles, and say who may publish them."""

from dataclasses import field
from typing import Annotated

from pydantic import Field

from hetertrain_core.protocol.exchanges.files import FileName
from hetertrain_core.protocol.frames import SPARSE, Message, Payload, message
from hetertrain_core.protocol.messages import RELEASES_MAX, Certificate, Count, Name, Signature
from hetertrain_core.releases.release import FILES_MAX, MANIFEST_BYTES_MAX

RECALLED_MAX = 32


@message(20)
class Publishers(Message):
    """The publishers of a fleet, signed with its owner's key. A new list replaces the old one:
    whoever is not on it may no longer publish. After a revocation, it also travels in each
    ``Assignment``. A vehicle then refuses what a key signed that this list lacks, unless that comes
    with a later list."""

    number: Count
    """A later list has a greater one. A vehicle refuses one below the newest that it has seen."""
    keys: dict[Name, Certificate]
    """Their public keys as DER SubjectPublicKeyInfo, by name."""
    fleet_key: Certificate
    """The public key that this is signed with. Its SHA-256 must be the vehicle's fingerprint."""
    signature: Signature = b""
    """Over ``hetertrain publishers``, a line feed, and the canonical header with this field
    empty."""

    def revokes(self, name: str, then: Publishers) -> bool:
        """Tell whether this list has revoked the key that a publisher has in the list ``then``."""
        return self.number >= then.number and self.keys.get(name) != then.keys[name]


@message(15)
class TaskPackage(Message):
    """A task's code, signed by its publisher. An agent with training code of its own needs none."""

    publisher: Name
    publishers: bytes
    """The frame of the ``Publishers`` that has its key."""
    signature: Signature = b""
    """The publisher's signature, over ``hetertrain package``, a line feed, and the payload's
    SHA-256 in hexadecimal."""
    payload: Payload = field(default=b"", repr=False)
    """An uncompressed ZIP archive of Python code. The first entry may be
    ``.hetertrain/outline.json``, with ``libraries`` (the modules that the task needs),
    ``requirements`` (as in PEP 508), ``bundled`` (the versions and wheel tags of its own
    libraries), ``for_export`` and ``with_extras`` (for the cloud's checks),
    ``compressed`` (the bytes that travel for each MiB) and
    ``large_files`` (sizes by SHA-256). ``.hetertrain/huggingface`` and ``.hetertrain/torch`` are
    the task's ``HF_HUB_CACHE`` and ``TORCH_HOME``."""
    frame: Payload = field(default=b"", init=False, compare=False, repr=False)
    """How it came; its SHA-256 is the package's name."""


@message(23)
class Release(Message):
    """A model that a vehicle may activate. For each file that it lacks, the vehicle fetches an
    entry of ``packed`` whose base is a file that it has, or else None. It reports its progress in a
    ``ReleaseState``."""

    manifest: Annotated[bytes, Field(max_length=MANIFEST_BYTES_MAX)]
    """A ``Manifest``. Its SHA-256 names the release."""
    publisher: Name
    publishers: bytes
    """The frame of the ``Publishers`` that lists the publisher's key. If it is empty, the release
    is only a placeholder in a stored assignment, and the vehicle skips it."""
    signature: Signature = b""
    """The publisher's signature, over ``hetertrain release``, a line feed, and the manifest."""
    packed: Annotated[
        tuple[tuple[FileName, FileName | None, FileName], ...], Field(max_length=2 * FILES_MAX)
    ] = ()
    """How its files come: a file, the base that it is a difference to or None, and the packed file
    to fetch. Of the entries that fit a vehicle, the last is the smallest. Each must become what the
    manifest says."""


@message(62)
class Recall(Message):
    """The releases that a vehicle must roll back. It travels inside a signed ``Assignment``."""

    releases: Annotated[tuple[tuple[Name, FileName], ...], Field(max_length=RECALLED_MAX)] = ()
    """The releases that were rolled back for good, each as its job and its manifest's SHA-256."""
    unfit: Annotated[tuple[FileName, ...], Field(max_length=RECALLED_MAX)] = ()
    """Meant for other labels: the release on offer replaces them even if it is older."""


@message(65)
class Shadows(Message):
    """The releases that a vehicle is to run beside the active ones, and never to activate. It
    travels inside a signed ``Assignment``, and an agent may skip it. A shadow ends when an
    assignment leaves it out."""

    releases: Annotated[tuple[bytes, ...], Field(max_length=RELEASES_MAX)] = ()
    """Frames of ``Release``, whose signed bytes begin with ``hetertrain shadow`` instead of
    ``hetertrain release``."""


@message(66)
class Alternatives(Message):
    """What a vehicle may activate if its application cannot run the release on offer, or if it has
    rolled a release back. It travels inside a signed ``Assignment``, and an agent may skip it. Of
    all releases under one name, a vehicle activates the latest that it can."""

    earlier: Annotated[tuple[bytes, ...], Field(max_length=RELEASES_MAX)] = ()
    """Frames of ``Release``, for earlier releases with other interfaces."""
    held: Annotated[tuple[FileName, ...], Field(max_length=RELEASES_MAX)] = ()
    """Releases that the vehicle keeps and reports on, but does not activate while its application
    can run the active one."""
    retries: Annotated[tuple[tuple[Count, bytes], ...], Field(max_length=RELEASES_MAX)] = ()
    """Releases that are offered again, each as a number from 1 and a frame of ``Release``. Its
    signed bytes begin with ``hetertrain retry``, a space and that number instead of ``hetertrain
    release``. A vehicle forgets its own rollback if the number is greater than any before, and
    never forgets a ``Recall``."""
    unproven: Annotated[tuple[FileName, ...], Field(max_length=RELEASES_MAX)] = field(
        default=(), metadata=SPARSE
    )
    """Releases for which the fleet has too little evidence. The vehicle keeps comparing such a
    release with its predecessor after its canary period."""
