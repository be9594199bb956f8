"""Indexes and decodes the first video stream of MP4 and MKV files, through PyAV.

The index has each frame's presentation timestamp, so the frame rate may vary. Decoding starts at a
keyframe, whose checksum shows that loop recording has not put another video under the same name.
No file stays open, so deleting one frees its space, and ``DataLoader`` workers share no handle.
"""

from __future__ import annotations

import zlib
from array import array
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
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
    "it is unfinished or damaged. A plain MP4 file is unreadable until the camera closes it: "
    "record MKV or fragmented MP4, which survive a power cut"
)
UNFINISHED = "It is unfinished or truncated, so only its complete frames are read."
FROM_METADATA = (
    "Its name has no time, so its creation time is taken as its start. If the camera stores the "
    "end there, pass time_of to read_frames."
)
_NO_KEYFRAME = -1


def clip_of(path: Path, name: str, start: float | None, indexes: cache.Cache) -> Clip:
    """Index a video whose first frame is at ``start`` seconds, or else at its creation time.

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
        raise LogError(NO_INDEX) from error
    with container:
        if not container.streams.video or not (stream := container.streams.video[0]).codec_context:
            raise LogError("it has no video in a known codec")
        # A vehicle's owner limits the cores, and a loader's workers are the way to use more.
        stream.codec_context.thread_count, stream.codec_context.options = 1, limit
        yield container, stream


def _index(path: Path) -> cache.Decoded:
    """Return a video's facts, and each frame's timestamp, keyframe, its checksum, and run."""
    with _open(path) as (container, stream):
        packets, count = array("q"), 0
        with suppress(av.InvalidDataError, EOFError):
            for packet in container.demux(stream):
                count += packet.size > 0
                if packet.pts is not None and packet.size and not packet.is_corrupt:
                    checksum = zlib.crc32(packet) if packet.is_keyframe else _NO_KEYFRAME
                    packets.extend((packet.pts, checksum, packet.is_discard))
        table = np.array(packets).reshape(-1, 3)
        stamps, checksums, is_hidden = table[np.unique(table[:, 0], return_index=True)[1]].T
        own = np.where(checksums == _NO_KEYFRAME, -1, np.arange(len(stamps)))
        keys = np.maximum.accumulate(own)
        if not (is_kept := (keys >= 0) & (is_hidden == 0)).any():
            raise LogError("it has no complete frame")
        time_base = float(stream.time_base or 0)
        # A last frame and the sound may last a little longer than the last timestamp.
        end = (stamps[-1] + np.diff(stamps).max(initial=0)) * time_base + 0.5
        declared = stream.frames if container.size and _is_cut(stream, container.size) else 0
        facts = {
            "time_base": time_base,
            "first_stamp": int(stamps[is_hidden == 0][0]),
            "created": container.metadata.get("creation_time", ""),
            "num_damaged": max(count, declared) - int(is_kept.sum() + is_hidden.sum()),
            "is_unfinished": not 0 < (container.duration or 0) / av.time_base <= end,
        }
    index = np.stack([stamps, stamps[keys], checksums[keys], keys // RUN_FRAMES_MIN])
    return facts | {"matrix": _display_matrix(path)}, index[:, is_kept].flatten().view(np.float32)


def _is_cut(stream: av.VideoStream, file_bytes: int) -> bool:
    """Tell whether the file's own index lists frames beyond its end."""
    entries = stream.index_entries
    return len(entries) > 0 and entries[-1].pos + entries[-1].size > file_bytes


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
    stamps, keys, checksums, _ = index[:, numbers].tolist()
    wanted, scaler = dict(zip(stamps, numbers, strict=True)), VideoReformatter()
    is_sideways = abs(matrix[1]) > abs(matrix[0])
    height, width = size[::-1] if is_sideways else size
    across, down = (-1 if each < 0 else 1 for each in (matrix[1:3] if is_sideways else matrix[::3]))
    with _open(path) as (container, stream):
        for frame in _frames(stream, _packets(container, stream, keys[0], checksums[0])):
            if frame.pts in wanted:
                scaled = scaler.reformat(frame, width, height, "rgb24", threads=1)
                image: Any = scaled.to_ndarray()[::down, ::across]
                yield wanted.pop(frame.pts), image.swapaxes(0, 1) if is_sideways else image
            if frame.pts >= stamps[-1]:
                return


def _packets(
    container: InputContainer, stream: av.VideoStream, key: int, checksum: int
) -> Iterator[av.Packet[av.VideoStream]]:
    """Yield the packets from the keyframe with the timestamp ``key`` on."""
    # Some files seek by decoding time, which can lead past the keyframe.
    for target in (key, key - int(10 / (stream.time_base or 1))):
        container.seek(target, stream=stream)
        packets = container.demux(stream)
        first = next((p for p in packets if p.is_keyframe and (p.pts or 0) >= key), None)
        if first is not None and (first.pts, zlib.crc32(first)) == (key, checksum):
            yield first
            yield from packets
            return
    raise LogError(REPLACED)


def _frames(
    stream: av.VideoStream, packets: Iterator[av.Packet[av.VideoStream]]
) -> Iterator[av.VideoFrame]:
    """Decode up to the first damage, which would smear all frames until the next keyframe."""
    sound = set()
    with suppress(av.InvalidDataError, EOFError):
        for packet in packets:
            if packet.is_corrupt or not packet.size:
                break
            frames = packet.decode()
            if any(frame.is_corrupt for frame in frames):
                return
            sound.add(packet.pts)
            yield from frames
    yield from (each for each in stream.decode(None) if each.pts in sound and not each.is_corrupt)
