"""Camera files whose frames show their own time, and logs whose signal is that time."""

import base64
import io
import json
import struct
from fractions import Fraction

import av
import numpy as np
from google.protobuf import descriptor_pb2, message_factory, timestamp_pb2
from mcap.writer import Writer
from mcap_ros2._dynamic import serialize_dynamic
from PIL import Image

from hetertrain import read_frames, read_trips

START, SIZE, COLOUR = 1_790_000_000, (40, 64), (200, 60, 30)
STEADY = list(range(0, 4000, 40))
VARIABLE = np.cumsum([0, *np.random.default_rng(1).choice([20, 33, 50, 140], 99)]).tolist()
"""Milliseconds of 100 frames."""


def picture(milliseconds):
    """Draw the number as 4 × 4 bits, above a coloured bar."""
    bits = (milliseconds >> np.arange(16) & 1).reshape(4, 4, 1)
    image = np.full((80, 128, 3), COLOUR, np.uint8)
    image[:64] = 255 * bits.repeat(16, 0).repeat(32, 1)
    return image


def noisy(time):
    image = picture(time)
    image[64:] = np.random.default_rng(time).integers(256, size=(16, 128, 1))
    return image


def cut(path, *, is_padded=False):
    content = path.read_bytes()
    path.write_bytes(content[: len(content) * 3 // 4].ljust(len(content) * is_padded, b"\0"))


def shown(image):
    """Read the number from an image of shape (3, *SIZE)."""
    return int((np.asarray(image)[1, 4:32:8, 8::16] > 128).ravel() @ (1 << np.arange(16)))


def all_shown(frames):
    return [shown(image) for image, _ in frames]


def write_log(folder, start=START, seconds=8, first=0):
    folder.mkdir(parents=True, exist_ok=True)
    rows = (f"{start + n / 100:.2f},{first + 10 * n}\n" for n in range(100 * seconds))
    (path := folder / f"{start}.csv").write_text("time [s],clock\n" + "".join(rows))
    return path


def labelled(folder, **arguments):
    return read_frames(folder, read_trips(folder, ["clock"], rate=100), size=SIZE, **arguments)


def write_video(path, times=STEADY, *, draw=picture, codec="libx264", prepare=None, **options):
    path.parent.mkdir(parents=True, exist_ok=True)
    options = {"g": "20", "sc_threshold": "0", "threads": "1"} | options
    tick = 40 if path.suffix == ".avi" else 1  # AVI has a chunk for each tick.
    height, width, _ = draw(0).shape
    with av.open(path, "w", options=options) as video:
        stream = video.add_stream(codec, 25, options, width=width, height=height)
        stream.codec_context.time_base = Fraction(tick, 1000)
        stream.pix_fmt = "yuvj420p" if codec == "mjpeg" else "yuv420p"
        if prepare:
            prepare(stream)
        for time in times:
            frame = av.VideoFrame.from_ndarray(np.ascontiguousarray(draw(time)))
            frame.pts, frame.time_base = time // tick, Fraction(tick, 1000)
            video.mux(stream.encode(frame))
        video.mux(stream.encode())
    return path


def jpeg(milliseconds):
    Image.fromarray(picture(milliseconds)).save(content := io.BytesIO(), "JPEG")
    return content.getvalue()


def write_images(folder, times=STEADY, name="{}.jpg"):
    folder.mkdir(parents=True, exist_ok=True)
    paths = [folder / name.format(1000 * START + time) for time in times]
    for path, time in zip(paths, times, strict=True):
        path.write_bytes(jpeg(time))
    return paths


def write_mcap(path, times=STEADY, encoding="cdr", topics=("/front",), start=START, **options):
    """Write the images, and the signal ``own_clock`` at the same times."""
    draw, (schema, encode) = options.pop("draw", jpeg), _image_type(encoding)
    with path.open("wb") as file:
        (writer := Writer(file, chunk_size=20_000, **options)).start()
        kind = writer.register_schema(*schema)
        channels = [writer.register_channel(topic, encoding, kind) for topic in topics]
        bus = writer.register_channel("/bus", "json", 0)
        for time in times:
            stamp = start * 10**9 + (time - times[0]) * 10**6
            writer.add_message(bus, stamp, json.dumps({"own_clock": time}).encode(), stamp)
            for channel in channels:
                writer.add_message(channel, stamp, encode(draw(time)), stamp)
        writer.finish()
    return path


def write_stamped(path, messages, encoding="cdr"):
    """Write images or angles, each as its topic, log time, stamp (in nanoseconds) and fields."""
    with path.open("wb") as file:
        (writer := Writer(file)).start()
        channels = {}
        for topic, logged, stamp, fields in messages:
            if topic not in channels:
                name = "CompressedImage" if "data" in fields else "Steering"
                schema, encode = _stamped_type(name, encoding)
                kind = writer.register_schema(*schema)
                channels[topic] = writer.register_channel(topic, encoding, kind), encode
            channel, encode = channels[topic]
            content = encode(*divmod(int(stamp), 10**9), fields)
            writer.add_message(channel, int(logged), content, int(logged))
        writer.finish()
    return path


def _stamped_type(name, encoding):
    if encoding == "json":
        encode = json.JSONEncoder(default=lambda data: base64.b64encode(data).decode()).encode
        schema = f"foxglove.{name}", "jsonschema", b"{}"
        return schema, lambda s, n, rest: encode(
            {"timestamp": {"sec": s, "nsec": n}} | rest
        ).encode()
    if encoding == "cdr":
        own = "float64 angle" if name == "Steering" else "string format\nuint8[] data"
        header = "MSG: std_msgs/Header\nbuiltin_interfaces/Time stamp\nstring frame_id"
        name, text = (
            f"sensor_msgs/msg/{name}",
            f"std_msgs/Header header\n{own}\n{'=' * 80}\n{header}",
        )
        encode, schema = serialize_dynamic(name, text)[name], (name, "ros2msg", text.encode())
        return schema, lambda s, n, rest: encode(
            {"header": {"stamp": {"sec": s, "nanosec": n}}} | rest
        )
    files = descriptor_pb2.FileDescriptorSet()
    timestamp_pb2.DESCRIPTOR.CopyToProto(time := files.file.add())
    file = files.file.add(name="a.proto", syntax="proto3", dependency=[time.name])
    add = file.message_type.add(name=name).field.add
    add(name="timestamp", number=1, type="TYPE_MESSAGE", type_name=".google.protobuf.Timestamp")
    own = {"angle": "DOUBLE"} if name == "Steering" else {"data": "BYTES", "format": "STRING"}
    for number, field in enumerate(own, 2):
        add(name=field, number=number, type=f"TYPE_{own[field]}")
    kind = message_factory.GetMessages(files.file)[name]
    schema = name, "protobuf", files.SerializeToString()
    return schema, lambda s, n, rest: kind(
        timestamp={"seconds": s, "nanos": n}, **rest
    ).SerializeToString()


def _image_type(encoding):
    if encoding == "json":
        schema = "foxglove.CompressedImage", "jsonschema", b"{}"
        return schema, lambda data: json.dumps({"data": base64.b64encode(data).decode()}).encode()
    if encoding == "cdr":
        schema = "sensor_msgs/msg/CompressedImage", "ros2msg", b"string format\nuint8[] data"
        return schema, lambda data: b"\0\1\0\0" + struct.pack("<I8sI", 5, b"jpeg", len(data)) + data
    files = descriptor_pb2.FileDescriptorSet()
    file = files.file.add(name="image.proto", package="foxglove", syntax="proto3")
    file.message_type.add(name="CompressedImage").field.add(
        name="data", number=2, type="TYPE_BYTES"
    )
    kind = message_factory.GetMessages(files.file)[name := "foxglove.CompressedImage"]
    schema = name, "protobuf", files.SerializeToString()
    return schema, lambda data: kind(data=data).SerializeToString()
