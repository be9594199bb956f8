"""Joins a vehicle's ``Roaming`` to its link and its disk: verifies and keeps the list of shards."""

from collections.abc import Callable
from functools import partial

from hetertrain_core.base.errors import FrameError
from hetertrain_core.base.logging import Logger
from hetertrain_core.identity.signing import check_signature
from hetertrain_core.link.held_orders import is_authentic
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.shards import CellAddress, CellList, CellPresence
from hetertrain_core.protocol.frames import unpack_as
from hetertrain_core.storage.records import FrameFile
from hetertrain_core.transport import mqtt
from hetertrain_vehicle.link.roaming import Roaming, place_of
from hetertrain_vehicle.part import WriteFile
from hetertrain_vehicle.settings import VehicleSettings

FILE = FrameFile[CellList]("cells.frame", CellList(number=0))


class ListedShards:
    """The agent's thread owns it; ``run_on_disk`` has a write done without holding that up."""

    def __init__(
        self,
        settings: VehicleSettings,
        run_on_disk: WriteFile,
        log: Logger,
        refuse_older: Callable[[CellList], None] = lambda _held: None,
    ) -> None:
        """``refuse_older`` is called with the stored list when an older one arrives."""
        self._refuse_older = refuse_older
        self._directory, self._run_on_disk, self._log = settings.directory, run_on_disk, log
        job = settings.job or topics.NO_JOB
        self.roaming = Roaming(
            settings.node, job, self._load(settings), settings.cell_patience_seconds
        )
        self._place = place_of(self.roaming.address)

    def _load(self, settings: VehicleSettings) -> CellList:
        """Read the list, unless it is of a fleet that the vehicle has left."""
        cells = FILE.load(self._directory, self._log, "cells_not_read")
        is_held = cells != FILE.default and is_authentic(cells, settings.verifier())
        return cells if is_held else FILE.default

    def take(self, event: mqtt.Event, uplink: Uplink, now: float) -> bool:
        """Take what happened on the link; False: it concerns the driver too."""
        state = uplink.state
        match event:
            case mqtt.Connected():
                self.roaming.connected(now)
            case mqtt.Disconnected(error=error):
                self.roaming.disconnected(is_refusal=error is not None and error.is_refusal)
            case mqtt.Received(topic) if topic == topics.inbox(state.node):
                self.roaming.heard()
            case mqtt.Received(topic, frame) if topic in (
                topics.CELLS,
                topics.presence(state.job, state.cell),
            ):
                try:
                    self._read(topic, frame, uplink, now)
                except FrameError as error:
                    self._log.warning("frame_refused", reason=error.reason, detail=str(error))
                return True
        return False

    def _read(self, topic: str, frame: bytes, uplink: Uplink, now: float) -> None:
        if topic != topics.CELLS:
            presence = unpack_as(CellPresence, frame)
            self.roaming.take_presence(presence, now, is_working=uplink.state.follows)
            return
        assert uplink.check is not None, "only a vehicle that verifies signatures follows a list"
        cells = unpack_as(CellList, frame)
        check_signature(cells, "", "", uplink.check)
        if self.roaming.take_list(cells, now):
            self._log.info("cells_listed", number=cells.number, cells=len(cells.cells))
            self._run_on_disk(
                partial(FILE.save, self._directory, cells, self._log, "cells_not_kept")
            )
        elif cells.number < self.roaming.cells.number:
            self._refuse_older(self.roaming.cells)

    def address_of(self, cell: str) -> CellAddress | None:
        """Return where the present cell's broker is; None: it is the cloud's."""
        return self.roaming.address if cell == self.roaming.cell else None

    def take_move(self) -> bool:
        """Tell whether the broker to use has changed since the last call."""
        before, self._place = self._place, place_of(self.roaming.address)
        return before != self._place

    def return_seconds(self, uplink: Uplink) -> float:
        """Return within which time to connect again after a break."""
        if self.roaming.address is None:
            return uplink.return_seconds
        return self.roaming.return_seconds(is_working=uplink.state.follows)

    def wanted(self, uplink: Uplink, now: float, *, is_open: bool, rests: bool) -> str:
        """Return the cell to be in now. A vehicle that ``rests`` expects no verdict: a gateway
        has no model of a job that never ran since its start, and nor has any other.
        """
        num_bytes = 0 if rests else uplink.offered_bytes
        self.roaming.look(
            now,
            is_open=is_open,
            is_working=uplink.state.follows,
            airtime_seconds=uplink.tier.seconds_for(num_bytes) if num_bytes else None,
        )
        return self.roaming.cell
