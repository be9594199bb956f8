"""CSV and Parquet logs give the same signals in every form."""

import gzip
import tracemalloc

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from pyarrow import parquet

from hetertrain import read_log, read_trips
from hetertrain._data.logs.formats import csv
from hetertrain_core.base.errors import LogError, NoDataError, TableError
from tests.support.logs.tables import line_in

EPOCH = 1_767_225_600
TIMES, SPEEDS = [n / 4 for n in range(12)], [n * 1.25 - 3 for n in range(12)]


def wide(time="time", stamp=str, below=""):
    rows = (f"{stamp(t)},{speed:.2f},D,{t > 1}\n" for t, speed in zip(TIMES, SPEEDS, strict=True))
    return f"{time},Speed [km/h],Gear,Brake\n{below}{''.join(rows)}"


def iso(zone="", hour=0):
    return lambda t: f"2026-01-01T{hour:02}:00:{t:06.3f}{zone}"


LONG = "Timestamp,Signal,Value,Unit\n" + "".join(
    f"{t},Speed,{speed},km/h\n{t},Gear,D,\n{t},Brake,{int(t > 1)},\n"
    for t, speed in zip(TIMES, SPEEDS, strict=True)
)
UNITS_ROW = wide("t", lambda t: int(t * 1000), "[ms],[km/h],-,\n").replace(" [km/h]", "")
FORMS = {
    "seconds": (wide(), 0),
    "no final line end": (wide().rstrip(), 0),
    "title and CRLF": (f"Drive 7\n\n{wide()}".replace("\n", "\r\n"), 0),
    "byte order mark and degrees": (f"\ufeff20 °C\n\n{wide()}".rstrip(), 0),
    "UTF-16": (wide().encode("utf-16"), 0),
    "Windows-1252": (f"20 °C\n\n{wide()}".encode("cp1252"), 0),
    "decimal commas": (wide().replace(",", ";").replace(".", ","), 0),
    "round brackets": (wide().replace("[km/h]", "(km/h)"), 0),
    "milliseconds": (wide("Time [ms]", lambda t: int(t * 1000)), 0),
    "unit in the name": (wide("timestamp_us", lambda t: int(t * 1e6)), 0),
    "units row": (UNITS_ROW, 0),
    "units row and decimal commas": (UNITS_ROW.replace(",", ";").replace(".", ","), 0),
    "dashes as units": (wide(below=",-,-,\n"), 0),
    "time of day": (wide(stamp=lambda t: f"01:00:{t:05.2f}"), 3600),
    "epoch": (wide(stamp=lambda t: EPOCH + t), EPOCH),
    "epoch ms": (wide("timestamps", lambda t: int((EPOCH + t) * 1000)), EPOCH),
    "epoch ns": (wide(stamp=lambda t: EPOCH * 10**9 + int(t * 1e9)), EPOCH),
    "ISO": (wide(stamp=iso()), EPOCH),
    "ISO with a zone": (wide("", iso("+02:00", 2)), EPOCH),
    "dotted date": (wide(stamp=lambda t: f"1.1.2026 0:00:{t:05.2f}"), EPOCH),
    "repeated header": (wide().replace("\n1.0,", "\ntime,Speed [km/h],Gear,Brake\n1.0,"), 0),
    "time, name, value": (LONG, 0),
}


@pytest.fixture(params=["in memory", "streamed"])
def read(request, tmp_path, monkeypatch):
    if request.param.startswith("streamed"):
        monkeypatch.setattr("hetertrain._data.csv_file.content.IN_MEMORY_BYTES_MAX", 0)

    def read(content, name="log.csv", signals=None):
        (tmp_path / name).write_bytes(content.encode() if isinstance(content, str) else content)
        return read_log(tmp_path / name, signals)

    return read


def assert_is_the_drive(log, start):
    assert (sorted(log.names()), log["Speed"].unit) == (["Brake", "Speed"], "km/h")
    assert log["Speed"].values.tolist() == SPEEDS
    assert log["Brake"].values.tolist() == [t > 1 for t in TIMES]
    assert log["Speed"].times - start == pytest.approx(TIMES, abs=1e-6)
    assert (log.skipped_rows, log.skipped_cells) == (0, 0)


@pytest.mark.variations
@pytest.mark.parametrize("form", FORMS)
def test_every_form_gives_the_same_signals(read, form):
    assert_is_the_drive(read(FORMS[form][0]), FORMS[form][1])
    listed = read(FORMS[form][0], signals=())
    assert {each.name: len(each.values) for each in listed.signals} == {"Speed": 0, "Brake": 0}


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (wide(stamp=lambda t: int(t * 1000)), r"name the column 'time \[s\]' or 'time \[ms\]'"),
        (wide(stamp=lambda t: 2 * 10**9 + int(t * 1e6)), "unit of its time is unclear"),
        (wide(stamp=lambda t: 46023 + t / 2500), "unit of its time is unclear"),
        (wide("time [ticks]"), "unit of its time is unclear"),
        (wide(stamp=lambda t: f"01/02/2026 00:00:{t:05.2f}"), "has no times"),
        (wide("distance"), "no column named time"),
        ("x,time,timestamp\n1,2,3\n", "'time' or 'timestamp'"),
        ("time [s];x\n1;1,234\n2;5,678\n", "decimals or thousands"),
        (LONG + "3.0,Speed,1,mph\n", "2 units"),
    ],
)
def test_an_ambiguous_log_is_refused(read, content, reason):
    with pytest.raises(LogError, match=reason):
        read(content)


@pytest.mark.parametrize("signals", [None, ["x"]])
def test_a_point_beside_decimal_commas_is_refused_whatever_is_selected(read, signals):
    with pytest.raises(TableError, match="decimal=") as raised:
        read("time;x;y\n1;1.234;0,5\n2;900;1\n", signals=signals)
    assert (raised.value.is_ambiguous, line_in(raised.value)) == (True, 2)


def test_a_first_row_of_ones_and_text_is_no_row_of_units(read):
    assert read("time [s],name,value\n1,x,1\n2,x,5\n")["x"].values.tolist() == [1, 5]


def test_a_title_above_a_changed_header_is_skipped(read):
    log = read("time_s,a,b\n1,1,5\n2,2,6\nRestarted\ntime_s,b,c\n3,7,1\n4,8,2\n")
    assert (log["b"].values.tolist(), log["c"].times.tolist()) == ([5, 6, 7, 8], [3, 4])
    assert log.skipped_rows == 1


def test_a_rare_signal_is_split_where_the_time_jumps_back(read, tmp_path):
    read("time [s],a,b\n10,1,7\n11,2,7\n0,3,\n1,4,\n")
    (trip,) = read_trips(tmp_path, ["a", "b"], rate=1)
    assert trip.values.tolist() == [[1, 7], [2, 7]]


def test_an_empty_cell_is_no_sample_and_other_text_is_counted(read):
    log = read("time,a,b\n0.5,1,\n1.0,,2\n1.5,ERR,NaN\n,4,4\n2.0,inf,3\n")
    np.testing.assert_equal(log["a"].values, [1, np.nan, np.nan])
    np.testing.assert_equal([log["b"].times, log["b"].values], [[1, 1.5, 2], [2, np.nan, 3]])
    assert (log.skipped_rows, log.skipped_cells) == (1, 2)


def test_a_recording_is_read_up_to_its_cut_and_an_empty_cell_is_unknown(read, tmp_path):
    flushes = ["time,Speed [km/h]\n0,1.5\n10,\n", "20,2.5\n30,3.5\n", "40,4.25\n"]
    log = read(
        b"".join(gzip.compress(each.encode()) for each in flushes)[:-12], "00000001-x.csv.gz"
    )
    np.testing.assert_equal(log["Speed"].values, [1.5, np.nan, 2.5, 3.5])
    assert log.skipped_rows == 1
    with pytest.warns(UserWarning, match="skipped 1 row"):
        assert [len(trip) for trip in read_trips(tmp_path, ["Speed"], rate=0.1)] == [1, 2]


def test_no_cut_gives_a_wrong_sample(read):
    rows = [f"{EPOCH + n}.5,{n * 9.7:.2f}\n" for n in range(20)]
    before, after = "time,x\n" + "".join(rows[:10]), "".join(rows[11:])
    for size in range(1, len(rows[10]) - 1):
        for rest in ("", after):
            log = read(before + rows[10][:size] + rest)
            kept = [*range(10), *range(12, 20 if rest else 0)]
            assert (log["x"].times - EPOCH - 0.5).tolist() == kept
            assert log["x"].values == pytest.approx(np.array(kept) * 9.7)
            assert log.skipped_rows == 1


def large_log(path):
    rows = "".join(f"{n}.5,{n % 7}.25,{'filler ' * 60}\n" for n in range(20_000))
    path.write_text(f"time [s],x [°C],note\n{rows}20000.5,1", encoding="utf-8")
    return path


def test_a_large_log_is_not_held_in_memory_and_its_cut_row_is_skipped(tmp_path):
    path = large_log(tmp_path / "log.csv")
    read_log(path, ["x"])  # Imports.
    tracemalloc.start()
    try:
        log, (_, peak) = read_log(path, ["x"]), tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (len(log["x"].values), log["x"].unit, log.skipped_rows) == (20_000, "°C", 1)
    assert peak < path.stat().st_size / 3


@pytest.mark.parametrize(("owner", "step"), [(csv, "join_sections"), (csv._Table, "read")])
def test_a_log_may_grow_while_it_is_read_and_one_that_is_rotated_is_read_again_later(
    tmp_path, monkeypatch, owner, step
):
    def change_before_the_step(change):
        monkeypatch.setattr(owner, step, lambda *arguments: (change(), original(*arguments))[1])

    def grow():
        with path.open("a") as file:
            file.write(".25,\n20001.5,2.25,\n")

    path, original = large_log(tmp_path / "log.csv"), getattr(owner, step)
    change_before_the_step(grow)
    assert len(read_log(path, ["x"])["x"].values) == 20_000
    change_before_the_step(lambda: path.write_text("time [s],x\n1,2\n2,3\n"))
    with pytest.warns(UserWarning, match="replaced"), pytest.raises(NoDataError):
        read_trips(path, ["x"], rate=1)
    change_before_the_step(lambda: None)
    assert len(read_trips(path, ["x"], rate=1)[0]) == 2


def test_a_stream_that_unpacks_beyond_the_limit_is_refused(read, monkeypatch):
    monkeypatch.setattr(csv, "BYTES_MAX", 1 << 20)
    with pytest.raises(TableError, match="more than 1 MiB"):
        read(gzip.compress(b"time,x\n" + b"1,2\n" * 300_000), "log.csv.gz")


@pytest.mark.parametrize("has_statistics", [True, False])
@pytest.mark.parametrize("first", [{}, {"Place": [{"x": 1.0, "y": 2.0}] * 4}])
def test_infinity_in_parquet_is_an_invalid_cell(tmp_path, has_statistics, first):
    table = pa.table(first | {"time": [0.5, 1.0, 1.5, 2.0], "x": [1.0, np.nan, 3.0, -np.inf]})
    path = tmp_path / "log.parquet"
    parquet.write_table(table, path, row_group_size=2, write_statistics=has_statistics)
    log = read_log(path)
    assert (np.isnan(log["x"].values).tolist(), log.skipped_cells) == ([False, True] * 2, 1)


def test_parquet_gives_the_same_signals(tmp_path):
    path = tmp_path / "log.parquet"
    index = pd.to_datetime([EPOCH + t for t in TIMES], unit="s", utc=True)
    columns = {"Speed [km/h]": np.float32(SPEEDS), "Gear": "D", "Brake": [t > 1 for t in TIMES]}
    pd.DataFrame(columns, index).to_parquet(path)
    assert_is_the_drive(read_log(path), EPOCH)

    (tmp_path / "long.csv").write_text(LONG)
    pd.read_csv(tmp_path / "long.csv").to_parquet(path, row_group_size=5)
    assert_is_the_drive(read_log(path), 0)

    fields = [("time", "double"), pa.field("Speed", "double", metadata={"unit": "km/h"})]
    table = pa.table([TIMES, SPEEDS], pa.schema(fields)).append_column("List", [[[1]] * 12])
    parquet.write_table(table.append_column("Brake", [[int(t > 1) for t in TIMES]]), path)
    assert_is_the_drive(read_log(path), 0)

    path.write_bytes(path.read_bytes()[:-20])
    with pytest.raises(LogError, match="no Parquet footer"):
        read_log(path)
