"""A reflashed or cloned node's work counts once, although it uses its numbers again."""

import random
from dataclasses import replace
from itertools import count, product

import pytest

from tests.support.builders import make_update
from tests.support.cloud.routes import Cloud

ROUTES = ["direct", "east", "west"]


@pytest.fixture(params=["sums", "bundle"])
def cloud(request):
    return Cloud(request.param)


def fresh(cloud, seq):
    return make_update("car", seq, base_version=cloud.machine.checkpoint.version)


def drive(cloud, via, numbers):
    """Have each update merged in a version of its own; return them."""
    updates = []
    for seq in numbers:
        updates.append(fresh(cloud, seq))
        assert cloud.merges(via, updates[-1])
        cloud.restart()
    return updates


@pytest.mark.parametrize(("before", "after"), list(product(ROUTES[:2], ROUTES)))
def test_a_reflashed_vehicles_work_counts_once_and_is_reported(cloud, before, after):
    updates = drive(cloud, before, range(5))
    assert cloud.copied == []
    updates += drive(cloud, after, range(2, 7))
    assert not any(cloud.merges(via, update) for via, update in product(ROUTES, updates))
    assert cloud.copied == ["car"]


@pytest.mark.parametrize("via", ROUTES[:2])
def test_the_images_unsent_work_counts_once_and_that_of_later_trips_counts(cloud, via):
    def trips():
        """Make one update a trip, which contains what the trip before has saved."""
        saved_on = 0
        for seq in range(4):
            update = replace(fresh(cloud, seq), saved_on=saved_on)
            saved_on = update.base_version
            yield (is_merged := cloud.merges(via, update))
            if is_merged:
                cloud.restart()

    assert list(trips()) == [1, 1, 1, 1]
    reflashed = trips()
    assert (next(reflashed), cloud.copied) == (0, ["car"])
    assert list(reflashed) == [1, 1, 1]


def test_a_reflashed_gateway_loses_none_of_its_cells_work(cloud):
    updates = drive(cloud, "east", range(3))
    cloud.numbers = count(1)
    assert not cloud.merges("east", updates[0])
    drive(cloud, "east", range(3, 6))
    assert cloud.copied == ["east"]


def test_a_checkpoint_of_an_earlier_release_lets_no_repeat_in(cloud):
    late = fresh(cloud, 0)
    updates = drive(cloud, "direct", range(1, 4))
    snapshot = cloud.machine.snapshot()
    del snapshot["newest_work"]
    cloud.machine.restore(snapshot)
    assert cloud.merges("east", late)
    assert not any(cloud.merges("direct", update) for update in updates)
    cloud.restart()
    assert cloud.merges("direct", fresh(cloud, 1))


@pytest.mark.variations
@pytest.mark.parametrize("seed", range(3))
def test_clones_that_take_turns_count_once_among_late_repeats(cloud, seed):
    chance, clones, updates = random.Random(seed), [count(), count()], []
    for _ in range(15):
        updates += drive(cloud, chance.choice(ROUTES), [next(chance.choice(clones))])
        assert not any(cloud.merges(chance.choice(ROUTES), update) for update in updates[-6:])
