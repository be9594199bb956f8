"""A depot's gateways, whose vehicles and uplink may never be there at the same time.

The gateway for vehicles without a job always runs, and looks after the whole depot. It keeps the
assignments, fetches the files that they name, and tells the cell when to check in.
"""

from __future__ import annotations

from contextlib import suppress
from multiprocessing.connection import Connection
from typing import ClassVar

from hetertrain.core.frames import carries, pack, unpack_as
from hetertrain.errors import FrameError
from hetertrain.identity.check_in import Instructions
from hetertrain.transport import mqtt
from hetertrain.wire import topics
from hetertrain.wire.cell_status import HeldAssignments, ReportWanted
from hetertrain.wire.events import Outgoing
from hetertrain_edge.cell.gateway import CellGateway, GatewaySettings
from hetertrain_edge.cell.gateway_process import CHECK_IN, OWES_NEWS
from hetertrain_edge.cell.settings import INSTRUCTIONS_FILE
from hetertrain_edge.driver import Side
from hetertrain_edge.relay.cell_needs import CellNeeds


class DepotGatewaySettings(GatewaySettings):
    """Its uplink is down for hours, so it does not try to connect every few seconds."""

    is_prompt: ClassVar[bool] = False


class DepotGateway(CellGateway):
    """One of a depot's gateways at work."""

    settings_class = DepotGatewaySettings

    def __init__(self, settings: GatewaySettings, pipe: Connection) -> None:
        super().__init__(settings, pipe)
        assert self._report and self._orders, "a cell has a broker of its own"  # noqa: PT018
        self._report.may_be_quiet = True
        self._is_keeper = settings.job == topics.NO_JOB
        self._needs, self._is_called, self._wants_check_in = CellNeeds(), False, False
        depot = settings.state_directory.parent
        self._instructions_file, self._instructed_at = depot / INSTRUCTIONS_FILE, 0
        if self._is_keeper:
            self._orders.on_order = self._needs.add
            for order in self._orders.stored():
                self._needs.add(order)
            self._prefetch()
        else:
            self._files.serve_from(settings.state_directory / depot.name / "files")

    def _pass_on(self, side: Side, event: mqtt.Event, now: float) -> bool:
        match side if self._is_keeper else None, event:
            case "north", mqtt.Connected():
                self._is_called = True
            case "north", mqtt.Received(_, frame) if carries(frame, ReportWanted):
                with suppress(FrameError):
                    self._forget(unpack_as(ReportWanted, frame).gone)
                self._is_called = True
        return super()._pass_on(side, event, now)

    def _forget(self, nodes: tuple[str, ...]) -> None:
        assert self._orders is not None, "a cell has a broker of its own"
        for node in nodes:
            self._needs.forget(node)
            self._orders.forget(node)

    def _tell(self, now: float) -> None:
        if self._is_keeper:
            self._prefetch()
        self._wants_check_in, self._is_called = self._is_called, False
        if self._wants_check_in:
            held = HeldAssignments(cell=self._settings.node, numbers=self._needs.numbers())
            self._north.publish((Outgoing(topics.members(topics.NO_JOB, held.cell), pack(held)),))
        super()._tell(now)

    def _prefetch(self) -> None:
        """Follow a change of the assignments, or of the jobs that run."""
        try:
            changed_at = self._instructions_file.stat().st_mtime_ns
            if changed_at == self._instructed_at and not self._needs.has_changed:
                return
            told = Instructions.model_validate_json(self._instructions_file.read_bytes())
        except (OSError, ValueError):
            return  # The cell reports that it cannot write them.
        self._instructed_at, self._needs.has_changed = changed_at, False
        self._files.prefetch(self._needs.files({job.name for job in told.jobs if job.is_running}))

    def _is_able(self) -> bool:
        """Even without a version, it has assignments and files for its vehicles."""
        return True

    def _requests(self) -> int:
        owes_news = self._report is not None and self._report.owes_news
        return OWES_NEWS * owes_news | CHECK_IN * self._wants_check_in
