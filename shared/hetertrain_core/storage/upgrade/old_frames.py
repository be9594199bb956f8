"""Reads the frames that version 0.1.0 stored, and says the same in today's terms."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, fields
from itertools import accumulate, pairwise
from typing import Any

import msgpack

from hetertrain_core import codec
from hetertrain_core.base.errors import FormatError, FrameError
from hetertrain_core.learning.layout import LAYOUT_OF_RUN, Vector
from hetertrain_core.learning.policy import Statistics, SyncPolicy, WeightPolicy
from hetertrain_core.protocol.events import UNNAMED_RECIPE, ConfigRecord
from hetertrain_core.protocol.frames import HEAD, MAGIC
from hetertrain_core.protocol.messages import Update
from hetertrain_core.storage.upgrade.formats import frame_digest, is_intact

UPDATE, PARTIAL, BUNDLE = 16, 17, 19
UNIT_CAPS = 4
"""A weight of 1 stood for so many caps of examples; today it stands for one."""
_NORM_LIMIT_MEDIANS = 30.0
_GROWTH_MAX, _EXACT_BYTES = 3, 4096


@dataclass(frozen=True, slots=True)
class OldFrame:
    """A frame of protocol 1, with its header as plain data."""

    kind: int
    head: dict[str, Any]
    payload: bytes

    @classmethod
    def read(cls, content: bytes) -> OldFrame:
        """Take a frame apart; raises ``FrameError`` if the disk has damaged it."""
        if not is_intact(content):
            raise FrameError("digest", "a record was damaged on the disk")
        _, _, kind, header_bytes, _, _ = HEAD.unpack_from(content)
        end = HEAD.size + header_bytes
        head = msgpack.unpackb(content[HEAD.size : end], use_list=False, strict_map_key=False)
        return cls(kind, head, content[end:])

    def packed(self) -> bytes:
        """Put it together: the classes of saved vectors belong to the parts, out of reach here."""
        header: bytes = msgpack.packb(self.head)
        head, body = (MAGIC, 1, self.kind, len(header), len(self.payload)), header + self.payload
        return HEAD.pack(*head, frame_digest(HEAD.pack(*head, b"") + body)) + body

    def pieces(self, sizes: Iterable[int]) -> list[bytes]:
        """Split the payload."""
        return [self.payload[start:end] for start, end in pairwise(accumulate(sizes, initial=0))]


def recode(vector: Vector, old_bytes: int) -> bytes:
    """Encode a delta that took ``old_bytes``: exactly where that costs little. A sparse one would
    grow a hundredfold, on a small disk and a paid link, so it is rounded once more instead.
    """
    return codec.encode(vector, max(_GROWTH_MAX * old_bytes, _EXACT_BYTES), tensors=None).payload


def update_of(frame: OldFrame, delta: Vector) -> Update:
    """Return an update under its own number, so that it still counts at most once."""
    same = ("node", "seq", "sync", "base_version", "examples", "steps", "integers")
    return Update(
        **{name: frame.head[name] for name in same},
        run_id=frame.head["lineage"],
        layout=LAYOUT_OF_RUN,
        payload=recode(delta, len(frame.payload)),
    )


def was_refused(delta: codec.Decoded, usual: Statistics) -> bool:
    """Tell whether a stored update only voted on the usual norm, and moved nothing."""
    return 0 < _NORM_LIMIT_MEDIANS * usual.norm_median < delta.norm()


def statistics_of(rows: Iterable[Sequence[Any]]) -> dict[int, Statistics]:
    """Read rows of version, cap of examples, usual steps and usual norm."""
    return {int(version): Statistics(cap, norm) for version, cap, _, norm in rows}


def config_of(terms: Mapping[str, Any]) -> ConfigRecord:
    """Return the configuration under which today's cut computes what it did in 0.1.0.

    Raises:
        FormatError: it has weights that no option of 0.1.0 could set.
    """
    old, known = terms["weights"], {each.name for each in fields(SyncPolicy)}
    if (old["outer"], old["step_exponent"]) != ("none", 0):
        raise FormatError.of("the job", f"the weights {old}")
    policy = SyncPolicy(**{name: terms["policy"][name] for name in known & terms["policy"].keys()})
    weights = WeightPolicy(
        lag_exponent=old["lag_exponent"], server_rate=old["server_rate"], fleet_share=0.0
    )
    return ConfigRecord(policy, weights, terms["lineage"], recipe=UNNAMED_RECIPE)
