"""A gateway's partials and bundles as messages: written there, read where they are merged."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import astuple, replace

import numpy as np
from numpy.typing import NDArray

from hetertrain_core import codec
from hetertrain_core.aggregation.update import (
    CONTRIBUTIONS_MAX,
    DELTA_MAX,
    GROUPS_MAX,
    BaseGroup,
    Contribution,
    Partial,
    slots_for,
)
from hetertrain_core.base.errors import FrameError, PayloadError
from hetertrain_core.learning.layout import WHOLE, Range
from hetertrain_core.learning.policy import VALUE_LIMIT_MAX, Statistics
from hetertrain_core.protocol.frames import unpack, unpack_as
from hetertrain_core.protocol.messages import Bundle, PartialSums, Update
from hetertrain_core.protocol.model import plain_integers


def sums_of(
    node: str,
    seq: int,
    sync: int | None,
    partial: Partial,
    run_id: str = "",
    payloads: Sequence[bytes] = (),
    *,
    is_chain: bool = False,
) -> PartialSums:
    """Write a partial. ``payloads``: each group's sums as the codec has them, in the order of base
    versions; empty: the sums themselves. The contributions of a chain keep their order.
    """
    groups = sorted(partial.groups.items())
    exact = (group.sums.astype("<i8").tobytes() for _, group in groups)
    items = list(partial.contributions.values()) if is_chain else partial.in_order()
    parts: defaultdict[Range, list[int]] = defaultdict(list)
    for place, item in enumerate(items):
        if item.covers != WHOLE:
            parts[item.covers].append(place)
    return PartialSums(
        node=node,
        seq=seq,
        sync=sync,
        run_id=run_id,
        groups=tuple((version, group.examples_cap) for version, group in groups),
        integers=plain_integers(partial.integers),
        contributions=tuple(astuple(item)[:-1] for item in items),
        parts=tuple((covers, tuple(places)) for covers, places in sorted(parts.items())),
        group_bytes=tuple(len(payload) for payload in payloads),
        is_chain=is_chain,
        is_ordered=is_chain,
        payload=b"".join(payloads or exact),
    )


def group_payloads(sums: PartialSums) -> list[memoryview]:
    """Return the codec's payload of each group of an encoded partial; none where it is exact.

    Raises:
        FrameError: they do not fit the groups.
    """
    if not sums.group_bytes:
        return []
    num_groups = len(sums.groups)
    if num_groups != len(sums.group_bytes) or num_groups > GROUPS_MAX:
        raise FrameError("content", f"{len(sums.group_bytes)} payloads for {num_groups} groups")
    return _pieces(memoryview(sums.payload), sums.group_bytes)


def _pieces(payload: memoryview, sizes: Sequence[int]) -> list[memoryview]:
    if sum(sizes) != len(payload):
        raise FrameError("content", f"{len(payload)} bytes where {sum(sizes)} were due")
    starts = np.cumsum((0, *sizes)).tolist()
    return [payload[start : start + size] for start, size in zip(starts[:-1], sizes, strict=True)]


def _read_groups(sums: PartialSums, num_parameters: int) -> Sequence[NDArray[np.int64]]:
    encoded, num_groups = group_payloads(sums), len(sums.groups)
    if not encoded:
        if num_groups == 0 or len(sums.payload) != 8 * num_groups * num_parameters:
            num_bytes = len(sums.payload)
            raise FrameError("content", f"{num_bytes} bytes of sums for {num_groups} groups")
        exact = np.frombuffer(sums.payload, "<i8").astype(np.int64)
        return list(exact.reshape(num_groups, -1))
    limit = min(VALUE_LIMIT_MAX * len(sums.contributions), DELTA_MAX * CONTRIBUTIONS_MAX)
    found = []
    for each in encoded:
        try:
            decoded = codec.parse(each, num_parameters)
        except PayloadError as error:
            raise FrameError("content", f"sums: {error}") from error
        if not decoded.peak() <= limit:
            raise FrameError("content", f"a sum of {decoded.peak():g} is over {limit:g}")
        total = np.zeros(num_parameters, np.int64)
        codec.add_into(total, decoded, 1.0)
        found.append(total)
    return found


def read_partial(sums: PartialSums, num_parameters: int) -> Partial:
    """Return the partial that was written, of a model of ``num_parameters``.

    Raises:
        FrameError: the sums do not match their head.
    """
    groups = _read_groups(sums, num_parameters)
    items = [Contribution(*fields) for fields in sums.contributions]
    for covers, places in sums.parts:
        last = max(places, default=len(items))
        if last >= len(items) or not covers[0] < covers[1] <= WHOLE[1]:
            raise FrameError("content", f"no contribution covers {covers}")
        for place in places:
            items[place] = replace(items[place], covers=covers)
    if any(not 0 < item.mass <= item.examples or item.steps < 1 for item in items):
        raise FrameError("content", "a contribution without mass, examples or steps")
    partial = Partial(
        {version: BaseGroup(cap, groups[i]) for i, (version, cap) in enumerate(sums.groups)},
        np.asarray(sums.integers, np.int64),
        {(item.node, item.seq): item for item in items},
    )
    if len(partial.groups) != len(groups) or len(partial.contributions) != len(items):
        raise FrameError("content", "a group or contribution is there twice")
    return partial


def bundle_of(
    node: str,
    seq: int,
    sync: int | None,
    frames: Sequence[bytes],
    run_id: str,
    statistics: Mapping[int, Statistics],
) -> Bundle:
    """Put updates, each in its own frame, together. ``statistics``: of their base versions."""
    return Bundle(
        node=node,
        seq=seq,
        sync=sync,
        run_id=run_id,
        statistics=dict(statistics),
        sizes=tuple(len(frame) for frame in frames),
        payload=b"".join(frames),
    )


def read_bundle(bundle: Bundle) -> tuple[Update, ...]:
    """Return the updates of a bundle.

    Raises:
        FrameError: one is damaged or there twice, or there are none.
    """
    pieces = _pieces(memoryview(bundle.payload), bundle.sizes)
    updates = tuple(unpack_as(Update, piece) for piece in pieces)
    if not updates or len({(update.node, update.seq) for update in updates}) != len(updates):
        raise FrameError("content", "a bundle without updates, or with one twice")
    return updates


def bundle_slots(updates: Sequence[Update], statistics: Mapping[int, Statistics], size: int) -> int:
    """Return how much of a partial's room the admissible ones of these updates take at most."""
    total = 0
    for update in updates:
        peak = limit = statistics.get(update.base_version, Statistics()).value_limit
        if limit > DELTA_MAX:
            with suppress(PayloadError):
                peak = min(limit, codec.parse(update.payload, size).peak())
        total += slots_for(peak)
    return total


def contributors(frame: bytes) -> tuple[tuple[str, int], ...]:
    """Return which updates, by node and number, a content has; a partial's sums are not read.

    Raises:
        FrameError: the frame is damaged, or carries something else.
    """
    found = unpack(frame)
    match found:
        case Update():
            return ((found.node, found.seq),)
        case PartialSums():
            return tuple((node, seq) for node, seq, *_ in found.contributions)
        case Bundle():
            return tuple((update.node, update.seq) for update in read_bundle(found))
        case _:
            raise FrameError("content", f"{type(found).__name__} has no updates")
