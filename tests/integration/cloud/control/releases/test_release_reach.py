"""Which vehicles a release reaches: what their owners accept."""

from __future__ import annotations

import pytest

from tests.support.cloud.rollouts import Cloud
from tests.support.nodes.car import Car
from tests.support.nodes.releases import make_release, whole_number


def car_with(directory, **settings):
    car = Car(directory)
    car.settings = car.settings.model_copy(update=settings)
    car.start()
    return car


def test_a_vehicle_downloads_no_model_that_its_owner_does_not_accept(tmp_path):
    car = car_with(tmp_path, accept_models=("eye*",))
    name, release, _ = make_release(tmp_path / "elsewhere", 1)
    car.order(release)
    state = car.look()[name]
    assert (state.state, state.why) == ("refused", "its owner accepts only models of eye*")
    assert (car.releases.lacks, car.folder.exists()) == ([], False)


@pytest.mark.parametrize("settings", [{"accept_models": ("sl*",)}, {"accept_jobs": ("eye",)}])
def test_a_model_is_installed_unless_accept_models_excludes_it(tmp_path, settings):
    car = car_with(tmp_path, **settings)
    car.order(make_release(car.store, 1)[1])
    car.look()
    assert whole_number(car.folder) == 1


@pytest.mark.parametrize("share", [1.0, 0.1])
@pytest.mark.slow
def test_vehicles_whose_owners_decline_do_not_stall_a_rollout(bench, share):
    cloud = Cloud(bench, 10)
    frame = cloud.release(share=share)
    offered = [car for car in range(10) if frame in cloud.frames(car)]
    willing = max(set(range(10)) - set(offered), default=9)
    for _ in range(13):
        for car in range(10):
            if frame in cloud.frames(car) and car == willing:
                cloud.say(1, car, is_good=True)
            elif frame in cloud.frames(car):
                cloud.say(1, car, state="refused", why="its owner accepts only models of eye")
    shown = cloud.show(1)
    assert (shown["state"], shown["vehicles"]) == ("complete", {"in_use": 1, "refused": 9})


def test_a_release_that_all_owners_decline_says_so_and_is_not_complete(bench):
    cloud = Cloud(bench, 2)
    cloud.release()
    cloud.say(1, 0, 1, state="refused", why="its owner accepts only models of eye")
    shown = cloud.show(1)
    assert (shown["state"], shown["is_stalled"]) == ("rolling_out", True)
    assert shown["waiting_for"] == "the owners of all its vehicles decline it"


def test_a_release_whose_vehicles_all_lack_a_signal_names_it(bench):
    cloud = Cloud(bench, 2)
    cloud.release()
    cloud.say(1, 0, 1, state="waiting", why="the source has not delivered Heat yet")
    assert not cloud.show(1)["is_stalled"], "they may only be parked"
    cloud.say(1, 0, 1, state="waiting", why="it lacks a signal: Heat has no valid value")
    shown = cloud.show(1)
    assert (shown["is_stalled"], "Heat has no valid" in shown["waiting_for"]) == (True, True)


def test_vehicles_that_lack_a_signal_are_replaced_but_at_most_double_the_stage(bench):
    cloud = Cloud(bench, 10)
    frame, sizes = cloud.release(share=0.2), []
    for _ in range(4):
        offered = [car for car in range(10) if frame in cloud.frames(car)]
        cloud.say(1, *offered, state="waiting", why="it lacks a signal: Heat has no valid value")
        sizes.append(len(offered))
    assert sizes[0] < sizes[-1] <= 2 * sizes[0]
