"""Raw CAN frames are read from each layout, the same for decoding and for replaying."""

import gzip
import subprocess
import sys

import can
import pytest

from hetertrain import read_log
from hetertrain.errors import LogError
from hetertrain.logs.files import read_frames
from hetertrain_lab.bench.cost.log_files import write_frames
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
        "import sys; from hetertrain.logs.files import read_frames\n"
        "assert all(list(read_frames(path)) for path in sys.argv[1:])\n"
        "assert not {'asammdf', 'pandas', 'pyarrow'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code, *paths], check=True, timeout=60)
