"""Indexes and decodes the first video stream of MP4 and MKV files, through PyAV.

The index has each frame's presentation timestamp, so the frame rate may vary. Decoding starts at a
keyframe. Its mark, which is its size plus the checksum of the video's first packet, shows that loop
recording has not put another video under the same name.
No file stays open, so deleting one frees its space, and ``DataLoader`` workers share no handle.
"""

from __future__ import annotations

import zlib
from array import array
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Any

import av
import numpy as np
from av.container import InputContainer
from av.video.reformatter import VideoReformatter
from numpy.typing import NDArray

from hetertrain.camera.clip import PIXELS_MAX, REPLACED, TOO_LARGE, Clip, Decoded, Size
from hetertrain.camera.names import NO_TIME, time_in
from hetertrain.errors import LogError
from hetertrain.logs import cache

RUN_FRAMES_MIN = 16
"""Frequent keyframes are joined into runs of about this length, since each run opens the file."""
NO_INDEX = (
    ". A plain MP4 file is unreadable until the camera closes it: "
    "record MKV or fragmented MP4, which survive a power cut"
)
UNFINISHED = "It is unfinished or truncated, so only its complete frames are read."
FROM_METADATA = (
    "Its name has no time, so its creation time is taken as its start. If the camera stores the "
    "end there, pass time_of to read_frames."
)
LEAD_SECONDS_MAX = 0.25
"""If the audio starts more than this before the first frame, the recording starts with the audio.
A shorter lead is taken to be encoder delay."""
_MKV_SEGMENT = b"\x18\x53\x80\x67\x01"


def clip_of(path: Path, name: str, start: float | None, indexes: cache.Cache) -> Clip:
    """Index a video that begins at ``start`` seconds, or else at its creation time.

    Raises:
        LogError: it has no readable frame, or no time.
    """
    facts, rows = indexes.get(path, _index)
    warnings = (UNFINISHED,) * facts["is_unfinished"] + (FROM_METADATA,) * (start is None)
    if start is None and (start := time_in(facts["created"], is_image=False)) is None:
        raise LogError(NO_TIME)
    index = rows.view(np.int64).reshape(4, -1)
    stamps, _, _, runs = index
    times = start + (stamps - facts["first_stamp"]) * facts["time_base"]
    decode = partial(_decode, path, index, facts["matrix"])
    return Clip(path, name, times, runs, decode, facts["num_damaged"], warnings)


@contextmanager
def _open(path: Path) -> Iterator[tuple[InputContainer, av.VideoStream]]:
    limit = {"max_pixels": str(PIXELS_MAX)}
    # Other formats include playlists, which would make FFmpeg open further files.
    options = {"format_whitelist": "mov,matroska"} | limit
    try:
        container = av.open(f"file:{path}", "r", options=options, metadata_errors="replace")
    except (ValueError, EOFError) as error:
        advice = NO_INDEX * (path.suffix.lower() != ".mkv")
        raise LogError(f"it is unfinished or damaged{advice}") from error
    with container:
        if not container.streams.video or not (stream := container.streams.video[0]).codec_context:
            raise LogError("it has no video in a known codec")
        # A vehicle's owner limits the cores, and a loader's workers are the way to use more.
        stream.codec_context.thread_count, stream.codec_context.options = 1, limit
        yield container, stream


def _index(path: Path) -> cache.Decoded:
    """Return a video's facts, and each frame's timestamp, keyframe, its mark, and run."""
    with _open(path) as (container, stream):
        table = np.fromiter(_list_packets(container, stream), np.dtype((np.int64, 4)))
        whole = table[table[:, 3] == 0]
        stamps, marks, is_hidden, _ = whole[np.unique(whole[:, 0], return_index=True)[1]].T
        keys = np.maximum.accumulate(np.where(marks, np.arange(len(stamps)), -1))
        if not (is_kept := (keys >= 0) & (is_hidden == 0)).any():
            raise LogError("it has no complete frame")
        time_base, first = float(stream.time_base or 0), int(stamps[is_hidden == 0][0])
        start = container.start_time
        lead = 0 if start is None else first * time_base - start / av.time_base
        entries, file_bytes = stream.index_entries, container.size or 0
        is_cut = len(entries) > 0 and entries[-1].pos + entries[-1].size > file_bytes
        count = max(len(table), len(entries) * is_cut)
        facts = {
            "time_base": time_base,
            "first_stamp": first - lead / time_base * (lead > LEAD_SECONDS_MAX),
            "created": container.metadata.get("creation_time", ""),
            "num_damaged": count - int(is_kept.sum() + is_hidden.sum()),
            "is_unfinished": is_cut or _is_unfinished_mkv(path, file_bytes),
        }
    index = np.stack([stamps, stamps[keys], marks[keys], keys // RUN_FRAMES_MIN])
    return facts | {"matrix": _display_matrix(path)}, index[:, is_kept].flatten().view(np.float32)


def _list_packets(container: InputContainer, stream: av.VideoStream) -> Iterator[tuple[int, ...]]:
    """Yield each packet's timestamp, its mark or 0, and whether it is hidden, and damaged."""
    with suppress(av.InvalidDataError, EOFError):
        packets, entries = container.demux(stream), stream.index_entries
        head = list(islice(packets, RUN_FRAMES_MIN))
        checksum = zlib.crc32(head[0])
        # An MP4 file's own index spares reading it, but has the decoding times. They must agree.
        is_listed = 0 < stream.frames == len(entries) and not stream.codec_context.has_b_frames
        listed = [(e.timestamp, e.is_keyframe) for e in islice(entries, len(head))]
        if is_listed and listed == [(p.pts, p.is_keyframe) for p in head]:
            end = container.size or 0
            for e in entries:
                mark = e.is_keyframe * (checksum + e.size)
                yield e.timestamp, mark, e.is_discard, e.pos + e.size > end
            return
        for p in chain(head, packets):
            if p.size:
                mark = p.is_keyframe * (checksum + p.size)
                yield p.pts or 0, mark, p.is_discard, p.is_corrupt or p.pts is None


def _is_unfinished_mkv(path: Path, file_bytes: int) -> bool:
    """Tell whether an MKV file lacks its end. Until it is closed, it states the largest size."""
    before, segment, after = _read(path, 0, 80).partition(_MKV_SEGMENT)
    end = len(before + segment) + 7 + int.from_bytes(after[:7])
    return bool(segment) and (end > file_bytes or not any(_read(path, end - 16, 16)))


def _read(path: Path, offset: int, count: int) -> bytes:
    with path.open("rb") as file:
        file.seek(offset)
        return file.read(count)


def _display_matrix(path: Path) -> list[int]:
    """Return the 2 × 2 matrix that rotates or mirrors the frames, which only a frame reveals."""
    with _open(path) as (container, stream):
        if not 0 < stream.width * stream.height <= PIXELS_MAX:  # FFmpeg clears a refused size.
            raise LogError(TOO_LARGE)
        for packet in container.demux(stream):
            with suppress(av.FFmpegError):
                for frame in packet.decode():
                    if (matrix := frame.side_data.get("DISPLAYMATRIX")) is None:
                        return [1, 0, 0, 1]
                    return [array("i", bytes(matrix))[place] for place in (0, 1, 3, 4)]
    raise LogError("none of its frames can be decoded")


def _decode(
    path: Path, index: NDArray[np.int64], matrix: list[int], numbers: list[int], size: Size
) -> Decoded:
    stamps, keys, marks, _ = index[:, numbers].tolist()
    wanted, scaler = dict(zip(stamps, numbers, strict=True)), VideoReformatter()
    is_sideways = abs(matrix[1]) > abs(matrix[0])
    height, width = size[::-1] if is_sideways else size
    across, down = (-1 if each < 0 else 1 for each in (matrix[1:3] if is_sideways else matrix[::3]))
    with _open(path) as (container, stream):
        checksum = zlib.crc32(next(container.demux(stream)))
        # The first keyframe gives all frames, unless damage stops the decoder.
        for key, mark in dict(zip(keys, marks, strict=True)).items():
            packets = _packets(container, stream, key, mark - checksum)
            for place, frame in enumerate(_frames(path, stream, packets)):
                # FFmpeg may never recover the true picture. An edit list can hide a keyframe.
                if not place and frame.pts > max(key, index[0, 0]):
                    raise LogError("its keyframes are not whole pictures: turn off intra refresh")
                if frame.pts in wanted:
                    scaled = scaler.reformat(frame, width, height, "rgb24", threads=1)
                    image: Any = scaled.to_ndarray()[::down, ::across]
                    yield wanted.pop(frame.pts), image.swapaxes(0, 1) if is_sideways else image
                if frame.pts >= stamps[-1]:
                    return


def _packets(
    container: InputContainer, stream: av.VideoStream, key: int, key_bytes: int
) -> Iterator[av.Packet[av.VideoStream]]:
    """Yield the packets from the keyframe with the timestamp ``key`` on."""
    # Some files seek by decoding time, which can lead past the keyframe.
    for target in (key, key - int(10 / (stream.time_base or 1))):
        container.seek(target, stream=stream)
        packets = container.demux(stream)
        first = next((p for p in packets if p.is_keyframe and (p.pts or 0) >= key), None)
        if first is not None and (first.pts, first.size) == (key, key_bytes):
            yield first
            yield from packets
            return
    raise LogError(REPLACED)


def _frames(
    path: Path, stream: av.VideoStream, packets: Iterator[av.Packet[av.VideoStream]]
) -> Iterator[av.VideoFrame]:
    """Decode up to the first damage, which would smear all frames until the next keyframe."""
    sound = set()
    with suppress(av.InvalidDataError, EOFError):
        for packet in packets:
            if packet.is_corrupt or not packet.size or _is_zeroed(path, packet):
                break
            frames = packet.decode()
            if any(frame.is_corrupt for frame in frames):
                return
            sound.add(packet.pts)
            yield from frames
    yield from (each for each in stream.decode(None) if each.pts in sound and not each.is_corrupt)


def _is_zeroed(path: Path, packet: av.Packet[av.VideoStream]) -> bool:
    """Tell whether a packet reaches into an unwritten sector, which decoders take for data."""
    content, end = bytes(packet).rstrip(b"\0"), (packet.pos or 0) + packet.size
    # An encoder may pad a packet with NUL bytes, but those end where the packet does.
    if len(content) < packet.size - 1 and _read(path, end, 8) == bytes(8):
        return True
    # These codecs escape every run of NUL bytes.
    return packet.stream.codec_context.name in ("h264", "hevc") and bytes(512) in content
