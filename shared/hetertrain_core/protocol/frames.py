"""The one frame that carries each message: versioned, validated, limited in size.

::

    offset  0  2        3     4              8               12        20
            HT version  kind  header bytes   payload bytes   digest    header (msgpack), payload
            (raw)

The digest (BLAKE2b, 8 bytes) covers all the rest, the frame's head included. The header is msgpack;
the payload stays raw, because msgpack copies binaries. A stranger's frame is refused by ``unpack``
with a reason before it is looked at further, and a header is validated field by field; nothing in a
frame is ever executed.
"""

import hashlib
import struct
from collections.abc import Callable, Iterable
from dataclasses import MISSING, dataclass, field, fields
from itertools import chain
from typing import Annotated, Any, BinaryIO, ClassVar, dataclass_transform

import msgpack
from pydantic import GetPydanticSchema, TypeAdapter, ValidationError
from pydantic_core import core_schema

from hetertrain_core.base.errors import FrameError, ProtocolError

MAGIC = b"HT"
PROTOCOL_VERSION = 1
FIRST_PROTOCOL = "release 0.1.0"
"""It has the number 1 too, but other messages."""
HEADER_BYTES_MAX = 1 << 22
PAYLOAD = "payload"
"""The field of a message that follows its header."""
FRAME = "frame"
"""The field of a message that remembers how it came."""
SPARSE = {"is_sparse": True}
"""The metadata of a message's field that is left out while it has its default, which is empty."""
HEAD = struct.Struct("<2sBBII8s")

Payload = Annotated[
    bytes | memoryview, GetPydanticSchema(lambda _source, _handler: core_schema.any_schema())
]


class Message:
    """What travels as a frame."""

    __slots__ = ()
    __dataclass_fields__: ClassVar[dict[str, Any]]


RETIRED_KINDS = (33, 34)
"""The numbers of messages that no longer exist."""
KINDS: dict[int, type[Message]] = {}
"""Each message by its number; a part knows those whose modules it has loaded."""
_NUMBERS: dict[type[Message], int] = {}
_HEADER_FIELDS: dict[type[Message], tuple[str, ...]] = {}
_OMITTED: dict[type[Message], dict[str, object]] = {}
"""The values that a message's header leaves out, by field."""
_ADAPTERS: dict[type[Message], TypeAdapter[Message]] = {}
"""Made when a message is read for the first time."""


@dataclass_transform(frozen_default=True, kw_only_default=True, field_specifiers=(field,))
def message[M: Message](kind: int, *, omits_defaults: bool = False) -> Callable[[type[M]], type[M]]:
    """Make a class the message whose frames have this number: a frozen dataclass. The numbers are
    the protocol: never use one again. So are the defaults of a message that ``omits_defaults``.
    """

    def define(plain: type[M]) -> type[M]:
        made = dataclass(frozen=True, slots=True, kw_only=True)(plain)
        assert kind not in (*KINDS, *RETIRED_KINDS), f"the number {kind} is taken"
        KINDS[kind], _NUMBERS[made] = made, kind
        _HEADER_FIELDS[made] = tuple(
            each.name for each in fields(made) if each.init and each.name != PAYLOAD
        )
        _OMITTED[made] = {
            each.name: each.default_factory() if callable(each.default_factory) else each.default
            for each in fields(made)
            if omits_defaults or "is_sparse" in each.metadata
        }
        return made

    return define


def pack(message: Message) -> bytes:
    """Put a message into one frame."""
    payload = getattr(message, PAYLOAD, b"")
    return b"".join((pack_head(message, payload), payload))


def pack_head(message: Message, *payload: bytes | memoryview) -> bytes:
    """Return what goes before the parts of a payload, in a frame that is never put together."""
    return pack_stream_head(message, sum(len(part) for part in payload), payload)


def pack_stream_head(
    message: Message, num_bytes: int, payload: Iterable[bytes | memoryview]
) -> bytes:
    """Return what goes before a payload of ``num_bytes`` that is read once, part by part."""
    header = header_bytes(message)
    assert len(header) <= HEADER_BYTES_MAX, "a header is small"
    head = (MAGIC, PROTOCOL_VERSION, _NUMBERS[type(message)], len(header), num_bytes)
    digest = _digest(HEAD.pack(*head, b""), header, more=payload)
    return b"".join((HEAD.pack(*head, digest), header))


def header_bytes(message: Message) -> bytes:
    """Return the header of a message's frame."""
    plain = header_of(message)
    if omitted := _OMITTED.get(type(message)):
        plain = {
            name: value for name, value in plain.items() if value != omitted.get(name, MISSING)
        }
    header: bytes = msgpack.packb(plain, default=_plain)
    return header


def _plain(value: Any) -> dict[str, Any]:
    """Return a dataclass's fields; msgpack asks again for those that are dataclasses themselves."""
    found = ((each, getattr(value, each.name)) for each in fields(value))
    return {each.name: own for each, own in found if own or "is_sparse" not in each.metadata}


def header_of(message: Message) -> dict[str, Any]:
    """Return what the header of a message's frame says, by name."""
    return {name: getattr(message, name) for name in _HEADER_FIELDS[type(message)]}


def normal[M: Message](message: M) -> M:
    """Return a message as its receiver will read it, without a payload."""
    read = _parse(type(message), memoryview(header_bytes(message)), None)
    assert isinstance(read, type(message)), "it was parsed as one"
    return read


def unpack(frame: bytes | bytearray | memoryview, *, is_verified: bool = False) -> Message:
    """Read a frame; the message's payload is a view into it.

    ``is_verified`` says that its bytes were compared with a digest before, or will be.

    Raises:
        FrameError: with reason ``foreign``, ``version``, ``kind``, ``length``, ``digest`` or
        ``header``.
    """
    view = memoryview(frame)
    if len(view) < HEAD.size or bytes(view[:2]) != MAGIC:
        raise FrameError("foreign", f"{len(view)} bytes that do not begin with {MAGIC!r}")
    magic, version, kind, header_bytes, payload_bytes, digest = HEAD.unpack(view[: HEAD.size])
    if version != PROTOCOL_VERSION:
        raise ProtocolError(f"version {version}", is_newer=version > PROTOCOL_VERSION)
    message_class = KINDS.get(kind)
    if message_class is None:
        raise FrameError("kind", f"unknown kind {kind}")
    if len(view) != HEAD.size + header_bytes + payload_bytes or header_bytes > HEADER_BYTES_MAX:
        raise FrameError("length", f"{len(view)} bytes, announced {header_bytes} + {payload_bytes}")
    header = view[HEAD.size : HEAD.size + header_bytes]
    payload = view[HEAD.size + header_bytes :]
    blank = HEAD.pack(magic, version, kind, header_bytes, payload_bytes, b"")
    if not is_verified and _digest(blank, header, payload) != digest:
        raise FrameError("digest", "damaged in transit")
    found = _parse(message_class, header, payload)
    if hasattr(message_class, FRAME):
        object.__setattr__(found, FRAME, frame)
    return found


def is_intact(head: bytes, payload: memoryview) -> bool:
    """Compare a frame with its digest; ``head`` is all that goes before its ``payload``."""
    *start, digest = HEAD.unpack_from(head)
    return bool(_digest(HEAD.pack(*start, b""), head[HEAD.size :], payload) == digest)


def carries(frame: bytes | memoryview, message_class: type[Message]) -> bool:
    """Tell by its head whether a frame is said to be of a kind."""
    return frame[3:4] == bytes((_NUMBERS[message_class],))


def unpack_as[M: Message](
    message_class: type[M], frame: bytes | bytearray | memoryview, *, is_verified: bool = False
) -> M:
    """Read a frame that must carry a ``message_class``.

    Raises:
        FrameError: it is damaged, or carries something else (reason ``content``).
    """
    found = unpack(frame, is_verified=is_verified)
    if not isinstance(found, message_class):
        raise FrameError(
            "content", f"{type(found).__name__} where {message_class.__name__} was due"
        )
    return found


def read_head[M: Message](message_class: type[M], file: BinaryIO, size_bytes: int) -> M:
    """Read a file that is one frame up to its payload, and return the message without that. The
    caller verifies the file's bytes.

    Raises:
        FrameError: it is malformed, or carries something else.
    """
    head = file.read(HEAD.size)
    if len(head) == HEAD.size and head.startswith(MAGIC):
        *start, header_bytes, payload_bytes, _ = HEAD.unpack(head)
        if size_bytes != HEAD.size + header_bytes + payload_bytes:
            text = f"{size_bytes} bytes, announced {header_bytes} + {payload_bytes}"
            raise FrameError("length", text)
        header = file.read(min(header_bytes, HEADER_BYTES_MAX))
        head = HEAD.pack(*start, header_bytes, 0, b"") + header
    return unpack_as(message_class, head, is_verified=True)


def _parse(message_class: type[Message], header: memoryview, payload: memoryview | None) -> Message:
    name = message_class.__name__
    try:
        plain = msgpack.unpackb(header, use_list=False, strict_map_key=False)
        # No later header has this field. Validation would ignore it, and accept an old update.
        if isinstance(plain, dict) and "lineage" in plain:
            raise ProtocolError(FIRST_PROTOCOL, is_newer=False)
        if payload is not None and hasattr(message_class, PAYLOAD):
            plain[PAYLOAD] = payload
        elif payload:
            raise FrameError("header", f"{name} has no payload")
        if message_class not in _ADAPTERS:
            _ADAPTERS[message_class] = TypeAdapter(message_class)
        return _ADAPTERS[message_class].validate_python(plain)
    except ValidationError as error:
        first = error.errors()[0]
        where = ".".join(map(str, first["loc"]))
        raise FrameError("header", f"{name}.{where}: {first['msg']}") from error
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise FrameError("header", f"{name}: {error}") from error


def _digest(*parts: bytes | memoryview, more: Iterable[bytes | memoryview] = ()) -> bytes:
    hasher = hashlib.blake2b(digest_size=8)
    for part in chain(parts, more):
        hasher.update(part)
    return hasher.digest()
