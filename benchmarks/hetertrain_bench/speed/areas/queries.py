"""A vehicle's answer to a query about three columns, before it is masked.

The baseline reads those columns with pandas, and computes the same figures with NumPy.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
from pyarrow import csv

from hetertrain_bench.cost.recording import JOB, NAMES
from hetertrain_bench.harness import Bench
from hetertrain_bench.speed.areas.recording import Car, reports_of
from hetertrain_bench.speed.case import Cost, with_tenfold
from hetertrain_bench.speed.meter import cpu_costs
from hetertrain_core.privacy.statistics import HEAD, RECORDINGS, Column, Definition
from hetertrain_vehicle.queries.reading import read_vector

ROWS, COLUMNS, TRIPS, TRIP_SECONDS = 40_000, 10, 10, 600
ASKED, LOW, HIGH = list(NAMES[:3]), 90.0, 110.0


def _table(name: str, bench: Bench, factor: int) -> tuple[Cost, Cost]:
    shape, path = (factor * bench.choose(ROWS, 100), COLUMNS), bench.directory / name
    values = np.random.default_rng(0).normal(100, 5, shape).round(2)
    table = pd.DataFrame(values, columns=NAMES[:COLUMNS])
    if path.suffix == ".csv":
        csv.write_csv(pa.table(table), path, csv.WriteOptions(quoting_header="none"))
        return _compare(bench.directory, name, lambda: pd.read_csv(path, usecols=ASKED))
    table.to_parquet(path)
    return _compare(bench.directory, name, lambda: pd.read_parquet(path, columns=ASKED))


def _recordings(bench: Bench, factor: int) -> tuple[Cost, Cost]:
    car = Car(bench.directory)
    car.drive(reports_of(bench.choose(TRIP_SECONDS, 10)))
    (first,) = (car.recordings / JOB).iterdir()
    for number in range(2, factor * bench.choose(TRIPS, 1) + 1):
        first.copy(first.with_name(f"{number:08}{first.name[8:]}"))

    def read() -> pd.DataFrame:
        return pd.concat(pd.read_csv(path, usecols=ASKED) for path in first.parent.iterdir())

    return _compare(car.recordings, RECORDINGS + JOB, read)


def _compare(folder: Path, file: str, read: Callable[[], pd.DataFrame]) -> tuple[Cost, Cost]:
    columns = tuple(Column(name=name, low=LOW, high=HIGH) for name in ASKED)
    definition = Definition(file=file, columns=columns)

    def plain() -> list[list[float]]:
        table, figures = read(), []
        for name in ASKED:
            values = table[name].dropna().to_numpy().clip(LOW, HIGH)
            shares = np.histogram(values, definition.bins, (LOW, HIGH))[0] / len(values)
            figures.append([values.mean(), values.std(), *shares])
        return figures

    ours = partial(read_vector, folder, ["*"], definition)
    shares = np.reshape(ours(), (len(ASKED), -1))[:, HEAD:]
    np.testing.assert_allclose(shares, np.array(plain())[:, 2:], atol=1e-9)
    return cpu_costs(ours, plain)


CASES = (
    *with_tenfold("csv", partial(_table, "trips.csv")),
    *with_tenfold("parquet", partial(_table, "trips.parquet")),
    *with_tenfold("recordings", _recordings),
)
