"""Checks of the fleet: vehicles, gateways and cells."""

from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta

from sqlalchemy import ColumnElement, func, select
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control import shards as cells
from hetertrain_cloud.control.alerts.catalogue import Alert, raised
from hetertrain_cloud.control.db.problems import some_names
from hetertrain_cloud.control.db.tables import Node, Shard
from hetertrain_cloud.control.nodes.enrolment import vehicles_sharing_keys
from hetertrain_cloud.control.nodes.events import OFFLINE
from hetertrain_cloud.control.nodes.fleet import NodeCounts, NodeFilter
from hetertrain_cloud.control.nodes.node_reasons import reasons_of
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.schemas.fleet import EXPIRING
from hetertrain_core.base.reasons import Code
from hetertrain_core.base.text import many
from hetertrain_core.learning.recipe import RECIPE
from hetertrain_core.protocol.messages import GATEWAY_ROLE
from hetertrain_core.protocol.software import OLDEST_SUPPORTED, OUTDATED

UNSEEN, GATEWAY_UNSEEN = timedelta(seconds=RECIPE.schedule.fleet_seconds), timedelta(hours=24)
RESTART = timedelta(minutes=1)
"""A gateway may be gone for this long before its vehicles count as cut off."""
PARKED = timedelta(days=3)
"""A whole fleet may be parked for this long, as over a long weekend."""


def check(
    plane: ControlPlane, transaction: Transaction, counts: NodeCounts, now: datetime
) -> Iterator[Alert]:
    """Yield the alerts about nodes and cells."""
    yield from _nodes(plane, transaction, counts, now)
    yield from _shards(transaction, now)
    for gateway, num in sorted(plane.live.omitted().items()):
        text = f"The report of gateway {gateway} lacks {many(num, 'vehicle')}."
        yield raised("vehicles_unreported", text, name=gateway)


def _nodes(
    plane: ControlPlane, transaction: Transaction, counts: NodeCounts, now: datetime
) -> Iterator[Alert]:
    def find(which: ColumnElement[bool]) -> Sequence[str]:
        return transaction.scalars(select(Node.name).where(which).order_by(Node.name)).all()

    def unseen(which: ColumnElement[bool], time: timedelta) -> Sequence[str]:
        where = [which, func.coalesce(Node.seen_at, Node.enrolled_at) < now - time]
        missing = NodeFilter(state="active", doing=OFFLINE)
        found = plane.fleet.find(transaction, missing, now, where=where, order=Node.name)
        return [row[0] for row, *_ in found]

    is_expiring = (Node.state == "active") & (Node.expires_at < now + EXPIRING)
    is_outdated = (Node.state == "active") & Node.software.in_(OUTDATED)
    is_gateway = Node.role == GATEWAY_ROLE
    shards = transaction.scalars(select(Shard)).all()
    of_depots = [each.name for each in shards if each.is_depot]
    in_shards = {each.name for each in shards}
    # Without the broker, every gateway is silent.
    silent = () if plane.live.broker_error else unseen(is_gateway, RESTART)
    needed = [name for name in silent if name not in in_shards and counts.cells.get(name)]
    for name in needed:
        who = many(counts.cells[name].total(), "vehicle depends", "vehicles depend")
        text = f"The gateway {name} is offline, and {who} on it."
        since = transaction.get_one(Node, name).seen_at
        yield raised("gateway_offline", text, name=name, since=since)
    # A depot may be offline for days.
    unseen_depots = unseen(Node.name.in_(of_depots), UNSEEN) if of_depots else ()
    states = plane.live.states()
    skipping = (s.node for s in states if s.skipped_batches)
    damaged = (s.node for s in states if s.failure and Code.PACKAGE_DAMAGED in reasons_of(s))
    groups: dict[str, tuple[Sequence[str], str, str]] = {
        "nodes_pending": (
            find(Node.state == "pending") if counts.by_state()["pending"] else (),
            "node is waiting for approval",
            "nodes are waiting for approval",
        ),
        "nodes_outdated": (
            find(is_outdated) if OUTDATED & counts.by_software.keys() else (),
            f"node is refused until you upgrade it to {OLDEST_SUPPORTED} or later",
            f"nodes are refused until you upgrade them to {OLDEST_SUPPORTED} or later",
        ),
        "certificates_expiring": (
            find(is_expiring) if counts.certificates_expiring else (),
            f"active node has a certificate that expires within {EXPIRING.days} days",
            f"active nodes have certificates that expire within {EXPIRING.days} days",
        ),
        "nodes_unseen": (
            unseen(~is_gateway, UNSEEN),
            f"active vehicle has not been seen for {UNSEEN.days} days",
            f"active vehicles have not been seen for {UNSEEN.days} days",
        ),
        "gateways_unseen": (
            sorted(
                {*unseen(is_gateway, GATEWAY_UNSEEN)} - {*needed, *of_depots} | {*unseen_depots}
            ),
            "active gateway has not been seen for 24 hours",
            "active gateways have not been seen for 24 hours",
        ),
        "key_shared": (
            vehicles_sharing_keys(transaction),
            "vehicle has the same key as another node",
            "vehicles have the same key as another node",
        ),
        "batches_skipped": (
            sorted(filter(plane.live.is_online, skipping)),
            "vehicle has skipped bad batches",
            "vehicles have skipped bad batches",
        ),
        "verdicts_ignored": (
            find((Node.state == "active") & (Node.ignored_at > now - PARKED)),
            "vehicle has a release result that cannot be verified, and is ignored",
            "vehicles have release results that cannot be verified, and are ignored",
        ),
        "package_damaged": (
            sorted(filter(plane.live.is_online, damaged)),
            "node has a damaged copy of its task's code",
            "nodes have a damaged copy of their task's code",
        ),
    }
    for code, (names, one, more) in groups.items():
        if names:
            text = f"{many(len(names), one, more)}: {some_names(names)}."
            # A parked vehicle renews its certificate when it starts.
            are_parked = code == "certificates_expiring" and not (
                any(map(plane.live.is_online, names))
                or find(is_expiring & (is_gateway | (Node.seen_at > now - PARKED)))
            )
            name = names[0] if len(names) == 1 else ""
            yield raised(code, text, name=name, severity="info" if are_parked else None)


def _shards(transaction: Transaction, now: datetime) -> Iterator[Alert]:
    """Find cells that fell silent while they served, or that ended a drain with a backlog."""
    silent = select(Shard).where(~Shard.is_depot, Shard.seen_at < now - cells.LOST)
    for cell in transaction.scalars(silent):
        backlog = cells.total(cell, "backlog_updates")
        if cell.state == "lost" or (cell.state == "drained" and backlog):
            holds = f", and holds {many(backlog, 'acknowledged update')}" if backlog else ""
            text = f"The shard {cell.name} has stopped responding{holds}."
            yield raised("cell_lost", text, name=cell.name, since=cell.seen_at)
