"""Numbers from tables and from many short logs, against pandas."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from hetertrain import read_columns, read_trips
from hetertrain_bench.harness import Bench
from hetertrain_bench.speed.case import Case, Cost
from hetertrain_bench.speed.meter import cost_of, in_new_process

NAMES = [f"s{index}" for index in range(10)]
LOG_ROWS = 100
MIXED_FORMS = ("mixed", "cut", "commas")


def _write(path: Path, rows: int, form: str) -> None:
    """Write ten numeric columns. A mixed table has whole numbers, gaps, labels and dates.

    The forms "cut" and "commas" are mixed too. One has a cut row, and the other decimal commas.
    """
    import pyarrow as pa
    from pyarrow import csv, parquet

    rng = np.random.default_rng(0)
    columns: dict[str, Any] = {name: rng.normal(50, 20, rows).round(3) for name in NAMES}
    if form in MIXED_FORMS:
        columns |= {"s0": np.arange(rows) // 500, "s1": rng.integers(7, size=rows)}
        columns["s2"] = pa.array(columns["s2"], mask=rng.random(rows) < 0.05)
        columns["s3"] = rng.normal(size=rows)
        columns["car"] = np.strings.add("car-", rng.integers(30, size=rows).astype(str))
        columns["time"] = np.datetime64("2025-01-01T00:00:00") + np.arange(rows)
    (parquet.write_table if path.suffix == ".parquet" else csv.write_csv)(pa.table(columns), path)
    if form == "commas":
        path.write_bytes(path.read_bytes().translate(bytes.maketrans(b",.", b";,")))
    if form == "cut":
        lines = path.read_bytes().splitlines(keepends=True)
        lines[rows // 2] = lines[rows // 2][:40] + b"\n"
        path.write_bytes(b"".join(lines))


def _numbers(path: Path) -> object:
    return read_columns(path).numbers(NAMES, 0, dtype="float32")


def _plain_numbers(path: Path) -> object:
    import pandas as pd

    options = {"sep": ";", "decimal": ","} if "commas" in path.name else {}
    frame = pd.read_parquet(path) if path.suffix == ".parquet" else pd.read_csv(path, **options)
    return frame[NAMES].to_numpy("float32", na_value=0)


def _trips(folder: Path) -> object:
    os.environ["XDG_CACHE_HOME"] = str(folder.with_name("cache"))
    return read_trips(folder, ["speed"], rate=1)


def _plain_trips(folder: Path) -> object:
    import pandas as pd

    return [pd.read_csv(path).to_numpy("float32") for path in folder.iterdir()]


def _first_read(read: Any, small: Path, path: Path) -> Cost:
    read(small)  # This does the imports.
    return cost_of(partial(read, path))


def _table(bench: Bench, suffix: str, rows: int, form: str) -> tuple[Cost, Cost]:
    small, path = (bench.directory / f"{size}-{form}{suffix}" for size in ("small", "large"))
    _write(small, 100, form)
    _write(path, bench.choose(rows, rows // 100), form)
    ours, plain = (in_new_process(_first_read, f, small, path) for f in (_numbers, _plain_numbers))
    return ours, plain


def _logs(bench: Bench, count: int) -> tuple[Cost, Cost]:
    small, logs = bench.directory / "small", bench.directory / "logs"
    for folder, files in ((small, 1), (logs, bench.choose(count, count // 100))):
        folder.mkdir()
        for index in range(files):
            rows = (f"{1.7e9 + 1000 * index + row},{row}\n" for row in range(LOG_ROWS))
            (folder / f"{index}.csv").write_text("time_s,speed\n" + "".join(rows), "ascii")
    ours, plain = (in_new_process(_first_read, f, small, logs) for f in (_trips, _plain_trips))
    return ours, plain


CASES = (
    *(
        Case(
            name=f"{kind}-{form}",
            measure=partial(_table, suffix=f".{kind}", rows=rows, form=form),
            cpu_ratio_max=2.5 if kind == "csv" and form in MIXED_FORMS else 2,
            memory_ratio_max=1.5,
        )
        for kind, forms in (("csv", MIXED_FORMS), ("parquet", ("mixed",)))
        for form, rows in (("1m", 100_000), ("10m", 1_000_000), *((f, 300_000) for f in forms))
    ),
    Case(name="short-logs", measure=partial(_logs, count=2000), cpu_ratio_max=3),
)
