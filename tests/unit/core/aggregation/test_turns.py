"""Who trains when, and how often a resting node speaks."""

import json
from collections import Counter
from dataclasses import replace
from datetime import timedelta

import numpy as np
import pytest
from pydantic import ValidationError

from hetertrain_cloud.control.db.tables import Job, Node
from hetertrain_cloud.control.nodes.parked import parked_nodes
from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_core.aggregation.pacing.progress import ProgressEvidence
from hetertrain_core.aggregation.pacing.turns import STUCK_SECONDS, TrainingRules, Turns
from hetertrain_core.learning.recipe import DAY, HOUR, RECIPE
from hetertrain_core.link.uplink.heartbeat import Heartbeat
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import GATEWAY_ROLE, Mode, Need, Trained
from hetertrain_vehicle.worker.ballot import Ballot
from tests.support.builders import make_state
from tests.support.cloud.control import control_plane
from tests.support.nodes.schedule import Cell


def test_a_fleet_of_one_trains():
    assert Cell().say("a") == Mode.CONTINUOUS


def test_a_lone_car_has_one_turn_until_most_others_were_heard():
    cell = Cell(parked=4)
    assert cell.say("a") == Mode.TURN
    assert cell.say("a", mode=Mode.DONE) == Mode.REST
    cell.leave("a")
    assert cell.say("a") == Mode.REST
    for other, mode in (("parked-0", Mode.REST), ("parked-0", Mode.REST), ("parked-1", Mode.TURN)):
        cell.turns.worked([other], cell.now + 1)
        cell.wait(2)
        assert cell.mode("a") == mode


def test_turns_are_long_until_most_cars_vote_for_short_ones_and_again_after_a_rollback():
    cell = Cell(parked=4)
    cell.turns.steps_max = 120

    def allowed(node, *, wants_short_turns):
        cell.wait(DAY)
        assert cell.say(node, wants_short_turns=wants_short_turns) == Mode.TURN
        cell.leave(node)
        return cell.told[node].steps_max

    votes = {"a": False, "b": True, "c": True}
    assert [allowed(node, wants_short_turns=votes[node]) for node in "abca"] == [120, 120, 8, 8]
    cell.turns.renew(cell.now)
    assert allowed("b", wants_short_turns=True) == 120


@pytest.mark.parametrize(
    ("losses", "is_short"),
    [
        ([(9.0, 1.0), (1.0, 0.1), (0.9, 0.1)], True),
        ([(9.0, 1.0), (1.0, 0.1), (0.9, 0.3), (0.8, 0.1)], False),
        ([(1.0, 0.1), (0.9, 0.05), (0.8, 0.02)], False),
        ([(-1.0, -2.0), (-2.0, -3.0)], False),
        ([(1 / n, 0.9 / n) for n in range(1, 30)], False),
    ],
    ids=["fitted at once", "not in a row", "memorised", "negative", "falling"],
)
def test_a_car_votes_for_short_turns_if_they_suffice(losses, is_short):
    noted = {}
    for short, extra in losses:
        ballot = Ballot(json.loads(json.dumps(noted)), RECIPE)  # Each turn has its own trip.
        ballot.on_report(Trained(steps=8, seconds=8, loss=short), is_extra=False)
        ballot.on_report(Trained(steps=67, seconds=67, loss=extra), is_extra=True)
        ballot.on_update(1200)
        noted = ballot.to_plain()
    assert (ballot.wants_short_turns, ballot.plateau.need) == (is_short, Need.LEARNING)
    ballot.on_terms("another run")
    assert not ballot.wants_short_turns


@pytest.mark.parametrize("parked", [4, 0], ids=["apart", "together"])
def test_only_the_turns_of_a_fleet_that_is_apart_follow_their_loss_and_offset_classes(parked):
    cell = Cell(parked=parked)
    cell.turns.steps_max = 120
    cell.turns.training = TrainingRules(follows_loss=True, offsets_classes=True)
    cell.say("a")

    told = cell.told["a"]
    expected = (120, True, True) if parked else (0, False, False)
    assert (told.steps_max, told.follows_loss, told.offsets_classes) == expected


@pytest.mark.parametrize(("parked", "follows"), [(600, True), (700, False)])
def test_the_loss_does_not_lengthen_the_turns_of_a_very_large_fleet(parked, follows):
    cell = Cell(parked=parked)
    cell.turns.steps_max = 120
    cell.turns.training = TrainingRules(follows_loss=True)
    cell.say("a")

    assert (cell.told["a"].steps_max, cell.told["a"].follows_loss) == (120, follows)


def test_the_loss_lengthens_turns_only_while_the_job_improves_quickly():
    cell = Cell(parked=4)
    cell.turns.steps_max = 120
    cell.turns.training = TrainingRules(follows_loss=True)
    cell.turns.worked("abcd", cell.now)

    def follows_loss_after(*losses):
        for loss in losses:
            window = cell.turns.progress.window
            while cell.turns.progress.window == window:
                cell.turns.on_evidence(
                    [ProgressEvidence(n, 8, 10_000, loss, 0) for n in "abcd"], cell.now
                )
        cell.wait(DAY)
        cell.say("a")
        cell.leave("a")
        assert (cell.told["a"].mode, cell.told["a"].steps_max) == (Mode.TURN, 120)
        return cell.told["a"].follows_loss

    assert follows_loss_after(1.0, 0.8)
    assert not follows_loss_after(0.77)
    assert follows_loss_after(0.5)
    assert not follows_loss_after(0.48)
    cell.turns.on_result(0.02, cell.now)  # Each season brings such gains.
    assert not follows_loss_after()
    assert follows_loss_after(0.3)


def test_no_turn_is_long_on_a_plateau_or_beside_a_node_that_takes_none():
    cell = Cell(parked=4)
    cell.turns.steps_max = 120
    cell.say("a", need=Need.SETTLED)
    assert cell.told["a"].steps_max == cell.told["a"].steps == 8
    cell.say("loop", need=None)
    assert cell.say("b") == Mode.TURN
    assert cell.told["b"].steps_max == 0


def test_cars_that_stay_away_slow_the_last_one_for_a_week_only():
    cell = Cell(parked=4)
    cell.say("a")
    for _ in range(round(7 * DAY / RECIPE.schedule.turn_interval_seconds)):
        assert cell.mode("a") == Mode.TURN
        cell.say("a", mode=Mode.DONE)
        cell.wait(RECIPE.schedule.turn_interval_seconds)
    assert cell.mode("a") == Mode.CONTINUOUS


def test_a_fleet_stays_together_through_a_tunnel():
    cell = Cell()
    cell.say("a"), cell.say("b")
    cell.turns.worked("ab", 0.0)
    cell.leave("b")
    cell.wait(30)
    assert cell.mode("a") == Mode.CONTINUOUS
    cell.wait(31)
    assert cell.mode("a") == Mode.REST


@pytest.mark.parametrize(("days", "mode"), [(3, Mode.CONTINUOUS), (8, Mode.REST)])
def test_a_fleet_that_has_been_apart_for_a_week_is_not_together_by_chance(days, mode):
    cell = Cell()
    for _ in range(days):
        cell.wait(DAY)
        cell.turns.worked("abc", cell.now - 1)
    cell.wait(RECIPE.schedule.turn_interval_seconds)
    for node in "ab":
        cell.say(node)
        cell.turns.worked(node, cell.now)
        cell.say(node, mode=Mode.DONE)
        cell.wait(1)
    cell.wait(40 * 60)
    assert cell.mode("a") == mode
    cell.wait(21 * 60)
    assert cell.training() == ["a", "b"]


def test_a_plateau_slows_a_job_down_and_new_data_ends_it():
    cell, taken = Cell(), []
    cell.say("a", need=Need.SETTLED)
    while cell.now < 30 * DAY:
        if cell.mode("a") == Mode.TURN:
            taken.append(cell.now)
            cell.say("a", mode=Mode.DONE)
        cell.wait(cell.turns.wake_at - cell.now)
    assert len(taken) < 60
    assert taken[-1] - taken[-2] == pytest.approx(3 * DAY)
    assert "stopped improving" in cell.turns.waiting_for(cell.now).text
    assert cell.say("a", need=Need.LEARNING) == Mode.CONTINUOUS


@pytest.mark.slow
def test_a_large_fleet_trains_a_full_cohort_at_a_time_and_fairly():
    cell, updates = Cell(), Counter()
    for index in range(5 * RECIPE.schedule.cohort_nodes):
        cell.say(f"car-{index}")
    for _ in range(320):
        assert len(cell.training()) == RECIPE.schedule.cohort_nodes
        updates.update(cell.training())
        cell.turns.worked(cell.training(), cell.now)
        cell.wait(1)
    assert set(updates.values()) == {64}


def test_nodes_that_deliver_nothing_block_no_others():
    cell = Cell()
    assert [cell.say(f"car-{i}") for i in range(RECIPE.schedule.cohort_nodes + 1)][-1] == Mode.REST
    cell.wait(STUCK_SECONDS + 1)
    assert cell.mode(f"car-{RECIPE.schedule.cohort_nodes}") == Mode.CONTINUOUS


def test_a_crowd_that_takes_no_turns_is_told_its_heartbeat_before_any_model():
    cell = Cell(steps=0)
    for index in range(1000):
        cell.say(f"car-{index}")
    cell.wait(5)
    assert sum(1 / told.heartbeat_seconds for told in cell.told.values()) == 125


def test_a_lost_invitation_is_repeated_and_an_earlier_aggregators_is_replaced():
    turns = Turns(RECIPE.schedule.turn_steps)
    state = make_state("a", invitation=7, mode=Mode.REST, need=Need.LEARNING)
    for now in (0.0, 2.0):
        turns.on_heartbeat(state, now)
        assert [(told.number, told.mode) for _, told in turns.due(now)] == [(8, Mode.CONTINUOUS)]


def test_an_older_agent_trains_and_is_sent_no_invitation():
    cell = Cell(parked=4)
    assert cell.turns.on_heartbeat(make_state("old"), 0.0)
    assert not list(cell.turns.due(1.0))
    assert not cell.turns.is_apart


@pytest.mark.parametrize(
    ("options", "steps"),
    [
        ({}, RECIPE.schedule.turn_steps),
        ({"pace_steps": 100}, 100),
        ({"pace_seconds": 5}, 0),
        ({"max_versions": 500}, RECIPE.schedule.turn_steps),
        ({"max_versions": 500, "pacing": "fixed"}, 0),
        ({"pacing": "fixed"}, 0),
        ({"policy": "fedbuff"}, 0),
    ],
)
def test_options_keep_their_meaning(options, steps):
    assert JobOptions(**options).turn_steps() == steps


def test_a_synchronous_policy_refuses_turns():
    with pytest.raises(ValidationError, match="fedavg"):
        JobOptions(policy="fedavg", pacing="adaptive")


def test_a_car_that_always_has_new_data_rests_on_a_long_plateau():
    cell, taken = Cell(), []
    cell.say("a", need=Need.NEW_DATA)
    while cell.now < 60 * DAY:
        if cell.mode("a") == Mode.TURN:
            taken.append(cell.now)
            cell.say("a", mode=Mode.DONE)
        cell.wait(cell.turns.wake_at - cell.now)
    assert np.diff([at for at in taken if at < 30 * DAY]).max() == pytest.approx(
        RECIPE.schedule.turn_interval_seconds
    )
    assert taken[-1] - taken[-2] == pytest.approx(3 * DAY)


def test_a_decay_wakes_a_fleet_that_is_mostly_parked_and_passes_through_gateways():
    cell, behind = Cell(), Cell()
    cell.turns.expect("abcdef", 0.0)
    for node in "abcd":
        cell.say(node, need=Need.SETTLED)
        cell.say(node, mode=Mode.DONE)
        cell.leave(node)
    cell.wait(100)
    cell.say("gateway", role=GATEWAY_ROLE, votes=(1, 0), need=None)
    behind.say("e", need=Need.SETTLED)
    behind.say("e", mode=Mode.DONE)
    assert cell.turns.plateau_seconds(cell.now) > 0
    cell.turns.on_degradation(7, cell.now)
    cell.wait(1)
    assert cell.say("a", need=Need.SETTLED) == Mode.TURN
    assert cell.turns.plateau_seconds(cell.now + 1) == 0
    behind.turns.follow(cell.told["gateway"], behind.now)
    behind.wait(1)
    assert cell.told["a"].decayed_at == behind.told["e"].decayed_at == 7


def test_an_idle_hour_takes_few_heartbeats_and_news_goes_out_at_once():
    heartbeat, num_bytes = Heartbeat(2.0), 0
    for now in range(int(HOUR)):
        state = make_state("a", follows=False, waiting_for=f"Speed == 0 (it is {now / 7:g})")
        heartbeat.notice(state)
        if now >= heartbeat.due_at:
            heartbeat.send(state, 0.0, now)
            num_bytes += len(pack(state))
    assert num_bytes < 20_000
    heartbeat.notice(replace(state, doing="resting"))
    assert heartbeat.due_at <= HOUR


def test_a_rollback_wakes_settled_nodes():
    cell = Cell()
    cell.say("a", need=Need.SETTLED)
    cell.wait(14 * DAY)
    assert cell.turns.waiting_for(cell.now) is None, "a stuck turn is no rest"
    assert cell.say("a", mode=Mode.DONE) == Mode.REST
    cell.turns.renew(cell.now)
    cell.wait(1)
    assert cell.mode("a") == Mode.TURN


@pytest.mark.parametrize("steps", [0, RECIPE.schedule.turn_steps])
def test_a_gateway_is_always_told_the_pacing_and_speaks_for_its_resting_cars(steps):
    cell = Cell(parked=4, steps=steps)
    cell.say("edge", role="edge", need=None, active=0, votes=(1, 1))
    assert cell.told["edge"].steps == steps
    assert bool(cell.turns.waiting_for(0.0)) == bool(steps)


def test_a_turn_of_an_earlier_aggregator_under_the_same_number_is_answered():
    cell = Cell(parked=4)
    cell.turns.worked("a", 0.0)
    assert cell.say("a", invitation=5) == Mode.REST
    assert cell.say("a", mode=Mode.DONE) == Mode.REST


def test_a_new_job_counts_the_parked_vehicles_with_its_labels(tmp_path):
    hours = {"parked": 10, "online": 0, "gone": 200, "other": 10}
    with control_plane(tmp_path) as bench:
        client = bench.client()
        for name in hours:
            bench.enrol(client, name, labels={"kind": "van" if name == "other" else "car"})
        with bench.plane.change("test") as change:
            for name, ago in hours.items():
                change.transaction.get(Node, name).seen_at = change.now - timedelta(hours=ago)
            job = Job(specification={"eligible_labels": {"kind": "car"}})
            parked = parked_nodes(change.transaction, job, change.now)
    assert parked == ("parked",)
    cell = Cell()
    cell.turns.expect(parked, 0.0)
    assert cell.say("online") == Mode.TURN


@pytest.mark.parametrize("mode", [Mode.REST, Mode.TURN, Mode.DONE])
@pytest.mark.parametrize("forged", [1 << 40, (1 << 61) - 2, (1 << 61) - 1])
def test_a_forged_number_gets_valid_answers_and_ends_with_the_nodes_restart(forged, mode):
    cell = Cell(parked=5)
    cell.say("a"), cell.say("a", invitation=forged, mode=mode), cell.say("a", need=Need.NOTHING)
    assert forged <= cell.told["a"].number < 1 << 61

    cell.say("a", invitation=0, mode=""), cell.say("b")
    assert (cell.told["a"].number, cell.told["b"].number) == (1, 1)
