"""``hetertrain data show``: what a log holds, and what was left out of it."""

from __future__ import annotations

import gzip
import io
import json
import subprocess
import sys

import numpy as np
import pytest

from hetertrain._cli import main
from hetertrain._data.logs.log import Log, Signal
from hetertrain._data.logs.survey import LogSurvey
from tests.support.logs.can_frames import DBC, frames


@pytest.fixture
def logs(tmp_path):
    (tmp_path / "car.dbc").write_text(DBC)
    (tmp_path / "a.log").write_text(frames([*np.arange(0, 5, 0.1), *np.arange(12, 17, 0.1)], 20))
    (tmp_path / "b.log").write_text(frames(np.arange(0, 10, 0.1), 60) + "(1700000010.0) can0 10")
    (tmp_path / "damaged.blf").write_bytes(b"not a log" * 30)
    return ["data", "show", str(tmp_path), "--dbc", str(tmp_path / "car.dbc")]


def test_a_folder_shows_each_signals_rate_range_and_gaps_and_what_was_skipped(logs, capsys):
    assert main([*logs, "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    figures = {"files": 2, "samples": 200, "rate_hz": 10, "min": 10, "mean": 20, "max": 30}
    figures |= {"name": "Speed", "unit": "km/h", "gaps": 1, "longest_gap_seconds": 7.1}
    assert found["signals"] == [pytest.approx(figures)]
    assert [each["skipped_rows"] for each in found["files"]] == [0, 1]
    assert list(found["skipped_files"]) == ["damaged.blf"]

    assert main(logs) == 0
    text, notes = (" ".join(each.split()) for each in capsys.readouterr())
    assert "Speed km/h 200 10 10 20 30 1, longest 7 seconds" in text
    assert "a.log 2023-11-14 22:13:20 17 seconds" in text
    assert "skipped: 1 file, 1 row and 0 cells damaged.blf: skipped the file" in notes


def test_what_cannot_be_shown_is_an_error_that_names_its_cause(logs, tmp_path, capsys):
    (tmp_path / "empty").mkdir()
    for words, cause in (
        (["data", "show", str(tmp_path / "a.log")], "DBC"),
        (["data", "show", str(tmp_path / "gone")], "no file or folder"),
        (["data", "show", str(tmp_path / "empty")], "has no log"),
        ([*logs, "--signal", "Sped"], "did you mean Speed?"),
        ([*logs, "--plot", "a.svg"], "NAME.png"),
    ):
        assert main(words) != 0
        assert cause in capsys.readouterr().err


@pytest.mark.slow
def test_a_plot_replaces_an_earlier_one_but_no_other_file(logs, tmp_path, capsys):
    plot = tmp_path / "speed.png"
    assert main([*logs, "--plot", str(plot)]) == main([*logs, "--plot", str(plot)]) == 0
    assert plot.read_bytes().startswith(b"\x89PNG")
    plot.write_bytes(b"a photo")
    assert main([*logs, "--plot", str(plot)]) != 0
    assert "was not written by this command" in capsys.readouterr().err
    assert plot.read_bytes() == b"a photo"


def test_a_clock_that_is_set_adds_no_time_and_a_thinned_outline_keeps_a_spike():
    times, values = np.append(np.arange(1000), 1.7e9 + np.arange(1000)), np.zeros(2000)
    values[[777, 778]] = 99, np.nan
    signal, survey = Signal("x", "", times, values), LogSurvey(points=10)
    survey.add("trip", Log([signal]), {"x": signal})
    assert survey.seconds == 1999
    (outline,) = survey.plotted[0].outline
    assert len(outline) < 15
    assert np.nanmax(outline[:, 2]) == 99


@pytest.mark.slow
def test_recordings_are_shown_with_no_other_extra_than_tables(tmp_path):
    path = tmp_path / "00000001.csv.gz"
    path.write_bytes(gzip.compress(b"time,Speed [km/h]\n0,1\n0.5,3\n"))
    absent = "asammdf can cantools matplotlib mcap torch fastapi"
    # pyarrow's compiled code would take a None in ``sys.modules`` for pandas itself.
    (tmp_path / "pandas.py").write_text("raise ModuleNotFoundError(name='pandas')")
    code = (
        f"import sys; sys.modules.update(dict.fromkeys({absent.split()}))\n"
        f"sys.path.insert(0, {str(tmp_path)!r})\n"
        "from hetertrain._cli import main\n"
        f"assert main(['data', 'show', {str(path)!r}]) == 0\n"
        f"assert main(['data', 'show', {str(path)!r}, '--plot', 'a.png']) != 0"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], check=True, capture_output=True, text=True, timeout=120
    )
    assert "Speed km/h 2 2 1 2 3 0" in " ".join(done.stdout.split()), done.stderr
    assert "--plot needs matplotlib" in done.stderr


def test_each_assumption_is_stated_once_and_names_the_flag_that_settles_it(tmp_path, capsys):
    rows = "".join(f"{n // 2},{'ab'[n % 2]},{150_000_000 + n}\n" for n in range(40))
    for name in "abc":
        (tmp_path / f"{name}.csv").write_text(f"time,corner,Odometer\n{rows}")
    words = ["data", "show", str(tmp_path), "--signal=Odometer"]
    assert main(words) != 0
    assert "pass --time-unit" in capsys.readouterr().err
    assert main([*words, "--time-unit=s"]) != 0
    assert "pass --source-column='corner'" in capsys.readouterr().err
    assert main([*words, "--source-column=corner", "--time-unit=s"]) == 0
    text = capsys.readouterr().err
    assert (text.count("has trips of its own"), "a.csv and 2 more files" in text) == (1, True)
    assert main([*words, "--source-column=corner", "--time-unit=ms", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert [each["rate_hz"] for each in found["signals"]] == pytest.approx([1000, 1000])
    notes = [
        (n["is_warning"], "offsets" in n["text"], len(n["files"])) for n in found["assumptions"]
    ]
    assert notes == [(True, True, 3), (False, False, 3), (False, False, 3)]


def test_every_column_that_is_left_out_is_named_beside_the_same_result(tmp_path, capsys):
    path, notes = tmp_path / "a.csv", [f"note{n}" for n in range(25)]
    path.write_text("time [s],u [V]\n0,12.5\n1,12.75\n")
    assert main(["data", "show", str(path)]) == 0
    plain = capsys.readouterr().out
    path.write_text(f"time [s],u,{','.join(notes)}\n0,12.5 V{',a' * 25}\n1,12.75 V{',b' * 25}\n")
    assert main(["data", "show", str(path)]) == 0
    result, told = capsys.readouterr()
    assert result == plain
    assert all(f"  {each}: it holds text" in told for each in notes)
    assert main(["data", "show", str(path), "--json"]) == 0
    first = {"column": "note0", "reason": "it holds text, not numbers", "files": ["a.csv"]}
    assert json.loads(capsys.readouterr().out)["left_out"][0] == first
    assert main(["data", "show", str(path), "--signal=note3"]) != 0
    assert "'note3': it holds text" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("content", "flag"),
    [
        ("time [s];x\n0;1,234\n", "--decimal=."),
        ("time [s],x,y\n0,1,234,\n", "--trailing-separator"),
        ("lap,time\n1,2.5\ntime [s],x\n0,1\n1,1\n2,1\n", "--header-line=3"),
    ],
)
def test_a_refused_table_names_the_flag_that_settles_it(tmp_path, capsys, content, flag):
    (path := tmp_path / "a.csv").write_text(content)
    assert main(["data", "show", str(path)]) != 0
    assert flag.partition("=")[0] in capsys.readouterr().err
    assert main(["data", "show", str(path), flag]) == 0


def test_units_are_shown_in_the_locale_c_and_odd_spellings_are_explained(
    tmp_path, capsys, monkeypatch
):
    (path := tmp_path / "a.csv").write_text("time [s],x [°C],y [M/S2]\n0,1,2\n", encoding="utf-8")
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(written := io.BytesIO(), "ascii"))
    assert main(["data", "show", str(path)]) == 0
    assert "°C" in written.getvalue().decode()
    assert "'M/S2' is read as m/s2" in capsys.readouterr().err


@pytest.mark.parametrize(("hold", "gaps"), [(2.5, 4), (25, 1), (30, 0)])
def test_a_gap_is_a_silence_beyond_the_hold_time(hold, gaps):
    signal = Signal("x", "", np.array([0.0, 10, 20, 30, 56]), np.zeros(5), hold_seconds=hold)
    (survey := LogSurvey()).add("trip", Log([signal]), {"x": signal})
    figures = survey.signals["x", ""].figures()
    assert (figures["gaps"], figures["rate_hz"]) == (gaps, 4 / 56)
