"""What a pinned vehicle sends, and when, does not depend on its data."""

from __future__ import annotations

import math
import random

import pytest

from hetertrain._data.live.table import SignalsHeard
from hetertrain_cloud.key_holder.interface import open_batch
from hetertrain_cloud.schemas.options.privacy_options import STEPS, PrivacyOptions
from hetertrain_core.privacy.evaluation import Evaluation
from hetertrain_core.privacy.masking import make_report
from hetertrain_core.privacy.reports import Report
from hetertrain_core.privacy.statistics import Column
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.queries import Question, ReplyTaken
from hetertrain_core.protocol.frames import unpack
from hetertrain_core.protocol.messages import Assignment, Begin, JobOrder
from hetertrain_core.protocol.private import PrivateState
from hetertrain_vehicle.assembly.respondent import Respondent
from hetertrain_vehicle.queries.queries import Answered
from tests.support.nodes.virtual_agent import (
    HOLDER,
    JOB,
    LAYOUT,
    NODE,
    SIZE,
    Data,
    Run,
    model_frames,
    plan,
)

LATITUDE, SPEED = "Vehicle.CurrentLocation.Latitude", "Vehicle.Speed"
CHARGE = "Vehicle.Powertrain.TractionBattery.StateOfCharge.Current"
CHARGING = "Vehicle.Powertrain.TractionBattery.Charging.IsCharging"
RULED = (LATITUDE, CHARGE)
RULES = [f"{name} > {bound}" for name in (*RULED, SPEED) for bound in (20, 45, 70)]
SECONDS = 400.0


def some_data(chance: random.Random) -> Data:
    return Data(
        value=chance.choice([0.0, -3.0, math.nan, 1e30]),
        examples=chance.randrange(1, 10**6),
        load_seconds=chance.choice([0.1, 7.3, 45.0, math.inf]),
        order_seconds=chance.choice([0.01, 2.7, 33.0, math.inf]),
        exit_seconds=chance.choice([0.1, 1.4, 9.0]),
        failure=chance.choice(["", "", "load", "step", "idle"]),
        scratch_mib=chance.choice([0, 0, 0, 3]),
        signals=((SPEED, chance.uniform(6, 200)), *((n, chance.uniform(0, 90)) for n in RULED)),
    )


def default_plan():
    options = PrivacyOptions(epsilon=4, vehicles=300).for_new_job()
    return HOLDER.make_plan(options.terms_for(JOB, size=SIZE, digest=LAYOUT, instance="defaults"))


def give_orders(run: Run, chance: random.Random, signed) -> None:
    """Invite, probe, pause and rule at random times, and at last take the job away."""
    for number, second in enumerate(sorted(chance.sample(range(1, int(SECONDS)), 50)), 1):
        at, kind = second + chance.random(), chance.random()
        if kind < 0.55:
            run.invite(at, signed, places=int(kind > 0.05), steps=chance.choice([1, 40]))
        elif kind < 0.75:
            run.send(at, b"", topics.probe(NODE, "cloud"))
        else:
            rules = {chance.choice(["train_when", "send_when"]): (chance.choice(RULES),)}
            state = "running" if chance.random() < 0.85 else "paused"
            order = JobOrder(number=number, state=state, **rules if kind > 0.93 else {})
            run.send(at, order, topics.order(JOB))
    run.send(chance.uniform(SECONDS / 2, SECONDS), Assignment(node=NODE, number=2))


@pytest.mark.parametrize(
    "seed",
    [
        0,
        1,
        *(
            pytest.param(n, marks=pytest.mark.slow if n < 4 else pytest.mark.soak)
            for n in range(2, 12)
        ),
    ],
)
def test_two_vehicles_with_different_data_have_the_same_transcript(tmp_path, seed):
    chance = random.Random(seed)
    owner = {"job_rule_signals": (), "max_epsilon": 4, "disk_mib": 2}
    owner["processor_seconds_per_day"] = chance.choice([40, 1000])
    turn_seconds, runs = chance.choice([1.0, 4.0, 20.0]), []
    sound = Data(signals=((SPEED, 50.0), (LATITUDE, 50.0), (CHARGE, 50.0)))
    for index, data in enumerate([sound, some_data(chance), some_data(chance)]):
        run = Run(tmp_path / str(index), data, turn_seconds, **owner)
        if seed % 2:
            run._model = model_frames(turn_seconds, steps=STEPS)
        give_orders(run, random.Random(seed), default_plan() if seed % 2 else plan())
        runs.append(run.live(SECONDS + 1))

    assert runs[0].sent(Begin), "the orders lead to reports"
    for other in runs[1:]:
        assert other.transcript == runs[0].transcript, other.trainers.data
        assert other.now == runs[0].now, "when it could connect for its next job"


@pytest.mark.parametrize(("load_seconds", "speed"), [(7.3, 50.0), (1.0, 60.0)])
def test_no_file_is_requested_when_the_trainer_is_ready_or_the_speed_changes(
    tmp_path, load_seconds, speed
):
    wanted = {"job": JOB, "version": 1, "model": "0" * 64, "task": "", "package": "", "needs": ()}
    evaluation = Evaluation(**wanted, metric=Column(name="error", low=0, high=1))
    question, signed = Question(node=NODE, name="q", definition=b"", plan=b""), plan()

    def transcript(name: str, load_seconds: float, speed: float) -> list:
        run = Run(tmp_path / name, Data(load_seconds=load_seconds, signals=((SPEED, 50.0),)))
        order = JobOrder(number=1, state="running", train_when=(f"{SPEED} > 5",))
        run.send(1, order, topics.order(JOB))
        run.put(SignalsHeard({SPEED: 50.0}, is_whole=True), 7)
        run.invite(10, signed)
        run.after(
            19.2, lambda: run.part(Respondent)._evaluations.hold(question, evaluation, run.now)
        )
        run.put(SignalsHeard({SPEED: speed}, is_whole=True), 19.6)
        return run.live(25).transcript

    usual = transcript("usual", 1.0, 50.0)
    assert any(topic == topics.files(NODE, "cloud") for _, topic, _ in usual)
    assert transcript("other", load_seconds, speed) == usual


def test_what_an_earlier_task_has_left_in_scratch_does_not_show(tmp_path):
    runs, signed = [Run(tmp_path / name, Data(), disk_mib=2) for name in "ab"], plan()
    (runs[1].settings.directory / "scratch").mkdir()
    (runs[1].settings.directory / "scratch" / "left").write_bytes(b"x" * (3 << 20))
    for run in runs:
        run.invite(10, signed)
        run.live(60)

    assert runs[0].sent(Begin)
    assert runs[1].transcript == runs[0].transcript


@pytest.mark.parametrize(
    ("data", "settings", "value", "seconds"),
    [
        (Data(), {}, 0.5, 30),
        (Data(load_seconds=25), {}, 0.5, 30),
        (Data(load_seconds=25), {"turn_seconds": 8}, 0.0, 8),
        (Data(order_seconds=40), {}, 0.0, 30),
        (Data(order_seconds=20), {"trainer_patience_seconds": 5}, 0.5, 30),
        (Data(failure="step"), {}, 0.0, 30),
        (Data(order_seconds=40), {"key_holder_fingerprint": None}, 0.5, 40),
    ],
)
def test_a_turn_takes_its_time_and_has_the_delta_if_that_is_ready(
    tmp_path, data, settings, value, seconds
):
    run = Run(tmp_path, data, allow_without_noise=True, **settings)
    signed = plan(None, instance=tmp_path.name)
    run.invite(10, signed)
    run.live(100)

    reports = [Report.decode(unpack(run.report).payload), make_report(signed, "b", 1, [0] * SIZE)]
    assert open_batch(HOLDER, signed, reports).total == pytest.approx([value] * SIZE, abs=1e-4)
    began = {m.doing: at for at, _, m in reversed(run.transcript) if isinstance(m, PrivateState)}
    assert began["flushing"] - began["training"] == pytest.approx(seconds)


@pytest.mark.parametrize(
    ("rule", "owner", "waits_for"),
    [
        (f"{SPEED} < 1", {}, ""),
        (f"{CHARGING} == true or network in wifi, ethernet", {}, ""),
        ("time in 11:00-13:00", {}, ""),
        ("time in 22:00-06:00", {}, "its rules or budgets"),
        (f"{SPEED} < 0.37", {}, f"its owner does not list {SPEED}"),
        (f"{CHARGING} == true or {CHARGE} > 20", {}, f"its owner does not list {CHARGE}"),
        (f"{CHARGE} > 20", {"job_rule_signals": ("*.StateOfCharge.*",)}, ""),
        (f"{CHARGE} > 20", {}, f"its owner does not list {CHARGE} in job_rule_signals"),
        (f"{LATITUDE} > 20", {}, f"its owner does not list {LATITUDE}"),
        (f"{LATITUDE} > 20", {"key_holder_fingerprint": None}, ""),
    ],
)
def test_a_job_rule_uses_only_what_is_ordinary_or_listed(tmp_path, rule, owner, waits_for):
    data = Data(signals=((SPEED, 0.0), (CHARGING, True), (CHARGE, 50.0), (LATITUDE, 50.0)))
    run = Run(tmp_path, data, **owner)
    run.send(1, JobOrder(number=1, state="running", train_when=(rule,)), topics.order(JOB))
    run.invite(10, plan())
    run.live(60)

    assert bool(run.sent(Begin)) == (not waits_for)
    assert run.sent(PrivateState)[-2].waiting_for.startswith(waits_for)


def test_a_vehicle_with_only_a_pin_refuses_a_plan_without_noise(tmp_path):
    run = Run(tmp_path, Data())
    run.invite(10, plan(None))
    run.live(60)

    state = run.sent(PrivateState)[-2]
    assert not run.sent(Begin)
    assert "allows ε = 8 a year" in state.waiting_for
    assert state.waiting_for.endswith("its owner can set allow_without_noise")
    assert (state.epsilon_spent, state.epsilon_left) == (0, 8)


def test_the_heartbeat_shows_what_a_question_has_cost(tmp_path):
    run, asked = Run(tmp_path, Data(), max_epsilon=8), plan()

    def answer() -> Answered:
        run.settings.privacy_budget().report(asked, asked.terms.scope, [0] * SIZE)
        run.part(Respondent)._queries._queue.append(ReplyTaken(node=NODE, plan=asked.digest))
        return Answered(b"")

    run.after(10, answer)
    run.send(20, b"", topics.probe(NODE, "cloud"))
    spent = [state.epsilon_spent for state in run.live(30).sent(PrivateState)]
    assert (spent[0], spent[-1]) == (0, pytest.approx(asked.terms.epsilon(1)))
