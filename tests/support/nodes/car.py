"""A vehicle that takes releases, in virtual time."""

from __future__ import annotations

import random
from collections.abc import Callable
from pathlib import Path

from hetertrain._inference.released import find_release
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import Assignment, ReleaseState
from hetertrain_core.releases.files.downloads import Downloads
from hetertrain_core.releases.messages import Alternatives, Recall, Release, Shadows
from hetertrain_vehicle.releases.releases import Releases
from hetertrain_vehicle.settings import VehicleSettings
from tests.support.nodes.publishers import FINGERPRINT


class Car:
    """A vehicle whose downloads are there as soon as they are wanted."""

    def __init__(self, directory: Path, fleet_key: str = FINGERPRINT) -> None:
        self.settings = VehicleSettings(node="car", state_directory=directory, fleet_key=fleet_key)
        self.folder = directory / "car" / "releases" / "slope"
        self.store = directory / "store"
        self.now, self.number = 0.0, 0
        self.start()

    def start(self) -> None:
        downloads = Downloads(self.store, silent_logger())
        self.releases = Releases(self.settings, downloads, self.run, silent_logger())

    def run(self, do: Callable[[], None], then: Callable[[float], None]) -> None:
        do()
        then(self.now)

    def order(self, *releases: Release | Recall | Shadows | Alternatives) -> None:
        self.number += 1
        frames = tuple(pack(release) for release in releases)
        self.releases.take(Assignment(node="car", number=self.number, releases=frames))

    def look(self, seconds: float = 1.0, refusal: str = "") -> dict[str, ReleaseState]:
        for _ in range(3):
            self.now += seconds / 3
            states = self.releases.look(refusal, self.now)
        return {state.release: state for state in states}

    def drive(self, seconds: int, error: float) -> dict[str, ReleaseState]:
        """Use the model that is at work, and report its error each second."""
        for _ in range(seconds):
            model = find_release(self.folder)
            assert model is not None
            model.report(error=error * self.chance.uniform(0.9, 1.1))
            states = self.look()
        return states

    chance = random.Random(3)
