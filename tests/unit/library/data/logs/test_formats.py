"""Each format gives what its library wrote, and the complete part of an unfinished file."""

import gzip
import struct
import sys
import zlib

import cantools
import numpy as np
import pytest
from asammdf import Signal
from mcap.writer import CompressionType, Writer
from mcap_ros2.writer import Writer as Ros2Writer

from hetertrain import read_log, read_trips
from hetertrain_bench.cost.log_files import START, write_frames, write_mcap, write_mdf
from hetertrain_core.base.errors import LogError, SettingsError, SignalError
from tests.support.logs.drives import DBC, SUFFIXES, drive, frame, unfinalised


@pytest.fixture
def dbc(tmp_path):
    (tmp_path / "car.dbc").write_text(DBC, encoding="cp1252")
    return tmp_path / "car.dbc"


@pytest.mark.parametrize("suffix", SUFFIXES)
def test_frames_are_decoded_as_cantools_decodes_them(tmp_path, dbc, suffix):
    payloads = [np.random.default_rng(n).bytes(12) for n in range(50)]
    frames = [frame(n / 10, 2, data) for n, data in enumerate(payloads)]
    log = read_log(write_frames(tmp_path / f"a{suffix}", frames), dbc=dbc)
    for each in cantools.database.load_file(dbc, strict=False).messages[1].signals:
        alone = cantools.database.Message(2, "Alone", 12, [each])
        expected = [float(alone.decode(data)[each.name]) for data in payloads]
        np.testing.assert_allclose(log[each.name].values, expected, rtol=1e-12)
    np.testing.assert_allclose(np.diff(log["Intel"].times), 0.1, atol=1e-5)


@pytest.mark.parametrize("suffix", SUFFIXES)
def test_a_name_in_two_messages_or_buses_must_be_qualified(tmp_path, dbc, suffix):
    frames = [frame(0, 1, [2] + [0] * 7), frame(0, 1, [4] + [0] * 7, 1), frame(0, 4, [9, 0])]
    log = read_log(write_frames(tmp_path / f"a{suffix}", frames), dbc=dbc)
    with pytest.raises(SignalError, match=r"3 signals are named 'Speed'.*\.Other\.Speed"):
        log["Speed"]
    assert (log["Other.Speed"].values, log["Other.Speed"].unit) == ([9], "rpm")
    assert log["can1.Speed" if suffix == ".log" else "CAN2.Speed"].values == [2]


def test_several_databases_are_told_apart_by_their_names(tmp_path, dbc):
    (other := tmp_path / "van.dbc").write_text(DBC.replace("(0.5,0)", "(5,0)"))
    log = read_log(write_frames(tmp_path / "a.log", drive(2)), dbc=[dbc, other])
    assert (log["car.Speed"].values[1], log["van.Speed"].values[1]) == (1, 10)


def test_multiplexed_signals_keep_to_their_page_and_value_tables_their_numbers(tmp_path, dbc):
    pages = ([0, 90, 0], [1, 1, 0], [0, 91, 0], [1, 255, 0], [7, 5, 0], [0])
    frames = [frame(n, 3, data) for n, data in enumerate(pages)]
    log = read_log(write_frames(tmp_path / "a.log", frames), dbc=dbc)
    assert (log["Oil"].values.tolist(), log["Oil"].unit) == ([90, 91], "°C")
    np.testing.assert_equal(log["Gear"].values, [1, np.nan])
    assert (log["Gear"].choices[1], log.skipped_cells, log.skipped_rows) == ("Drive", 1, 1)


@pytest.mark.parametrize("suffix", [".mf4", ".log"])
def test_j1939_matches_by_parameter_group_and_keeps_sources_apart(tmp_path, dbc, suffix):
    engine = [(0x0CF00400, 8000), (0x18F00400, 0xFFFF), (0x0CF00400, 16000), (0x0CF00401, 8)]
    frames = [frame(n, i, struct.pack("<3xH3x", raw)) for n, (i, raw) in enumerate(engine)]
    frames.append(frame(5, 0x0C002A03, [0, 17, 0, 0, 0, 0, 0, 0]))
    log = read_log(write_frames(tmp_path / f"a{suffix}", frames), dbc=dbc)
    np.testing.assert_equal(log["SA0.EngineSpeed"].values, [1000, np.nan, 2000])
    assert (log["SA1.EngineSpeed"].values, log["Request"].values) == ([1], [17])


@pytest.mark.parametrize("suffix", SUFFIXES)
def test_raw_frames_ask_for_a_database_and_list_their_signals(tmp_path, dbc, suffix):
    path = write_frames(tmp_path / f"a{suffix}", drive(3))
    with pytest.raises(LogError, match="give the DBC file"):
        read_log(path)
    listed = [(s.name, s.unit, len(s.values)) for s in read_log(path, (), dbc=dbc).signals]
    assert listed == [("Speed", "km/h", 0), ("Last", "", 0)]


@pytest.mark.combinations
@pytest.mark.parametrize("padding", [0, 4096])
@pytest.mark.parametrize("suffix", [*SUFFIXES, ".log.gz"])
@pytest.mark.slow
def test_a_log_cut_anywhere_gives_its_complete_frames(tmp_path, dbc, suffix, padding):
    path = tmp_path / f"a{suffix}"
    whole = (
        unfinalised(path, 40) if suffix == ".mf4" else write_frames(path, drive(40)).read_bytes()
    )
    counts, skipped = [], 0
    for end in range(len(whole) - 90, len(whole) + 1):
        path.write_bytes(whole[:end] + bytes(padding))
        log = read_log(path, dbc=dbc)
        assert log["Speed"].values.tolist() == list(range(len(log["Speed"].values))), end
        assert set(log["Last"].values) == {0x77}, end
        counts.append(len(log["Last"].values))
        skipped += log.skipped_rows
    assert counts == sorted(counts)
    assert 10 < counts[0] < counts[-1] == 40
    assert (skipped > 10, log.skipped_rows) == (True, 0)


@pytest.mark.parametrize("suffix", [".log", ".asc"])
def test_a_cut_line_in_the_middle_is_counted_and_a_last_line_needs_no_end(tmp_path, dbc, suffix):
    path = write_frames(tmp_path / f"a{suffix}", drive(6))
    lines = path.read_text().removesuffix("End TriggerBlock\n").splitlines()
    for size in range(20, lines[-4].rindex("7") + 1):
        path.write_text("\n".join([*lines[:-4], lines[-4][:size] + lines[-3], *lines[-2:]]))
        log = read_log(path, dbc=dbc)
        assert log["Speed"].values.tolist() in ([0, 1, 3, 4, 5], [0, 1, 4, 5]), size
        assert (set(log["Last"].values), log.skipped_rows) == ({0x77}, 1), size


def test_relative_times_of_an_asc_log_are_added_up(tmp_path, dbc):
    rows = "".join(f"  0.500000 1  4  Rx   d 2 {n} 0\n" for n in (10, 11, 12))
    (tmp_path / "a.asc").write_text(f"date lun. mai 4\nbase dec  timestamps relative\n{rows}")
    speed = read_log(tmp_path / "a.asc", dbc=dbc)["Speed"]
    assert (speed.times.tolist(), speed.values.tolist()) == ([0.5, 1, 1.5], [10, 11, 12])


def test_a_rare_signal_is_cut_where_the_clock_was_set_back(tmp_path, dbc):
    first = [frame(100, 3, [0, 90, 0]), *(frame(100 + n, 4, [1, 0]) for n in range(3))]
    second = [frame(101 + n / 2, 4, [2, 0]) for n in range(2)]
    second += [frame(102, 3, [0, 20, 0]), frame(102, 4, [2, 0])]
    (path := tmp_path / "a.log").write_text(
        "".join(write_frames(path, each).read_text() for each in (first, second))
    )
    trips = read_trips(path, ["Speed", "Oil"], rate=1, dbc=dbc)
    assert [trip.values.tolist() for trip in trips] == [[[1, 90]] * 3, [[2, 20]]]


def test_mdf_channels_are_scaled_and_their_invalid_samples_unknown(tmp_path):
    times, raw = np.arange(3.0), np.array([1, 2, 255], np.uint8)
    gears = {"val_0": 1, "text_0": "first", "val_1": 2, "text_1": "second"}
    scaled = {"val_0": 255, "text_0": "error", "default_addr": {"a": 10, "b": 0}}
    front = [
        Signal(raw, times, "V", "Volts", {"a": 2, "b": 1}, invalidation_bits=raw == 2),
        Signal(raw, times, name="Gear", conversion=gears),
        Signal(raw, times, name="Load", conversion=scaled),
        Signal(np.array([b"a"] * 3), times, name="Text", encoding="utf-8"),
    ]
    log = read_log(write_mdf(tmp_path / "a.mf4", [front, [Signal(raw, times, name="Gear")]]))
    assert log.names() == ["Volts", "group0.Gear", "Load", "group1.Gear"]
    np.testing.assert_equal(log["Volts"].values, [3, np.nan, 511])
    np.testing.assert_equal(log["Load"].values, [10, 20, np.nan])
    assert (log["Volts"].unit, log["Volts"].times[0], log.skipped_cells) == ("V", START, 2)
    assert log["group0.Gear"].values.tolist() == [1, 2, 255]
    assert log["group0.Gear"].choices == {1: "first", 2: "second"}


TOPICS = {
    "/front": {"time": np.arange(40) / 10, "speed": np.arange(40.0), "load": np.full(40, 1.1)},
    "/rear": {"time": np.arange(2.0), "speed": np.array([7.0, 8.0])},
}


@pytest.mark.parametrize("encoding", ["json", "protobuf", "cdr"])
def test_mcap_fields_are_signals_of_their_topic(tmp_path, encoding):
    log = read_log(write_mcap(tmp_path / "a.mcap", TOPICS, encoding), ["/rear.speed", "load"])
    assert log.names() == ["/front.speed", "load", "/rear.speed"]
    assert [len(each.values) for each in log.signals] == [0, 40, 2]
    assert log["/rear.speed"].values.tolist() == [7, 8]
    assert log["/rear.speed"].times.tolist() == [START, START + 1]


def test_nested_ros_fields_and_short_arrays_are_signals(tmp_path):
    text = f"Point at\nfloat32[] wheels\nuint8[] image\nstring id\n{'=' * 80}\nMSG: a/Point\nint8 x"
    with (tmp_path / "a.mcap").open("wb") as file, Ros2Writer(file) as writer:
        schema = writer.register_msgdef("a/Car", text)
        for n, wheels in enumerate(([], [1.0, 2.0])):
            message = {"at": {"x": -n}, "wheels": wheels, "image": bytes(9), "id": "a"}
            writer.write_message("/car", schema, message, n)
    log = read_log(tmp_path / "a.mcap", ["at.x", "/car.wheels[1]"])
    assert log.names() == ["at.x", "wheels[0]", "wheels[1]"]
    assert (log["at.x"].values.tolist(), log["wheels[1]"].values) == ([0, -1], [2])


def test_json_fields_may_come_late_and_bad_ones_are_counted(tmp_path):
    with (tmp_path / "a.mcap").open("wb") as file:
        (writer := Writer(file)).start()
        channel = writer.register_channel("car", "json", 0)
        for n, text in enumerate(
            ('{"a": 1}', '{"b.c": 2}', "{", '{"b.c": "off"}', '{"b.c": true}')
        ):
            writer.add_message(channel, n, text.encode(), n)
        writer.finish()
    log = read_log(tmp_path / "a.mcap", ["b.c"])
    np.testing.assert_equal(log["b.c"].values, [2, np.nan, 1])
    assert (log.skipped_rows, log.skipped_cells) == (1, 1)


@pytest.mark.variations
@pytest.mark.parametrize("padding", [0, 4096])
@pytest.mark.parametrize("compression", [None, *CompressionType])
def test_an_mcap_log_cut_anywhere_gives_its_complete_messages(tmp_path, compression, padding):
    options = {"compression": compression or CompressionType.NONE, "chunk_size": 300}
    path = write_mcap(tmp_path / "a.mcap", TOPICS, "cdr", use_chunking=bool(compression), **options)
    whole, counts = path.read_bytes(), []
    for end in range(900, len(whole), 37):
        path.write_bytes(whole[:end] + bytes(padding))
        log = read_log(path)
        counts.append(len(log["load"].values))
        assert log["/front.speed"].values.tolist() == list(range(counts[-1])), end
        assert set(log["load"].values) == {1.1}, end
    assert counts == sorted(counts)
    assert counts[0] < counts[-1] == 40


@pytest.mark.parametrize("suffix", [*SUFFIXES, ".mcap"])
def test_other_content_is_refused_by_name(tmp_path, dbc, suffix):
    (path := tmp_path / f"a{suffix}").write_bytes(np.random.default_rng(0).bytes(5000))
    with pytest.raises(LogError, match=f"^{path}: it"):
        read_log(path, dbc=dbc)


@pytest.mark.slow
def test_compression_bombs_are_refused(tmp_path, dbc):
    (tmp_path / "a.log.gz").write_bytes(gzip.compress(bytes(1 << 20)) * 4000)
    with pytest.raises(LogError, match="decompress it"):
        read_log(tmp_path / "a.log.gz", dbc=dbc)
    head, data = write_frames(tmp_path / "a.blf", []).read_bytes(), zlib.compress(bytes(33 << 20))
    container = struct.pack("<4sHHLLH14x", b"LOBJ", 16, 1, 32 + len(data), 10, 2)
    (tmp_path / "a.blf").write_bytes(head + container + data)
    with pytest.raises(LogError, match="too large"):
        read_log(tmp_path / "a.blf", dbc=dbc)


def test_layouts_on_which_the_libraries_would_never_end_are_refused(tmp_path, dbc):
    data = struct.pack("<4sHHLL16x", b"LOBJ", 32, 1, 0, 999) + b"more"
    container = struct.pack("<4sHHLLH14x", b"LOBJ", 16, 1, 32 + len(data), 10, 0)
    (path := write_frames(tmp_path / "a.blf", [])).write_bytes(path.read_bytes() + container + data)
    with pytest.raises(LogError, match="damaged"):
        read_log(path, dbc=dbc)
    content = bytearray(unfinalised(tmp_path / "a.mf4", 5))
    struct.pack_into("<4s", content, content.index(b"##DT"), b"##DL")
    struct.pack_into("<Q", content, content.index(b"##DL") + 24, 64)
    (tmp_path / "a.mf4").write_bytes(content)
    with pytest.raises(LogError, match="chained data lists"):
        read_log(tmp_path / "a.mf4", dbc=dbc)


def test_a_missing_library_names_its_extra_and_skips_nothing(tmp_path, monkeypatch):
    (tmp_path / "a.mf4").touch()
    monkeypatch.setitem(sys.modules, "asammdf", None)
    monkeypatch.delitem(sys.modules, "hetertrain._data.logs.formats.mdf", raising=False)
    with pytest.raises(SettingsError, match=r"needs asammdf.*\[logs\]"):
        read_trips(tmp_path, ["Speed"], rate=1)
