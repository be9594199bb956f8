"""What a gateway has accepted, through kills, restarts and small disks."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from hetertrain_core.aggregation.gate import Gate
from hetertrain_core.aggregation.relay import contributors
from hetertrain_core.aggregation.update import GROUPS_MAX
from hetertrain_core.base.errors import FrameError
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.learning.policy import SYNC_PRESETS, Statistics, WeightPolicy
from hetertrain_core.protocol.frames import pack, unpack, unpack_as
from hetertrain_core.protocol.messages import Update, UpdateOutcome, Verdict
from hetertrain_core.storage.store import FILE, Store
from hetertrain_edge.updates.backlog import PAGE_BYTES, SPARE_BYTES, Backlog, Loaded
from hetertrain_edge.updates.forwarding import Forwarding, PartialForm
from hetertrain_edge.updates.gateway import ForwardedBatch, Gateway
from tests.support.builders import LAYOUT, SIZE, make_update

SAP = SYNC_PRESETS["sap"]
MERGED = Verdict(node="gateway", seq=0, outcome=UpdateOutcome.MERGED)


class Edge:
    """A backlog and its machine; ``restart`` is what a kill leaves."""

    def __init__(
        self, directory: Path, form: PartialForm = PartialForm.BUNDLE, size: int = SIZE
    ) -> None:
        self.directory, self.form, self.size = directory, form, size
        self.run_id = ""
        self.store: Store | None = None
        self.restart()

    def restart(self) -> int | None:
        """Return the number of the partial in flight."""
        if self.store is not None:
            self.store.abandon()
        self.store = Store(self.directory / FILE, page_bytes=PAGE_BYTES)
        log = silent_logger()
        self.forwarding = Forwarding(self.form, "gateway", self.directory, self.store.write, log)
        self.backlog = Backlog(self.store, 1, log, 1 << 30)
        gate = Gate(LAYOUT, self.size, 0, SAP.max_lag, self.run_id)
        statistics = {version: Statistics() for version in range(100)}
        self.machine = Gateway(
            gate=gate, policy=SAP, weights=WeightPolicy(), version=99, statistics=statistics
        )
        pending = self.backlog.recover(self.machine, 0.0)
        self.store.commit(0.0)
        return None if pending is None else pending.seq

    def hold_back(self) -> None:
        """Have something in flight, so that all that comes waits."""
        self.machine.in_flight = ForwardedBatch((), self.run_id)

    def accept(self, *keys: tuple[str, int], base_version: int = 99) -> ForwardedBatch | None:
        forward = None
        for key in keys:
            update = make_update(*key, base_version=base_version)
            ready = self.machine.handle(update, 1.0)
            if ready.persist is not None:
                self.backlog.accept(unpack_as(Update, pack(ready.persist)))
            forward = forward or ready.forward
        self.store.commit(1.0)
        return forward

    def send_up(self, batch: ForwardedBatch | None) -> list[tuple[str, int]]:
        """Put a batch into the outbox; return its updates as the cloud gets them."""
        assert batch is not None
        passage = self.forwarding.begin(batch, self.machine)

        def take(updates: Loaded, _is_last: bool, _now: float) -> bool:
            self.forwarding.add(passage, updates, self.machine)
            return True

        self.backlog.load(batch.keys, take, 2.0)
        self.store.commit(2.0)
        seq = self.backlog.outbox.next_seq
        content = self.forwarding.write(passage, seq, self.machine.statistics, None)
        self.backlog.outbox.put(seq, content)
        self.store.commit(2.0)
        return list(contributors(content))

    def settle(self, verdict: Verdict = MERGED) -> ForwardedBatch | None:
        """Take the cloud's verdict; return what goes up next."""
        ready = self.machine.handle(verdict, 2.0)
        self.backlog.outbox.settle()
        self.backlog.forget(ready.done)
        self.store.then(lambda _now: None, 2.0)  # What is forgotten goes with what comes next.
        self.store.commit(2.0)
        return ready.forward

    def drain(self) -> list[list[tuple[str, int]]]:
        """Have the cloud take one batch after the other; return their updates."""
        found, batch = [], self.settle()
        while batch is not None:
            found.append(self.send_up(batch))
            batch = self.settle()
        return found


@pytest.fixture
def gateway(tmp_path: Path) -> Edge:
    return Edge(tmp_path)


@pytest.mark.parametrize("form", [PartialForm.BUNDLE, PartialForm.ENCODED])
def test_a_kill_at_any_point_sends_each_update_up_once(tmp_path: Path, form: PartialForm) -> None:
    """Before its batch is in the outbox, while that flies, and after a refusal of a part of it."""
    gateway = Edge(tmp_path, form)
    gateway.accept(("n0", 1), ("n1", 1), ("n2", 1))
    assert gateway.restart() is None
    assert len(gateway.machine.waiting) == 3

    gateway.hold_back()
    assert gateway.send_up(gateway.settle()) == [("n0", 1), ("n1", 1), ("n2", 1)]
    gateway.accept(("n0", 2))
    assert gateway.restart() == 1
    assert gateway.machine.in_flight.keys == (("n0", 1), ("n1", 1), ("n2", 1))
    assert list(gateway.machine.waiting.updates) == [("n0", 2)]

    gateway.settle(
        Verdict(node="gateway", seq=1, outcome=UpdateOutcome.REJECTED, known=(("n1", 1),))
    )
    assert gateway.restart() is None
    gateway.hold_back()
    assert [sorted(keys) for keys in gateway.drain()] == [[("n0", 1), ("n0", 2), ("n2", 1)]]
    assert len(gateway.backlog) == gateway.backlog.num_bytes == 0


def test_work_of_a_run_that_ended_is_counted_and_not_kept(gateway: Edge) -> None:
    gateway.send_up(gateway.accept(("n0", 1)))
    gateway.run_id = "another"
    assert gateway.restart() == 1
    assert gateway.machine.num_orphaned == 1
    assert len(gateway.backlog) == 0


@pytest.mark.parametrize(("sums_bytes_max", "bases"), [(1 << 29, GROUPS_MAX), (8 * SIZE * 5, 5)])
def test_a_batch_has_few_base_versions_however_many_a_day_brings(
    gateway: Edge, monkeypatch: pytest.MonkeyPatch, sums_bytes_max: int, bases: int
) -> None:
    """Its sums are in memory, 8 bytes a parameter for each."""
    monkeypatch.setattr("hetertrain_core.aggregation.queue.SUMS_BYTES_MAX", sums_bytes_max)
    gateway.hold_back()
    for base in range(50, 99):
        gateway.accept(("n0", base), base_version=base)
    batches = gateway.drain()
    assert [key for keys in batches for key in keys] == [("n0", base) for base in range(50, 99)]
    assert {len(keys) for keys in batches[:-1]} == {bases}


def test_nodes_on_more_base_versions_than_a_batch_takes_fill_few_batches(
    gateway: Edge, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("hetertrain_core.aggregation.queue.SUMS_BYTES_MAX", 8 * SIZE * 2)
    gateway.hold_back()
    for seq in range(20):
        for base in range(95, 99):
            gateway.accept((f"n{base}", seq), base_version=base)
    gateway.restart()
    gateway.hold_back()
    assert [len(keys) for keys in gateway.drain()] == [40, 40]


def test_a_long_batch_is_read_a_part_at_a_time(
    gateway: Edge, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("hetertrain_edge.updates.backlog.LOADED_BYTES", 500)
    monkeypatch.setattr("hetertrain_edge.updates.backlog.RECENT_BYTES_MAX", 0)
    gateway.hold_back()
    keys = [("n0", seq) for seq in range(20)]
    gateway.accept(*keys)
    parts: list[int] = []
    ends: list[bool] = []

    def take(updates: Loaded, is_last: bool, _now: float) -> bool:
        parts.append(len(updates))
        ends.append(is_last)
        return len(parts) < 3

    gateway.backlog.load(keys, take, 3.0)
    gateway.store.commit(3.0)
    assert (len(parts), any(ends)) == (3, False)
    gateway.backlog.load(keys, lambda updates, is_last, now: take(updates, is_last, now) or True, 4)
    gateway.store.commit(4.0)
    assert sum(parts[3:]) == 20
    assert max(parts) < 10
    assert ends.index(True) == len(ends) - 1


def disk_bytes(directory: Path) -> int:
    return sum(file.stat().st_size for file in directory.rglob("*") if file.is_file())


@pytest.mark.slow
@pytest.mark.parametrize("size", [1_000, 100_000])
def test_a_backlog_takes_no_more_of_the_disk_than_it_may(tmp_path: Path, size: int) -> None:
    gateway, limit = Edge(tmp_path, PartialForm.ENCODED, size), 20 << 20
    gateway.backlog.inbox_bytes_max = limit
    gateway.hold_back()
    update = make_update("n0", 0, np.full(size, 0.1, np.float32), base_version=99)
    num_bytes, seq = len(pack(update)), 0
    while gateway.backlog.room_bytes(gateway.machine) > num_bytes:
        seq += 1
        mine = unpack_as(Update, pack(replace(update, seq=seq)))
        ready = gateway.machine.handle(mine, 1.0)
        gateway.backlog.accept(ready.persist)
        if seq % 10 == 0:
            gateway.store.commit(1.0)
    gateway.store.commit(1.0)
    used = [disk_bytes(tmp_path)]
    assert seq > 0.5 * limit / num_bytes

    gateway.send_up(gateway.settle())
    used.append(disk_bytes(tmp_path))
    gateway.settle()
    used.append(disk_bytes(tmp_path))
    # Beside the updates stand one partial, the store's log, and what a commit may add to that.
    assert max(used) < limit + (12 << 20)


def test_a_backlog_leaves_room_on_a_small_disk_for_the_partial_that_drains_it(
    gateway: Edge, monkeypatch: pytest.MonkeyPatch
) -> None:
    usage = shutil.disk_usage("/")
    free_bytes = SPARE_BYTES + 100_000
    gateway.hold_back()
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: usage._replace(free=free_bytes))
    long = make_update("n0", 1, np.zeros(SIZE, np.float32), base_version=99)
    gateway.backlog.accept(unpack_as(Update, pack(long)))
    gateway.store.commit(1.0)
    room_bytes = gateway.backlog.room_bytes(gateway.machine)
    assert 0 < room_bytes < 100_000 + gateway.store.usage.unused
    free_bytes = SPARE_BYTES
    gateway.accept(("n0", 2))
    assert gateway.backlog.room_bytes(gateway.machine) <= gateway.store.usage.unused


def test_an_integer_that_no_buffer_holds_is_refused_as_a_frame() -> None:
    update = replace(make_update("n0", 1), integers=(2**64 - 1,))
    with pytest.raises(FrameError, match="integers"):
        unpack(pack(update))
