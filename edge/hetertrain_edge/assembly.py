"""Puts a gateway together from its driver and its form's relays, for a process or the simulator."""

from collections.abc import Callable
from dataclasses import dataclass

from hetertrain_core.identity.certificate_watch import Presented
from hetertrain_core.link.uplink.uplink import Heard
from hetertrain_core.protocol import topics
from hetertrain_core.storage.writer import Writer
from hetertrain_core.transport import mqtt
from hetertrain_edge.driver import GatewayDriver, Side
from hetertrain_edge.relay.cell_assignments import SHARD_ORDERS_MAX, CellAssignments
from hetertrain_edge.relay.cell_files import CellFiles
from hetertrain_edge.relay.cell_inboxes import CellInboxes
from hetertrain_edge.relay.cell_needs import Prefetching
from hetertrain_edge.relay.cell_queries import CellQueries
from hetertrain_edge.relay.cell_renewals import Renewals
from hetertrain_edge.relay.cell_report import CellReport
from hetertrain_edge.relay.interface import Relay
from hetertrain_edge.relay.job_notices import JobOrders, PooledValues
from hetertrain_edge.relay.saved_evaluation import CellEvaluation
from hetertrain_edge.relay.saved_statuses import SavedStatuses
from hetertrain_edge.relay.shard_presence import ParentShard, ShardPresence

LOOK_SECONDS = 1.0


@dataclass(frozen=True, slots=True)
class RelayContext:
    """What a gateway's relays need beside its driver."""

    wall_seconds: Callable[[], float]
    shard: ParentShard | None = None
    presented: Callable[[], Presented] = Presented
    """Returns what is known of the certificate of the cell's broker."""


def choose_relays(site: RelayContext, driver: GatewayDriver) -> list[Relay]:
    """Return the relays of a gateway's form, in the order in which they see each event.

    The forms are: on the cloud's broker, with a broker of its own, in a shard, and in a depot.
    """
    north, south, log, stores = driver.north.link, driver.cell.link, driver.log, driver.stores
    uplink, directory, state = driver.uplink, stores.directory, driver.uplink.state
    files = CellFiles(directory / "files", uplink, north, south, log)
    files.downloads.store = stores
    relays: list[Relay] = [files, PooledValues(driver)]
    if isinstance(south, CellInboxes):  # The cell shares the cloud's broker.
        return [south, *relays, CellEvaluation(driver)]

    write, refuse = stores.write_file, driver.north.refuse_older
    orders = CellAssignments(directory / "orders", south, log, write, uplink.check, refuse)
    report = CellReport(uplink, driver.cell.downlink, north, stores.first_seq)
    report.watch = site.presented
    relays += [orders, JobOrders(driver), CellEvaluation(driver, directory / "evaluation")]
    relays += [Renewals.of(driver)] if site.shard is None or state.job == topics.NO_JOB else []
    if (shard := site.shard) is not None:
        # Vehicles change jobs, so all gateways share the orders. The one without a job always runs.
        root, has_job = directory.parent.parent, state.job != topics.NO_JOB
        orders.share(root / "orders", state.node, SHARD_ORDERS_MAX, replays=not has_job)
        report.may_be_quiet = shard.is_depot
        if shard.is_depot and has_job:
            files.serve_from(directory.with_name(root.name) / "files")
        elif shard.is_depot:
            relays.append(Prefetching(state.node, root, orders, files, north))
        relays.append(ShardPresence(driver, shard, report))
    relays += [report, SavedStatuses(report, directory, site.wall_seconds, write, log)]
    # It comes last, because it keeps all that is left on the vehicles' log topics.
    return [*relays, CellQueries(state.node, state.job, north, south)]


class Relays:
    """A gateway's relays in front of its driver. The owner ticks both."""

    def __init__(self, site: RelayContext, driver: GatewayDriver) -> None:
        self._driver, self._relays = driver, choose_relays(site, driver)
        driver.on_heard = self._hear
        own = dict.fromkeys(topic for relay in self._relays for topic in relay.subscriptions)
        driver.cell.link.resubscribe((*driver.cell.downlink.subscriptions, *own))
        self.looks_at = 0.0
        """From then on, ``tick`` calls all relays. It must do so after the gateway's last event."""

    @property
    def wakes_at(self) -> float:
        """When to call ``tick``, if nothing happens before."""
        return min(relay.wakes_at for relay in self._relays)

    def recover(self, now: float, writer: Writer | None) -> None:
        """Recover the driver, which may raise ``StoreError``, and then each relay."""
        self._driver.recover(now, writer)
        for relay in self._relays:
            relay.recover(now)

    def take(self, side: Side, event: mqtt.Event, now: float) -> None:
        """Give an event of a link to each relay and then to the driver, until one keeps it."""
        for relay in self._relays:
            if (relay.handle_north if side == "north" else relay.handle_south)(event, now):
                return
        self._driver.take(side, event, now)

    def _hear(self, event: Heard, now: float) -> None:
        for relay in self._relays:
            relay.handle_heard(event, now)

    def tick(self, now: float) -> None:
        """Call the relays that are due. Some walk over the whole cell, and so get no more calls."""
        if is_look := now >= self.looks_at:
            self.looks_at = now + LOOK_SECONDS
        for relay in self._relays:
            if is_look or now >= relay.wakes_at:
                relay.tick(now)

    def close(self, now: float) -> None:
        """Close each relay; the owner then closes the links and the driver."""
        for relay in self._relays:
            relay.close(now)
