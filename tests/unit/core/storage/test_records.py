"""A typed record gives back what was stored, and tells damage from absence."""

import json
import math
from dataclasses import dataclass

import pytest
from structlog.testing import capture_logs

from hetertrain_core.base.errors import StoreError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.protocol.exchanges.shards import CellList
from hetertrain_core.protocol.frames import pack
from hetertrain_core.storage.records import FileFollower, FrameFile, Note, RecordFile
from hetertrain_core.storage.store import Store


@dataclass(frozen=True)
class Trip:
    until: float = 0.0
    nodes: frozenset[str] = frozenset()
    marks: tuple[int, ...] = ()


TRIPS = RecordFile[dict[int, Trip]]("trips.json", {})
CELLS = FrameFile[CellList]("cells.frame", CellList(number=0))


def test_a_file_is_plain_json_and_keeps_infinity_sets_and_any_file_name(tmp_path):
    trips = {3: Trip(math.inf, frozenset({"b", "a", "\udcff"}), (1, 2))}
    TRIPS.write(tmp_path, trips, mode=0o600)
    plain = {"3": {"until": math.inf, "nodes": ["a", "b", "\udcff"], "marks": [1, 2]}}
    assert json.loads((tmp_path / "trips.json").read_bytes()) == plain
    assert (tmp_path / "trips.json").stat().st_mode & 0o777 == 0o600
    assert TRIPS.read(tmp_path) == trips


def test_another_releases_fields_are_ignored_or_get_their_defaults():
    assert TRIPS.from_json('{"1": {"until": 5, "newer": true}}') == {1: Trip(5.0)}


def test_a_missing_file_gives_each_reader_a_default_of_its_own(tmp_path):
    TRIPS.read(tmp_path)[1] = Trip()
    assert TRIPS.read(tmp_path) == {}


@pytest.mark.parametrize("record", [TRIPS, CELLS])
@pytest.mark.parametrize("content", [b"", b"{", b"\xff", b"[]", b'{"1": {"until": "soon"}}'])
def test_a_damaged_file_is_refused_by_read_and_logged_by_load(tmp_path, record, content):
    (tmp_path / record.name).write_bytes(content)
    with pytest.raises(StoreError):
        record.read(tmp_path)
    with capture_logs() as logged:
        assert record.load(tmp_path, get_logger(), "not_read") == record.default
    assert [each["event"] for each in logged] == ["not_read"]


def test_a_failed_write_is_raised_by_write_and_logged_by_save(tmp_path):
    (blocked := tmp_path / "file").touch()
    with pytest.raises(StoreError):
        TRIPS.write(blocked, {})
    with capture_logs() as logged:
        TRIPS.save(blocked, {}, get_logger(), "not_saved")
    assert [each["event"] for each in logged] == ["not_saved"]


def test_a_frame_file_holds_the_message_as_it_travels(tmp_path):
    CELLS.write(tmp_path, cells := CellList(number=7, signature=b"\xff"))
    assert (tmp_path / "cells.frame").read_bytes() == pack(cells)
    assert CELLS.read(tmp_path) == cells


def test_a_follower_reports_each_new_file_once(tmp_path):
    follower = FileFollower(TRIPS, tmp_path)
    assert follower.poll() is None
    TRIPS.write(tmp_path, {1: Trip()})
    assert [follower.poll(), follower.poll()] == [{1: Trip()}, None]


def test_a_note_is_updated_only_by_another_value_and_cleared_by_none(tmp_path):
    store, note = Store(tmp_path / "store.db"), Note[tuple[int, int]]("spent", (0, 0))
    note.write(store, (2, 3))
    store.commit(0.0)
    note.update(store, (2, 3))
    assert (note.read(store), store.noted("spent"), store.is_due) == ((2, 3), "[2, 3]", False)
    note.update(store, None)
    assert (note.read(store), store.is_due) == ((0, 0), True)
    store.close(0.0)
