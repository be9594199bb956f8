"""How many vehicles each job gets, and how an aggregator counts its share."""

import random
from collections import Counter
from datetime import UTC, datetime, timedelta

import pytest

from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.jobs.split import JobContest
from hetertrain_cloud.evaluation.rounds import Rounds
from hetertrain_core.aggregation.pacing.turns import Turns
from hetertrain_core.protocol.exclusions import Exclusions
from tests.support.builders import make_state

AB, BC, ABC = ("a", "b"), ("b", "c"), ("a", "b", "c")


def contest(**privacy):
    began = datetime(2026, 1, 1, tzinfo=UTC)
    return JobContest(
        [
            Job(
                name=name,
                wanted="running",
                created_at=began + timedelta(days=place),
                specification={"eligible_labels": {}, "privacy": privacy.get(name)},
            )
            for place, name in enumerate(ABC)
        ]
    )


def after(groups, **privacy):
    """Make the moves; return the groups, the jobs' sizes, and how many vehicles have moved."""
    groups, moves = Counter(groups), contest(**privacy).moves(groups)
    for (options, source, target), num in moves.items():
        groups.update({(options, source): -num, (options, target): num})
    assert min(groups.values()) >= 0
    sizes = [sum(num for (_, job), num in groups.items() if job == name) for name in ABC]
    return groups, sizes, moves.total()


@pytest.mark.parametrize("num", [4, 5, 1000, 100_000])
def test_a_second_job_gets_half_of_the_fleet(num):
    assert after({(AB, "a"): num})[1:] == ([num - num // 2, num // 2, 0], num // 2)


def test_a_job_that_few_vehicles_can_take_gets_those_through_a_chain_of_moves():
    assert after({(AB, "a"): 4, (BC, "b"): 2})[1] == [2, 2, 2]


def test_a_small_imbalance_costs_no_vehicle_a_model():
    assert after({(AB, "a"): 1000, (AB, "b"): 960})[2] == 0
    assert after({(AB, "a"): 1000, (AB, "b"): 900})[1:] == ([950, 950, 0], 50)


@pytest.mark.parametrize(("planned", "sizes"), [(20, [50, 50]), (80, [20, 80]), (120, [0, 100])])
def test_a_private_job_gets_the_vehicles_of_its_plan(planned, sizes):
    assert after({(AB, "a"): 100}, b={"vehicles": planned})[1][:2] == sizes
    assert after({(AB, "b"): 100}, b={"vehicles": planned})[1][:2] == sizes


def test_a_split_is_final_once_its_moves_are_made():
    draw = random.Random(0)
    for _ in range(300):
        kinds = [(own, job) for own in (AB, BC, ABC, ("c",)) for job in ("", *own)]
        groups = {kind: draw.randrange(1, 40) for kind in draw.sample(kinds, 4)}
        privacy = {name: {"vehicles": draw.randrange(60)} for name in ABC if draw.random() < 0.3}
        settled, sizes, _ = after(groups, **privacy)
        assert sum(sizes) == sum(groups.values())
        assert after(settled, **privacy)[2] == 0


def test_pacing_counts_a_vehicle_of_another_job_only_while_it_is_still_here():
    turns = Turns()
    turns.expect(["parked", "own"], 0.0)
    turns.on_heartbeat(make_state("late", active=1), 0.0)
    turns.leave_out(Exclusions(elsewhere=frozenset({"parked", "late"})), 1.0)
    assert (turns.fleet_size, turns.left_out) == (2, set())
    turns.gone("late", 2.0)
    turns.worked(["late"], 3.0)
    assert turns.fleet_size == 1


def test_a_quorum_is_the_majority_of_a_jobs_share():
    rounds = Rounds(roster=dict.fromkeys("wxyz", 0.0))
    assert rounds.needed(1.0) == 3
    rounds.elsewhere = frozenset("yz")
    assert (rounds.needed(1.0), rounds.absent((), 1.0)) == (2, ["w", "x"])
