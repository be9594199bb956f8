"""Decides whether a report on releases is a vehicle's own.

A signed report counts on any route. Once a vehicle has signed, nothing unsigned counts in its name,
whatever version a heartbeat states. An older agent's report counts only by its *usual route*: the
direct one if it has used that within a week, and otherwise its first gateway, until that relays
nothing from it for a week. The shard that the cloud has sent it to is a usual route too.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, fields
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import NamedTuple

from sqlalchemy import bindparam, select, update
from sqlalchemy.orm import Session as Transaction

from hetertrain.core.messages import GATEWAY_ROLE
from hetertrain.core.recipe import RECIPE
from hetertrain.identity.security import is_signed_by
from hetertrain.ota.signed_states import States, verified, without_signature
from hetertrain.wire import topics
from hetertrain.wire.cells import CellList, ranked
from hetertrain_cloud.control import cells
from hetertrain_cloud.control.db.tables import Cell, Node
from hetertrain_cloud.control.nodes.release_news import Heard
from hetertrain_cloud.control.ota.releases import IS_VEHICLE

DIRECT = ""
ROUTE_TIME = timedelta(seconds=RECIPE.schedule.fleet_seconds)
STAMP_TIME = timedelta(hours=1)
"""A time in a vehicle's row is renewed only after this long, to spare the database."""


@dataclass
class Speaker:
    """What is stored about the source of one vehicle's reports. ``Node`` explains the fields."""

    route: str | None
    route_at: datetime | None
    signed_at: datetime | None
    relayed_by: str | None
    ignored_at: datetime | None


class Statement(NamedTuple):
    """The states that count as a vehicle's own. Unless they are current, only a verdict is new."""

    states: States
    is_current: bool


class Speakers:
    """The stored sources of a batch of vehicles, which ``own`` updates and ``write`` stores."""

    def __init__(self, transaction: Transaction, names: Collection[str], now: datetime) -> None:
        """Read those of ``names`` that are active vehicles."""
        columns = (getattr(Node, each.name) for each in fields(Speaker))
        query = select(Node.name, Node.certificate, *columns).where(
            IS_VEHICLE, Node.name.in_(names)
        )
        self._rows = {row[0]: row for row in transaction.connection().execute(query)}
        self.by_node = {name: Speaker(*row[2:]) for name, row in self._rows.items()}
        self._now = now
        self._listed = cells.stored_list(transaction) or CellList(number=0)
        self._shards: Mapping[str, str] = {
            gateway: shard.name
            for shard in transaction.scalars(select(Cell))
            for gateway in cells.gateway_names(shard)
        }

    def own(self, heard: Heard) -> Statement | None:
        """Return what a heartbeat says about releases, or None if another may have written it."""
        node, releases = heard.state.node, heard.state.releases
        speaker, certificate = self.by_node[node], self._rows[node][1] or ""
        if signed := verified(node, releases, partial(is_signed_by, certificate)):
            # A clock that is ahead must not make the vehicle's later reports look like replays.
            at = datetime.fromtimestamp(min(signed.signed_at, int(self._now.timestamp())), UTC)
            speaker.signed_at = max(at, speaker.signed_at or at)
            return Statement(signed.states, heard.is_current and at == speaker.signed_at)
        if speaker.signed_at is not None or not self._is_usual(speaker, heard):
            return None
        if heard.via and releases:
            speaker.relayed_by = heard.via
        return Statement(without_signature(releases), heard.is_current)

    def _is_usual(self, speaker: Speaker, heard: Heard) -> bool:
        """Tell whether a heartbeat came by its vehicle's usual route, and update that route."""
        route = self._shards.get(heard.via, heard.via)
        age = self._now - speaker.route_at if speaker.route_at else timedelta.max
        if route not in (DIRECT, speaker.route):
            is_home = any(s.name == route for s in ranked(self._listed, heard.state.node)[:1])
            has_cell = heard.state.job != topics.NO_JOB or heard.via in self._shards
            if not is_home and not (has_cell and age > ROUTE_TIME):
                return False
        # A retained farewell may be of any age, but it is the best evidence until there is another.
        is_evidence = heard.is_current or speaker.route is None
        if is_evidence and (route != speaker.route or age > STAMP_TIME):
            speaker.route, speaker.route_at = route, self._now
        return True

    def changes(self) -> list[dict[str, object]]:
        """Return the argument of ``write``, which is empty if nothing has changed."""
        return [
            vars(speaker) | {"node": name}
            for name, speaker in self.by_node.items()
            if speaker != Speaker(*self._rows[name][2:])
        ]


def write(transaction: Transaction, changes: list[dict[str, object]]) -> None:
    """Store the result of ``Speakers.changes``."""
    if changes:
        transaction.connection().execute(
            update(Node).where(Node.name == bindparam("node")), changes
        )


def behind_revoked(transaction: Transaction) -> list[str]:
    """Name the vehicles whose usual route or unsigned reports are a revoked gateway's."""
    query = select(Node.name).where(Node.state == "revoked", Node.role == GATEWAY_ROLE)
    if not (revoked := transaction.scalars(query).all()):
        return []
    is_behind = Node.route.in_(revoked) | Node.relayed_by.in_(revoked)
    return list(transaction.scalars(select(Node.name).where(is_behind)))


def free(transaction: Transaction, names: Collection[str]) -> None:
    """Forget these vehicles' gateways, so that their next gateway becomes their usual route."""
    rows = update(Node).where(Node.name.in_(names))
    transaction.connection().execute(rows.values(relayed_by=None))
    transaction.connection().execute(
        rows.where(Node.route != DIRECT).values(route=None, route_at=None)
    )
