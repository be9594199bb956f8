"""Private training, with the drivers of vehicle, gateway and cloud in virtual time."""

from __future__ import annotations

import shutil
from collections import Counter
from dataclasses import replace
from functools import partial
from itertools import pairwise

import numpy as np
import pytest

from hetertrain_cloud.aggregator.private import recovery
from hetertrain_cloud.aggregator.private.journal import read_journal, replay_private
from hetertrain_cloud.backup.resume import mark_job
from hetertrain_cloud.control.jobs.models import order_rollback
from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_cloud.store.records.privacy_record import privacy_of
from hetertrain_core.base.errors import PrivacyError, SettingsError
from hetertrain_core.evaluation.messages import Candidate, EvaluationPlan
from hetertrain_core.identity.signing import signed
from hetertrain_core.learning.policy import SYNC_PRESETS, JobConfig, WeightPolicy
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.link.private_reports import report_head
from hetertrain_core.link.service import first_state
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.privacy.masking import make_report
from hetertrain_core.privacy.plan import LEVELS, PlanBody
from hetertrain_core.privacy.records import Signed
from hetertrain_core.privacy.reports import WORD, Report
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.reports import LogLines, LogRequest
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import (
    Begin,
    Chunk,
    Invitation,
    NodeState,
    Pull,
    Sync,
    Update,
    Verdict,
)
from hetertrain_core.protocol.model import Checkpoint, Model
from hetertrain_core.protocol.private import Call, MaskedReport, PrivateState, ReportBundle
from hetertrain_core.storage.store import FILE
from hetertrain_core.transport import mqtt
from hetertrain_lab.sim.private.vehicle import PINNED
from hetertrain_lab.sim.private.world import check, sign
from hetertrain_vehicle.private.reporter import ReporterStage
from hetertrain_vehicle.rules.permission import Circumstances
from tests.support.simulation.private_world import JOB, LAYOUT, SIZE, Trustee, World, kill
from tests.support.simulation.soundness import assert_sound


def sign_as(name: str):
    return partial(sign, name)


def send(world: World, node: str, frame: bytes, cell: str = "cloud", role="vehicle") -> Verdict:
    """Transfer any content in a node's name; return its verdict."""
    state = first_state(node=node, job=JOB, cell=cell, tier="t3", role=role)
    uplink = Uplink(state, TIERS["t3"], sign=sign_as(node))
    uplink.connected(world.now)
    link = world.connect(node, uplink.subscriptions)
    link.publish(uplink.offer(unpack(frame).seq, frame, world.now).send)
    world.run(1)
    return next(each for each in map(unpack, link.heard) if isinstance(each, Verdict))


def wrapped(node: str, seq: int, report: Report | bytes, signer: str = "") -> bytes:
    content = report if isinstance(report, bytes) else report.encode()
    head = signed(report_head(node, seq, 0, content), JOB, "", sign_as(signer or node))
    return pack(replace(head, payload=content))


def journal_of(world: World):
    return read_journal(world.cloud.store.read("SELECT id, content FROM records"))


def test_a_job_spends_its_budget_and_ends_and_invites_no_more_than_it_needs(tmp_path):
    world = World(tmp_path, epsilon=4, vehicles=10, reports=2, versions=4).start()
    cars = world.online(10)
    world.finish()

    assert world.cloud.outcome == "its privacy budget is spent: ε = 4.00 in 4 batches"
    assert sum(car.spent for car in cars) == len(world.trustee.reports) == 16
    assert_sound(world, cars)
    assert world.epsilons[0] == 0 < world.epsilons[1] == world.epsilons[2] < world.epsilons[4] <= 4
    last = privacy_of(world.history, [4])[4]
    assert (last.batch_size, last.batch, last.batches, last.key_holder) == (4, 4, 4, "trustee")
    assert {node for node, _ in world.trustee.answers[1][1]} != {car.name for car in cars[:4]}
    for car in cars:  # One download for each report.
        assert sum(isinstance(unpack(frame), Chunk) for frame in car.link.heard) == car.spent
    with pytest.raises(PrivacyError, match="plan_ended"):
        world.trustee.make_plan(world.cloud.batches.plan.terms)


def test_sums_are_exact_when_vehicles_vanish_and_each_report_weighs_one(tmp_path):
    world = World(tmp_path, vehicles=9, reports=1, versions=1).start()
    cars = world.cars(10)
    for number, car in enumerate(cars):
        car.target, car.is_slow = np.float32([number / 16, 0, 0, 0, 0.5, 0]), number < 3
        car.label = "x" * number
    cars[3].target = np.float32([0, 1e9, 0, 0, 0, 0])
    for car in cars[:7]:
        car.start()
    world.until(lambda: len(world.cloud.batches.waiting) == 4 if world.cloud.batches else False)
    assert world.version == 0
    for car in cars[:7]:
        car.kill()
    for car in cars[7:]:
        car.start()
    world.finish()

    _, checkpoint = world.cloud.newest
    # The long delta is clipped. Buffers, float or integer, stay as they were.
    assert checkpoint.vector.tolist() == np.float32([39 / 16 / 7, 1 / 7, 0, 0, 0, 0]).tolist()
    assert checkpoint.integers.tolist() == [0]
    assert [car.spent for car in cars] == [0] * 3 + [1] * 7
    assert {tuple(item[3:]) for item in world.history.row(1)["contributions"]} == {(0, 0, 1.0)}
    assert world.epsilons == [None, None]


def test_cars_that_are_never_online_together_keep_the_gap_of_correlated_noise(tmp_path):
    privacy = {"vehicles": 8, "reports": 2, "versions": 6, "noise": "correlated"}
    world = World(tmp_path, epsilon=8, **privacy).start()
    cars = world.cars(8)
    for car in [cars[0], cars[0], cars[1], cars[0], *cars[2:], *cars]:
        car.start()
        world.run(4)
        car.kill()
        world.run(3600)

    assert world.cloud.outcome
    assert world.cloud.batches.plan.terms.correlation.gap == 2
    for car in cars:
        batches = [n for n, (_, keys) in world.trustee.answers.items() if car.name in dict(keys)]
        assert all(later - earlier >= 2 for earlier, later in pairwise(batches))
    assert sum(car.spent for car in cars) == 12
    assert_sound(world, cars)


def test_a_stale_report_counts_in_full_and_nothing_of_a_clipped_delta_returns(tmp_path):
    world = World(tmp_path, vehicles=3, reports=3, versions=3).start()
    (late,) = world.online(1, target=np.float32([0, 0, 9, 0, 0, 0]))
    late.is_slow = True
    world.until(lambda: late.orders)
    world.run(700)  # Its place goes to another.
    others = world.online(2, target=np.zeros(SIZE, np.float32))
    world.until(lambda: world.version == 2)
    late.is_slow = False
    others[0].kill()
    world.run(0.5)
    late.kill()
    world.finish()

    assert [late.name, 1, 0, 0, 0, 1.0] in world.history.row(3)["contributions"]
    assert world.cloud.newest[1].vector[2] == pytest.approx(1 / 2 / 3)


def test_a_job_says_when_its_fleet_is_too_small_or_its_reports_have_run_out(tmp_path):
    world = World(tmp_path, vehicles=10, reports=1, versions=2).start()
    world.online(3)
    world.run(10)
    assert world.waiting[0] == "fleet_small"
    assert "has 3 of its 4 reports, and the job knows only 3 vehicles" in world.waiting[1]
    cars = world.online(3)
    world.run(10)
    assert (world.version, world.waiting[0]) == (1, "reports_spent")
    assert "of 6 vehicles, 4 have sent all 1 reports" in world.waiting[1]
    assert "has sent all 1 reports" in cars[0].driver.uplink.state.waiting_for
    assert cars[0].driver.uplink.state.reasons == {"reports_sent": ()}
    world.online(2)
    world.finish()


def test_versions_wait_visibly_for_the_key_holder_and_nobody_is_invited_meanwhile(tmp_path):
    world = World(tmp_path, epsilon=4)
    world.trustee.is_down = True
    world.start()
    cars = world.online(5)
    world.run(5)
    assert world.waiting[0] == "key_holder"
    world.trustee.is_down = False
    world.until(lambda: world.version == 1)
    world.trustee.is_down = True
    world.run(30)
    assert (world.version, sum(car.spent for car in cars)) == (1, 8)
    assert "trustee: key_holder_unreachable" in world.waiting[1]
    world.trustee.is_down = False
    world.finish()
    assert_sound(world, cars)


def test_a_cloud_that_is_killed_while_a_batch_is_opened_gets_the_same_answer(tmp_path):
    world = World(tmp_path, {"keep_journal": True}, epsilon=4).start()
    cars = world.online(5)
    world.trustee.answer_loss = 1.0
    world.until(lambda: world.trustee.answers)
    assert world.version == 0
    assert len(journal_of(world).reports) == 4
    world.kill()
    world.trustee.answer_loss = 0.0
    world.start().until(lambda: world.version == 1)
    before = world.cloud.newest
    world.kill()
    (world.folder / "checkpoints" / "version-00000001.safetensors").write_bytes(b"torn")
    assert world.start().cloud.newest[1].digest() == before[1].digest()
    assert world.cloud.newest[0] == before[0]
    world.finish()

    assert_sound(world, cars)
    assert sum(car.spent for car in cars) == 12
    assert (journal_of(world).reports, len(journal_of(world).sums)) == ({}, 3)
    world.trustee.is_down = True  # A replay asks nobody.
    found = replay_private(world.folder, LAYOUT)
    assert (found.is_clean, found.first_version, found.last_version) == (True, 0, 3)


def test_sums_that_replay_to_another_model_begin_a_new_run(tmp_path, monkeypatch):
    world = World(tmp_path, {"keep_journal": True}, epsilon=4).start()
    world.online(5)
    world.until(lambda: world.version == 1)
    run_id, _ = world.cloud.newest
    world.kill()
    (world.folder / "checkpoints" / "version-00000001.safetensors").unlink(missing_ok=True)
    repeat = recovery.repeat

    def other_repeat(*arguments):
        return (replace(each, vector=each.vector + 1) for each in repeat(*arguments))

    monkeypatch.setattr(recovery, "repeat", other_repeat)

    assert world.start().cloud.newest[0] > run_id
    assert world.cloud.versions.history.row(2)["rolled_back_to"] == 0


def test_a_vehicle_repeats_its_charged_report_after_a_kill_and_never_gets_a_refund(tmp_path):
    world = World(tmp_path, epsilon=4).start()
    (car,) = world.online(1)
    car.is_slow = True
    world.until(lambda: car.orders)
    car.kill()
    assert car.spent == 0
    car.is_slow = False
    car.start()
    world.until(lambda: len(car.orders) == 2 and car.driver.machine.stage is ReporterStage.IDLE)
    assert (car.spent, len(world.cloud.batches.waiting)) == (1, 1)

    (other,) = world.online(1)
    other.is_slow = True
    world.until(lambda: other.orders)
    other.is_slow, other.link.is_deaf = False, True
    world.run(2)
    (first,) = (unpack(each.payload) for each in other.link.messages(Chunk))
    other.kill()
    other.start()
    world.run(5)
    (again,) = (unpack(each.payload) for each in other.link.messages(Chunk))
    assert bytes(again.payload) == bytes(first.payload)
    assert (other.spent, other.budget.pending(), world.refusals()) == (1, [], set())


def test_a_rollback_and_a_restore_go_on_with_what_is_left_of_the_budget(tmp_path):
    world = World(tmp_path, epsilon=4, vehicles=5, reports=6, versions=6).start()
    cars = world.online(7)
    world.until(lambda: world.version == 1 and world.cloud.batches.chosen)
    world.stop()
    shutil.copytree(world.folder, tmp_path / "backup")
    world.start().until(lambda: world.version == 3)
    world.stop()
    order_rollback(world.folder, 1)
    world.start()
    assert (world.version, world.epsilons[4]) == (4, world.epsilons[3])
    world.until(lambda: world.version == 5)
    spent = world.epsilons[-1]
    world.stop()

    shutil.rmtree(world.folder)
    shutil.copytree(tmp_path / "backup", world.folder)
    mark_job(world.folder)
    world.start().finish()
    assert len(world.trustee.answers) == 6
    assert world.epsilons[3] >= spent  # Version 2 is the stored answer again.
    assert_sound(world, cars)

    world.stop()
    shutil.rmtree(world.folder)
    shutil.copytree(tmp_path / "backup", world.folder)
    before = sum(car.spent for car in cars)
    world.start().finish()
    assert "has ended its plan" in world.cloud.outcome
    assert sum(car.spent for car in cars) == before


def test_a_job_that_has_lost_its_journal_goes_on_from_its_history_and_the_key_holder(tmp_path):
    world = World(tmp_path, epsilon=4, reports=4, versions=4).start()
    cars = world.online(6)
    world.until(lambda: world.version == 2)
    world.cloud.store.write(lambda database: database.execute("DELETE FROM records"))
    world.stop()
    order_rollback(world.folder, 2)  # As a forced move to another supervisor does.
    mark_job(world.folder)
    world.start().finish()
    assert len(world.trustee.answers) == 4
    assert_sound(world, cars)


def test_a_damaged_batch_is_dropped_and_its_other_reports_are_not_opened_again(tmp_path):
    world = World(tmp_path, epsilon=4, reports=4, versions=4).start()
    cars = world.online(6)
    world.trustee.answer_loss = 1.0
    world.until(lambda: world.trustee.answers)
    report = next(iter(journal_of(world).reports.values()))
    world.stop()
    path, masked = world.folder / FILE, Report.decode(report.payload).masked
    path.write_bytes(path.read_bytes().replace(masked, bytes(len(masked))))
    world.trustee.answer_loss = 0.0
    world.start().finish()

    assert world.version == 3
    assert Counter(reason for _, reason in world.refusals()) == {"repeated": 3}
    assert_sound(world, cars)


def test_a_job_keeps_its_plan_and_a_new_one_of_its_name_gets_another(tmp_path):
    world = World(tmp_path, epsilon=4).start()
    cars = world.online(5, max_epsilon=5)
    world.until(lambda: world.version == 1)
    world.stop()
    trustee, world.fleet.key_holder = world.trustee, Trustee(world.fleet, world.fleet.ledger)
    with pytest.raises(PrivacyError, match="has lost the job's plan"):
        world.start().run(0.5)
    world.kill()
    world.fleet.key_holder, options = trustee, world.fleet.options
    world.fleet.options = JobOptions(privacy=options.privacy.model_copy(update={"epsilon": 9}))
    with pytest.raises(SettingsError, match="other privacy options"):
        world.start()
    world.fleet.options = options
    world.start().finish()

    world.stop()
    shutil.rmtree(world.folder)
    world.fleet.cloud.instance = "second"
    world.start().run(300)
    # The owners' budgets count both jobs.
    assert 4 < max(car.budget.describe()["epsilon_spent"] for car in cars) <= 5
    assert any("its owner allows ε = 5" in car.driver.uplink.state.waiting_for for car in cars)
    assert not world.cloud.outcome


def test_bad_reports_are_refused_by_name_and_cost_no_other_vehicle_its_report(tmp_path):
    world = World(tmp_path, vehicles=7, reports=1, versions=1).start()
    world.run(0.5)
    plan, zeros = world.cloud.batches.plan, np.zeros(SIZE)

    def report(node, number=1):
        return make_report(plan, node, number, zeros)

    twice, sealed = report("twice"), report("sealed")
    envelope = sealed.envelope.model_copy(update={"sealed": bytes(80)})
    sealed = sealed.model_copy(update={"envelope": envelope})
    short = report("short").model_copy(update={"masked": b""})
    update = Update(node="plain", seq=1, base_version=0, examples=1, steps=1, layout=LAYOUT.digest)
    for node, frame, outcome in (
        ("junk", wrapped("junk", 1, b"junk"), "quarantined"),
        ("thief", wrapped("thief", 1, report("car-0")), "quarantined"),
        ("second", wrapped("second", 1, report("second", 2)), "quarantined"),
        ("short", wrapped("short", 1, short), "quarantined"),
        ("plain", pack(update), "quarantined"),
        ("twice", wrapped("twice", 1, twice), "merged"),
        ("twice", wrapped("twice", 2, twice), "duplicate"),
        ("twice", wrapped("twice", 3, report("twice")), "quarantined"),
        ("sealed", wrapped("sealed", 1, sealed), "merged"),
    ):  # fmt: skip
        assert send(world, node, frame).outcome == outcome, node
    altered = replace(
        unpack(wrapped("car-1", 1, report("car-1"))), payload=report("car-1").encode()
    )
    frames = [
        wrapped("car-0", 1, report("car-0"), "stop"),
        pack(altered),
        wrapped("far", 1, report("far")),
    ]
    bundle = ReportBundle(
        node="stop", seq=1, sizes=tuple(map(len, frames)), payload=b"".join(frames)
    )
    assert send(world, "stop", pack(bundle), role="edge").outcome == "merged"
    world.online(2)
    world.finish()

    assert dict(world.trustee.reports).keys() == {"twice", "far", "car-0", "car-1"}
    named = {(node, "report") for node in ("junk", "thief", "second", "short", "sealed", "stop")}
    found = {each for each in world.refusals() if each[1] != "frame_privacy"}
    assert found == named | {("plain", "privacy"), ("twice", "repeated")}


def test_a_sum_that_is_too_long_makes_no_version(tmp_path):
    world = World(tmp_path).start()
    world.run(0.5)
    report = make_report(world.cloud.batches.plan, "hostile", 1, np.zeros(SIZE))
    masked = (np.frombuffer(report.masked, WORD) + np.uint32(100 * LEVELS)).tobytes()
    send(world, "hostile", wrapped("hostile", 1, report.model_copy(update={"masked": masked})))
    world.online(5)
    world.finish()
    assert (world.version, ("", "batch_norm") in world.refusals()) == (2, True)
    assert abs(world.cloud.newest[1].vector).max() < 1


def test_a_gateway_stores_reports_before_it_acknowledges_and_forwards_them_untouched(tmp_path):
    world = World(tmp_path, epsilon=4).start()
    gateway = world.gateway()
    cars = world.online(5, "stop")
    world.until(lambda: world.version == 1)
    for car in cars:
        car.is_slow = True
        car.link.sent.clear()
    world.until(lambda: sum(len(car.orders) for car in cars) == 8)
    gateway.lose_uplink(60)
    for car in cars:
        car.is_slow = False
    world.run(30)
    assert not any(car.budget.pending() for car in cars)
    assert gateway.driver.status(world.now).local == 0
    kill(gateway)
    gateway.start()
    assert gateway.driver.backlog[0] == 4
    update = Update(node="plain", seq=1, base_version=0, examples=1, steps=1, layout=LAYOUT.digest)
    assert send(world, "plain", pack(update), "stop").reason == "privacy"
    sent = {bytes(each.payload) for car in cars for each in car.link.messages(Chunk)}
    world.trustee.is_down = True
    world.until(lambda: world.cloud.batches.chosen)
    assert {bytes(each.frame) for each in journal_of(world).reports.values()} == sent
    world.trustee.is_down = False
    world.finish()
    assert sum(car.spent for car in cars) == 12
    assert_sound(world, cars)


def test_nothing_is_promised_or_opened_before_the_disk_has_synced(tmp_path):
    class SlowDisk:
        def __init__(self):
            self.jobs = []

        def run(self, job):
            self.jobs.append(job)

        def work(self, *, syncs):
            while job := next((j for j in self.jobs if syncs or "sync" not in j.lane), None):
                self.jobs.remove(job)
                world.cloud.written(job.perform(), world.now)

    def run_unsynced():
        for _ in range(8):
            world.run(0.5)
            disk.work(syncs=False)

    world, disk = World(tmp_path).start(), SlowDisk()
    world.run(0.5)
    world.cloud.store.writer = disk
    cars = world.online(4)
    run_unsynced()
    assert world.cloud.batches.chosen
    assert (world.trustee.answers, world.link.messages(Verdict)) == ({}, [])
    disk.work(syncs=True)
    run_unsynced()
    assert len(world.trustee.answers) == 1
    assert world.cloud.cell.downlink.broadcaster.model.version == 0
    disk.work(syncs=True)
    assert world.cloud.cell.downlink.broadcaster.model.version == 1
    assert [car.spent for car in cars] == [1] * 4


def demands(node: str) -> list:
    """Return what a plain job's aggregator and the control plane can ask of a vehicle."""
    candidate = Candidate(request=1, version=0, blob="0" * 64)
    asked = (
        Sync(sync=1, deadline_seconds=1.0),
        EvaluationPlan(description="1" * 64, candidates=(candidate,)),
    )
    return [
        *(signed(each, JOB, "cloud", sign_as("aggregator")) for each in asked),
        signed(LogRequest(node=node, number=1), JOB, "cloud", sign_as("control")),
        Invitation(number=9, mode="continuous", steps=1),
        Pull(),
    ]


def test_two_vehicles_with_other_data_send_the_same_apart_from_ciphertext(tmp_path):
    def frames(name: str, target: float, failure: str) -> list:
        world = World(tmp_path / name, epsilon=4).start()
        car, *_ = world.online(4)
        car.target, car.label, car.failure = target, name, failure
        position = (len(name), 11.5)
        car.driver.circumstances = Circumstances(budgets=name, position=position, rss_mib=len(name))
        world.until(lambda: world.version == 1)
        world.link.publish([Outgoing(topics.inbox(car.name), pack(m)) for m in demands(car.name)])
        car.driver.permit(f"Vehicle.Speed < 1 — is {len(name)}", world.now)
        world.run(3)
        car.driver.permit("", world.now)
        world.finish()
        car.link.publish((car.driver.uplink.farewell("link_closed", f"at {position}"),))
        assert car.spent == 3
        return [(each.topic, len(each.frame), bare(unpack(each.frame))) for each in car.link.sent]

    def bare(message):
        match message:
            case PrivateState():  # The model has noise and the reports in it.
                return replace(message, model="")
            case Begin():
                return replace(message, digest="", signature=b"")
            case Chunk():
                content = unpack(message.payload)
                assert isinstance(content, MaskedReport)
                report = Report.decode(content.payload)
                head = replace(content, digest="", signature=b"", payload=b"")
                return head, report.envelope.node, report.envelope.number, len(report.masked)
        assert message == LogLines(node="car-0", number=1, is_shared=False)
        return message

    first = frames("commuter", 0.001, "")
    assert first == frames("lorry", np.nan, "")
    assert first == frames("taxi", 1e30, "KeyError: 'Elm Street 5'")


def test_a_pinned_vehicle_trains_nothing_for_a_plain_job_whatever_it_is_sent(tmp_path):
    world = World(tmp_path)
    downlink = Downlink(JOB, "cloud", sign=sign_as("aggregator"), check=check)

    def take(event):
        if isinstance(event, mqtt.Received):
            link.publish(downlink.received(event.topic, event.frame, world.now).send)

    link = world.connect("cloud", downlink.subscriptions, take)
    policy = SYNC_PRESETS["ssgd"]
    config = JobConfig(layout=LAYOUT.digest, policy=policy, weights=WeightPolicy(), statistics={})
    model = Model(Checkpoint(0, np.ones(SIZE, np.float32), np.zeros(1, np.int64)), config)
    downlink.announce(model, world.now)
    (car,) = world.online(1)
    world.run(3)
    inbox = topics.inbox(car.name)
    link.publish(downlink.tick(world.now).send)
    link.publish([replace(each, topic=inbox) for each in link.sent if topics.is_down(each.topic)])
    link.publish([Outgoing(inbox, pack(each)) for each in demands(car.name)])
    world.run(10)

    assert car.driver.upstream.refused == {"frame_content": 1}
    assert (car.orders, car.is_loaded, car.driver.needs_driver_switch) == ([], False, False)
    assert {type(each) for each in car.link.messages(object)} == {PrivateState, LogLines}
    assert car.link.messages(NodeState)[-1].refused_jobs == {JOB: PINNED}


@pytest.mark.parametrize("fault", ["key holder", "plan", "job", "layout"])
def test_a_pinned_vehicle_refuses_another_key_holder_plan_job_or_model(tmp_path, fault):
    world = World(tmp_path, epsilon=4, vehicles=300, reports=None, versions=None).start()
    world.run(0.5)
    plan, keys = world.cloud.batches.plan, world.trustee.holder
    world.link.is_deaf = True
    (car,) = world.online(1)
    signed_plan = Signed.decode(plan.encoded)
    quiet = plan.terms.model_copy(update={"noise_multiplier": 0.0, "correlation": None})
    body = PlanBody.decode(signed_plan.body).model_copy(update={"terms": quiet})
    scope = plan.terms.scope.model_copy(update={"subject": "other"})
    other = keys.make_plan(plan.terms.model_copy(update={"scope": scope}))
    foreign = Trustee(world.fleet, world.fleet.ledger).make_plan(plan.terms)
    encoded, said = {
        "key holder": (foreign.encoded, "pinned another key holder"),
        "plan": (Signed(body=body.encode(), signature=signed_plan.signature).encode(), "signature"),
        "job": (other.encoded, "another purpose"),
        "layout": (plan.encoded, "another model"),
    }[fault]  # fmt: skip
    car.layout = "other" if fault == "layout" else car.layout
    for number in (1, 2, 3):
        call = Call(node=car.name, number=number, plan=encoded, batch=1, places=1, steps=1)
        frame = pack(signed(call, JOB, "cloud", sign_as("aggregator")))
        world.link.publish((Outgoing(topics.inbox(car.name), frame),))
        world.run(1)
    assert (car.orders, car.spent, car.link.messages(Begin)) == ([], 0, [])
    assert not any(state.follows for state in car.link.messages(NodeState))
    assert said in car.link.messages(NodeState)[-1].waiting_for


@pytest.mark.parametrize(
    "option",
    [
        {"evaluate_on_nodes": True},
        {"compression": "on"},
        {"policy": "ssgd"},
        {"cut_seconds": 1},
        {"new_run": True},
        {"pace_steps": 1001},
    ],
    ids=lambda option: next(iter(option)),
)
def test_an_option_without_effect_in_a_private_job_is_refused(option):
    with pytest.raises(ValueError, match=f"private job.*{next(iter(option))}"):
        JobOptions(privacy={"epsilon": 4}, **option)
