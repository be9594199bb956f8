"""Fleet statistics about logs and recordings: what is read, and what is refused at no cost."""

from __future__ import annotations

import gzip
import json
import sys
from importlib import import_module
from types import SimpleNamespace

import numpy as np
import pytest

from hetertrain._data.logs import log
from hetertrain._data.logs.files import read_log
from hetertrain_core.base.errors import PrivacyError, SettingsError
from hetertrain_core.base.log_formats import FORMATS, Format
from hetertrain_core.privacy.statistics import (
    Column,
    Definition,
    PatternDefinition,
    for_vehicles,
    why_unanswerable,
)
from hetertrain_core.protocol.exchanges.queries import Reply
from hetertrain_core.protocol.frames import pack, unpack_as
from hetertrain_core.protocol.rules.recording import RecordPlan
from hetertrain_vehicle.queries import answering, disclosure, reading
from hetertrain_vehicle.recording import trip_file
from tests.support.cloud.queries import light_agent, read_here, vehicle
from tests.support.logs.can_frames import DBC, frames
from tests.support.privacy.queries import question, spent

ANSWER = pytest.approx([1, 0.4, 0, 0.25, 0.5, 0.5])
"""Of the speeds 10, 10, 30 and 30."""
ZEROS = [0.0] * 6
RECORDS = {"statistics_files": (), "statistics_signals": ("Sp*",), "record_signals": ("*",)}


def about(file, signal="Speed"):
    column = Column(name=signal, low=0, high=40)
    return for_vehicles(Definition(file=file, columns=(column,), bins=2, rows_cap=10))


def logger(tmp_path, **more):
    """Return a vehicle with the same four speeds in each kind of file."""
    from asammdf import MDF, Signal

    (tmp_path / "car.dbc").write_text(DBC)
    given = {"statistics_files": ("*",), "statistics_dbc": (tmp_path / "car.dbc",)} | more
    settings = vehicle(tmp_path, "car", None, **given)
    data, rows = settings.directory / "data", list(enumerate((10, 10, 30, 30)))
    (data / "can.log").write_text(frames([0, 1], 20) + frames([2, 3], 60) + "(17")
    (data / "table.log").write_text("Speed\n10\n10\n30\n30\n")
    (data / "long.csv").write_text(
        "time,name,value\n" + "".join(f"{t},Speed,{v}\n{t},Load,1\n" for t, v in rows)
    )
    with MDF() as file:
        file.append(Signal(np.array([10, 10, np.nan, 30, 30]), np.arange(5.0), name="Speed"))
        file.save(data / "decoded.mf4")
    return settings


def record(settings, job, number, speed):
    plan = RecordPlan(signals=("Speed", "Latitude"), rate=1.0, instance=1)
    head = trip_file.header_member(plan, {"Speed": "km/h"})
    rows = f"0,{speed},55\n1,{speed},55\n2,,55\n"
    path = settings.recordings_directory / job / f"{number:08}-20260101T000000Z.csv.gz"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(head + gzip.compress(rows.encode()))


def recorder(tmp_path, **more):
    settings = vehicle(tmp_path, "car", None, **RECORDS | more)
    for number, (job, speed) in enumerate(
        (("fuel", 10), ("fuel", 30), ("other", 40), (".withheld/fuel", 40), (".open/fuel", 40))
    ):
        record(settings, job, number, speed)
    return settings


@pytest.mark.parametrize("file", ["can.log", "table.log", "long.csv", "decoded.mf4"])
def test_an_answer_summarises_a_signals_samples(tmp_path, file):
    assert read_here(logger(tmp_path), about(file)) == ANSWER


def test_only_the_owners_dbc_file_decodes_frames(tmp_path):
    settings = logger(tmp_path, statistics_dbc=())
    (settings.directory / "data" / "car.dbc").write_text(DBC)
    assert read_here(settings, about("can.log")) == ZEROS
    assert "give the DBC file" in disclosure.rows_of(disclosure.describe(settings))["can.log"]


def test_recordings_are_those_of_one_job_that_are_finished_and_not_withheld(tmp_path):
    assert read_here(recorder(tmp_path), about("recordings:fuel")) == ANSWER


def test_after_half_the_time_the_newest_file_is_the_answer(tmp_path):
    folder = recorder(tmp_path).recordings_directory
    numbers = reading.read_recordings(folder, "fuel", ["Speed"], deadline=0)
    assert list(numbers.columns["Speed"]) == [30, 30]


@pytest.mark.parametrize(
    ("changed", "asked", "reason"),
    [
        ({"statistics_signals": ()}, about("recordings:fuel"), "lists no statistics_signals"),
        (
            {"statistics_signals": (), "statistics_files": ("*", "*/*")},
            about("recordings:fuel"),
            "does not list Speed",
        ),
        ({}, about("recordings:fuel", "Latitude"), "does not list Latitude"),
        ({"record_signals": ("Latitude",)}, about("recordings:fuel"), "not allow Speed to be"),
        ({}, about("recordings:.withheld/fuel"), "name one job"),
        ({}, about("decoded.mf4"), "lists no statistics_files"),
        ({"statistics_files": ("*",)}, about("*.blf"), "sets no statistics_dbc"),
        ({"statistics_files": ("*",)}, about("a.mcap"), "needs the extra logs"),
    ],
)
def test_a_refusal_names_its_cause_and_costs_nothing(tmp_path, monkeypatch, changed, asked, reason):
    monkeypatch.setitem(sys.modules, "mcap", None)
    settings = recorder(tmp_path, **changed)
    (sent,) = light_agent(settings)(pack(question(definition=asked)))
    assert reason in unpack_as(Reply, sent.frame).refusal
    assert spent(settings)["plans"] == []


def test_nothing_outside_the_mask_tells_whether_a_vehicle_has_recorded(tmp_path):
    frame = pack(question(definition=about("recordings:fuel")))
    vehicles = (recorder(tmp_path / "a"), vehicle(tmp_path / "b", "car", None, **RECORDS))
    full, empty = (unpack_as(Reply, light_agent(each)(frame)[0].frame) for each in vehicles)
    assert len(full.report) == len(empty.report) > 0


@pytest.mark.parametrize("file", ["recordings:fuel", "a.MF4", "a.blf", "a.mcap"])
def test_an_agent_that_reads_only_tables_cannot_accept_the_question(file):
    assert not why_unanswerable(file)
    with pytest.raises(PrivacyError, match="Extra inputs"):
        Definition.decode(about(file).encode())
    assert Definition.decode(about("trips.log").encode()).file == "trips.log"


def test_inspect_shows_the_signals_that_would_be_read_and_those_that_are_refused(tmp_path):
    recorder(tmp_path)
    settings = logger(tmp_path, **RECORDS | {"statistics_files": ("can.log", "long.csv")})
    rows = disclosure.rows_of(disclosure.describe(settings))
    for file in ("recordings:fuel", "can.log", "long.csv"):
        assert rows[f"{file}: Speed"] == "4 rows, mean 20, standard deviation 10"
    assert rows["recordings:fuel: refused"] == "Latitude"
    assert "recordings:fuel: Latitude" not in rows
    assert rows["can.log: skipped"] == "rows: 1, cells: 0"


@pytest.mark.slow
def test_logs_are_read_within_the_memory_limit_and_the_answer_waits_for_its_time(
    tmp_path, monkeypatch
):
    recorder(tmp_path)
    settings = logger(tmp_path, **RECORDS | {"statistics_files": ("*",)}, statistics_seconds=600)
    slept = []
    monkeypatch.setattr(answering.time, "sleep", slept.append)
    for file in ("recordings:fuel", "can.log", "decoded.mf4"):
        slept.clear()
        assert answering.read_apart(settings, about(file)) == ANSWER
        assert slept[-1] > 1


def test_one_entry_offers_a_new_format_to_tasks_and_statistics(tmp_path, monkeypatch):
    def read(path, _selection):
        import_module("jsonl_library")
        values = np.array([json.loads(line)["Speed"] for line in path.read_text().splitlines()])
        return log.Log([log.Signal("Speed", "", np.arange(4.0), values.astype(float))])

    path = tmp_path / "a.jsonl"
    path.write_text("".join(f'{{"Speed": {speed}}}\n' for speed in (10, 10, 30, 30)))
    assert "not .jsonl" in why_unanswerable(path.name)

    monkeypatch.setitem(FORMATS, "jsonl", Format("JSON Lines", (".jsonl",), ("jsonl_library",)))
    monkeypatch.setitem(
        sys.modules, "hetertrain._data.logs.formats.jsonl", SimpleNamespace(read=read)
    )
    assert why_unanswerable(path.name) == ""
    assert "JSON Lines files, not .jsonl.gz" in why_unanswerable("a.jsonl.gz")
    assert isinstance(about(path.name), PatternDefinition)  # Older agents would read it as CSV.
    assert "JSON Lines needs the extra logs" in reading.refusal(path.name, ["*"])
    with pytest.raises(SettingsError, match=r"needs jsonl_library.*\[logs\]"):
        read_log(path)

    (tmp_path / "library").mkdir()
    (tmp_path / "library" / "jsonl_library.py").touch()
    monkeypatch.syspath_prepend(tmp_path / "library")
    assert reading.refusal(path.name, ["*"]) == ""
    numbers = reading.read_files(tmp_path, "*.jsonl", ["*"], ["Speed"])
    del sys.modules["jsonl_library"]
    assert list(numbers.columns["Speed"]) == [10, 10, 30, 30]
