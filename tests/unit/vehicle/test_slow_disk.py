"""What a vehicle syncs beside its store holds up neither its own thread nor its updates."""

from __future__ import annotations

import hashlib
import json
import os
import threading

import pytest

from hetertrain_core.base.logging import silent_logger
from hetertrain_core.protocol.exchanges.files import Download, FileChunk
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import Assignment
from hetertrain_core.releases.files.downloads import Downloads
from hetertrain_core.storage.counts import CountsFile
from hetertrain_core.storage.records import RecordFile
from hetertrain_core.storage.store import FILE, Store
from hetertrain_vehicle.releases.assignment import JobChoice
from hetertrain_vehicle.trainer.data.batches import ReadPosition
from hetertrain_vehicle.trainer.trainer_state import TrainerState
from tests.support.builders import SlowDisk
from tests.support.nodes.virtual_agent import NODE, Data, Run
from tests.support.waiting import WAIT_SECONDS


@pytest.fixture
def store(tmp_path):
    store = Store(tmp_path / FILE)
    store.start(SlowDisk(), 0.0)
    yield store
    store.close(0.0)


def test_a_trainers_older_state_stays_until_the_newer_is_synced(tmp_path, monkeypatch):
    TrainerState(tmp_path).save_position(ReadPosition(1), "files")
    answers, waited = threading.Event(), []
    monkeypatch.setattr(os, "fsync", lambda _: waited.append(answers.wait(WAIT_SECONDS)))
    monkeypatch.setattr("hetertrain_vehicle.trainer.trainer_state.POSITION_SECONDS_MIN", 0.0)
    state = TrainerState(tmp_path, has_threads=True)
    for batches in range(2, 100):
        state.save_position(ReadPosition(batches), "files")
    state.save_position(ReadPosition(100), "files", is_last=True)
    assert TrainerState(tmp_path).load_position("files") == ReadPosition(1)
    answers.set()
    state.close()
    assert TrainerState(tmp_path).load_position("files") == ReadPosition(100)
    assert waited == [True] * 4, "file and folder, for the first save and the last"


def test_counts_wait_for_the_disk_once_and_hold_up_no_update(tmp_path, store):
    counts, sent = CountsFile(RecordFile[int]("counts.json", 0), tmp_path, silent_logger()), []
    for number in range(5):
        counts.save(number, 0.0, store, is_urgent=True)
    store.soon(sent.append, 0.0)
    assert sent
    store.take(store.writer.perform("file"), 0.0)
    assert (json.loads((tmp_path / "counts.json").read_text()), store.writer.jobs) == (4, [])


def test_a_fetched_file_is_synced_beside_the_loop_and_found_only_then(tmp_path, store):
    name, downloads = hashlib.sha256(b"model").hexdigest(), Downloads(tmp_path, silent_logger())
    downloads.store = store
    downloads.want([name])
    downloads._download = Download(name)
    downloads.take(pack(FileChunk(file=name, size_bytes=5, start=0, payload=b"model")), 0.0)
    assert (downloads.find(name), downloads.share(name), downloads._next()) == (None, 1, "")
    store.take(store.writer.perform("file"), 0.0)
    assert downloads.find(name).read_bytes() == b"model"


def test_an_order_is_followed_before_it_is_synced(tmp_path):
    run, disk, jobs = Run(tmp_path, Data()), SlowDisk(), []
    run.after(5, lambda: setattr(run.agent._driver.store, "writer", disk))
    run.send(6, Assignment(node=NODE, number=2))
    finish, kept = disk.finish, lambda: JobChoice(run.choice.owner_settings, silent_logger()).job
    disk.finish = lambda: jobs.append((run.choice.job, bool(kept()))) or finish()
    run.live(10)
    assert (jobs, kept()) == ([(None, True)], None)
