"""A signed release, and the vehicles that its stages have reached. ``rollout`` changes it."""

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from hetertrain_cloud.decisions.lifecycle import Phase
from hetertrain_core.releases.release import WatchRule

LAST_PLACE = 1 << 56
Labels = Mapping[str, str]
Fleet = Mapping[str, Labels]
"""The active vehicles."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Rollout:
    """A signed release."""

    name: str
    job: str
    """The model's name in vehicles; releases of several jobs can share it."""
    digest: str
    frame: bytes
    labels: Labels
    shares: Sequence[float]
    vehicles_min: int
    state: Phase = Phase.ROLLING_OUT
    since: float = 0.0
    """When the state or stage began, in seconds."""
    stage: int = 0
    place_max: int = -1
    num_vehicles: int = 0
    num_judged: int = 0
    """When the last stage ended; an upgraded database has no records of these."""
    is_retired: bool = False
    watch: str = ""
    """Its rule; empty if it has none."""
    shadow_frame: bytes = b""
    """Its signed message as a shadow; empty if it has never been one."""
    has_default_rule: bool = False
    """The cloud has written its rule (``default_rule``)."""
    has_default_stages: bool = False
    """The cloud has chosen its shares."""
    interface: str = ""
    """Equal for releases with the same interface."""
    retry: tuple[int, bytes] | None = None
    """The entry of ``Alternatives.retries``, once a publisher has offered it again."""
    retried_at: float = 0.0
    """When that was, in seconds since 1970."""

    @property
    def rule(self) -> WatchRule | None:
        """The parsed ``watch``, if there is one."""
        return WatchRule.parse(self.watch) if self.watch else None

    @property
    def is_last_stage(self) -> bool:
        """Whether no further stage follows."""
        return self.stage + 1 == len(self.shares)

    def fits(self, labels: Labels) -> bool:
        """Tell whether a vehicle has the labels that the release asks for."""
        return self.labels.items() <= labels.items()

    def reaches(self, node: str) -> bool:
        """Tell whether a vehicle is in the stages so far, whatever its labels."""
        return self.place_max == LAST_PLACE or place_of(self.name, node) <= self.place_max


def left_to(rollout: Rollout, later: Iterable[Rollout], fleet: Fleet) -> Fleet:
    """Return the fleet without the vehicles that ``later`` releases of the model are taking over,
    for whose results a rollout would wait in vain.
    """
    taking = [
        each
        for each in later
        if each.job == rollout.job and each.state in (Phase.ROLLING_OUT, Phase.COMPLETE)
    ]
    if not taking:
        return fleet
    return {n: labels for n, labels in fleet.items() if not any(e.fits(labels) for e in taking)}


def place_of(release: str, node: str) -> int:
    """Return a vehicle's place among those of a release: by chance, and always the same."""
    return int.from_bytes(hashlib.sha256(f"{release} {node}".encode()).digest()[:7])
