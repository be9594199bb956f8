"""What must survive a crash: outbox, inbox and checkpoints."""

from __future__ import annotations

import queue
import resource
import signal
import sqlite3
import subprocess
import sys
import weakref
from collections.abc import Callable
from contextlib import closing
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest

from hetertrain_cloud.store.checkpoints import KEPT, OLDER, CheckpointStore, kept_versions
from hetertrain_core.base.errors import LayoutError, StoreError
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.protocol.frames import unpack_as
from hetertrain_core.protocol.messages import Update
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.storage.database import own_directory, read_database
from hetertrain_core.storage.inbox import Inbox, forget_before, records_since
from hetertrain_core.storage.outbox import LOST_CONTENTS_MAX, Outbox, Pending, read_pending
from hetertrain_core.storage.store import FILE, LADDER, Store
from hetertrain_core.storage.writer import Done, Lane, WriterThreads
from hetertrain_vehicle.agent import LOG_BYTES
from tests.support.builders import SlowDisk
from tests.support.paths import ROOT

GOLDEN = ROOT / "tests" / "golden"
TENSORS = {
    "weight": np.arange(6, dtype=np.float32).reshape(2, 3),
    "running_mean": np.ones(2, np.float32),
    "num_batches_tracked": np.array(7, np.int64),
    "personal.bias": np.zeros(3, np.float32),
}
LAYOUT = ParameterLayout.of(TENSORS, {"weight", "personal.bias"}, local=("personal.*",))


def make_checkpoint(version: int) -> Checkpoint:
    vector, integers = LAYOUT.flatten(TENSORS)
    return Checkpoint(version, vector + np.float32(version), integers)


def test_a_layout_returns_every_tensor_but_those_that_stay_local() -> None:
    back = LAYOUT.unflatten(*LAYOUT.flatten(TENSORS))
    assert back.keys() == TENSORS.keys() - {"personal.bias"}
    for name, tensor in back.items():
        np.testing.assert_array_equal(tensor, TENSORS[name])
    assert (LAYOUT.size, LAYOUT.integer_size) == (8, 1)


def test_a_layout_refuses_tensors_of_another_shape_by_name() -> None:
    with pytest.raises(LayoutError, match="weight"):
        LAYOUT.flatten(TENSORS | {"weight": np.zeros((3, 2), np.float32)})


def put(store: Store, seq: int, content: bytes, cell: str = "") -> Outbox:
    """Store a node's content, for good."""
    outbox = Outbox(store, first_seq=1)
    outbox.put(seq, content, cell)
    store.commit(0.0)
    return outbox


def records(store: Store, version: int = 0) -> list[bytes]:
    return list(Inbox(store).since(version))


def test_an_update_stays_in_the_outbox_until_it_has_its_verdict(tmp_path: Path) -> None:
    store = Store(tmp_path / FILE)
    outbox = Outbox(store, first_seq=100)
    outbox.put(outbox.next_seq, b"update")
    store.close(0.0)
    store = Store(tmp_path / FILE)
    reopened = Outbox(store, first_seq=1)
    pending = reopened.pending()
    assert (pending.seq, pending.content, reopened.next_seq) == (100, b"update", 101)
    reopened.settle()
    store.close(0.0)
    reopened = Outbox(Store(tmp_path / FILE), first_seq=1)
    assert (reopened.pending(), reopened.next_seq) == (None, 101)


def test_a_store_that_is_no_database_is_set_aside_and_a_new_one_begins(tmp_path: Path) -> None:
    (tmp_path / FILE).write_bytes(b"no database" * 1000)

    store = Store(tmp_path / FILE)

    assert "0 rows were saved" in store.damage
    outbox = put(store, 7, b"update")
    assert (outbox.next_seq, outbox.pending().seq) == (8, 7)
    (aside,) = tmp_path.glob(f"{FILE}.damaged-*")
    assert aside.read_bytes().startswith(b"no database")
    store.close(0.0)
    assert not Store(tmp_path / FILE).damage


def test_a_store_of_every_release_opens_with_all_that_it_has(tmp_path: Path) -> None:
    for dump in sorted(GOLDEN.glob("state_*.sql")):
        file = tmp_path / dump.stem
        with closing(sqlite3.connect(file)) as database:
            database.executescript(dump.read_text())
        assert read_pending(file).seq == 41  # To look changes nothing.
        store = Store(file)
        outbox = Outbox(store, first_seq=1)
        update = unpack_as(Update, outbox.pending().content)

        assert (outbox.next_seq, outbox.cells, store.damage) == (42, {"edge-1"}, "")
        assert (update.node, update.seq, update.base_version, update.sync) == ("car-1", 41, 7, 3)
        assert [unpack_as(Update, each).seq for each in records(store, 7)] == [41]
        assert store.noted("newest job") is not None


def test_where_an_update_was_offered_is_known_over_a_restart(tmp_path: Path) -> None:
    store = Store(tmp_path / FILE)
    outbox = Outbox(store, first_seq=1)
    assert not outbox.offer_in("nothing waits")
    outbox.put(1, b"update", "edge-1")
    assert outbox.offer_in("edge-2")
    assert not outbox.offer_in("edge-2")
    store.close(0.0)
    assert Outbox(Store(tmp_path / FILE), first_seq=1).cells == {"edge-1", "edge-2"}


@pytest.mark.parametrize("open_store", [Store, read_pending])
def test_a_file_of_a_later_release_is_refused_and_not_touched(
    open_store: Callable[[Path], object], tmp_path: Path
) -> None:
    file = tmp_path / FILE
    with closing(sqlite3.connect(file)) as database:
        database.executescript("CREATE TABLE pending (new); PRAGMA user_version = 99")
    before = file.read_bytes()

    with pytest.raises(StoreError, match=r"schema 99 of a newer or unknown .*upgrade"):
        open_store(file)

    assert file.read_bytes() == before
    assert not list(tmp_path.glob("*damaged*"))


def test_what_can_be_read_of_a_damaged_store_is_kept(tmp_path: Path) -> None:
    contents = [bytes([i]) * 100_000 for i in range(50)]
    store = Store(tmp_path / FILE)
    Inbox(store).append(contents)
    store.close(0.0)
    with (tmp_path / FILE).open("r+b") as file:
        file.seek(2_000_000)
        file.write(b"\xff" * 500_000)

    damaged = Store(tmp_path / FILE)

    saved = records(damaged)
    assert damaged.damage
    assert 0 < len(saved) < 50
    assert all(record in contents for record in saved if b"\xff" not in record)


def test_a_reader_sees_one_moment_and_never_touches_a_damaged_file(tmp_path: Path) -> None:
    store = Store(tmp_path / FILE)
    ids = Inbox(store).append([b"a", b"b"])
    store.commit(0.0)
    with closing(read_database(tmp_path / FILE, LADDER)) as reader:
        Inbox(store).delete(ids)
        store.commit(0.0)
        assert list(records_since(reader.execute, 0)) == [b"a", b"b"]
        with pytest.raises(sqlite3.OperationalError, match="readonly"):
            reader.execute("DELETE FROM records")
    (tmp_path / "damaged.db").write_bytes(b"no database" * 1000)
    with pytest.raises(StoreError, match=r"damaged\.db"):
        read_pending(tmp_path / "damaged.db")
    assert (tmp_path / "damaged.db").read_bytes().startswith(b"no database")


def test_a_full_disk_is_a_typed_error_and_nothing_of_the_batch_is_written(tmp_path: Path) -> None:
    store = Store(tmp_path / FILE)
    put(store, 1, b"small")
    said: list[str] = []
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, limits[1]))
    try:
        Inbox(store).append([b"before it"])
        Inbox(store).append([bytes(2 << 20)])
        store.then(lambda _now: said.append("durable"), 0.0)
        with pytest.raises(StoreError, match="space"):
            store.commit(0.0)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)

    assert (said, records(store)) == ([], [])
    assert Outbox(store, 1).pending().content == b"small"
    Inbox(store).append([bytes(2 << 20)])
    store.commit(0.0)
    assert len(records(store)) == 1


def test_a_journal_repeats_a_version_and_later_ones_in_order(tmp_path: Path) -> None:
    store = Store(tmp_path / FILE)
    inbox = Inbox(store)
    for version, contents in enumerate([[b"a", b"b"], [b"c"], [b"d", b"e"]]):
        inbox.append(contents, version)
    store.commit(0.0)
    assert (records(store), records(store, 1)) == (
        [b"a", b"b", b"c", b"d", b"e"],
        [b"c", b"d", b"e"],
    )
    for version, left in ((0, 5), (1, 3), (2, 2), (9, 0)):
        store.write(lambda database, version=version: forget_before(database, version))
        store.commit(0.0)
        assert len(records(store)) == left
    assert inbox.append([b"f"], 9) == range(6, 7)


def test_work_goes_ahead_of_a_slow_disk_and_promises_wait_for_it(tmp_path: Path) -> None:
    store, disk = Store(tmp_path / FILE), SlowDisk()
    inbox, sent, promised = Inbox(store), list[int](), list[int]()
    store.writer = disk
    for number in range(10):
        inbox.append([b"record"])
        store.soon(lambda _now, number=number: sent.append(number), 0.0)
        store.then(lambda _now, number=number: promised.append(number), 0.0)
        store.commit(float(number))
    assert ([job.lane for job in disk.jobs], sent, promised) == (["write"], [], [])
    assert store.waiting_bytes == 60

    store.take(disk.perform("write"), 9.0)
    store.take(disk.perform("write"), 9.0)
    assert (sent, promised) == (list(range(10)), []), "all that came meanwhile is one batch"
    assert [job.lane for job in disk.jobs] == ["sync"]
    assert (store.waiting_bytes, store.silence(10.0)) == (0, "")
    assert "90 s" in store.silence(99.0)

    store.take(disk.perform("sync"), 99.0)
    assert promised == [0], "a sync covers what was written before it"
    store.take(disk.perform("sync"), 99.0)
    assert (promised, store.silence(999.0)) == (list(range(10)), "")


@pytest.mark.parametrize("lane", ["write", "sync"])
def test_nothing_that_waited_for_the_disk_is_done_after_a_failure(
    tmp_path: Path, lane: Lane
) -> None:
    """Its owner takes back what waited, and does it again."""
    store, disk, done = Store(tmp_path / FILE), SlowDisk(), list[str]()
    store.commit(0.0)
    store.writer = disk
    for name in ("synced", "written", "gathered"):
        store.note(name, "text")
        store.soon(lambda _now, name=name: done.append(f"{name} soon"), 0.0)
        store.then(lambda _now, name=name: done.append(f"{name} then"), 0.0)
        store.commit(0.0)
        if name == "synced":
            store.take(disk.perform("write"), 0.0)
    job = next(job for job in disk.jobs if job.lane == lane)
    disk.jobs.remove(job)

    with pytest.raises(StoreError):
        store.take(Done(job, StoreError("the disk is broken")), 0.0)
    while disk.jobs:
        store.take(disk.perform(disk.jobs[0].lane), 1.0)
    assert done == ["synced soon"]

    store.note("again", "text")
    store.then(lambda _now: done.append("again"), 2.0)
    store.commit(2.0)
    while disk.jobs:
        store.take(disk.perform(disk.jobs[0].lane), 2.0)
    assert done == ["synced soon", "again"]


def test_without_a_boot_id_every_unclean_end_counts_as_a_power_cut(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("hetertrain_core.storage.store.BOOT_FILE", tmp_path / "missing")
    store = Store(tmp_path / FILE)
    assert not store.lost_power
    put(store, 7, b"update")
    store.abandon()
    store = Store(tmp_path / FILE)
    assert store.lost_power
    store.close(0.0)
    assert not Store(tmp_path / FILE).lost_power


def test_numbers_that_a_power_cut_may_have_taken_are_not_used_again(tmp_path: Path) -> None:
    store = Store(tmp_path / FILE)
    put(store, 7, b"update")
    store.abandon()  # A kill loses nothing.
    store = Store(tmp_path / FILE)
    assert (store.lost_power, Outbox(store, first_seq=1).next_seq) == (False, 8)
    store.note("boot", "the machine's life before")
    store.commit(0.0)
    store.abandon()
    Store(tmp_path / FILE).abandon()  # A kill before the numbers are skipped.
    store = Store(tmp_path / FILE)
    outbox = Outbox(store, first_seq=1)
    assert (store.lost_power, outbox.found_seq) == (True, 8)
    assert outbox.next_seq == 8 + LOST_CONTENTS_MAX
    store.close(0.0)
    assert not Store(tmp_path / FILE).lost_power


def test_what_is_asked_for_while_others_are_told_waits_its_turn(tmp_path: Path) -> None:
    store, order = Store(tmp_path / FILE), list[str]()

    def first(now: float) -> None:
        order.append("first")
        store.write(lambda _database: order.append("written"))
        store.then(lambda _now: order.append("last"), now)

    store.write(lambda _database: None)
    store.then(first, 0.0)
    store.then(lambda _now: order.append("second"), 0.0)
    store.commit(0.0)
    assert order == ["first", "second", "written", "last"]
    store.then(lambda _now: order.append("at once"), 0.0)
    assert order[-1] == "at once"


def test_a_thread_writes_what_its_owner_asks_for_and_the_rest_at_the_end(tmp_path: Path) -> None:
    store, mailbox, said = Store(tmp_path / FILE), queue.SimpleQueue[Done](), list[str]()
    outbox = Outbox(store, first_seq=1)
    store.writer = WriterThreads(mailbox.put)
    outbox.put(1, b"first")
    store.then(lambda _now: said.append("first"), 0.0)
    store.commit(0.0)
    outbox.put(2, b"second")
    while not said:
        store.take(mailbox.get(timeout=60.0), 1.0)
    assert said == ["first"]
    outbox.put(3, b"third")
    store.close(2.0)
    assert Outbox(Store(tmp_path / FILE), first_seq=1).pending() == Pending(3, b"third")


def test_what_a_batch_held_is_free_as_soon_as_it_is_written(tmp_path: Path) -> None:
    """A model perhaps; the next batch may be long in coming."""
    store, mailbox = Store(tmp_path / FILE), queue.SimpleQueue[Done]()
    store.writer = WriterThreads(mailbox.put)
    written, told = np.zeros(9), np.zeros(9)
    held = [weakref.ref(written), weakref.ref(told)]
    store.write(lambda _database, array=written: array.sum())
    store.then(lambda _now, array=told: array.fill(1), 0.0)
    del written, told
    store.commit(0.0)
    for _write_and_sync in range(2):
        store.take(mailbox.get(timeout=60.0), 1.0)
    assert [each() for each in held] == [None, None]
    store.close(2.0)


def test_the_log_of_a_vehicles_store_stays_short_for_a_small_disk(tmp_path: Path) -> None:
    store, sizes = Store(tmp_path / FILE, log_bytes=LOG_BYTES), []
    for seq in range(1, 60):
        put(store, seq, bytes(80_000))
        sizes.append(sum(file.stat().st_size for file in tmp_path.iterdir()))
    assert max(sizes) < LOG_BYTES + (1 << 20)


def test_a_torn_checkpoint_falls_back_to_the_one_before(tmp_path: Path) -> None:
    store = CheckpointStore(tmp_path, LAYOUT)
    store.save(make_checkpoint(1), {"seen": 1})
    newest = store.save(make_checkpoint(2), {"seen": 2})
    newest.write_bytes(newest.read_bytes()[:-5])
    stored = store.load()
    assert (stored.checkpoint.version, stored.snapshot) == (1, {"seen": 1})


def test_an_altered_checkpoint_is_not_used(tmp_path: Path) -> None:
    store = CheckpointStore(tmp_path, LAYOUT)
    store.save(make_checkpoint(1), {})
    newest = store.save(make_checkpoint(2), {})
    altered = bytearray(newest.read_bytes())
    altered[-1] ^= 1
    newest.write_bytes(altered)
    assert store.load().checkpoint.version == 1


def test_only_the_newest_checkpoints_are_kept(tmp_path: Path) -> None:
    store = CheckpointStore(tmp_path, LAYOUT)
    for version in range(KEPT + 3):
        store.save(make_checkpoint(version), {})
    assert kept_versions(tmp_path) == [3, 4, 5]
    assert store.load().checkpoint.digest() == make_checkpoint(KEPT + 2).digest()


def test_a_disk_that_takes_no_older_checkpoint_is_a_typed_error_and_the_new_one_is_kept(
    tmp_path: Path,
) -> None:
    store = CheckpointStore(tmp_path, LAYOUT)
    (tmp_path / OLDER).touch()
    for version in range(KEPT):
        store.save(make_checkpoint(version), {})
    with pytest.raises(StoreError, match="aside"):
        store.save(make_checkpoint(KEPT), {})
    assert store.load().checkpoint.version == KEPT


@pytest.mark.slow
def test_older_checkpoints_grow_fewer_with_age_and_reach_back_to_the_beginning(
    tmp_path: Path,
) -> None:
    store = CheckpointStore(tmp_path, LAYOUT)
    for version in range(0, 1000, 3):
        store.save(make_checkpoint(version), {})
        ages = [version - older for older in kept_versions(tmp_path / OLDER)]
        assert len(ages) <= 5
        assert all(older <= 16 * newer for older, newer in pairwise(ages)), ages
    assert ages[0] == version


def test_a_directory_of_state_has_one_owner_though_it_be_paused(tmp_path: Path) -> None:
    owner = subprocess.Popen(
        [
            sys.executable,
            "-c",
            "import sys, pathlib\n"
            "from hetertrain_core.storage.database import own_directory\n"
            "owner = own_directory(pathlib.Path(sys.argv[1]))\n"
            "print('owns', flush=True)\n"
            "sys.stdin.read()\n",
            str(tmp_path),
        ],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    try:
        assert owner.stdout is not None
        assert owner.stdout.readline() == b"owns\n"
        owner.send_signal(signal.SIGSTOP)

        with pytest.raises(StoreError, match=str(owner.pid)):
            own_directory(tmp_path)
    finally:
        owner.kill()
        owner.wait()

    own_directory(tmp_path).close()


def test_a_store_whose_creation_was_interrupted_is_created_again(tmp_path: Path) -> None:
    (tmp_path / f"{FILE}.tmp").write_bytes(b"half a database")
    store = Store(tmp_path / FILE)
    store.note("name", "text")
    store.close(0.0)
    again = Store(tmp_path / FILE)
    assert (again.noted("name"), again.damage) == ("text", "")
    assert not (tmp_path / f"{FILE}.tmp").exists()


@pytest.mark.parametrize("tracks_usage", [False, True])
def test_usage_is_measured_again_only_for_an_owner_that_asks(
    tmp_path: Path, tracks_usage: bool
) -> None:
    store = Store(tmp_path / FILE)
    store.tracks_usage, before = tracks_usage, store.usage
    Outbox(store, 1).put(1, bytes(100_000))
    store.close(0.0)
    assert (store.usage.used > before.used) is tracks_usage
