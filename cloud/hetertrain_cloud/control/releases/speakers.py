"""Decides whether a report on releases is a vehicle's own.

A signed report counts on any route. Once a vehicle has signed, nothing unsigned counts in its name,
whatever version a heartbeat states. A vehicle without a key cannot sign, so its report counts only
by its *usual route*, which ``usual_route`` decides. A silent route is never forgotten here, or one
message could speak for all cars on holiday: another gateway's week begins only when it first relays
the vehicle.
"""

from collections.abc import Collection
from dataclasses import dataclass, fields
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import NamedTuple

from sqlalchemy import bindparam, select, update
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control import shards
from hetertrain_cloud.control.db.tables import Node
from hetertrain_cloud.control.nodes.release_news import HeardState
from hetertrain_cloud.control.releases.releases import IS_VEHICLE
from hetertrain_cloud.decisions.usual_route import DIRECT
from hetertrain_core.identity.security import is_signed_by
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.messages import GATEWAY_ROLE
from hetertrain_core.releases.signed_states import States, verified, without_signature

CLOCK_LEAD_MAX = timedelta(days=1)
"""A signature's time that is further ahead does not show that the report is new."""


@dataclass
class Speaker:
    """What is stored about the source of one vehicle's reports. ``Node`` explains the fields."""

    route: str | None
    contested_at: datetime | None
    signed_at: datetime | None
    ignored_at: datetime | None


class OwnStates(NamedTuple):
    """The states that count as a vehicle's own. Unless they are current, only a verdict is new."""

    states: States
    is_current: bool
    relayed_by: str = ""
    """The gateway on whose word they rest, or empty if they are signed or came directly."""
    lacks_recent: bool = False
    """Whether the vehicle has signed windows or comparisons that this heartbeat lacks."""


class Speakers:
    """The stored sources of a batch of vehicles, which ``own`` updates and ``write`` stores."""

    def __init__(
        self,
        transaction: Transaction,
        names: Collection[str],
        now: datetime,
        expelled: Collection[str],
    ) -> None:
        """Read those of ``names`` that are active vehicles. ``expelled`` names gateways."""
        columns = (getattr(Node, each.name) for each in fields(Speaker))
        query = select(Node.name, Node.certificate, *columns).where(
            IS_VEHICLE, Node.name.in_(names)
        )
        self._rows = {row[0]: row for row in transaction.connection().execute(query)}
        self.by_node = {name: Speaker(*row[2:]) for name, row in self._rows.items()}
        self._now = now
        self._gateways = shards.known_gateways(transaction, expelled)

    def own(self, heard: HeardState) -> OwnStates | None:
        """Return what a heartbeat says about releases, or None if another may have written it."""
        node, releases = heard.state.node, heard.state.releases
        speaker, certificate = self.by_node[node], self._rows[node][1] or ""
        if signed := verified(node, releases, partial(is_signed_by, certificate)):
            is_current = heard.is_current and self._is_newest(speaker, heard, signed.signed_at)
            speaker.signed_at = speaker.signed_at or datetime.fromtimestamp(0, UTC)
            return OwnStates(signed.states, is_current, lacks_recent=signed.lacks_recent)
        if speaker.signed_at is not None or not self._is_usual(speaker, heard):
            return None
        return OwnStates(without_signature(releases), heard.is_current, heard.via)

    def _is_newest(self, speaker: Speaker, heard: HeardState, seconds: int) -> bool:
        """Tell a signed report from a replay. Its usual route is believed, since clocks jump."""
        is_usual, before = self._is_usual(speaker, heard), speaker.signed_at
        if seconds > (self._now + CLOCK_LEAD_MAX).timestamp():
            return is_usual
        at = datetime.fromtimestamp(seconds, UTC)
        if is_usual or before is None or at > before:
            speaker.route, speaker.contested_at = self._gateways.route_of(heard.via), None
            speaker.signed_at = at
        return at == speaker.signed_at

    def _is_usual(self, speaker: Speaker, heard: HeardState) -> bool:
        """Tell whether a heartbeat came by its vehicle's usual route, and update that route."""
        gateways, route = self._gateways, self._gateways.route_of(heard.via)
        has_no_vehicles = heard.state.job == topics.NO_JOB and heard.via not in gateways.shards
        if has_no_vehicles and route not in (DIRECT, speaker.route):
            return False
        contested = (self._now - (speaker.contested_at or self._now)).total_seconds()
        if not gateways.speaks_for(heard.state.node, heard.via, speaker.route, contested):
            if heard.is_current:
                speaker.contested_at = speaker.contested_at or self._now
            return False
        # A retained farewell may be of any age, but it is the best evidence until there is another.
        if heard.is_current or speaker.route is None:
            speaker.route, speaker.contested_at = route, None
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


def expelled_gateways(transaction: Transaction) -> dict[str, bool]:
    """Return the revoked and the decommissioned gateways, each with whether it was revoked."""
    is_expelled = Node.state.in_(("revoked", "decommissioned"))
    query = select(Node.name, Node.state).where(is_expelled, Node.role == GATEWAY_ROLE)
    return {name: state == "revoked" for name, state in transaction.execute(query)}


def free(transaction: Transaction, gateways: Collection[str]) -> None:
    """Let the next gateway of these gateways' vehicles become their usual route at once."""
    transaction.connection().execute(
        update(Node).where(Node.route.in_(gateways)).values(route=None)
    )
