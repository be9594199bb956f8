"""A DBC file is used apart from its faulty lines, and each of those is named."""

import re
from functools import partial
from pathlib import Path

import pytest

from hetertrain import read_log, read_trips
from hetertrain._data.signals import dbc
from hetertrain._data.signals.dbc import read_dbc
from hetertrain_core.base.errors import SettingsError

SOUND = """VERSION ""
NS_ :
    CM_
    SIG_VALTYPE_
BS_:
BU_: X
BO_ 256 Drive: 8 X
 SG_ Speed : 0|16@1+ (0.01,0) [0|300] "km/h" X
 SG_ Real : 32|32@1- (1,0) [0|0] "°" X
BO_ 2566844926 Cells: 8 X
 SG_ Page M : 0|8@1+ (1,0) [0|0] "" X
 SG_ Volts m1 : 15|8@0- (2,-3) [0|0] "V" X
BO_ 3 Nested: 8 X
 SG_ Service M : 0|8@1+ (1,0) [0|0] "" X
 SG_ Code m1M : 8|8@1+ (1,0) [0|0] "" X
 SG_ Load m4 : 16|8@1+ (1,0) [0|0] "" X
CM_ BO_ 256 "It was:
BO_ 9 Old: 8 X
once";
BA_DEF_ BO_ "GenMsgCycleTime" INT 0 9000;
BA_DEF_ BO_ "VFrameFormat" ENUM "StandardCAN","J1939PG";
BA_DEF_DEF_ "VFrameFormat" "StandardCAN";
BA_ "GenMsgCycleTime" BO_ 256 5000;
BA_ "VFrameFormat" BO_ 2566844926 1;
VAL_ 256 Speed 65535 "SNA" ;
SIG_VALTYPE_ 256 Real : 1;
SG_MUL_VAL_ 3 Code Service 1-1;
SG_MUL_VAL_ 3 Load Code 4-6, 9-9;
"""


def read(text, encoding="utf-8"):
    """Return all that decoding needs by signal, and the numbers of the faulty lines."""
    database, faults = read_dbc(Path("a/car.dbc"), text.encode(encoding))
    meanings = {
        s.name: (
            (m.name, m.frame_id, m.is_extended_frame, m.cycle_time, m.protocol),
            (s.start, s.length, s.byte_order, s.is_signed, s.is_float, s.scale, s.offset),
            (s.unit, s.maximum, str(s.choices), s.multiplexer_signal, s.multiplexer_ids),
        )
        for m in database.messages
        for s in m.signals
    }
    return meanings, [int(re.match(r"car\.dbc, line (\d+): ", each)[1]) for each in faults]


@pytest.mark.parametrize(
    ("old", "new", "lines", "lost"),
    [
        ("VAL_ 256", 'VAL_ 256 Removed 0 "off" 1 "on" ;\nCM_ 256 "x";\nVAL_ 256', [25, 26], ""),
        ("2566844926", "419361278", [10], ""),
        ("2566844926 Cells", "419361278 Cells", [10], ""),
        ("256 Drive", "0x100 Drive", [7], ""),
        ('"SNA" ;', '"SNA"', [25], ""),
        ('once";', 'once"', [17], ""),
        ("Real : 1;", "Real 1;", [26], ""),
        ("(0.01", "(.01", [8], ""),
        ('"km/h" X', '"km/h"', [8], ""),
        ("Page M", "Page m", [11], ""),
        ("VAL_ 256", 'CM_ 256 "no owner";\nVAL_ 256', [25], ""),
        ("VAL_ 256", 'CM_ BO_ 256 "no end;\nVAL_ 256', [25], ""),
        ("VAL_ 256", 'BA_ "Undefined" BO_ 256 1;\nVAL_ 256', [25], ""),
        (" SG_ Real", "a note\n SG_ Real", [9], ""),
        ("0|16@1+", "0|16@", [8, 25], "Speed"),
        ("Cells: 8", "Cells", [10, 11, 12], "Page Volts"),
        ("BO_ 2566844926 C", "B0_ 2566844926 C", [10, 11, 12], "Page Volts"),
        ("\nBO_ 3 N", "", [12, 13, 14, 15, 26, 27], "Volts Service Code Load"),
        ("2566844926", "1075054137", [10], "Page Volts"),
        ("Page M : 0|8", "Page M : 0|", [11, 12], "Page Volts"),
        ("Page M", "Page", [12], "Volts"),
        ("Code m1M : 8|8", "Code m1M : 8|", [15, 16, 27], "Code Load"),
        ("4-6", "4 to 6", [16, 28], "Load"),
        ("Real : 1;", "Real : float;", [9, 26], "Real"),
    ],
)
def test_a_fault_is_named_and_costs_only_what_it_puts_in_doubt(old, new, lines, lost):
    kept = {name: each for name, each in read(SOUND)[0].items() if name not in lost.split()}
    assert read(SOUND.replace(old, new)) == (kept, lines)


def test_a_name_that_starts_with_a_digit_is_kept():
    meanings, lines = read(SOUND.replace("Page", "0_Page").replace("Cells", "12V"))
    assert (meanings["0_Page"][0][0], meanings["Volts"][2][3:]) == ("12V", ("0_Page", [1]))
    assert lines == [10, 11]


def test_a_multiplexer_may_have_a_long_name():
    name = '"SystemSignalLongSymbol"'
    text = f'{SOUND}BA_DEF_ SG_ {name} STRING;\nBA_ {name} SG_ 2566844926 Page "Long";'
    meanings, lines = read(text)
    assert (meanings["Volts"][2][3:], lines) == (("Long", [1]), [])


@pytest.mark.parametrize("encoding", ["utf-8-sig", "cp1252", "utf-16"])
def test_a_file_from_windows_is_sound(encoding):
    assert read(SOUND.replace("\n", "\r\n"), encoding) == (read(SOUND)[0], [])


@pytest.mark.parametrize("text", ["", "time,Speed\n1,2\n", "<html>\nBO_ is\n</html>", "\0\1" * 99])
def test_another_kind_of_file_is_refused(text):
    with pytest.raises(SettingsError, match="DBC"):
        read(text)


@pytest.mark.parametrize(
    ("line", "count"),
    [
        ("BO_ 1 M: 8 X\n", dbc.MESSAGES_MAX + 1),
        ('SG_ S m1 : 0|8@1+ (1,0) [0|0] "" X ', dbc.SIGNALS_MAX + 1),
        (" ", dbc.BYTES_MAX + 1),
    ],
)
def test_a_file_beyond_a_limit_is_refused_before_it_is_parsed(tmp_path, monkeypatch, line, count):
    monkeypatch.delattr("cantools.database.load_string")
    (file := tmp_path / "car.dbc").write_text(SOUND + line * count)
    (log := tmp_path / "a.log").write_text("(1700000000.0) can0 100#0102030405060708\n")
    for reader in (partial(read_log, log), partial(read_trips, tmp_path, rate=1)):
        with pytest.raises(SettingsError, match=r"car\.dbc has more than") as error:
            reader(signals=["Speed"], dbc=file)
        assert error.value.code == "settings_invalid"


def test_comments_and_attributes_do_not_count_as_messages_or_signals(monkeypatch):
    monkeypatch.setattr(dbc, "MESSAGES_MAX", 4)  # A comment quotes a fourth message.
    monkeypatch.setattr(dbc, "SIGNALS_MAX", 7)
    assert read(SOUND + 'CM_ SG_ 256 Speed "a: b";\nCM_ BO_ 3 "c: d";\n' * 9)[1] == []
