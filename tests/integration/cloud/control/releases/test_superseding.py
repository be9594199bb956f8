"""A new release supersedes one under way, with the last complete release as its predecessor."""

import json

import pytest

from hetertrain._inference.released import find_release
from hetertrain_cloud.control.releases.rollout.rollout import KEPT
from hetertrain_cloud.control.releases.rollout.rollout_state import place_of
from hetertrain_cloud.control.upkeep.release_files import export_next
from hetertrain_core.protocol.frames import unpack
from hetertrain_core.releases.release import SHADOW
from tests.support.cloud.control import code, enrol, say
from tests.support.cloud.releases import PATH, client, create, sign, signature, weights_only
from tests.support.cloud.rollouts import Cloud
from tests.support.nodes.car import Car
from tests.support.nodes.releases import whole_number

__all__ = ["client", "weights_only"]
RULE = "error <= 1.2 * current for 5s"


class Fleet(Cloud):
    """Real agents, listed in the order in which release 3 reaches them."""

    def __init__(self, bench, num_vehicles, first="", interface=None):
        """Complete release 1 unless it has a ``first`` rule, and leave release 2 rolling out."""
        super().__init__(bench, num_vehicles)
        self.store.mkdir()
        self.cars = {}
        for index in sorted(range(num_vehicles), key=lambda i: place_of("slope-3", f"car-{i}")):
            (folder := bench.directory / f"car-{index}").mkdir()
            (folder / "store").symlink_to(self.store)
            self.cars[index] = Car(folder)
        self.release(first, interface, share=1)
        self.play(2, seconds=0 if first else 6)
        self.release(RULE, share=1)
        assert self.play(3) == [2] * num_vehicles

    def play(self, rounds, error=0.1, seconds=0):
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


def test_cars_compare_the_new_release_with_the_complete_one_and_fall_back_to_that(bench):
    fleet = Fleet(bench, 3)

    fleet.release(RULE, share=0.3)

    assert fleet.play(3) == [3, 2, 2]
    first = next(iter(fleet.cars.values()))
    assert (first.folder / SHADOW).resolve().name == fleet.digests[1]
    old, new = fleet.show(2), fleet.show(3)
    assert (old["state"], old["vehicles"]) == ("superseded", {"in_use": 2, "replaced": 1})
    assert old["field"]["state"] != "ended"
    assert new["fallback"].endswith("slope-1")
    assert "release_stalled" not in fleet.alerts()

    fleet.roll_back(3)
    fleet.restart()
    assert fleet.play(3) == [1, 2, 2]  # The others were never part of its stage.
    fleet.roll_back(2)
    assert fleet.play(2) == [1, 1, 1]


@pytest.mark.slow
def test_a_car_that_has_fallen_back_to_the_superseded_release_moves_on_to_the_complete_one(bench):
    fleet = Fleet(bench, 1)
    fleet.release("", share=1)
    assert fleet.play(1) == [3]

    fleet.roll_back(3)

    assert fleet.play(3) == [1]
    assert fleet.show(2)["field"]["state"] == "ended"


@pytest.mark.slow
def test_a_fleet_that_completes_nothing_keeps_its_last_complete_release(bench):
    fleet = Fleet(bench, 1)
    for number in range(3, KEPT + 5):
        fleet.release(RULE, share=1)
        assert fleet.play(3) == [number]

    fleet.roll_back(number)

    assert fleet.play(1) == [1]


@pytest.mark.slow
def test_without_a_complete_release_cars_fall_back_to_the_superseded_one_as_announced(bench):
    fleet = Fleet(bench, 1, first=RULE)
    assert "slope-1" in fleet.show(2)["fallback"]

    fleet.roll_back(2)

    assert fleet.play(2) == [1]


@pytest.mark.slow
@pytest.mark.parametrize("first", [None, {"classes": ["loud"]}])
def test_a_car_whose_application_cannot_run_the_complete_release_gets_the_new_one(bench, first):
    fleet = Fleet(bench, 1, interface=first)
    (car,) = fleet.cars.values()
    fleet.release(RULE, {"classes": ["calm"]}, share=1)
    (car.folder / "interfaces.json").write_text(json.dumps([{"classes": ["calm"]}]))

    assert fleet.play(4) == [3]


def test_a_superseded_release_is_still_rolled_back_if_its_cars_fail_it(bench):
    cloud = Cloud(bench, 4)
    cloud.release(share=1)
    cloud.release(share=0.1)

    cloud.say(1, 0, 1, 2, state="taken_back", is_good=False)

    assert cloud.show(1)["state"] == "taken_back"


def test_a_rollout_goes_on_for_the_vehicles_that_a_later_release_is_not_for(bench):
    cloud = Cloud(bench, 3)
    enrol(bench, cloud.client, ["car-3"], labels={"region": "south"})
    cloud.release(share=1)
    cloud.release(share=1, labels={"region": "north"})
    assert cloud.show(1)["state"] == "rolling_out"

    cloud.say(1, 3, is_good=True, reports=20, metrics={"error": 0.1})

    assert cloud.show(1)["state"] == "complete"


def test_a_shadow_supersedes_only_shadows_until_it_is_promoted(bench):
    cloud = Cloud(bench, 2)

    def states():
        return [cloud.show(number)["state"] for number in (1, 2, 3)]

    cloud.release(share=1)
    cloud.release(shadow=True)
    cloud.release(shadow=True)
    assert states() == ["rolling_out", "superseded", "shadow"]
    cloud.promote(3)
    assert states() == ["superseded", "superseded", "rolling_out"]


@pytest.mark.slow
@pytest.mark.usefixtures("weights_only")
def test_a_release_supersedes_nothing_until_it_is_signed_and_an_unsigned_one_blocks_nothing(
    bench, client
):
    def states():
        return [each["state"] for each in sorted(client.get(PATH).json()["items"], key=number)]

    def number(release):
        return release["number"]

    for _ in range(3):
        made = create(client, watch="error <= 0.2 for 1h")
        export_next(bench.plane)
        if made["number"] == 1:
            sign(client, "fleet-1")
    assert states() == ["rolling_out", "unsigned", "unsigned"]
    assert any("release sign fleet-2" in each for each in made["warnings"])

    sign(client, "fleet-3")

    assert states() == ["superseded", "superseded", "rolling_out"]
    late = client.put(f"{PATH}/fleet-2/signature", json=signature(client, "fleet-2"))
    assert code(late) == "release_not_unsigned"
    assert client.get("/api/v1/jobs/fleet").json()["released"] == [7]
