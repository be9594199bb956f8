"""What a depot's vehicles will need, by the assignments that it keeps. This module does no IO."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice

from hetertrain.core.frames import carries, unpack_as
from hetertrain.core.messages import Assignment, WantedJob
from hetertrain.errors import FrameError
from hetertrain.ota.messages import Release, Shadows
from hetertrain.wire.cell_status import DEPOT_VEHICLES_MAX


@dataclass(frozen=True, slots=True)
class _Needs:
    number: int
    jobs: tuple[WantedJob, ...]
    release_files: tuple[str, ...]


class CellNeeds:
    """The needs of one depot's vehicles, parked ones included."""

    def __init__(self) -> None:
        self._vehicles: dict[str, _Needs] = {}
        self.has_changed = True
        """Whether ``files`` may differ; the owner resets this."""

    def add(self, order: Assignment) -> None:
        """Take a vehicle's newest assignment."""
        self._vehicles[order.node] = _Needs(order.number, order.jobs, tuple(_files(order.releases)))
        self.has_changed = True

    def forget(self, node: str) -> None:
        """Drop a vehicle that has left the fleet."""
        self.has_changed |= self._vehicles.pop(node, None) is not None

    def numbers(self) -> dict[str, int]:
        """Return the numbers of the assignments, as many as the control plane takes."""
        listed = islice(self._vehicles.items(), DEPOT_VEHICLES_MAX)
        return {node: each.number for node, each in listed}

    def files(self, running: Container[str]) -> list[str]:
        """Return the files to keep, the releases' first because they are usually smaller.

        An assignment lists all of a vehicle's jobs. The vehicle installs the code of the first,
        and of a later one if it refuses that, which matters only if the later one runs.
        """
        needs = self._vehicles.values()
        packages = (
            job.package
            for each in needs
            for place, job in enumerate(each.jobs)
            if job.package and (not place or job.job in running)
        )
        return list(dict.fromkeys((*(f for each in needs for f in each.release_files), *packages)))


def _files(frames: Iterable[bytes]) -> Iterator[str]:
    """Yield each packed form of the offered files: only the vehicle knows which bases it has."""
    for frame in frames:
        with suppress(FrameError):  # The vehicle reports it.
            if carries(frame, Release):
                yield from (packed for _, _, packed in unpack_as(Release, frame).packed)
            elif carries(frame, Shadows):
                yield from _files(unpack_as(Shadows, frame).releases)
