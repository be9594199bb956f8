"""What is installed on a vehicle. Heartbeats have its digest, and the cloud asks for the rest."""

import hashlib
import json
import zlib
from dataclasses import asdict, dataclass

from hetertrain_core.protocol.frames import Message, Payload, message
from hetertrain_core.protocol.messages import Name, ShortText

PACKED_BYTES_MAX, PLAIN_BYTES_MAX = 15 << 10, 64 << 10


@dataclass(frozen=True, slots=True)
class Machine:
    """A machine's architecture, Python and C library, and its distributions' versions by name."""

    architecture: ShortText
    python: ShortText
    libc: ShortText
    distributions: dict[ShortText, ShortText]

    def packed(self) -> bytes:
        """Return the payload of an ``Inventory``."""
        return zlib.compress(json.dumps(asdict(self), separators=(",", ":")).encode(), 9, 12)


@message(95)
class InventoryRequest(Message):
    """Asks a vehicle for the ``Inventory`` that its heartbeat names."""

    node: Name


@message(96)
class Inventory(Message):
    """The answer to an ``InventoryRequest``. The same one is sent at most every 5 minutes."""

    node: Name
    payload: Payload
    """At most 15 KiB of zlib, with at most 64 KiB of JSON: ``architecture`` (``aarch64``),
    ``python`` (``3.14.2``), ``libc`` (``glibc 2.36``), and ``distributions``, which has versions by
    normalised name."""

    @property
    def digest(self) -> int:
        """What a heartbeat names it by; 0: it is too large to send."""
        fits = len(self.payload) <= PACKED_BYTES_MAX
        return int.from_bytes(hashlib.sha256(self.payload).digest()[:7]) if fits else 0
