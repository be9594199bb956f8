"""What does it cost to train on shuffled, labelled frames of H.264 video?

PyAV alone decodes and resizes the same file in order, on one thread and with one scaler. It neither
labels nor batches them. Times are processor time after imports, and medians over new processes.
Memory is the peak above that after imports, over the first indexing and a fixed number of frames.
"""

from __future__ import annotations

import os
import shutil
import time
from concurrent.futures import ProcessPoolExecutor
from itertools import islice
from multiprocessing import get_context
from pathlib import Path
from typing import Any, NamedTuple

import av
import numpy as np
from av.video.reformatter import VideoReformatter

from hetertrain import read_frames, read_trips
from hetertrain._data.logs import cache_files
from hetertrain_bench.cost.log_files import START
from hetertrain_bench.harness import Bench, Results, Target, seconds_of
from hetertrain_bench.usage import memory_mib

RATE, BATCH_FRAMES = 30, 32
TARGETS = {
    "speed_ratio": Target(at_least=0.5),
    "tenfold_memory": Target(at_most=1.2),
    "tenfold_start": Target(at_most=2.0),
}


class Case(NamedTuple):
    """A camera's files, and the height and width that a model takes."""

    file: str
    stored: tuple[int, int]
    keyframe_interval: int
    size: tuple[int, int]


CASES = (
    Case("720p.mp4", (720, 1280), 30, (224, 224)),
    Case("360p.mkv", (360, 640), 250, (96, 160)),
)


def run(bench: Bench) -> Results:
    """Measure each case with 6 and with 60 files of a minute each."""
    directory, rows, seconds = bench.new_directory(), [], bench.choose(60, 10)
    try:
        for case in CASES:
            path = _write_video(directory / case.file, case, seconds)
            pairs = [
                [_with_copies(path, case, seconds, count) for count in (6, 60)]
                for _ in range(bench.choose(3, 1))
            ]
            (_, _, start, memory), (alone, ours, later, more) = np.median(pairs, axis=0).tolist()
            figures = {"library_fps": alone, "shuffled_fps": ours, "speed_ratio": ours / alone}
            figures |= {"memory_mib": memory, "tenfold_memory": more / memory}
            figures |= {"start_seconds": start, "tenfold_start": later / start}
            rows.append({"file": case.file} | {k: round(each, 2) for k, each in figures.items()})
            bench.on_progress(len(rows) / len(CASES))
    finally:
        shutil.rmtree(directory)
    return {"video": rows}


def failures(rows: list[Results]) -> list[Results]:
    """Return the targets that were missed, or not measured."""
    return [
        {"target": f"{row['file']}: {key}", "measured": row[key], "limit": t.limit}
        for row in rows
        for key, t in TARGETS.items()
        if not t.is_met(row[key])
    ]


def _write_video(path: Path, case: Case, seconds: int) -> Path:
    """Encode a texture that moves."""
    height, width = case.stored
    texture = np.random.default_rng(1).integers(0, 256, (height // 8, width // 8, 3), np.uint8)
    options = {"preset": "veryfast", "g": str(case.keyframe_interval), "sc_threshold": "0"}
    with av.open(path, "w") as video:
        stream = video.add_stream("libx264", RATE, options, width=width, height=height)
        for number in range(seconds * RATE):
            video.mux(stream.encode(av.VideoFrame.from_ndarray(np.roll(texture, number, 1))))
        video.mux(stream.encode())
    return path


def _with_copies(path: Path, case: Case, seconds: int, count: int) -> tuple[float, ...]:
    (folder := path.parent / "drives").mkdir()
    for start in range(int(START), int(START) + 3600 * count, 3600):
        (folder / f"{start}{path.suffix}").hardlink_to(path)
        rows = (f"{start + row / 50:.2f},{row % 90}\n" for row in range(50 * seconds + 1))
        (folder / f"{start}.csv").write_text("time,angle\n" + "".join(rows), encoding="utf-8")
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        measured = pool.submit(_measure, folder, path, case.size, seconds * RATE).result()
    shutil.rmtree(folder)
    return measured


def _measure(folder: Path, path: Path, size: tuple[int, int], count: int) -> tuple[float, ...]:
    """Return the frames a second of PyAV and of a loader, a later start's seconds, and MiB."""
    import torch

    def started() -> Any:
        frames = read_frames(folder, read_trips(folder, ["angle"], rate=50), size=size)
        next(batches := iter(frames.loader(BATCH_FRAMES, shuffle=True)))
        return batches

    torch.set_num_threads(1)
    torch.manual_seed(1)
    with cache_files.using(folder / ".cache"):
        read_trips(min(folder.glob("*.csv")), ["angle"], rate=50)  # It imports the CSV reader.
        before, batches = memory_mib(os.getpid()), started()
        # The buffer stays full, so each frame that is delivered has cost the decoding of one.
        began = time.process_time()
        delivered = sum(len(labels) for _, labels in islice(batches, count // BATCH_FRAMES))
        ours = delivered / (time.process_time() - began)
        memory = memory_mib(os.getpid(), "VmHWM") - before
        del batches  # A later start has only the cache on disk.
        start = seconds_of(started, clock=time.process_time)
    alone = count / seconds_of(lambda: _decode_in_order(path, size), clock=time.process_time)
    return alone, ours, start, memory


def _decode_in_order(path: Path, size: tuple[int, int]) -> None:
    scaler = VideoReformatter()
    with av.open(path) as video:
        video.streams.video[0].codec_context.thread_count = 1
        for frame in video.decode(video=0):
            scaler.reformat(frame, size[1], size[0], "rgb24", threads=1).to_ndarray()
