"""Decides which cell a vehicle is in, and keeps its link open there while the rules allow it.

It is no ``Part``, because it stands between the parts and the driver: it gets the events that no
part has kept, and sets the link before any part's check.
"""

import math
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from hetertrain_core.base.errors import SettingsError
from hetertrain_core.base.reasons import Code, Coded
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.service import instance_guard
from hetertrain_core.protocol import topics
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.endpoint import Endpoint
from hetertrain_vehicle.assembly.context import AgentContext
from hetertrain_vehicle.link.applicant import Applicant
from hetertrain_vehicle.link.link import VehicleLink
from hetertrain_vehicle.link.listed_shards import ListedShards
from hetertrain_vehicle.link.used_broker import UsedBroker
from hetertrain_vehicle.rules.permission import Permission

if TYPE_CHECKING:
    from hetertrain_core.identity.broker_search import BrokerSearch

ALONE_PATIENCES = 4
"""A gateway that starts with its cell needs a while for the first model."""
MODEL_BEGINS_BYTES = 1 << 16
"""So much comes at once where an aggregator has a model that takes longer."""


class Connector:
    """Owns the vehicle's ``link``. The agent's thread owns it."""

    def __init__(self, context: AgentContext, cell: str, search: BrokerSearch | None) -> None:
        """``cell`` is that of the settings. ``search`` finds the cloud's broker after a move."""
        settings, log = context.settings, context.log
        self._context, self._settings, self._search = context, settings, search
        self.link = VehicleLink(self._connect, context.mailbox.put)
        self._listed: ListedShards | None = None
        if settings.follows_shard_list:
            self._listed = ListedShards(settings, context.run_on_disk, log, context.refuse_older)
        self.first_cell = cell if self._listed is None else self._listed.roaming.cell
        self._applicant = Applicant()
        self._used_broker = UsedBroker(settings, log)
        self._lost_at: float | None = None
        """Since when there is no link."""
        self._joins_since = (math.inf, 0)
        """When the link began to stand, and how many bytes had come by then. Any time in which the
        vehicle awaits no aggregator postpones it."""
        self._judged_at = 0.0

    def handle(self, event: mqtt.Event, now: float) -> bool:
        """Note an event of the link, and give it to the driver.

        Return True for news of the listed cells, which the driver does not get. They may call for
        a ``follow`` at once.

        Raises:
            TransportError: the link has ended for good.
        """
        driver, listed = self._context.driver, self._listed
        uplink = driver.uplink
        if listed is not None and listed.take(event, uplink, now):
            return True
        self.link.publish(self._applicant.take(event, uplink.state, now))
        match event:
            case mqtt.Connected():
                self._lost_at = None
                self._joins_since = now, self.link.bytes_down
                self.show_broker()
            case mqtt.Disconnected():
                self._lost_at = now if self._lost_at is None else self._lost_at
        driver.handle(event, now)
        self.link.return_within(listed.return_seconds(uplink) if listed else uplink.return_seconds)
        return False

    def follow(self, permission: Permission, now: float) -> None:
        """Be connected in the right cell, or not at all where ``permission`` is against it."""
        cell, driver = self._wanted_cell(now), self._context.driver
        uplink, refusal = driver.uplink, permission.send
        has_moved = self._listed is not None and self._listed.take_move()
        moves = cell != uplink.state.cell or has_moved  # A cell may have another address.
        ends = bool(refusal) or moves or self._applicant.is_admitted
        if ends:
            self._applicant = Applicant()
        elif uplink.is_connected:
            self.link.publish(self._applicant.tick(uplink.state, now))
        if self.link.is_open and ends:
            reason = refusal or Coded.of(Code.SWITCHING, f"switching to cell {cell}")
            self._context.log.info("link_closed", reason=reason)
            self.link.close(uplink.farewell("link_closed", reason))
            driver.handle(mqtt.Disconnected(reason), now)
            self._lost_at = None  # It was not lost.
            if self._listed is not None:
                self._listed.roaming.disconnected()
        if moves:
            driver.move(cell, now)
        if refusal:
            self.link.rest(now, may_listen=permission.is_jobs_alone)
        elif not self.link.is_open and self.link.may_open(now):
            self._lost_at = now
            self.link.open()

    def show_broker(self) -> None:
        """Tell the doctor. The search has stored the address at which it found a moved broker."""
        with suppress(SettingsError):  # The next connection reports a file that cannot be read.
            self._used_broker.show(self._cell, self._broker_of(self._cell)[0])

    def close(self) -> None:
        """Withdraw what ``show_broker`` has published."""
        self._used_broker.close()

    @property
    def _cell(self) -> str:
        return self._context.driver.uplink.state.cell

    def _connect(self, put: Callable[[mqtt.Event], None], listens: bool) -> mqtt.Connection:
        """Make a connection to the broker of the cell that the vehicle is in."""
        uplink = self._context.driver.uplink
        endpoint, search = self._broker_of(self._cell)
        whole = (*uplink.subscriptions, *self.link.more_subscriptions)
        rate = TIERS[self._settings.tier].rate_bits_per_second
        connection = self._context.host.new_connection(
            endpoint,
            uplink.quiet_subscriptions if listens else whole,
            put,
            # The farewell stands, which says why the link is closed.
            will=None if listens else uplink.will,
            claim=instance_guard(uplink),
            bits_per_second=rate if self._settings.limit_link else None,
        )
        if search is not None:
            connection.search, search.may_ask = search, not listens
        return connection

    def _broker_of(self, cell: str) -> tuple[Endpoint, BrokerSearch | None]:
        """Return a cell's broker, and the search for it if it is one that may move."""
        if self._listed is not None and (address := self._listed.address_of(cell)):
            return self._settings.shard_endpoint(address), None
        is_named = self._settings.depot is not None or cell in self._settings.cells
        return self._settings.endpoint_in(cell), None if is_named else self._search

    def _wanted_cell(self, now: float) -> str:
        """Return the cell that signals name, the one that follows from the control plane's list,
        or the next where there has been no link for long; else the present one.
        """
        if self._settings.depot is not None:
            return self.first_cell
        named, known = self._context.permissions.cell(now), self._settings.cells
        if named and (named in known if known else topics.is_name(named)):
            self._follow_list(None, named)
            return self._unless_idle(named, now)
        if self.link.is_connecting(now):
            return self._cell
        if self._listed is not None:
            driver = self._context.driver
            is_open = self.link.is_open and not self._applicant.is_patient(now)
            cell = self._listed.wanted(driver.uplink, now, is_open=is_open, rests=driver.rests)
            self._follow_list(self._listed, cell)
            return cell
        if self._context.choice is not None and self._is_alone(now):
            return topics.CLOUD_CELL
        present, cells = self._cell, list(known)
        if self._lost_at is None or now < self._lost_at + self._settings.cell_patience_seconds:
            return present
        place = cells.index(present) + 1 if present in cells else 0
        return self._unless_idle(cells[place % len(cells)], now) if cells else present

    def _unless_idle(self, cell: str, now: float) -> str:
        """Return ``cell``, or the present one if the job's budget postpones the move."""
        may_move = self._context.driver.may_move(now) or self._context.downloads.is_fetching
        return cell if may_move else self._cell

    def _follow_list(self, listed: ListedShards | None, cell: str) -> None:
        """Listen to what the list of cells needs; None: the owner's signal decides from now on."""
        self._listed = listed
        wanted = () if listed is None else listed.roaming.subscriptions
        if wanted != self.link.more_subscriptions:
            self.link.more_subscriptions = wanted
            if cell == self._cell:
                self.link.resubscribe(self._context.driver.uplink.subscriptions)

    def _is_alone(self, now: float) -> bool:
        """Tell whether nobody in the present cell has a model of the job, which the control plane
        has chosen: a gateway works on one job only.
        """
        since, num_bytes = self._joins_since
        judged_at, self._judged_at = self._judged_at, now
        # Such as for days before the job starts.
        if not self._context.driver.awaits_aggregator or self._applicant.is_patient(now):
            self._joins_since = since + max(0.0, now - max(judged_at, since)), num_bytes
            return False
        is_late = now > since + ALONE_PATIENCES * self._settings.cell_patience_seconds
        return is_late and self.link.bytes_down < num_bytes + MODEL_BEGINS_BYTES
