"""The invariants of releases, judged by files, heartbeats and the truth about each model."""

from collections.abc import Sequence

from hetertrain_cloud.control.releases.rollout.rollout import RolloutStep
from hetertrain_cloud.decisions.lifecycle import UNDER_WAY, Phase
from hetertrain_core.releases.standing import Standing
from hetertrain_lab.sim.stories.releases.car import Car
from hetertrain_lab.sim.stories.releases.cloud import ReleaseCloud

FOLDERS_MAX = 4


def require(holds: object, invariant: str, where: str) -> None:
    """Raise ``AssertionError`` unless an invariant holds, under ``python -O`` too."""
    if not holds:
        raise AssertionError(f"{invariant} ({where})")


class CarWatch:
    """Follows one vehicle."""

    def __init__(self, car: Car, cloud: ReleaseCloud) -> None:
        self.car, self._cloud = car, cloud
        self.unfit: set[str] = set()
        """Releases whose labels the vehicle has lost at some time."""
        self._current = self._working = ""
        self._barred: set[str] = set()

    def check(self) -> None:
        """Check what must hold at any moment, also right after a power cut."""
        car, current = self.car, self.car.current
        if current != self._current:
            self._check_switch(self._current, current)
            self._current = current
        if current and not car.is_on and current not in car.flipped:
            require(car.is_whole(current), "a power cut leaves a whole model", car.name)
        if (shadow := car.shadow) and not car.is_on and shadow not in car.flipped:
            require(car.is_whole(shadow), "a power cut leaves a whole shadow", car.name)
        for said in car.states:
            if said.is_good is not None:
                kind = self._cloud.models[said.release].kind
                is_right = said.is_good != car.is_bad(said.release)
                require(is_right, "only good models pass, and they do", f"{car.name}, {kind}")
            if said.is_good and said.release == current:
                self._working = current
            if said.state == Standing.TAKEN_BACK and not car.jobs and not car.disk.was_full:
                self._barred.add(said.release)

    def _check_switch(self, old: str, new: str) -> None:
        car, models, withdrawn = self.car, self._cloud.models, self._cloud.withdrawn
        require(not car.drives, "a switch waits for the owner's rule", car.name)
        require(new not in self._cloud.unpromoted, "a shadow is never activated", car.name)
        require(new not in self._barred, "what was rolled back never returns", car.name)
        require(not new or car.is_whole(new), "only a whole model goes to work", car.name)
        require(not new or car.can_run(new), "only a fitting model goes to work", car.name)
        num = sum(path.name in models for path in car.folder.iterdir())
        require(num <= FOLDERS_MAX, "releases take bounded room", car.name)
        if not old:
            return
        is_ordered = old in withdrawn or car.is_bad(old)
        if not new:
            require(is_ordered, "only an explicit rollback removes a model", car.name)
            # A good successor may have become the working model just before a power cut.
            is_lost = self._working in {"", *withdrawn, *car.flipped} or not car.is_bad(old)
            require(is_lost, "a car that had a working model has one", car.name)
            self._working = ""
        elif models[new].serial < models[old].serial:
            has_reason = is_ordered or old in car.flipped | self.unfit or not car.can_run(old)
            has_reason |= self._cloud.was_overtaken(old)
            require(has_reason, "only an explicit assignment brings an older model", car.name)

    def check_settled(self) -> None:
        """Check what must hold some time after the last fault."""
        car, cloud, current = self.car, self._cloud, self.car.current
        due = [
            each.digest
            for each in cloud.offered()
            if each.state == Phase.COMPLETE and each.fits(cloud.fleet[car.name])
            if not car.is_bad(each.digest) and each.digest not in cloud.withdrawn
        ]
        require(current or not due, "a car gets the newest model that works in it", car.name)
        is_open = any(each.state in UNDER_WAY for each in cloud.offered())
        require(is_open or not car.shadow, "a shadow ends with its rollout", car.name)
        if not current:
            return
        model, rollout = cloud.models[current], cloud.stored.rollouts.get(current)
        is_back = rollout is not None and rollout.state == Phase.TAKEN_BACK
        require(not is_back, "a rollback reaches every car", car.name)
        if rollout is not None and rollout.state == Phase.SUPERSEDED and due:
            tried = (
                name for name in cloud.stored.records[car.name] if name not in cloud.unpromoted
            )
            is_left = all(cloud.models[name].serial <= model.serial for name in tried)
            require(is_left, "no rollback ends at an unproven release", car.name)
        said = next(each for each in car.states if each.release == current)
        if not car.is_whole(current):
            require(not due and said.state == Standing.DAMAGED, "damage is repaired", car.name)
        elif car.is_bad(current):
            is_flagged = model.kind in ("silent", "dying") and "no reports" in said.why
            require(is_flagged, "no car stays on a bad model unnoticed", car.name)
        elif due:
            is_newest = model.serial >= cloud.models[due[0]].serial
            require(is_newest, "a car gets the newest model that works in it", car.name)


def check_cloud(cloud: ReleaseCloud, steps: Sequence[RolloutStep]) -> None:
    """Compare the cloud's decisions with the verdicts that have reached it."""
    for step in steps:
        rollout = step.rollout
        told, records = cloud.stored.told[rollout.digest], cloud.records_of(rollout.digest)
        kept = {node: each.is_good for node, each in records.items() if each.is_good is not None}
        require(kept == told, "results are durable", rollout.name)
        good = sum(told.values())
        if rollout.state == Phase.COMPLETE:
            # With vehicles that wait for their programs, half of a stage is rounded down.
            is_judged = 2 * good >= rollout.num_vehicles - bool(rollout.interface)
            require(is_judged, "silence completes nothing", rollout.name)
        is_back = rollout.state == Phase.TAKEN_BACK or rollout.digest in cloud.withdrawn
        failures = len(told) - good
        if failures > 1 and 5 * failures > max(len(records), rollout.num_vehicles):
            require(is_back or step.why_kept, "results count, after completion too", rollout.name)
        if step.why_kept:
            require(rollout.state != Phase.ROLLING_OUT, "no open rollout is kept", rollout.name)
