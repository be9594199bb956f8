"""Fetches what a depot's vehicles will need, since they and its uplink may never meet."""

from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from hetertrain_core.base.errors import FrameError
from hetertrain_core.identity.check_in import Instructions
from hetertrain_core.link.upstream import Channel
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.cell_status import ReportWanted, in_parts
from hetertrain_core.protocol.frames import carries, pack, unpack_as
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import Assignment, WantedJob
from hetertrain_core.releases.messages import Alternatives, Release, Shadows
from hetertrain_core.transport import mqtt
from hetertrain_edge.relay.cell_assignments import CellAssignments
from hetertrain_edge.relay.cell_files import CellFiles
from hetertrain_edge.relay.interface import Relay
from hetertrain_edge.shard_contract import INSTRUCTIONS_FILE


class Prefetching(Relay):
    """Lists a depot's assignments for the control plane, and fetches the files that they name."""

    def __init__(
        self, depot: str, folder: Path, orders: CellAssignments, files: CellFiles, north: Channel
    ) -> None:
        self._depot, self._orders, self._files, self._north = depot, orders, files, north
        self._needs: dict[str, tuple[int, tuple[WantedJob, ...], tuple[str, ...]]] = {}
        """By vehicle, parked or not: its assignment's number, jobs and files of releases."""
        self._instructions, self._is_called = folder / INSTRUCTIONS_FILE, False
        self._followed_at: int | None = None
        """The time of the instructions that it has followed; None: the needs have changed since."""
        orders.on_order = self._add

    def _add(self, order: Assignment) -> None:
        self._needs[order.node] = order.number, order.jobs, tuple(_files(order.releases))
        self._followed_at = None

    def recover(self, now: float) -> None:
        for order in self._orders.stored():
            self._add(order)
        self.tick(now)

    def handle_north(self, event: mqtt.Event, now: float) -> bool:
        self._is_called |= isinstance(event, mqtt.Connected)
        if isinstance(event, mqtt.Received) and carries(event.frame, ReportWanted):
            self._is_called = True
            with suppress(FrameError):  # The next list makes the cloud name them again.
                for node in unpack_as(ReportWanted, event.frame).gone:
                    self._orders.forget(node)
                    if self._needs.pop(node, None) is not None:
                        self._followed_at = None
        return False

    def tick(self, now: float) -> None:
        with suppress(OSError, ValueError):  # The depot reports that it cannot write the file.
            if (changed_at := self._instructions.stat().st_mtime_ns) != self._followed_at:
                jobs = Instructions.model_validate_json(self._instructions.read_bytes()).jobs
                self._followed_at = changed_at
                self._files.prefetch(self._wanted({job.name for job in jobs if job.is_running}))
        if self._is_called:
            self._is_called, listed = False, self._needs.items()
            # The cloud takes a number as a confirmation, so it must outlast a power cut.
            numbers = {node: own[0] if self._orders.is_saved(node) else 0 for node, own in listed}
            topic, parts = (
                topics.members(topics.NO_JOB, self._depot),
                in_parts(self._depot, numbers),
            )
            self._north.publish(tuple(Outgoing(topic, pack(part)) for part in parts))

    def _wanted(self, running: Container[str]) -> list[str]:
        """Return the files to keep, the releases' first because they are usually smaller.

        An assignment lists all of a vehicle's jobs. The vehicle installs the code of the first,
        and of a later one if it refuses that, which matters only if the later one runs.
        """
        files = [file for _, _, own in self._needs.values() for file in own]
        for _, jobs, _ in self._needs.values():
            files += (job.package for at, job in enumerate(jobs) if not at or job.job in running)
        return list(dict.fromkeys(filter(None, files)))


def _files(frames: Iterable[bytes]) -> Iterator[str]:
    """Yield each packed form of the offered files: only the vehicle knows which bases it has."""
    for frame in frames:
        with suppress(FrameError):  # The vehicle reports it.
            if carries(frame, Release):
                yield from (packed for _, _, packed in unpack_as(Release, frame).packed)
            elif carries(frame, Shadows):
                yield from _files(unpack_as(Shadows, frame).releases)
            elif carries(frame, Alternatives):
                more = unpack_as(Alternatives, frame)
                yield from _files((*more.earlier, *(each for _, each in more.retries)))
