"""A rollout to vehicles whose applications are updated late, with the agent's own release code."""

import json

import pytest

from hetertrain._inference.released import find_release
from hetertrain_cloud.control.db.tables import Release
from hetertrain_cloud.control.releases.rollout.rollout import KEPT
from hetertrain_cloud.control.releases.rollout.rollout_state import place_of
from hetertrain_core.protocol.frames import unpack
from tests.support.cloud.control import code, say
from tests.support.cloud.releases import PATH, run
from tests.support.cloud.rollouts import Cloud, retry_body
from tests.support.nodes.car import Car
from tests.support.nodes.releases import whole_number

__all__ = ["run"]
OLD, NEW = {"classes": ["calm"]}, {"classes": ["calm", "hasty"]}


class Fleet(Cloud):
    """Its cars run release 1, and are listed in the order in which release 2 reaches them."""

    def __init__(self, bench, num_vehicles):
        super().__init__(bench, num_vehicles)
        self.store.mkdir()
        self.cars = {}
        for index in sorted(range(num_vehicles), key=lambda i: place_of("slope-2", f"car-{i}")):
            (folder := bench.directory / f"car-{index}").mkdir()
            (folder / "store").symlink_to(self.store)
            self.cars[index] = Car(folder)
        self.release("", OLD, share=1)
        self.play(2)
        self.update(slice(None), OLD, NEW)

    def update(self, places, *interfaces):
        for car in list(self.cars.values())[places]:
            (car.folder / "interfaces.json").write_text(json.dumps(interfaces))

    def play(self, rounds=1, error=0.1, seconds=0):
        for _ in range(rounds):
            self.rollouts.advance()
            for index, car in self.cars.items():
                car.order(*map(unpack, self.rollouts.frames(f"car-{index}", {"region": "north"})))
                states = car.look()
                if seconds and find_release(car.folder):
                    states = car.drive(seconds, error)
                say(self.bench, f"car-{index}", releases=tuple(states.values()))
        self.rollouts.advance()
        return [whole_number(car.folder) for car in self.cars.values()]


@pytest.mark.slow
def test_a_stage_finds_the_updated_cars_and_a_complete_release_counts_the_others(bench, run):
    fleet = Fleet(bench, 6)
    fleet.update(slice(5), OLD)
    fleet.release(interface=NEW, share=0.1)
    assert fleet.play(6) == [1, 1, 1, 1, 1, 2]
    fleet.play(3, seconds=6)
    assert "1/3 required passes; 5 waiting" in fleet.alerts()["release_stalled"]
    fleet.update(slice(2), OLD, NEW)
    fleet.play(3, seconds=6)
    shown = fleet.show(2)
    assert (shown["state"], shown["unfit"], shown["worse"]) == ("complete", 3, 0)
    assert "3 vehicles (car-" in fleet.alerts()["release_unfit"]
    printed = run("release show slope-2").out
    assert "complete, 3 unfit" in printed
    assert "3 vehicles' applications cannot run it" in printed
    assert "it adds the class hasty" in printed
    assert "complete, 3 unfit" in run("release list").out
    assert run("release vehicles slope-2").out.count("waiting, unfit") == 3
    fleet.update(slice(5), OLD, NEW)
    assert fleet.play() == [2] * 6
    assert (fleet.show(2)["unfit"], fleet.alerts()) == (0, {})


@pytest.mark.slow
def test_applications_that_are_all_updated_at_once_still_get_it_in_stages(bench):
    fleet = Fleet(bench, 8)
    fleet.update(slice(8), OLD)
    fleet.release(interface=NEW, share=0.25)
    assert fleet.play(6) == [1] * 8
    assert "adds the class hasty" in fleet.alerts()["release_stalled"]
    fleet.restart()
    fleet.update(slice(1, 8), OLD, NEW)
    assert fleet.play(4) == [1, 2, 2, 1, 1, 1, 1, 1]
    assert fleet.play(4, seconds=6) == [1] + [2] * 7
    assert fleet.show(2)["state"] == "complete"


@pytest.mark.slow
def test_the_cloud_keeps_and_offers_a_model_for_an_old_application(bench):
    fleet = Fleet(bench, 2)
    for _ in range(KEPT + 1):
        fleet.release("", NEW, share=1)
        fleet.play()
    assert not (next(iter(fleet.cars.values())).folder / fleet.digests[1]).exists()
    fleet.update(slice(1), OLD)
    assert fleet.play(2) == [1, KEPT + 2]
    assert bench.plane.database.find(Release, "slope-2").tally is not None


@pytest.mark.slow
@pytest.mark.parametrize("error", [0.1, float("nan")])
def test_a_retry_gives_the_cars_that_rolled_back_one_more_trial(bench, run, error):
    fleet = Fleet(bench, 5)
    fleet.release(interface=NEW, share=1)
    fleet.play()

    def retry(number):
        return fleet.client.post(f"{PATH}/slope-2/retry", json=retry_body(fleet.show(2), number))

    assert code(retry(1)) == "nothing_to_retry"
    late = next(iter(fleet.cars.values()))
    late.drive(3, float("nan"))
    assert fleet.play(2, seconds=6) == [1, 2, 2, 2, 2]
    assert "hetertrain release retry slope-2" in run("release show slope-2").out
    assert retry(7).json()["origin"]["retry"]["number"] == 7, "a restore has lost the first six"
    assert code(retry(7)) == "changed_meanwhile"
    fleet.restart()
    assert (fleet.play(), fleet.show(2)["worse"]) == ([2] * 5, 0)
    late.drive(3, error)
    is_good = error == 0.1
    assert fleet.play(3, seconds=6) == [1 + is_good, 2, 2, 2, 2]
    assert fleet.show(2)["good"] == 4 + is_good
    fleet.roll_back(2)
    assert code(retry(8)) == "release_not_offered"


@pytest.mark.slow
def test_a_retry_does_not_hide_a_later_failure_of_another_car(bench):
    fleet = Fleet(bench, 10)
    fleet.release(interface=NEW, share=1)
    fleet.play()
    first, second, *_ = fleet.cars.values()
    first.drive(3, float("nan"))
    fleet.play()
    assert fleet.client.post(f"{PATH}/slope-2/retry", json=retry_body(fleet.show(2), 1)).is_success
    fleet.play()
    bench.clock.move(seconds=60)
    second.drive(3, float("nan"))
    assert (fleet.play(3)[:2], fleet.show(2)["worse"]) == ([2, 1], 1)


def test_a_class_name_stays_text_in_a_terminal(bench, run):
    fleet = Fleet(bench, 1)
    fleet.update(slice(1), OLD)
    fleet.release(interface={"classes": ["calm", "\x1b[2J[red]\nmüde"]}, share=1)
    fleet.play(2)
    for command in ("release show slope-2", "release vehicles slope-2", "alerts"):
        printed = run(command).out
        assert "[red]" in printed
        assert "\x1b" not in printed
        assert "\nmüde" not in printed
