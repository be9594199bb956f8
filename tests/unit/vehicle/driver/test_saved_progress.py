"""What a vehicle learns while its link is closed is there after a stop or a crash, and once."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_core import codec
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack, unpack_as
from hetertrain_core.protocol.messages import Update, UpdateOutcome, Verdict
from hetertrain_core.protocol.model import Checkpoint, Model
from hetertrain_core.storage.outbox import Outbox
from hetertrain_core.storage.store import FILE as STORE
from hetertrain_core.storage.store import Store
from hetertrain_core.storage.vector_file import SAVE_BYTES_PER_SECOND, SAVE_SECONDS
from hetertrain_core.transport import mqtt
from hetertrain_vehicle.driver.saved_progress import FILE, SavedProgress
from hetertrain_vehicle.rules.permission import Circumstances
from tests.support.builders import LAYOUT, report
from tests.support.nodes.vehicle import CONFIG, NONE, SIZE, Wire, at_work

OFFLINE_SECONDS = 600.0
REPORT_SECONDS = 0.5
STEPS = 5
LEARNT = np.float32(1e-4)
"""Of each parameter, with each report."""


class Vehicle:
    """One life of a vehicle that trains at a steady pace."""

    def __init__(self, directory: Path, *, has_model: bool = True) -> None:
        self.driver, self.outbox = at_work(directory, Wire(), has_model=has_model)
        self.driver.recover(0.0)
        self.now = 0.0
        self.num_steps = 0

    def train(self, seconds: float) -> None:
        end = self.now + seconds
        while self.now < end:
            self.now += REPORT_SECONDS
            self.num_steps += STEPS
            local = self.driver.worker.local.vector[:] + LEARNT
            self.driver.trained(report(self.driver.worker, local, STEPS, 0.1), self.now)
            self.driver.tick(self.now)

    def lose_link(self) -> None:
        """Train until an update waits, and then without a link."""
        while self.outbox.pending() is None:
            self.train(REPORT_SECONDS)
        self.driver.handle(mqtt.Disconnected("a tunnel"), self.now)

    def settle(self, outcome: UpdateOutcome = UpdateOutcome.MERGED) -> Update:
        pending = self.outbox.pending()
        assert pending is not None
        verdict = Verdict(node="n0", seq=pending.seq, outcome=outcome)
        self.driver.handle(mqtt.Received(topics.inbox("n0"), pack(verdict)), self.now)
        return unpack_as(Update, pending.content)

    def stop(self) -> None:
        self.driver.keep_progress(self.now)
        self.driver.close(self.now)

    def kill(self) -> None:
        self.driver.close(self.now)


def test_what_is_learnt_without_a_link_is_sent_after_a_stop(tmp_path: Path) -> None:
    first = Vehicle(tmp_path)
    first.lose_link()
    first.train(OFFLINE_SECONDS + SAVE_SECONDS / 2)
    first.stop()

    second = Vehicle(tmp_path)
    updates = [second.settle()]
    while second.outbox.pending() is None:
        second.train(REPORT_SECONDS)
    assert not (tmp_path / FILE).exists(), "an update has it"
    updates.append(second.settle())

    num_steps = first.num_steps + second.num_steps
    assert sum(update.steps for update in updates) == num_steps
    sent = sum(codec.decode(update.payload, SIZE) for update in updates)
    np.testing.assert_allclose(sent, LEARNT * num_steps / STEPS, rtol=0.02)


def test_an_update_that_is_refused_before_the_first_model_outlives_a_stop(tmp_path: Path) -> None:
    first = Vehicle(tmp_path)
    first.lose_link()
    first.stop()
    second = Vehicle(tmp_path, has_model=False)
    refused = second.settle(UpdateOutcome.REJECTED)
    second.stop()

    assert Vehicle(tmp_path).settle() == refused


@pytest.mark.parametrize("is_refused", [False, True])
def test_a_crash_without_a_link_costs_half_a_minute(tmp_path: Path, *, is_refused: bool) -> None:
    first = Vehicle(tmp_path)
    first.lose_link()
    first.train(OFFLINE_SECONDS)
    if is_refused:  # The link is back, and the next model takes long to come.
        first.driver.handle(mqtt.Connected(), first.now)
        in_flight = first.settle(UpdateOutcome.REJECTED).steps
        first.train(OFFLINE_SECONDS)
    first.kill()

    second = Vehicle(tmp_path)
    kept = second.driver.worker.unsent()

    assert kept is not None
    if not is_refused:
        in_flight = second.settle().steps
    lost = first.num_steps - in_flight - kept.steps
    assert 0 <= lost <= STEPS * SAVE_SECONDS / REPORT_SECONDS


@pytest.mark.parametrize("is_removed", [True, False])
def test_progress_that_went_into_an_update_never_comes_back(
    tmp_path: Path, *, is_removed: bool
) -> None:
    vehicle = Vehicle(tmp_path)
    vehicle.lose_link()
    vehicle.train(OFFLINE_SECONDS)
    copy = shutil.copy(tmp_path / FILE, tmp_path / "copy")
    vehicle.driver.handle(mqtt.Connected(), vehicle.now)
    vehicle.settle()
    while vehicle.outbox.pending() is None:
        vehicle.train(REPORT_SECONDS)
    assert not (tmp_path / FILE).exists()
    vehicle.kill()
    if not is_removed:  # The crash came between the update and that.
        shutil.copy(copy, tmp_path / FILE)

    assert Vehicle(tmp_path).driver.worker.unsent() is None


def test_progress_is_written_seldom_and_within_the_room_that_its_owner_gives(
    tmp_path: Path,
) -> None:
    vehicle = Vehicle(tmp_path)
    vehicle.lose_link()
    vehicle.driver.circumstances = Circumstances(room_bytes=4 * SIZE - 1)
    vehicle.train(2 * SAVE_SECONDS)
    assert not (tmp_path / FILE).exists()

    vehicle.driver.circumstances = Circumstances(room_bytes=4 * SIZE)
    written = set[int]()
    while vehicle.now < OFFLINE_SECONDS:
        vehicle.train(REPORT_SECONDS)
        if (tmp_path / FILE).exists():
            written.add((tmp_path / FILE).stat().st_mtime_ns)
    assert 10 < len(written) <= OFFLINE_SECONDS / SAVE_SECONDS
    assert 4 * SIZE < (tmp_path / FILE).stat().st_size < 4 * SIZE + 500
    assert 4 * SIZE / SAVE_SECONDS < SAVE_BYTES_PER_SECOND

    vehicle.driver.circumstances = Circumstances(room_bytes=0)  # The file has taken it.
    vehicle.train(2 * SAVE_SECONDS)
    assert (tmp_path / FILE).stat().st_mtime_ns > max(written)


def test_damaged_progress_and_that_of_another_model_is_not_used(tmp_path: Path) -> None:
    vehicle = Vehicle(tmp_path)
    vehicle.lose_link()
    vehicle.train(OFFLINE_SECONDS)
    vehicle.stop()
    whole = (tmp_path / FILE).read_bytes()
    for damaged in (b"", whole[:-5], whole[:-1] + bytes([whole[-1] ^ 1]), bytes(len(whole))):
        (tmp_path / FILE).write_bytes(damaged)
        assert Vehicle(tmp_path).driver.worker.unsent() is None
    (tmp_path / FILE).write_bytes(whole)
    outbox = Outbox(Store(tmp_path / STORE), first_seq=1)
    for job, layout, is_usable in (
        ("job", "another", False),
        ("another", LAYOUT, False),
        ("job", LAYOUT, True),
    ):
        found = SavedProgress(outbox, job, silent_logger()).load(layout)
        assert (found is not None) is is_usable


def with_long_period(directory, policy=None, run_id="first"):
    vehicle = Vehicle(directory, has_model=False)
    policy = policy or replace(CONFIG.policy, pace_seconds=100.0)
    zeros = Checkpoint(0, np.zeros(SIZE, np.float32), NONE)
    vehicle.driver.hold(Model(zeros, replace(CONFIG, policy=policy, run_id=run_id)), 0.0)
    return vehicle


def test_a_crash_in_a_long_period_costs_a_second_and_no_whole_vector_is_written(tmp_path):
    first = with_long_period(tmp_path)
    first.train(60.5)
    first.kill()
    assert (tmp_path / FILE).stat().st_size < SIZE

    found = with_long_period(tmp_path).driver.worker.unsent()
    assert found.steps == first.num_steps - STEPS
    np.testing.assert_allclose(found.delta, LEARNT * found.steps / STEPS, rtol=0.02)


def test_a_stop_replaces_the_draft_by_the_exact_progress(tmp_path):
    first = with_long_period(tmp_path)
    first.train(5)
    first.stop()
    with_long_period(tmp_path).train(5)
    assert (tmp_path / FILE).stat().st_size > 4 * SIZE


def test_a_job_that_sets_its_pace_writes_no_drafts(tmp_path):
    with_long_period(tmp_path, JobOptions(pace_seconds=100).sync_policy()).train(20)
    assert not (tmp_path / FILE).exists()


def test_progress_from_before_a_rollback_is_dropped(tmp_path):
    first = with_long_period(tmp_path)
    first.train(5)
    first.stop()
    assert with_long_period(tmp_path, run_id="second").driver.worker.unsent() is None


def test_a_large_models_progress_is_compressed_until_the_stop(tmp_path):
    vehicle, zeros = Vehicle(tmp_path, has_model=False), np.zeros(1 << 18, np.float32)
    vehicle.driver.hold(Model(Checkpoint(0, zeros, NONE), CONFIG), 0.0)
    vehicle.lose_link()
    vehicle.train(SAVE_SECONDS + 2)
    assert (tmp_path / FILE).stat().st_size < zeros.nbytes / 7
    vehicle.stop()
    assert (tmp_path / FILE).stat().st_size > zeros.nbytes
