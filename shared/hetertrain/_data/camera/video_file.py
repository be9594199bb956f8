"""Opens a video through PyAV, and decodes its packets up to the first damage."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import av
from av.container import InputContainer

from hetertrain._data.camera.clip import PIXELS_MAX
from hetertrain_core.base.errors import LogError

RAW_FORMATS = ("h264", "hevc", "mjpeg", "jpeg_pipe")
"""FFmpeg's names for streams without a container."""
NO_INDEX = (
    ". A plain MP4 file is unreadable until the camera closes it: "
    "record MKV or fragmented MP4, which survive a power cut"
)
SECTOR = bytes(512)

type Packet = av.Packet[av.VideoStream]


@contextmanager
def open_video(path: Path) -> Iterator[tuple[InputContainer, av.VideoStream]]:
    """Open a file's first video stream.

    Raises:
        LogError: it has none that can be read.
    """
    limit = {"max_pixels": str(PIXELS_MAX)}
    # Other formats include playlists, which would make FFmpeg open further files.
    options = {"format_whitelist": ",".join(("mov", "matroska", "avi", *RAW_FORMATS))} | limit
    try:
        container = av.open(f"file:{path}", "r", options=options)
    except (ValueError, EOFError) as error:
        advice = NO_INDEX * (path.suffix.lower() in (".mp4", ".mov"))
        raise LogError(f"it is unfinished or damaged{advice}") from error
    with container:
        if not container.streams.video or not (stream := container.streams.video[0]).codec_context:
            raise LogError("it has no video in a known codec")
        # A vehicle's owner limits the cores, and a loader's workers are the way to use more.
        stream.codec_context.thread_count, stream.codec_context.options = 1, {**limit}
        yield container, stream


def sound_frames(stream: av.VideoStream, packets: Iterable[Packet]) -> Iterator[av.VideoFrame]:
    """Decode up to the first damage, which would smear all frames until the next keyframe."""
    sound = set()
    stream.codec_context.flush_buffers()
    with suppress(av.InvalidDataError, EOFError):
        for packet in packets:
            frames = stream.decode(packet)
            if any(frame.is_corrupt for frame in frames):
                return
            sound.add(packet.pts)
            yield from frames
    yield from (each for each in stream.decode(None) if each.pts in sound and not each.is_corrupt)


def is_whole(path: Path, packet: Packet) -> bool:
    """Tell whether a packet is complete, without an unwritten sector that would pass for data."""
    if packet.is_corrupt or not packet.size:
        return False
    content, end = bytes(packet).rstrip(b"\0"), (packet.pos or 0) + packet.size
    # An encoder may pad a packet with NUL bytes, but those end where the packet does.
    if len(content) < packet.size - 1 and read_bytes(path, end, 8) == bytes(8):
        return False
    assert packet.stream is not None
    # These codecs escape every run of NUL bytes.
    return packet.stream.codec_context.name not in ("h264", "hevc") or SECTOR not in content


def read_bytes(path: Path, offset: int, count: int) -> bytes:
    """Return a part of a file, which is shorter at its end."""
    with path.open("rb") as file:
        file.seek(offset)
        return file.read(count)
