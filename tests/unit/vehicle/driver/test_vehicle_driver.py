"""A vehicle at work in virtual time, with a real outbox on disk."""

from __future__ import annotations

import re
import resource
import sqlite3
from contextlib import closing
from dataclasses import fields, replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from safetensors.numpy import save_file

from hetertrain import read_table, read_trips
from hetertrain._sandbox.built_model import TORCH_KEY
from hetertrain._task import FROZEN_KEY
from hetertrain_cloud.aggregator.service import AggregatorService, AggregatorSettings
from hetertrain_cloud.control.nodes.live import LiveFleet
from hetertrain_core import codec
from hetertrain_core.base.errors import LayoutError
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.learning.recipe import RECIPE
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.uplink.heartbeat import Heartbeat
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.link.uplink.version_floor import SavedVersionFloor
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.description import ModelDescription
from hetertrain_core.protocol.exchanges.model_content import VersionFloor, head_of
from hetertrain_core.protocol.frames import pack, unpack, unpack_as
from hetertrain_core.protocol.messages import (
    Begin,
    JobOrder,
    NodeState,
    Trained,
    Update,
    UpdateOutcome,
    Verdict,
)
from hetertrain_core.protocol.model import Checkpoint, Model, model_digest
from hetertrain_core.protocol.private import PrivateState
from hetertrain_core.protocol.status import milestone
from hetertrain_core.protocol.transfer import Sender
from hetertrain_core.storage.outbox import Outbox
from hetertrain_core.storage.store import FILE, Store
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.pipes.pipe import TrainerReady
from hetertrain_vehicle.driver.driver import FAILURE_CHARACTERS_MAX, VehicleDriver
from hetertrain_vehicle.private.uplink import disclosed
from hetertrain_vehicle.trainer.data.data_reading import count_skipped, reading_data
from hetertrain_vehicle.worker.worker import Worker
from tests.support.builders import LAYOUT, make_state, report
from tests.support.nodes.vehicle import CONFIG, NONE, SIZE, Wire, at_work

OFFLINE_SECONDS = 3600.0
REPORT_SECONDS = 0.5


def test_a_vehicle_rests_and_goes_on_from_there_as_an_operator_orders(tmp_path: Path) -> None:
    wire = Wire()
    driver, _ = at_work(tmp_path, wire)

    def order(number: int, state: str) -> None:
        frame = pack(JobOrder(number=number, state=state))
        driver.handle(mqtt.Received(topics.order("job"), frame, is_retained=True), 1.0)

    order(1, "running")
    assert (len(wire.orders), wire.rests) == (1, 0)
    order(2, "paused")
    order(1, "running")  # Sent again, and older: the newest order stands.
    local = np.full(SIZE, 1e-4, np.float32)
    driver.trained(report(driver.worker, local.copy(), 2, 0.1), 1.1)
    assert (len(wire.orders), wire.rests) == (1, 1)
    beats = [
        unpack(sent.frame) for sent in wire.sent if sent.topic == topics.state("n0", "job", "cloud")
    ]
    assert beats[-1].doing == "resting"
    order(3, "running")
    assert (len(wire.orders), wire.rests) == (2, 0)
    start = wire.start
    assert start is not None
    np.testing.assert_array_equal(start[:], local)


def test_a_vehicle_is_there_before_its_trainer_and_trains_when_that_is_ready(
    tmp_path: Path,
) -> None:
    wire = Wire()
    driver, _ = at_work(tmp_path, wire, has_trainer=False)
    assert wire.orders == []
    beats = [
        unpack(sent.frame) for sent in wire.sent if sent.topic == topics.state("n0", "job", "cloud")
    ]
    assert (beats[-1].doing, beats[-1].active) == ("loading", 0)

    ready = TrainerReady(examples=7, layout=LAYOUT, size=SIZE, label="bus")
    with pytest.raises(LayoutError):
        driver.introduce(replace(ready, layout="another task's"))
    driver.introduce(ready)
    driver.trainer_replaced(1.0)
    assert len(wire.orders) == 1
    beats = [
        unpack(sent.frame) for sent in wire.sent if sent.topic == topics.state("n0", "job", "cloud")
    ]
    assert (beats[-1].doing, beats[-1].active, beats[-1].label) == ("training", 1, "bus")


def test_a_vehicle_that_may_train_again_before_its_trainer_is_ready_waits_for_that(
    tmp_path: Path,
) -> None:
    wire = Wire()
    driver, _ = at_work(tmp_path, wire, has_trainer=False)
    driver.permit("Vehicle.Speed < 1: it is 52", 1.0)
    driver.permit("", 2.0)
    assert wire.orders == []
    driver.trainer_replaced(3.0)
    assert len(wire.orders) == 1


def test_a_failed_trainer_is_told_of_at_once_and_the_next_goes_on_from_there(
    tmp_path: Path,
) -> None:
    wire = Wire()
    driver, _ = at_work(tmp_path, wire)
    local = np.full(SIZE, 1e-4, np.float32)
    driver.trained(report(driver.worker, local, 2, 0.1), 1.0)
    num_orders = len(wire.orders)

    driver.trainer_failed("MemoryError: none left (peak 900 MiB)", 2.0)
    beats = [
        unpack(sent.frame) for sent in wire.sent if sent.topic == topics.state("n0", "job", "cloud")
    ]
    assert beats[-1].doing == "train_failed"
    assert "peak 900 MiB" in beats[-1].waiting_for
    driver.hold(Model(Checkpoint(1, np.ones(SIZE, np.float32), NONE), CONFIG), 3.0)
    assert len(wire.orders) == num_orders  # There is nobody to train it.

    driver.trainer_replaced(4.0)
    start = wire.start
    assert len(wire.orders) == num_orders + 1
    assert start is not None
    assert start[:].mean() > 0.9  # It is on the version that came meanwhile.


def test_a_long_message_cuts_off_neither_the_errors_class_nor_the_memory(tmp_path: Path) -> None:
    driver, _ = at_work(tmp_path, Wire())
    driver.trainer_failed(f"OutOfMemoryError: {'tried to allocate ' * 30}(peak 900 MiB)", 2.0)
    state = driver.uplink.state
    assert len(state.failure) == FAILURE_CHARACTERS_MAX
    assert state.failure.startswith("OutOfMemoryError: tried")
    assert state.failure.endswith("(peak 900 MiB)")
    assert state.waiting_for == f"another trainer: {state.failure}"


def test_an_hour_offline_costs_one_update_of_disk_and_all_of_it_arrives_as_one(
    tmp_path: Path,
) -> None:
    wire = Wire()
    driver, outbox = at_work(tmp_path, wire)
    worker, now, local = driver.worker, 0.0, np.zeros(SIZE, np.float32)

    def train() -> None:
        nonlocal now
        now += REPORT_SECONDS
        local[:] += np.float32(1e-4)
        driver.trained(report(driver.worker, local.copy(), 5, 0.1), now)
        driver.tick(now)

    def settle() -> Update:
        pending = outbox.pending()
        assert pending is not None
        verdict = Verdict(node="n0", seq=pending.seq, outcome=UpdateOutcome.MERGED)
        driver.handle(mqtt.Received(topics.inbox("n0"), pack(verdict)), now)
        return unpack_as(Update, pending.content)

    while outbox.pending() is None:
        train()
    driver.handle(mqtt.Disconnected("a tunnel"), now)
    num_sent, num_bytes = len(wire.sent), []
    while now < OFFLINE_SECONDS:
        train()
        num_bytes.append(sum(file.stat().st_size for file in tmp_path.glob(f"{FILE}*")))
    assert len(wire.sent) == num_sent
    assert num_bytes[-1] == num_bytes[0]

    driver.handle(mqtt.Connected(), now)
    first = settle()
    while outbox.pending() is None:
        train()
    second = settle()

    begun = [unpack(each.frame) for each in wire.sent[num_sent:]]
    assert {message.seq for message in begun if isinstance(message, Begin)} == {1, 2}
    assert (first.seq, second.seq) == (1, 2)
    assert first.steps + second.steps == worker.num_steps
    decoded = [codec.decode(update.payload, SIZE) for update in (first, second)]
    left = local - decoded[0] - decoded[1]
    assert np.abs(left).max() < 0.02 * np.abs(local).max()


def test_a_full_disk_costs_nothing_of_what_was_learnt_and_the_fleet_is_told(
    tmp_path: Path,
) -> None:
    wire = Wire()
    driver, outbox = at_work(tmp_path, wire)
    now, steps = 0.0, 0

    def train_until(end: float) -> None:
        nonlocal now, steps
        while now < end and outbox.pending() is None:
            now, steps = now + REPORT_SECONDS, steps + 5
            start = wire.start
            local = np.full(SIZE, steps * 1e-3, np.float32) if start is None else start[:] + 5e-3
            driver.trained(report(driver.worker, local, 5, 0.1), now)
            driver.tick(now)

    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, limits[1]))
    try:
        train_until(60.0)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    beats = [
        unpack(sent.frame) for sent in wire.sent if sent.topic == topics.state("n0", "job", "cloud")
    ]
    assert beats[-1].waiting_for.startswith("the disk, before it can send updates: cannot write")

    train_until(200.0)
    pending = outbox.pending()
    assert pending is not None
    update = unpack_as(Update, pending.content)
    assert (update.seq, update.steps) == (1, steps)
    np.testing.assert_allclose(codec.decode(update.payload, SIZE), steps * 1e-3, rtol=0.01)
    driver.report()
    assert driver.uplink.state.waiting_for == "trains on version 0"


def test_a_vehicle_that_may_not_train_rests_says_why_and_takes_no_versions(tmp_path: Path) -> None:
    wire = Wire()
    driver, _ = at_work(tmp_path, wire)
    driver.permit("Vehicle.Speed < 1: it is 52", 1.0)
    beats = [
        unpack(sent.frame) for sent in wire.sent if sent.topic == topics.state("n0", "job", "cloud")
    ]
    assert (beats[-1].doing, beats[-1].active, beats[-1].follows) == ("not_eligible", 0, False)
    assert wire.rests == 1
    assert set(driver.uplink.subscriptions) == {
        topics.inbox("n0"),
        topics.order("job"),
        topics.probe("n0", "cloud"),
    }
    driver.permit("Vehicle.Speed < 1: it is 53", 2.0)
    assert wire.rests == 1
    driver.permit("", 3.0)
    assert wire.rests == 0
    assert topics.down("job", "cloud", "t3") in driver.uplink.subscriptions


@pytest.mark.parametrize(("moves", "returns"), [(False, True), (True, False)])
@pytest.mark.parametrize("restarts", [False, True])
def test_what_another_cell_may_have_counted_does_not_return_to_the_progress(
    tmp_path: Path, *, moves: bool, returns: bool, restarts: bool
) -> None:
    wire = Wire()
    driver, outbox = at_work(tmp_path, wire)
    now, local = 0.0, np.zeros(SIZE, np.float32)
    while outbox.pending() is None:
        now += REPORT_SECONDS
        local[:] += np.float32(1e-4)
        driver.trained(report(driver.worker, local.copy(), 5, 0.1), now)
        driver.tick(now)
    if moves:
        driver.move("edge-2", now)
        driver.tick(now)
        sent = [unpack(each.frame) for each in wire.sent if "/edge-2/" in each.topic]
        assert [message.seq for message in sent if isinstance(message, Begin)] == [1]
    if restarts:
        driver.close(0.0)
        driver, outbox = at_work(tmp_path, wire)
        driver.recover(now)
    late = Verdict(
        node="n0", seq=1, outcome=UpdateOutcome.REJECTED, detail="base version 9 is ahead of 7"
    )
    driver.handle(mqtt.Received(topics.inbox("n0"), pack(late)), now)
    assert outbox.pending() is None
    assert (driver.worker.work.steps > 0) is returns


@pytest.mark.parametrize("outcome", [*UpdateOutcome])
def test_a_vehicle_starts_and_trains_on_though_its_pending_update_and_its_note_are_damaged(
    tmp_path: Path, outcome: UpdateOutcome
) -> None:
    wire = Wire()
    driver, outbox = at_work(tmp_path, wire)
    driver.trained(report(driver.worker, np.full(SIZE, 1e-3, np.float32), 100, 1000.0), 1.0)
    driver.tick(1.0)
    pending = outbox.pending()
    assert pending is not None
    driver.close(1.0)
    with closing(sqlite3.connect(tmp_path / FILE)) as database, database:
        damaged = bytes([*pending.content[:-1], pending.content[-1] ^ 1])
        database.execute("UPDATE pending SET content = ?", (damaged,))
        database.execute("UPDATE notes SET text = CAST(? AS TEXT)", (b"{\xff",))

    driver, outbox = at_work(tmp_path, wire)
    driver.recover(1.0)
    verdict = Verdict(node="n0", seq=pending.seq, outcome=outcome)
    driver.handle(mqtt.Received(topics.inbox("n0"), pack(verdict)), 2.0)

    assert outbox.pending() is None
    assert driver.worker.work.steps == 0, "nothing can be read that would go back"
    num_orders = len(wire.orders)
    driver.trained(report(driver.worker, np.full(SIZE, 1e-3, np.float32), 1, 0.1), 3.0)
    assert len(wire.orders) == num_orders + 1


def test_a_restarted_vehicle_takes_no_older_run_or_version_that_is_sent_again(
    tmp_path: Path,
) -> None:
    def start(directory: Path, job: str = "job") -> tuple[VehicleDriver, Outbox]:
        outbox = Outbox(Store(directory / FILE), first_seq=1)
        state = NodeState(
            node="n0", job=job, cell="cloud", tier="t3", role="vehicle", is_online=True
        )
        uplink = Uplink(state, TIERS["t3"], check=lambda *_: True)
        worker = Worker("n0", CONFIG.policy, TIERS["t3"], examples=1, layout=LAYOUT, next_seq=1)
        return VehicleDriver(worker, uplink, outbox, Wire(), Wire(), silent_logger()), outbox

    def received(version: int, run_id: str) -> list[mqtt.Event]:
        config = replace(CONFIG, run_id=run_id)
        vector = np.full(SIZE, version, np.float32)
        model = Model(Checkpoint(version, vector, NONE), config)
        head = head_of(model, digest=model_digest(vector, NONE, run_id))
        content = pack(replace(head, payload=codec.encode(vector, None).payload))
        talk = Sender("cloud", version, content, len(content), window=4, airtime_seconds=1.0)
        return [
            mqtt.Received(topics.down("job", "cloud", "t3"), pack(message))
            for message in talk.due(0.0)
        ]

    def give(driver: VehicleDriver, version: int, run_id: str, now: float) -> None:
        for event in received(version, run_id):
            driver.handle(event, now)
        driver.tick(now)

    driver, outbox = start(tmp_path)
    give(driver, 500, "run-2", 0.0)
    give(driver, 501, "run-2", 1.0)
    assert '"version": 500' in outbox.store.noted("newest job")  # The next write is not due yet.
    give(driver, 502, "run-2", 11.0)
    assert '"version": 502' in outbox.store.noted("newest job")
    give(driver, 503, "run-2", 12.0)
    driver.close(0.0)

    driver, _ = start(tmp_path)
    for version, run_id in ((900, "run-1"), (300, "run-2")):
        give(driver, version, run_id, 0.0)
    assert driver.upstream.refused == {"frame_age": 2}
    assert driver.worker.version == -1
    give(driver, 503, "run-2", 1.0)
    assert driver.worker.version == 503
    driver.close(0.0)

    driver, _ = start(tmp_path, job="another")
    assert driver.uplink.version_floor is None


def test_a_workers_recipe_reaches_its_parts_and_its_plateau(tmp_path: Path) -> None:
    recipe = RECIPE.vary(stopping={"gain": 0.1}, sending={"late_damping": 0.2})
    state = NodeState(node="n0", job="job", cell="cloud", tier="t3", role="vehicle", is_online=True)
    worker = Worker(
        "n0", CONFIG.policy, TIERS["t3"], examples=1, layout=LAYOUT, next_seq=1, recipe=recipe
    )
    uplink, outbox = Uplink(state, TIERS["t3"]), Outbox(Store(tmp_path / FILE), first_seq=1)
    driver = VehicleDriver(worker, uplink, outbox, Wire(), Wire(), silent_logger())
    assert (worker.work.rules.late_damping, driver.participation.plateau.rules.gain) == (0.2, 0.1)
    driver.close(0.0)


def test_a_long_message_keeps_the_tasks_line(tmp_path: Path) -> None:
    driver, _ = at_work(tmp_path, Wire())
    end = f"({'f' * 58}.py:17) (peak 90000 MiB)"
    driver.trainer_failed(f"OSError: {'x' * 400} {end}", 2.0)
    assert driver.uplink.state.failure.endswith(end)


def test_the_heartbeat_counts_skipped_batches_and_keeps_their_cause(tmp_path: Path) -> None:
    driver, _ = at_work(tmp_path, Wire())
    for count, cause in ((2, "first"), (1, "latest"), (0, "")):
        driver.trained(Trained(steps=1, seconds=0.1, skipped_batches=count, skip_cause=cause), 2.0)
    driver.report()
    assert (driver.uplink.state.skipped_batches, driver.uplink.state.skip_cause) == (3, "latest")


def test_the_heartbeat_counts_each_skipped_file_once_but_not_in_private(tmp_path: Path) -> None:
    driver, _ = at_work(tmp_path, Wire())

    def after_reading() -> tuple[int, int] | None:
        read_trips(data, ["x"], rate=1)
        read_table(data / ".." / "data" / "a.csv")
        driver.trained(Trained(steps=1, seconds=0.1, skipped_data=count_skipped()), 2.0)
        driver.report()
        return driver.uplink.state.skipped_data

    (data := tmp_path / "data").mkdir()
    rows = "time_s,x\n" + "".join(f"{n},1\n" for n in range(30))
    (data / "a.csv").write_text(rows + "30\n")
    (data / "b.csv").write_bytes(b"\1\0\2")
    with reading_data(tmp_path / "cache", 0):
        assert [after_reading(), after_reading()] == [(1, 1)] * 2
        state = driver.uplink.state
        private = PrivateState(**{each.name: getattr(state, each.name) for each in fields(state)})
        assert (private.skipped_data, disclosed(private).skipped_data) == ((1, 1), None)
        assert milestone(state) != milestone(replace(state, skipped_data=None)), "a depot keeps it"
        for name in ("a.csv", "b.csv"):
            (data / name).write_text(rows)
        assert after_reading() is None


def test_few_heartbeats_carry_the_cause_of_skips_and_the_cloud_remembers_it(tmp_path: Path) -> None:
    first = at_work(tmp_path, Wire())[0].uplink.state
    heartbeat, fleet, sent = Heartbeat(2.0), LiveFleet(), []
    for now in range(1, 600):
        state = replace(first, skipped_batches=now, skip_cause=f"{now}.png", bytes_down=now << 20)
        fleet.see(trimmed := heartbeat.trimmed(state, now))
        sent += filter(None, [trimmed.skip_cause])
    fleet.see(replace(first, is_online=False, doing="offline"))
    assert len(sent) == 70
    assert [(s.skipped_batches, s.skip_cause) for s in fleet.states()] == [(599, sent[-1])]
    assert heartbeat.trimmed(state, 700).skip_cause
    assert not heartbeat.trimmed(state, 9000).skip_cause
    heartbeat.connected()
    assert heartbeat.trimmed(state, 9001).skip_cause


def test_a_mismatch_names_the_pytorch_that_built_the_aggregators_model(tmp_path: Path) -> None:
    file, metadata = tmp_path / "model.safetensors", {FROZEN_KEY: '{"base": [1, 2, 3]}'}
    save_file({"w": np.zeros(SIZE, np.float32)}, file, metadata | {TORCH_KEY: "2.13.0+cpu"})
    settings = AggregatorSettings(job="job", state_directory=tmp_path / "cloud", initial_model=file)
    served = AggregatorService(settings)._driver.versions.files.description.to_bytes()
    driver, _ = at_work(tmp_path, Wire(), has_trainer=False)
    driver.introduce(
        TrainerReady(examples=7, layout=LAYOUT, size=SIZE, label="", torch_version="2.4.1")
    )
    driver.trainer_replaced(1.0)
    driver._matched = ModelDescription.from_bytes(served)
    driver.trained(Trained(steps=1, seconds=0.1, differing=("base",)), 2.0)
    driver.report()
    assert re.search(r"2\.4\.1.*2\.13\.0", driver.uplink.state.failure)


def test_the_heartbeat_says_whether_the_learning_rate_is_collapsed(tmp_path: Path) -> None:
    driver, _ = at_work(tmp_path, Wire())
    for after in (13, 0):
        driver.trained(Trained(steps=1, seconds=0.1, rate_collapsed_after=after), 2.0)
        driver.report()
        assert driver.uplink.state.rate_collapsed_after == after


def test_the_heartbeat_says_why_the_class_offset_is_off(tmp_path: Path) -> None:
    driver, _ = at_work(tmp_path, Wire())
    for failure in ("compiled", None):
        driver.trained(Trained(steps=1, seconds=0.1, offset_failure=failure), 2.0)
        driver.report()
        assert driver.uplink.state.offset_failure == failure


def test_a_gateways_forged_version_binds_a_restarted_vehicle_only_in_that_cell():
    notes = {}
    store = SimpleNamespace(noted=notes.get, note=lambda k, text, **_: notes.update({k: text}))

    def restarted(cell):
        uplink = Uplink(make_state("car", cell=cell), TIERS["t3"])
        return uplink, SavedVersionFloor(store, uplink)

    genuine, forged = VersionFloor("run", 5, 1), VersionFloor("zzz", 1 << 60, 1, "depot")
    uplink, saved = restarted("depot")
    for floor in (genuine, forged):
        uplink.version_floor = floor
        saved.write()
    assert restarted("depot")[0].version_floor == forged
    uplink, saved = restarted("other")
    assert uplink.version_floor == genuine
    uplink.move("depot", 0.0)
    saved.tick(0.0)
    assert uplink.version_floor == forged
