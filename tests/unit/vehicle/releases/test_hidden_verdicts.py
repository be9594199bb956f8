"""What a vehicle downloads does not tell the verdicts that it withholds."""

from __future__ import annotations

from random import Random

import pytest

from hetertrain._inference.released import find_release
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import Assignment
from hetertrain_vehicle.releases.releases import Releases
from hetertrain_vehicle.settings import VehicleSettings
from tests.support.nodes.publishers import FINGERPRINT
from tests.support.nodes.releases import make_release


class Car:
    """It restarts before each offer, and notes the files that it asks for."""

    def __init__(self, directory, store, formats=()) -> None:
        owner = {"fleet_key": FINGERPRINT, "key_holder_fingerprint": "0" * 64}
        owner["model_formats"] = formats
        self.settings = VehicleSettings(node="car", state_directory=directory, **owner)
        self.slot, self.folder = directory / "car" / "releases" / "slope", store
        self.now, self.failure, self.fetched = 0.0, "", []

    def find(self, file):
        return file in self.fetched[-1]

    verify = find

    def expect(self, _bytes_max):
        pass

    def share(self, _file):
        return 0.0

    def run(self, do, then) -> None:
        do()
        then(self.now)

    def offer(self, release, error: float) -> None:
        releases = Releases(self.settings, self, self.run, silent_logger())
        releases.take(Assignment(node="car", number=1, releases=(pack(release),)))
        self.fetched.append(set())
        for _ in range(12):
            self.now += 1
            releases.look("", self.now)
            self.fetched[-1].update(releases.lacks)
            if (model := find_release(self.slot)) is not None:
                model.report(error=error)
        releases.close()


@pytest.mark.parametrize(("seed", "formats"), [(0, ()), (1, ()), (2, ("safetensors",))])
def test_downloads_follow_from_the_offers_alone(tmp_path, seed, formats):
    chance, store = Random(seed), tmp_path / "store"
    offers = [make_release(store, number, "error <= 0.2 for 3s")[1] for number in range(1, 5)]
    offers += [chance.choice(offers) for _ in range(4)]
    content, picky = (Car(tmp_path / name, store, formats) for name in ("content", "picky"))
    for number, release in enumerate(offers):
        content.offer(release, 0.1)
        picky.offer(release, 9.0 if number % 3 == 1 or number == 3 else 0.1)
        if number == 3:
            assert [find_release(car.slot).manifest["number"] for car in (content, picky)] == [4, 3]
    assert picky.fetched == content.fetched
    assert [len(files) for files in content.fetched[:4]] == [1 if formats else 2, 1, 1, 1]
