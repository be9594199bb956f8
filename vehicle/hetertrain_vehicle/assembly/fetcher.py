"""Fetches the files that an agent's parts want, one at a time."""

from collections.abc import Callable

from hetertrain_core.transport import mqtt
from hetertrain_vehicle.assembly.assigned_job import AssignedJob
from hetertrain_vehicle.assembly.context import AgentContext
from hetertrain_vehicle.link.link import VehicleLink
from hetertrain_vehicle.part import Frames, Part, WantedFile
from hetertrain_vehicle.releases.package_gate import PackageGate


class Fetcher(Part):
    """Drives the context's ``Downloads``, and paces the packages among them."""

    def __init__(
        self,
        context: AgentContext,
        link: VehicleLink,
        want_files: Callable[[], list[WantedFile]],
        job: AssignedJob | None,
    ) -> None:
        """``want_files`` returns the files of all parts. ``job`` installs its own package."""
        self._context, self._link, self._wanted, self._job = context, link, want_files, job
        self._downloads = context.downloads
        self._gate = PackageGate(context.settings, context.downloads, context.permissions.ledger)

    @property
    def wakes_at(self) -> float:
        """When the next request is due."""
        return self._downloads.wakes_at(self._context.driver.uplink)

    def handle(self, event: object, now: float) -> Frames | None:
        """Keep a piece of a file."""
        is_piece = isinstance(event, mqtt.Received) and self._downloads.take(event.frame, now)
        return () if is_piece else None

    def tick(self, now: float) -> Frames:
        """Judge the wanted packages, and return the request for the next piece if it is due."""
        files = self._wanted()
        self._link.received.files = causes = {file.name: file.cause for file in files}
        self._downloads.want(list(causes))
        packages = [file.name for file in files if file.is_package]
        network = self._context.permissions.network(now) if packages else ""
        decisions = self._gate.admit(packages, network, now)
        if self._job is not None:
            self._job.install(decisions)
        return self._downloads.tick(self._context.driver.uplink, now)
