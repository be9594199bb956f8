"""What do reading logs and video, recording signals and running a model on them cost?

Each format's log has four messages of four signals at 100 Hz, of which two messages are read at
10 Hz. The library alone decodes only those, in its quickest way, and numpy then picks the rows. It
checks nothing and keeps nothing. Times are the least processor time of several runs, after imports.
Ten times the logs are compared by the medians of five new processes each.
"""

from __future__ import annotations

import json
import os
import shutil
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import can
import cantools
import numpy as np
import pyarrow as pa
from asammdf import MDF, Signal
from mcap.reader import make_reader
from mcap_protobuf.decoder import DecoderFactory as ProtobufDecoders
from mcap_ros2.decoder import DecoderFactory as Ros2Decoders
from pyarrow import csv, parquet

from hetertrain import read_trips
from hetertrain._data.logs import cache_files
from hetertrain_bench.cost import inference, recording, video
from hetertrain_bench.cost.log_files import START, Table, write_frames, write_mcap, write_mdf
from hetertrain_bench.harness import Bench, Results, Target, seconds_of
from hetertrain_bench.usage import memory_mib

FIRST_RATIO_MAX, SECOND_RATIO_MAX = 1.3, 0.1
TENFOLD_TIME_MAX, TENFOLD_MEMORY_MAX = 12.0, 1.5
SOURCE_RATE, RATE = 100, 10
MESSAGES = {number: [f"s{number}{letter}" for letter in "abcd"] for number in range(1, 5)}
READ = (1, 2)
SIGNALS = [name for number in READ for name in MESSAGES[number]]
TOPICS = [f"/m{number}" for number in READ]

Series = list[tuple[Any, list[Any]]]
"""For each message, its times and each signal's values."""

_seconds = partial(seconds_of, clock=time.process_time)


def run(bench: Bench) -> Results:
    """Measure each format, then ten times the logs, then video, the recorder and inference."""
    directory, formats = bench.new_directory(), []
    # The library gets a database of the wanted messages only, so that it decodes no others.
    dbc, wanted = _write_dbc(directory / "all.dbc", MESSAGES), _write_dbc(directory / "2.dbc", READ)
    try:
        for name, (write, alone) in _FORMATS.items():
            is_slow = write is _write_can or alone is _mcap  # They go message by message.
            seconds = bench.choose(600, 60) if is_slow else 2400
            path = write(directory / name, _drive(seconds))
            # The least of few runs of 15 ms is mostly noise.
            runs = bench.choose(5 if is_slow else 30, 3)
            compared = _compare(path, dbc, partial(alone, path, wanted), runs)
            formats.append({"file": name, "log_seconds": seconds} | compared)
            bench.on_progress(0.4 * len(formats) / len(_FORMATS))
        pairs = [
            [_with_copies(directory / "channels.mf4", dbc, count) for count in (3, 30)]
            for _ in range(bench.choose(5, 1))
        ]
        few, many = np.median(pairs, axis=0).tolist()
    finally:
        shutil.rmtree(directory)
    results: Results = {
        "tenfold_time_ratio": round(many[0] / few[0], 2),
        "tenfold_memory_ratio": round(many[1] / few[1], 2),
        "formats": formats,
    }
    results |= video.run(bench.part(0.4, 0.6))
    results |= recording.run(bench.part(0.6, 0.8)) | inference.run(bench.part(0.8, 1.0))
    return results | {"failures": failures(results)}


def failures(results: Results) -> list[Results]:
    """Return the targets that were missed, or not measured."""
    checks = [
        ("ten times the logs: time", results["tenfold_time_ratio"], TENFOLD_TIME_MAX),
        ("ten times the logs: memory", results["tenfold_memory_ratio"], TENFOLD_MEMORY_MAX),
    ]
    for row in results["formats"]:
        checks.append((f"{row['file']}: first read", row["first_ratio"], FIRST_RATIO_MAX))
        checks.append((f"{row['file']}: second read", row["second_ratio"], SECOND_RATIO_MAX))
    for row in results["recording"]:
        limits = {"rss_mib": recording.IDLE_MIB_MAX}
        if row["source"] != "none":
            limits = {
                "cpu_percent": recording.CPU_PERCENT_MAX,
                "written_per_kept": recording.WRITTEN_PER_KEPT_MAX,
            }
        checks += [(f"recording {row['source']}: {k}", row[k], most) for k, most in limits.items()]
    for row in results["inference"]:
        limits = inference.LIMITS
        checks += [(f"inference {row['source']}: {k}", row[k], most) for k, most in limits.items()]
    missed = [
        {"target": target, "measured": value, "limit": limit}
        for target, value, limit in checks
        if not Target(at_most=limit).is_met(value)
    ]
    return missed + video.failures(results["video"])


def _compare(path: Path, dbc: Path, alone: Callable[[], Series], runs: int) -> Results:
    def read() -> Any:
        return read_trips(path, SIGNALS, rate=RATE, dbc=dbc)[0].values

    library, first, second = [], [], []
    for number in range(runs + 1):  # The first run imports.
        with cache_files.using(path.parent / f"cache-{path.name}-{number}"):
            library.append(_seconds(lambda: _rows(alone())))
            first.append(_seconds(read))
            second.append(_seconds(read))
            if not number:
                np.testing.assert_allclose(read(), _rows(alone()), rtol=1e-6)
    library_seconds, first_seconds, second_seconds = (min(s[1:]) for s in (library, first, second))
    return {
        "megabytes": round(path.stat().st_size / 1e6, 1),
        "library_ms": round(1e3 * library_seconds, 1),
        "first_ms": round(1e3 * first_seconds, 1),
        "second_ms": round(1e3 * second_seconds, 2),
        "first_ratio": round(first_seconds / library_seconds, 2),
        "second_ratio": round(second_seconds / first_seconds, 3),
    }


def _with_copies(path: Path, dbc: Path, count: int) -> tuple[float, float]:
    folder = path.parent / f"copies-{count}"
    folder.mkdir()
    for number in range(count):
        (folder / f"{number}{path.suffix}").hardlink_to(path)
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        measured = pool.submit(_read_folder, folder, path, dbc).result()
    shutil.rmtree(folder)
    return measured


def _read_folder(folder: Path, first: Path, dbc: Path) -> tuple[float, float]:
    """Return the seconds, and the peak of memory in MiB above that after imports."""
    before = memory_mib(os.getpid())
    with cache_files.using(folder / ".cache"):
        read_trips(first, SIGNALS, rate=SOURCE_RATE, dbc=dbc)
        seconds = _seconds(lambda: read_trips(folder, SIGNALS, rate=SOURCE_RATE, dbc=dbc))
    return seconds, memory_mib(os.getpid(), "VmHWM") - before


def _drive(seconds: int) -> Table:
    random, size = np.random.default_rng(1), seconds * SOURCE_RATE
    names = [name for each in MESSAGES.values() for name in each]
    raw = {name: np.cumsum(random.integers(-20, 21, size)) % 60_000 for name in names}
    return {"time": np.arange(size) / SOURCE_RATE} | {n: each / 100 for n, each in raw.items()}


def _write_dbc(path: Path, numbers: Any) -> Path:
    lines = ['VERSION ""', "BS_:", "BU_:"]
    for number in numbers:
        lines.append(f"\nBO_ {number} m{number}: 8 Vector__XXX")
        for place, name in enumerate(MESSAGES[number]):
            lines.append(f' SG_ {name} : {16 * place}|16@1+ (0.01,0) [0|655.35] "" Vector__XXX')
    path.write_text("\n".join(lines) + "\n", encoding="utf-8")
    return path


def _write_can(path: Path, table: Table) -> Path:
    def frames() -> Iterator[can.Message]:
        columns = {n: np.stack([table[s] for s in names], 1) for n, names in MESSAGES.items()}
        raw = {number: np.round(100 * each).astype("<u2") for number, each in columns.items()}
        for row, seconds in enumerate((START + table["time"]).tolist()):
            for number, data in raw.items():
                yield can.Message(seconds, number, False, channel=0, data=data[row].tobytes())

    return write_frames(path, frames())


def _write_channels(path: Path, table: Table) -> Path:
    groups = ([Signal(table[n], table["time"], name=n) for n in each] for each in MESSAGES.values())
    return write_mdf(path, groups)


def _write_topics(encoding: str, path: Path, table: Table) -> Path:
    topics = {f"/m{n}": {s: table[s] for s in ("time", *names)} for n, names in MESSAGES.items()}
    return write_mcap(path, topics, encoding)


def _write_table(path: Path, table: Table) -> Path:
    (csv.write_csv if path.suffix == ".csv" else parquet.write_table)(pa.table(table), path)
    return path


def _rows(series: Series) -> Any:
    start, end = series[0][0][0], series[0][0][-1]
    grid = start + np.arange(int((end - start) * RATE) + 1) / RATE + 1e-6
    columns = []
    for times, signals in series:
        latest = np.searchsorted(times, grid) - 1
        columns += [np.asarray(values)[latest] for values in signals]
    return np.stack(columns, 1).astype(np.float32)


def _by_message(rows: dict[Any, list[Any]]) -> Series:
    return [(each[0], list(each[1:])) for each in (np.array(found).T for found in rows.values())]


def _python_can(path: Path, dbc: Path) -> Series:
    database: Any = cantools.database.load_file(dbc)
    decoders = {each.frame_id: each.decode for each in database.messages}
    rows: dict[int, list[Any]] = {number: [] for number in decoders}
    for frame in can.LogReader(path):
        if decode := decoders.get(frame.arbitration_id):
            rows[frame.arbitration_id].append(
                (frame.timestamp, *decode(frame.data, False).values())
            )
    return _by_message(rows)


def _asammdf(path: Path, dbc: Path) -> Series:
    with MDF(path, process_bus_logging=False) as mdf:  # type: ignore[call-arg]
        is_raw = "CAN_DataFrame" in mdf
        with mdf.extract_bus_logging({"CAN": [(dbc, 0)]}) if is_raw else mdf as decoded:
            found = decoded.select(SIGNALS, copy_master=False)
    return [(found[n].timestamps, [each.samples for each in found[n : n + 4]]) for n in (0, 4)]


def _mcap(path: Path, _dbc: Path) -> Series:
    rows: dict[str, list[Any]] = {topic: [] for topic in TOPICS}
    names = {f"/m{number}": MESSAGES[number] for number in READ}
    with path.open("rb") as file:
        reader = make_reader(file, decoder_factories=[ProtobufDecoders(), Ros2Decoders()])
        if "json" in path.name:
            for _, channel, message in reader.iter_messages(TOPICS, log_time_order=False):
                values = json.loads(message.data).values()
                rows[channel.topic].append((message.log_time / 1e9, *values))
        else:
            for _, channel, message, row in reader.iter_decoded_messages(TOPICS, None, None, False):
                values = [getattr(row, name) for name in names[channel.topic]]
                rows[channel.topic].append((message.log_time / 1e9, *values))
    return _by_message(rows)


def _pyarrow(path: Path, _dbc: Path) -> Series:
    names = ["time", *SIGNALS]
    if path.suffix == ".csv":
        kinds = dict.fromkeys(names, pa.float64())
        options = csv.ConvertOptions(column_types=kinds, include_columns=names)
        table = csv.read_csv(path, convert_options=options)
    else:
        table = parquet.ParquetFile(path).read(names)
    return [(table["time"].to_numpy(), [table[name].to_numpy() for name in SIGNALS])]


_FORMATS: dict[str, tuple[Callable[[Path, Table], Path], Callable[[Path, Path], Series]]] = {
    "frames.mf4": (_write_can, _asammdf),
    "channels.mf4": (_write_channels, _asammdf),
    "candump.log": (_write_can, _python_can),
    "frames.asc": (_write_can, _python_can),
    "frames.blf": (_write_can, _python_can),
    "json.mcap": (partial(_write_topics, "json"), _mcap),
    "protobuf.mcap": (partial(_write_topics, "protobuf"), _mcap),
    "ros2.mcap": (partial(_write_topics, "cdr"), _mcap),
    "wide.csv": (_write_table, _pyarrow),
    "wide.parquet": (_write_table, _pyarrow),
}
