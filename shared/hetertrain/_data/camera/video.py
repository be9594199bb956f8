"""Indexes and decodes the first video stream of a file, through PyAV.

The index has each frame's presentation timestamp, so the frame rate may vary. Decoding starts at a
keyframe. Its mark, which is its size plus the checksum of the video's first packet, shows that loop
recording has not put another video under the same name. ``video_sequence`` supplies the timestamps
and packets of AVI files and raw streams.
No file stays open, so deleting one frees its space, and ``DataLoader`` workers share no handle.
"""

import zlib
from array import array
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from itertools import chain, islice, takewhile
from pathlib import Path
from typing import Any

import av
import numpy as np
from av.container import InputContainer
from av.video.frame import PictureType
from av.video.reformatter import VideoReformatter
from numpy.typing import NDArray

from hetertrain._data.camera.clip import PIXELS_MAX, REPLACED, TOO_LARGE, Clip, Decoded, Size
from hetertrain._data.camera.levels import Levels
from hetertrain._data.camera.names import NO_TIME, time_in
from hetertrain._data.camera.video_file import (
    RAW_FORMATS,
    Packet,
    is_whole,
    open_video,
    read_bytes,
    sound_frames,
)
from hetertrain._data.camera.video_sequence import PACKET, Table, list_packets, read_packets
from hetertrain._data.logs import cache
from hetertrain_core.base.errors import LogError
from hetertrain_core.base.text import many

RUN_FRAMES_MIN = 16
"""Frequent keyframes are joined into runs of about this length, since each run opens the file."""
NEEDS_TIMES = (
    "a raw stream has no timestamps: pass time_of to read_frames, and return an array with the "
    "time of each frame"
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

Numbers = NDArray[np.int64]


def clip_of(
    path: Path, name: str, time: float | NDArray[np.float64] | None, indexes: cache.LogCache
) -> Clip:
    """Index a video.

    ``time`` is its start in seconds, or the time of each recorded frame in presentation order.
    Without it, the video starts at its creation time.

    Raises:
        LogError: it has no readable frame, no time, or a list of times that does not fit.
    """
    facts, rows = indexes.get(path, _index)
    own, packets = np.split(rows.view(np.int64), [5 * facts["num_kept"]])
    stamps, _, _, runs, ranks = index = own.reshape(5, -1)
    warnings = (UNFINISHED,) * facts["is_unfinished"] + (FROM_METADATA,) * (time is None)
    if isinstance(time, np.ndarray):
        times, doubts = _given_times(time, stamps, ranks, facts)
        warnings += doubts
    elif facts["is_raw"]:
        raise LogError(NEEDS_TIMES)
    elif time is None and (time := time_in(facts["created"], is_image=False)) is None:
        raise LogError(NO_TIME)
    else:
        times = time + (stamps - facts["first_stamp"]) * facts["time_base"]
    decode = partial(_decode, path, index, packets.view(PACKET), facts)
    num_lost, runs = facts["num_damaged"] + len(stamps) - len(times), runs[: len(times)]
    return Clip(
        path, name, times, runs, decode, num_lost, warnings, is_ordinary=not facts["is_deep"]
    )


def _given_times(
    times: NDArray[np.float64], stamps: Numbers, ranks: Numbers, facts: dict[str, Any]
) -> tuple[NDArray[np.float64], tuple[str, ...]]:
    """Return the times of the first frames, as far as they are certain, and any warning."""
    if (np.diff(times) <= 0).sum() > len(times) / 5:
        raise LogError(
            "many of the times that time_of gives it repeat or go back: return them as float64 "
            "with milliseconds, in the order in which the frames are shown"
        )
    count, stated = facts["num_recorded"], facts["num_stated"]
    if not facts["is_unfinished"]:
        if len(times) == count:
            return times[ranks], ()
        if len(times) == stated == facts["num_chunks"]:  # Dropped frames have times too.
            return times[stamps], ()
    counts = f"has {many(count, 'frame')}, but time_of gave {many(len(times), 'time')}"
    ranks = ranks[ranks < min(len(times), facts["num_certain"])]
    is_explained = facts["is_unfinished"] or (facts["has_hole"] and len(times) > count)
    if not is_explained or not len(ranks) or count <= stated < len(times):
        raise LogError(
            f"it {counts}: return one time for each frame, in the order in which they are shown"
        )
    return times[ranks], (f"It {counts}. They are matched from the start.",) * (len(times) != count)


def _index(path: Path) -> cache.Decoded:
    """Return the facts; each frame's timestamp, keyframe, its mark, run and rank; and packets."""
    with open_video(path) as (container, stream):
        is_raw, is_avi = container.format.name in RAW_FORMATS, container.format.name == "avi"
        if is_raw or is_avi:
            packets, facts = list_packets(path, container, stream)
            # The mark of such a keyframe is its place among the packets, from 1.
            marks, count = packets["is_key"] * np.arange(1, len(packets) + 1), len(packets)
            table = np.column_stack([packets["stamp"], marks, 0 * marks, packets["is_lost"]])
        else:
            packets = np.empty(0, PACKET)
            table = np.fromiter(_list_packets(container, stream), np.dtype((np.int64, 4)))
            entries, file_bytes = stream.index_entries, container.size or 0
            is_cut = len(entries) > 0 and entries[-1].pos + entries[-1].size > file_bytes
            count = max(len(table), len(entries) * is_cut)
            is_cut = is_cut or _is_unfinished_mkv(path, file_bytes)
            # A fragmented MP4 file states neither its length nor its number of frames.
            has_hole = stream.frames < count and not any(read_bytes(path, file_bytes - 16, 16))
            facts = {"is_unfinished": is_cut, "num_certain": count, "has_hole": has_hole}
        index, recorded = _readable(table), np.sort(table[table[:, 2] == 0, 0])
        time_base, first = float(stream.time_base or 0), int(recorded[0])
        start, depth = container.start_time, stream.codec_context.reorder_depth
        lead = 0 if start is None else first * time_base - start / av.time_base
        facts |= {
            "time_base": time_base,
            "first_stamp": 0 if is_avi else first - lead / time_base * (lead > LEAD_SECONDS_MAX),
            "created": container.metadata.get("creation_time", ""),
            "is_raw": is_raw,
            "is_avi": is_avi,
            "reorder_depth": depth,
            "num_kept": index.shape[1],
            "num_damaged": count - index.shape[1] - (len(table) - len(recorded)),
            "num_recorded": len(recorded),
            "num_chunks": int(recorded[-1]) + 1 if is_avi else None,
            "num_stated": stream.frames,
            # A B-frame that was cut off may belong before the last few frames.
            "num_certain": min(facts["num_certain"], _num_steady(recorded), len(recorded) - depth),
        }
    return facts | _appearance(path), np.append(index, packets.view(np.int64)).view(np.float32)


def _readable(table: Numbers) -> Numbers:
    """Return the index of the whole frames from the first keyframe on; the others keep a rank."""
    table = table[np.argsort(table[:, 0], kind="stable")]
    whole = np.column_stack([table, np.cumsum(table[:, 2] == 0) - 1])[table[:, 3] == 0]
    stamps, marks, is_hidden, _, ranks = whole[np.unique(whole[:, 0], return_index=True)[1]].T
    keys = np.maximum.accumulate(np.where(marks, np.arange(len(stamps)), -1))
    if not (is_kept := (keys >= 0) & (is_hidden == 0)).any():
        raise LogError("it has no complete frame")
    return np.stack([stamps, stamps[keys], marks[keys], keys // RUN_FRAMES_MIN, ranks])[:, is_kept]


def _num_steady(stamps: Numbers) -> int:
    """Count the frames before the first gap, in which frames may have been lost."""
    steps = np.diff(stamps)
    return int(np.append(len(steps) and steps > 1.5 * np.median(steps), True).argmax()) + 1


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
        stamp = 0
        for p in chain(head, packets):
            if p.size:
                mark = p.is_keyframe * (checksum + p.size)
                stamp = stamp if p.pts is None else p.pts
                yield stamp, mark, p.is_discard, p.is_corrupt or p.pts is None


def _is_unfinished_mkv(path: Path, file_bytes: int) -> bool:
    """Tell whether an MKV file lacks its end. Until it is closed, it states the largest size."""
    before, segment, after = read_bytes(path, 0, 80).partition(_MKV_SEGMENT)
    end = len(before + segment) + 7 + int.from_bytes(after[:7])
    return bool(segment) and (end > file_bytes or not any(read_bytes(path, end - 16, 16)))


def _appearance(path: Path) -> dict[str, Any]:
    """Return the kind of pixel, and the 2 × 2 matrix that rotates or mirrors the first frame."""
    with open_video(path) as (container, stream):
        if not 0 < stream.width * stream.height <= PIXELS_MAX:  # FFmpeg clears a refused size.
            raise LogError(TOO_LARGE)
        for packet in container.demux(stream):
            with suppress(av.FFmpegError):
                for frame in packet.decode():
                    matrix = [1, 0, 0, 1]
                    if (stated := frame.side_data.get("DISPLAYMATRIX")) is not None:
                        matrix = [array("i", bytes(stated))[place] for place in (0, 1, 3, 4)]
                    return {"matrix": matrix, "is_deep": bool(_deep_bits(frame.format.name))}
    raise LogError("none of its frames can be decoded")


def _decode(
    path: Path,
    index: Numbers,
    table: Table,
    facts: dict[str, Any],
    numbers: list[int],
    size: Size,
    levels: Levels,
) -> Decoded:
    (stamps, keys, marks), matrix = index[:3, numbers].tolist(), facts["matrix"]
    wanted, scaler = dict(zip(stamps, numbers, strict=True)), VideoReformatter()
    is_sideways = abs(matrix[1]) > abs(matrix[0])
    height, width = size[::-1] if is_sideways else size
    across, down = (-1 if each < 0 else 1 for each in (matrix[1:3] if is_sideways else matrix[::3]))
    with open_video(path) as (container, stream):
        head = next(container.demux(stream))
        # The first keyframe gives all frames, unless damage stops the decoder.
        for key, mark in dict(zip(keys, marks, strict=True)).items():
            if len(table):
                stream.codec_context.reorder_depth = facts["reorder_depth"]
                packets = read_packets(path, stream, table[mark - 1 :], head)
            else:
                found = _packets(container, stream, key, mark - zlib.crc32(head))
                packets = takewhile(partial(is_whole, path), found)
            for place, frame in enumerate(sound_frames(stream, packets)):
                # FFmpeg may never recover the true picture. An edit list can hide a keyframe.
                if not place and frame.pts > max(key, index[0, 0]):
                    raise LogError("its keyframes are not whole pictures: turn off intra refresh")
                if not place and facts["is_avi"] and frame.pict_type == PictureType.P:
                    raise LogError("it lacks the index of its keyframes: record MJPEG or H.264")
                if frame.pts in wanted:
                    shallow = _reduced(frame, levels) if facts["is_deep"] else frame
                    scaled = scaler.reformat(shallow, width, height, "rgb24", threads=1)
                    image: Any = scaled.to_ndarray()[::down, ::across]
                    yield wanted.pop(frame.pts), image.swapaxes(0, 1) if is_sideways else image
                if frame.pts >= stamps[-1]:
                    return


def _deep_bits(pixel_format: str) -> int:
    """Return the bits of a sensor's raw values if over 8, or else 0. YUV is scaled for display."""
    kind = av.VideoFormat(pixel_format)
    bits = kind.bits_per_pixel if kind.is_bayer else kind.components[0].bits
    return bits * (8 < bits <= 16 and (kind.is_rgb or len(kind.components) == 1))


def _reduced(frame: av.VideoFrame, levels: Levels) -> av.VideoFrame:
    bits = _deep_bits(frame.format.name)
    deep, shallow = ("rgb48le", "rgb24") if frame.format.is_rgb else ("gray16le", "gray")
    values: Any = frame.reformat(format=deep, threads=1).to_ndarray()
    return av.VideoFrame.from_ndarray(levels.reduce(values >> (16 - bits), bits), shallow)


def _packets(
    container: InputContainer, stream: av.VideoStream, key: int, key_bytes: int
) -> Iterator[Packet]:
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
