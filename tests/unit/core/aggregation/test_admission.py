"""A large fleet's turns are spread over time, over cars and over cells."""

from collections import Counter

import pytest

from hetertrain_core.learning.recipe import DAY, HOUR
from hetertrain_core.protocol.messages import GATEWAY_ROLE, Invitation, Mode, Need
from tests.support.nodes.schedule import Cell

EPOCH = 1_800_000_000


def finish(cell):
    """End the running turns, and return whose they were."""
    nodes = [node for node in cell.states if cell.mode(node) == Mode.TURN]
    for node in nodes:
        cell.say(node, mode=Mode.DONE)
    return nodes


def crowd(cell, count, **said):
    return Counter(cell.say(f"car-{index}", **said) for index in range(count))


@pytest.mark.parametrize("fleet", [30, 1000, 10_000])
def test_a_car_is_due_after_four_hours(fleet):
    cell = Cell(parked=fleet)
    cell.say("a"), finish(cell), cell.wait(4 * HOUR - 1)
    assert cell.mode("a") == Mode.REST
    cell.wait(2)
    assert cell.mode("a") == Mode.TURN


def test_a_crowd_on_the_road_takes_turns_at_a_steady_rate():
    cell = Cell(parked=2000)
    assert crowd(cell, 150) == {Mode.TURN: 64, Mode.REST: 86}
    finish(cell)
    assert [len(cell.wait(30.1) or finish(cell)) for _ in range(4)] == [16] * 4


def test_a_gateway_admits_its_share_of_the_turns():
    cloud, cell = Cell(parked=20_000), Cell()
    for index in range(8):
        cloud.say(f"edge-{index}", role=GATEWAY_ROLE, need=None, votes=(40, 40))
    cloud.wait(1)
    cell.turns.follow(cloud.told["edge-0"], 0.0)
    crowd(cell, 40), cell.wait(300)
    assert 7 <= len(finish(cell)) <= 10
    assert 7 <= sum(len(cell.wait(10) or finish(cell)) for _ in range(12)) <= 10


def test_a_plateau_is_a_trickle_from_its_first_day_and_no_car_takes_it_all():
    cell, days, cars = Cell(parked=300), Counter(), Counter()
    cell.say("always", need=Need.NEW_DATA)
    for slot in range(4 * 72):
        driving = [f"parked-{(3 * slot + each) % 300}" for each in range(3 * (slot % 72 < 48))]
        for node in driving:
            cell.say(node, need=Need.NEW_DATA)
        for _ in range(2):
            cell.wait(600)
            taken = finish(cell)
            days[slot // 72] += len(taken)
            cars.update(taken)
        for node in driving:
            cell.leave(node)
    assert all(20 <= count <= 60 for count in days.values())
    assert max(cars.values()) == 2


def test_a_rollback_reaches_every_car_of_a_large_fleet_on_a_plateau():
    cell = Cell(parked=300)
    crowd(cell, 20, need=Need.SETTLED)
    assert len(finish(cell)) == 3  # The first two voters are no quorum.
    cell.turns.renew(cell.now), cell.wait(1)
    assert len(finish(cell)) == 20


@pytest.mark.parametrize(("hours", "mode"), [(-1, Mode.REST), (-5, Mode.TURN), (99, Mode.TURN)])
def test_a_turn_in_another_cell_counts_unless_its_time_is_impossible(hours, mode):
    cell = Cell()
    cell.turns.follow(Invitation(number=1, mode=Mode.FIXED, steps=8, fleet=300, sent_at=EPOCH), 0)
    assert cell.say("a", worked_at=EPOCH + hours * 3600) == mode


@pytest.mark.parametrize(("learning", "size"), [(0, 1000), (40, 40)])
def test_cars_behind_gateways_stay_in_the_fleet_while_a_plateau_gives_them_no_turn(learning, size):
    cell = Cell(parked=1000)
    for day in range(10):
        cell.wait(DAY)
        cell.say("edge", role=GATEWAY_ROLE, need=None, votes=(39 + day % 2, learning))
    assert cell.turns.fleet_size == size
