"""CAN signals have the same names and values in a log and live."""

import math
from dataclasses import replace

import numpy as np
import pytest
from structlog.testing import capture_logs

from hetertrain import read_log
from hetertrain._data.live.can_decoder import CanDecoder
from hetertrain._data.logs.files import read_frames
from hetertrain._data.signals.can import load_catalog
from hetertrain._data.signals.validity import is_invalid_choice
from hetertrain_core.base.errors import SignalError
from tests.support.logs.can_bus import frame

DBC = """VERSION ""
BU_: X
BO_ 256 Drive: 8 X
 SG_ Speed : 0|16@1+ (0.01,0) [0|300] "km/h" X
BO_ 257 Spare: 8 X
 SG_ Speed : 0|8@1+ (1,0) [0|0] "mph" X
BO_ 2364540158 EEC1: 8 X
 SG_ Rpm : 0|16@1+ (0.125,0) [0|8031.875] "rpm" X
BO_ 2348875518 TSC1: 8 X
 SG_ Limit : 0|8@1+ (1,-125) [-125|125] "%" X
BO_ 2499788567 Pump: 8 X
 SG_ Pressure : 0|8@1+ (1,0) [0|250] "bar" X
BO_ 2566897425 Fan: 8 X
 SG_ FanSpeed : 0|8@1+ (20,0) [0|5000] "rpm" X
BA_DEF_ "ProtocolType" STRING;
BA_ "ProtocolType" "J1939";
VAL_ 256 Speed 65535 "Invalid" 65533 "Init" 0 "Standstill" ;
"""
SENDERS, DESTINATIONS = "0CF00400#0019 0CF00401#0032", "0C000003#CD 0C000F03#4B"


def both(folder, frames, name, cycle=1):
    """Return the log, and the last live values, of frames that are sent four times."""
    log, dbc, reports = folder / "trip.log", folder / "car.dbc", []
    dbc.write_text(DBC)
    log.write_text("".join(f"({n * cycle}.0) can0 {f}\n" for n in range(4) for f in frames.split()))
    decoder = CanDecoder(load_catalog(dbc), reports.append)
    decoder.want(frozenset([name]), [10])
    for each in read_frames(log):
        decoder.add(each)
    decoder.close()
    values = {name: value for each in reports for name, value in each.values.items()}
    return read_log(log, dbc=dbc), replace(reports[-2], values=values)


@pytest.mark.parametrize(
    ("frames", "name", "value"),
    [
        (SENDERS, "SA0.Rpm", 800),
        (SENDERS, "can0.EEC1.SA1.Rpm", 1600),
        ("0CF00402#FFFF 0CF00400#0019 0CF00401#FFFF", "Rpm", 800),
        (DESTINATIONS, "DA0.Limit", 80),
        (DESTINATIONS, "SA3.DA15.Limit", -50),
        ("0C000003#CD", "can0.TSC1.SA3.Limit", 80),
        ("0CFFBF11#0A 0CFFBF17#03", "FanSpeed", 200),
        ("0CFFBF11#0A 0CFFBF17#03 0CFFBF55#07", "Pressure", 3),
        ("100#8813", "Speed", 50),
        ("100#0000", "Speed", 0),
        ("100#FFFF", "Speed", None),
        ("100#FDFF", "Speed", None),
    ],
)
def test_a_name_selects_the_same_value(tmp_path, frames, name, value):
    log, heard = both(tmp_path, frames, name)
    np.testing.assert_array_equal(log[name].values, [math.nan if value is None else value] * 4)
    assert (heard.values, heard.problems) == ({name: value}, {})
    assert value is None or heard.units[name] == log[name].unit


@pytest.mark.parametrize(
    ("frames", "name"),
    [(SENDERS, "Rpm"), (DESTINATIONS, "SA3.Limit"), ("100#0100 101#01", "Speed")],
)
def test_a_name_that_fits_two_senders_has_no_value_and_the_same_explanation(tmp_path, frames, name):
    log, heard = both(tmp_path, frames, name)
    with pytest.raises(SignalError, match="choose from can0") as refusal:
        log[name]
    assert (heard.values, heard.problems) == ({name: None}, {name: str(refusal.value)})


def test_a_misspelt_name_and_a_cycle_beyond_the_hold_time_are_named(tmp_path):
    assert "Speed" in both(tmp_path, "100#8813", "Sped")[1].problems["Sped"]
    with capture_logs() as events:
        both(tmp_path, "100#8813", "Speed", cycle=2)
        both(tmp_path, "100#8813", "Speed", cycle=5)
    assert [each["event"] for each in events] == ["signal_slower_than_hold"]


@pytest.mark.parametrize(
    ("label", "is_in_range", "of_measurement", "of_enumeration"),
    [
        ("SPEED_SNA", True, True, True),
        ("Not Available", None, True, True),
        ("SensorError", True, True, False),
        ("Fehler", False, True, True),
        ("Reverse", False, True, False),
        ("No error", True, False, False),
        ("Default", None, False, False),
    ],
)
def test_labels_of_invalid_values(label, is_in_range, of_measurement, of_enumeration):
    for kind, expected in ((True, of_measurement), (False, of_enumeration)):
        assert is_invalid_choice(label, is_in_range=is_in_range, is_measurement=kind) == expected


def test_a_rare_frame_is_reported_as_soon_as_the_bus_is_quiet(tmp_path):
    (tmp_path / "car.dbc").write_text(DBC)
    decoder = CanDecoder(load_catalog(tmp_path / "car.dbc"), (reports := []).append)
    decoder.want(frozenset(["Speed"]), [])
    for time in (0.01, 2.01):
        decoder.add(frame(256, "8813", timestamp=time))
        decoder.advance(time - 0.05)
        assert reports[-1].times == {"Speed": time}
