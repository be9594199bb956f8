"""Raw CAN frames are read from each layout, the same for decoding and for replaying."""

import gzip
import subprocess
import sys

import can
import pytest

from hetertrain import read_log
from hetertrain._data.logs.files import read_frames
from hetertrain_bench.cost.log_files import write_frames
from hetertrain_core.base.errors import LogError
from tests.support.logs.drives import DBC, SUFFIXES, drive, frame


@pytest.fixture
def dbc(tmp_path):
    (tmp_path / "car.dbc").write_text(DBC, encoding="cp1252")
    return tmp_path / "car.dbc"


@pytest.mark.parametrize("suffix", [*SUFFIXES, ".trc"])
def test_frames_have_the_times_and_buses_of_their_signals(tmp_path, dbc, suffix):
    sizes = (8, 3) if suffix == ".trc" else (8, 12, 64)  # python-can writes no CAN FD trace.
    written = [frame(n / 10, 2, [n + 1] * size, 1) for n, size in enumerate(sizes)]
    path = write_frames(tmp_path / f"a{suffix}", written)
    (packed := tmp_path / f"a{suffix}.gz").write_bytes(gzip.compress(path.read_bytes()))
    signal = read_log(path, dbc=dbc)["Intel"]
    for found in (list(read_frames(path)), list(read_frames(packed))):
        assert [each.timestamp for each in found] == signal.times.tolist()
        assert {each.channel for each in found} == {signal.origin[0]}
        assert [each.data for each in found] == [each.data for each in written]


@pytest.mark.parametrize("suffix", [".csv", ".csv.gz", ".db"])
def test_the_own_formats_of_python_can_are_replayed(tmp_path, suffix):
    with can.Logger(path := tmp_path / f"a{suffix}") as writer:
        for each in drive(3):
            writer(each)
    found = [(each.timestamp, each.channel, each.data) for each in read_frames(path)]
    assert found == [(each.timestamp, "CAN1", each.data) for each in drive(3)]


@pytest.mark.parametrize("suffix", [*SUFFIXES, ".trc", ".csv", ".db", ".mcap", ".txt"])
def test_a_file_without_frames_is_refused(tmp_path, suffix):
    with pytest.raises(LogError, match="no such file"):
        list(read_frames(path := tmp_path / f"a{suffix}"))
    path.write_text("time,speed\n1,2\n3,4\n")
    with pytest.raises(LogError, match=f"^{path}: it"):
        list(read_frames(path))


def test_replaying_text_loads_no_large_library(tmp_path):
    paths = [write_frames(tmp_path / f"a{each}", drive(1)) for each in (".log", ".asc", ".trc")]
    code = (
        "import sys; from hetertrain._data.logs.files import read_frames\n"
        "assert all(list(read_frames(path)) for path in sys.argv[1:])\n"
        "assert not {'asammdf', 'pandas', 'pyarrow'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code, *paths], check=True, timeout=60)


START = 1_780_308_000
ASC = "date Mon Jun 1 10:00:00.000 am 2026\nbase hex  timestamps absolute\ninternal events logged\n"
FD_DATA = "64 00" + " 11" * 10


def decoded(dbc, suffix, lines, head="", encoding="utf-8"):
    path = dbc.with_suffix(suffix)
    path.write_text(head + "".join(f"{line}\r\n" for line in lines), encoding)
    return read_log(path, dbc=dbc)


@pytest.mark.parametrize(
    "body",
    [
        "can0  004   [2]  64 00",
        "can0  RX - -  004   [2]  64 00",
        "can0       004   [2]  64 00                     'd.'",
        "can0  004   [2]  01100100 00000000",
        "can0  004   {C}  64 00 00 00 00 00 00 00",
        "\x1b[31mcan0\x1b[0m  004  [02]  64 00",
        f"can0  TX B -  004  [12]  {FD_DATA}",
        f"can0 004##D{FD_DATA.replace(' ', '')}",
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_each_layout_of_candump_is_read(dbc, body, encoding):
    others = ["can0  004   [2]  remote request", "can0  20000004   [1]  00   ERRORFRAME\n\tbus-off"]
    lines = [f" ({START}.500000)  {each}" for each in (body, *others, "can0  004   [3]  01 00")]
    log = decoded(dbc, ".log", lines, encoding=encoding)
    assert (log["can0.Speed"].values.tolist(), log["Speed"].times[0]) == ([100], START + 0.5)
    assert log.skipped_rows == 1


@pytest.mark.parametrize(
    ("written", "times", "assumed"),
    [
        (["2026-06-01 10:00:00.250000"], [START + 0.25], "UTC"),
        (["000.0", "000.1", "000.1", "000.3"], [0, 0.1, 0.1, 0.3], "-tz"),
        (["000.0", "000.1", "000.1", "000.1"], [0, 0.1, 0.2, 0.3], "-td"),
        (["000.0", "000.2", "000.1", "000.3"], [0, 0.2, 0.3, 0.6], "-td"),
    ],
)
def test_each_clock_of_candump_is_read_and_stated(dbc, written, times, assumed):
    log = decoded(dbc, ".log", [f" ({each})  can0  004   [2]  64 00" for each in written])
    assert log["Speed"].times.tolist() == times
    assert assumed in log.assumptions[0]


def test_candump_without_times_names_the_option(dbc):
    with pytest.raises(LogError, match=r"no times.*candump -l"):
        decoded(dbc, ".log", ["  can0  004   [2]  64 00"])


@pytest.mark.parametrize(
    "body",
    [
        "1  4  Rx   d 2 64 00",
        "1  Other  Rx   d 2 64 00  Length = 0 BitCount = 0 ID = 4",
        "1  AC  Tx   d 2 64 00  Length = 0 BitCount = 0 ID = 4",
        f"CANFD   1 Rx   4  Other   1 0 9 12 {FD_DATA}  0 0 3000 0 0 0 0 0",
    ],
)
def test_asc_frames_may_have_negative_times_and_names(dbc, body):
    others = ["1 ErrorFrame", "1 4 Rx r", "1 4 TxRq d 2 01 00", "1 J1939TP FEE3p 6 0 0 - Rx d 1 00"]
    times = [(n - 10) / 10 for n in range(20)]
    log = decoded(dbc, ".asc", [f"{t:11.6f} {b}" for t in times for b in (body, *others)], ASC)
    assert (log["Speed"].times.tolist(), set(log["Speed"].values)) == (times, {100})
    assert (log.skipped_rows, log.clock_start) == (0, START)


def test_asc_frames_with_only_a_name_are_explained(dbc):
    with pytest.raises(LogError, match="numeric identifiers"):
        decoded(dbc, ".asc", ["0.1 1 EEC1 Rx d 2 64 00"], ASC)
    log = decoded(dbc, ".asc", ["0.1 1 Other Rx d 2 64 00", "0.2 1 4 Rx d 2 64 00"], ASC)
    assert (log.skipped_rows, "numeric identifiers" in log.assumptions[0]) == (1, True)


@pytest.mark.parametrize(("written", "assumed"), [([1] * 9, "added up"), (range(1, 10), "rise")])
def test_both_meanings_of_relative_asc_times_are_read(dbc, written, assumed):
    lines = [f"{t}.0 1 4 Rx d 2 64 {'00' if n else ''}" for n, t in enumerate(written)]
    log = decoded(dbc, ".asc", lines, ASC.replace("absolute", "relative"))
    assert log["Speed"].times.tolist() == list(range(2, 10))
    assert assumed in log.assumptions[0]


@pytest.mark.parametrize(
    ("version", "line", "other", "bus"),
    [
        ("", "1) 500 0004 2 64 00", "2) 600 FFFFFFFF 4 00 00 00 08", 1),
        ("1.1", "1) 500.0 Rx 0004 2 64 00", "2) 600.0 Rx 0004 2 RTR", 1),
        ("1.2", "1) 500.0 2 Rx 0004 2 64 00", "2) 600.0 2 Error 0004 2 00 19", 2),
        ("1.3", "1) 500.0 2 Tx 0004 - 2 64 00", "; a comment", 2),
        ("2.0 N,O,T,I,d,l,D", f"1 500.0 FD 0004 Rx 12 {FD_DATA}", "2 600.0 ST Rx 00 00 00 08", 1),
        ("2.1 O,T,B,I,d,R,L,D", f"500.0 FB 2 0004 Rx - 9 {FD_DATA}", "600.0 EV 1 text", 2),
        ("3.0 N,O,T,B,I,d,R,V,S,A,r,s,L,D", "1 500.0 DT 1 004 Rx - - - - - - 2 64 00", "", 1),
    ],
)
def test_each_version_of_a_peak_trace_is_read(dbc, version, line, other, bus):
    head = f";$FILEVERSION={version}\n;$STARTTIME=46174.4166666667\n".replace(" ", "\n;$COLUMNS=")
    log = decoded(dbc, ".trc", [line[:-1], other, line], head if version else ";###\n")
    speed = log[f"CAN{bus}.Speed"]
    assert (speed.times.tolist(), speed.values.tolist()) == ([START * bool(version) + 0.5], [100])
    assert log.skipped_rows == 1
