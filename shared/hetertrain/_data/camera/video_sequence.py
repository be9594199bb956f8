"""Indexes AVI files and raw streams, which store frames in decoding order without timestamps.

FFmpeg guesses their timestamps, and guesses differently after a seek. This index therefore has each
packet's place in the file, and a timestamp that follows from its rank in presentation order.

A *group* is the packets from a keyframe up to the next one. Its frames are shown together, even in
an open GOP, so damage in one group never moves another's frames. Only the decoder knows the order
within a group that has B-frames, so such a file is decoded once for its index.
"""

import re
import zlib
from collections.abc import Iterator
from contextlib import suppress
from itertools import count, pairwise
from pathlib import Path
from typing import Any, cast

import av
import numpy as np
from av.bitstream import BitStreamFilterContext
from av.container import InputContainer
from numpy.typing import NDArray

from hetertrain._data.camera.clip import REPLACED
from hetertrain._data.camera.video_file import SECTOR, Packet, is_whole, read_bytes, sound_frames
from hetertrain_core.base.errors import LogError

PACKET = np.dtype(
    [(name, np.int64) for name in ("stamp", "offset", "size", "checksum", "is_key", "is_lost")]
)
"""A damaged packet has the size 0. A lost one gives no frame, but other frames may refer to it."""
_H264_B_SLICE = re.compile(rb"\x00\x00\x01[\x01\x21\x41\x61][\x9c-\xaf]")
"""A start code, a slice's NAL header, macroblock 0, and slice type 1 or 6 (H.264, 7.3.3)."""
_CHUNK_HEAD_BYTES = 8

Table = NDArray[np.void]


def list_packets(
    path: Path, container: InputContainer, stream: av.VideoStream
) -> tuple[Table, dict[str, Any]]:
    """Return the packets in the order of the file, and the facts about the file's damage.

    Raises:
        LogError: there is no keyframe.
    """
    # Reading adds entries to these, so they are taken first.
    listed = {each.pos + _CHUNK_HEAD_BYTES: each.timestamp for each in stream.index_entries}
    table = np.fromiter(_scan(path, container, stream), PACKET)
    if not table["is_key"].any():
        raise LogError("it has no complete frame")
    if container.format.name == "avi":
        is_cut = _is_unfinished_avi(path, has_all=table["stamp"][-1] + 1 == stream.frames)
        is_listed = not is_cut and table["offset"][-1] in listed
        table = _as_listed(table, listed) if is_listed else _before_hole(path, table)
        num_certain = len(table)
    else:
        table["stamp"] = np.arange(len(table))
        if is_cut := _ends_within_frame(path, stream, table):
            table["size"][-1] = 0
        # Nothing says how many frames a damaged part had.
        num_certain = int(np.append(table["size"], 0).argmin())
    table["is_lost"] = table["size"] == 0
    table["is_key"] &= table["size"] > 0  # FFmpeg takes a packet without a header for a keyframe.
    if stream.codec_context.reorder_depth:
        _reorder(path, stream, table, is_cut=is_cut)
    return table, {
        "is_unfinished": is_cut,
        "num_certain": num_certain,
        "has_hole": num_certain < len(table),
    }


def read_packets(
    path: Path, stream: av.VideoStream, rows: Table, head: Packet | None = None
) -> Iterator[Packet]:
    """Yield the packets of these rows, up to the first damaged one.

    They get the palette of ``head``, the file's first packet, which alone has it.

    Raises:
        LogError: the file has other content now.
    """
    # Xvid and DivX may pack a B-frame into the packet before it, which is misread after a seek.
    is_mpeg4 = stream.codec_context.name == "mpeg4"
    unpacker = BitStreamFilterContext("mpeg4_unpack_bframes" if is_mpeg4 else "null", stream)
    for row in rows:
        stamp, offset, size, checksum, is_key, _ = row.item()
        if not size:
            return
        if zlib.crc32(content := read_bytes(path, offset, size)) != checksum:
            raise LogError(REPLACED)
        packet = _packet(content, stamp, is_key=is_key)
        if head is not None and head.has_sidedata("palette"):
            packet.set_sidedata(head.get_sidedata("palette"))
        yield from cast("list[Packet]", unpacker.filter(packet))


def _packet(content: bytes, stamp: int | None, *, is_key: bool) -> Packet:
    packet: Any = av.Packet(len(content))  # Unlike wrapped bytes, it has the decoders' padding.
    packet.update(content)
    packet.pts, packet.is_keyframe = stamp, is_key
    return packet  # type: ignore[no-any-return]  # PyAV types a new packet as of any stream.


def _scan(
    path: Path, container: InputContainer, stream: av.VideoStream
) -> Iterator[tuple[int, ...]]:
    codec, is_avi, end = stream.codec_context, container.format.name == "avi", 0
    with suppress(av.InvalidDataError, EOFError):
        for packet in (each for each in container.demux(stream) if each.size):
            content, offset = bytes(packet), (packet.pos or 0) if is_avi else end
            # H.264 need not declare its B-frames, and FFmpeg looks only at the first few frames.
            if codec.name == "h264" and not codec.reorder_depth and _H264_B_SLICE.search(content):
                codec.reorder_depth = 2
            end, size = offset + packet.size, packet.size * is_whole(path, packet)
            size *= is_avi or SECTOR not in content.rstrip(b"\0")  # It may hide whole JPEG images.
            yield packet.dts or 0, offset, size, zlib.crc32(content), packet.is_keyframe, 0


def _is_unfinished_avi(path: Path, *, has_all: bool) -> bool:
    """Tell whether an AVI file lacks its end. Each RIFF part gets its size when it is closed."""
    end = 0
    while (head := read_bytes(path, end, _CHUNK_HEAD_BYTES)).startswith(b"RIFF"):
        if (size := int.from_bytes(head[4:], "little")) < 16:
            return True
        end += _CHUNK_HEAD_BYTES + size
    return end > path.stat().st_size or not (has_all or any(read_bytes(path, end - 16, 16)))


def _as_listed(table: Table, listed: dict[int, int]) -> Table:
    """Number the frames by the file's index, since FFmpeg does not count a destroyed chunk."""
    whole = np.zeros(len(listed), PACKET)
    _, places, found = np.intersect1d(list(listed), table["offset"], return_indices=True)
    whole[places] = table[found]
    whole["stamp"] = list(listed.values())
    return whole


def _before_hole(path: Path, table: Table) -> Table:
    """Give up the frames after a destroyed chunk, because only an index could number them."""
    with path.open("rb") as file:
        for place, (start, end) in enumerate(pairwise(table["offset"] - _CHUNK_HEAD_BYTES), 1):
            offset = file.seek(start)
            while offset < end and (head := file.read(_CHUNK_HEAD_BYTES))[:4].isalnum():
                size = 4 if head[:4] in (b"RIFF", b"LIST") else int.from_bytes(head[4:], "little")
                offset = file.seek(size + size % 2, 1)
            if offset != end:
                table["size"][place:] = 0
                break
    return table


def _ends_within_frame(path: Path, stream: av.VideoStream, table: Table) -> bool:
    """Tell whether a raw stream's last packet is incomplete."""
    content = read_bytes(path, table["offset"][-1], table["size"][-1])
    if not content or content.endswith(SECTOR[:16]):
        return True
    if stream.codec_context.name == "mjpeg":
        return content.rfind(b"\xff\xd9") <= content.rfind(b"\xff\xda")  # No end after the scan.
    # In an open GOP, the last frame may need the group before its own.
    rows = table[np.flatnonzero(table["is_key"])[-2:][0] :]
    if not rows["size"].all():
        return False

    def picture(tail: bytes) -> list[bytes]:
        last = _packet(content + tail, len(table), is_key=bool(rows["is_key"][-1]))
        frames = sound_frames(stream, [*read_packets(path, stream, rows[:-1]), last])
        return [f.to_ndarray(format="rgb24").tobytes() for f in frames if f.pts == len(table)]

    # HEVC's decoder reads past a cut without complaint, so the picture depends on what follows.
    found = picture(b"")
    return not found or (stream.codec_context.name == "hevc" and found != picture(b"\xa5" * 64))


def _reorder(path: Path, stream: av.VideoStream, table: Table, *, is_cut: bool) -> None:
    """Hand out the timestamps in presentation order, and mark frames of unknown rank as lost."""
    stamps, order = table["stamp"].copy(), np.arange(len(table))
    table["stamp"], table["is_lost"] = order, True
    shown: dict[Any, int] = {}
    for key, end in pairwise([*np.flatnonzero(table["is_key"]).tolist(), len(table)]):
        if is_restart := key not in shown:
            frames = sound_frames(stream, read_packets(path, stream, table[key:]))
            shown = {frame.pts: place for place, frame in enumerate(frames)}
        # After a restart, the decoder omits the frames that are shown before the keyframe.
        second = next((n for n in range(key + 1, end) if n in shown or not is_restart), key + 1)
        stop = next(n for n in count(second) if n == end or n not in shown)
        known = sorted(shown.keys() & {key, *range(second, stop)}, key=shown.__getitem__)
        if stop < end or (is_cut and end == len(table)):  # A missing frame may precede these.
            del known[-stream.codec_context.reorder_depth :]
        order[key:end] = list(dict.fromkeys([*range(key + 1, second), *known, *range(key, end)]))
        table["is_lost"][known] = False
    # An AVI file's empty chunks are in decoding time, which lags by the depth of the reordering.
    depth, steps = stream.codec_context.reorder_depth, np.diff(stamps)
    steps = np.append(steps, np.sort(steps)[:1].repeat(depth))[depth:]
    table["stamp"][order] = np.cumsum([stamps[0], *steps])
