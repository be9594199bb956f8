"""The fleet in numbers, on the map, and by gateway."""

from __future__ import annotations

from collections import Counter
from datetime import datetime
from typing import Annotated

from fastapi import APIRouter, Query
from pydantic import Field
from sqlalchemy import select

from hetertrain.core.messages import GATEWAY_ROLE
from hetertrain_cloud.control.api.convention import (
    Limit,
    NameCursor,
    Page,
    Plane,
    needs,
    page_of,
)
from hetertrain_cloud.control.db.fields import Body
from hetertrain_cloud.control.db.tables import Node, Sample
from hetertrain_cloud.control.nodes.fleet import EXPIRING, EnrolmentState, NodeFilter, most
from hetertrain_cloud.control.nodes.live import LiveFleet
from hetertrain_cloud.control.upkeep.history import KEPT

RULES_SHOWN, KEYS_SHOWN, VALUES_SHOWN = 20, 32, 50
POSITIONS_MAX = 10_000
router = APIRouter(prefix="/api/v1", tags=["fleet"], dependencies=[needs("nodes:read")])
Wanted = Annotated[NodeFilter, Query()]


class Fleet(Body):
    """The nodes that match, counted. All but ``by_state`` is of active nodes, so that
    ``/nodes?state=active&tier=t1`` lists just those that ``by_tier`` counts.
    """

    by_state: dict[str, int] = Field(description="the state of nodes' enrolment")
    by_role: dict[str, int]
    online: int
    online_not_active: int = Field(
        description="nodes that are heard although they are revoked, or, if nothing is asked for, "
        "were never enrolled"
    )
    by_doing: dict[str, int] = Field(
        description="what nodes do; `link_closed`: a rule or budget keeps them from using their "
        "link; `offline`: the others that are not online",
        examples=[{"training": 120, "not_eligible": 31, "link_closed": 9, "offline": 4}],
    )
    by_tier: dict[str, int] = Field(description="by the newest heartbeats, of offline nodes too")
    by_cell: dict[str, int] = Field(description="by the newest heartbeats, of offline nodes too")
    by_software: dict[str, int] = Field(
        description="by the version that each last ran, of offline nodes too; `unknown`: it was "
        "never heard, or only through a gateway before 0.4.0; `other`: its text is "
        "not a version number",
        examples=[{"0.4.0": 110, "0.3.0": 14}],
    )
    not_eligible_by_rule: dict[str, int] = Field(
        description="nodes that may not train now, by the rule that is not met; the first "
        f"{RULES_SHOWN}",
        examples=[{"Vehicle.Speed < 1": 25}],
    )
    labels: dict[str, dict[str, int]] = Field(
        description=f"labels in use, at most {KEYS_SHOWN} keys with {VALUES_SHOWN} values each",
        examples=[{"region": {"north": 80, "south": 40}}],
    )
    left_out: dict[str, int] = Field(
        description="how many entries each field lacks that has reached its limit",
        examples=[{"labels": 12}],
    )
    certificates_expiring: int = Field(
        description=f"certificates that expire within {EXPIRING.days} days, or have expired"
    )
    bytes_up: int = Field(description="sent by nodes, each since it started or its job changed")
    bytes_down: int = Field(description="received by nodes, in the same periods")
    month_bytes: int = Field(
        0, description="sent and received by `month_nodes` this month, over all jobs and restarts"
    )
    month_nodes: int = Field(
        0,
        description="nodes that have reported traffic this month; vehicles in a private job or "
        "behind a gateway's own broker do not",
    )


class Position(Body):
    """Where a node is."""

    node: str
    latitude: float
    longitude: float
    doing: str = Field(description="as in filters; a node that is offline was last heard there")


class Positions(Body):
    """Where nodes are that share their position."""

    items: list[Position] = Field(description=f"at most {POSITIONS_MAX}")
    total: int = Field(description="how many nodes match and share their position")


class SampleShown(Body):
    """The fleet at one moment."""

    at: datetime
    online: int = Field(description="active nodes that were online", examples=[118])
    training: int = Field(description="nodes that trained, or took part in a synchronisation")
    alerts: int = Field(description="alerts that were critical or warnings")


class History(Body):
    """The fleet over the last 24 hours."""

    items: list[SampleShown] = Field(
        description="one every five minutes, oldest first; none while the broker was not reached"
    )


class GatewayShown(Body):
    """A gateway, and its cell in numbers. What it has not said since the server's start is null."""

    name: str
    state: EnrolmentState
    seen_at: datetime | None
    is_online: bool
    job: str | None
    doing: str | None
    waiting_for: str | None
    has_own_broker: bool = Field(
        description="its cell has its own broker, so its members are seen through the gateway"
    )
    members: dict[str, int] = Field(
        description="active nodes of its cell by what they do, as `/nodes?state=active&cell=NAME` "
        "lists them",
        examples=[{"training": 5, "offline": 1}],
    )
    tier: str | None
    goodput_bits_per_second: int | None
    version: int | None = Field(description="the cloud's newest version that it has; -1: none")
    local: int | None = Field(
        description="models that it has made on that version without the cloud; 0: it serves the "
        "cloud's; null: not reported recently"
    )
    backlog_updates: int | None = Field(description="updates that the cloud has not settled")
    backlog_bytes: int | None
    cell_bytes_up: int | None = Field(
        description="updates that its cell has sent since the gateway's start; `bytes_up` is "
        "what it sent to the cloud meanwhile; null: not reported recently"
    )
    bytes_up: int | None
    bytes_down: int | None
    month_bytes: int | None = Field(description="sent and received this month")


@router.get("/fleet")
def show_fleet(plane: Plane, wanted: Wanted) -> Fleet:
    """Count the fleet, or the nodes for which all that is asked for holds; for overviews and menus
    of filters. A large fleet is counted every few seconds.
    """
    counts = plane.fleet.count(wanted, plane.now())
    labels = counts.labels()
    keys = sorted(labels, key=lambda key: (-labels[key].total(), key))[:KEYS_SHOWN]
    counters = {
        "by_state": counts.by_state(),
        "by_role": counts.by_role(),
        "by_doing": counts.by_doing,
        "by_tier": counts.by_tier,
        "by_software": counts.by_software,
        "by_cell": counts.by_cell(),
        "not_eligible_by_rule": counts.not_eligible,
    }
    shown = {name: most(counter) for name, counter in counters.items()}
    shown["not_eligible_by_rule"] = most(counts.not_eligible, RULES_SHOWN)
    shown_labels = {key: most(labels[key], VALUES_SHOWN) for key in keys}
    lacking = {name: len(counter) - len(shown[name]) for name, counter in counters.items()}
    lacking["labels"] = sum(len(labels[key]) - len(shown_labels.get(key, ())) for key in labels)
    left_out = {name: num for name, num in lacking.items() if num}
    return Fleet.of(counts, **shown, labels=shown_labels, left_out=left_out)


@router.get("/fleet/positions")
def list_positions(plane: Plane, wanted: Wanted) -> Positions:
    """Say where nodes are for which all that is asked for holds; to draw a map."""
    with plane.database.read() as transaction:
        found = plane.fleet.find(transaction, wanted, plane.now(), order=Node.name)
    items = []
    for (name, *_), seen, _, doing in found:
        latitude, longitude = (seen.state.latitude, seen.state.longitude) if seen else (None, None)
        if latitude is not None and longitude is not None:
            at = Position(node=name, latitude=latitude, longitude=longitude, doing=doing)
            items.append(at)
    return Positions(items=items[:POSITIONS_MAX], total=len(items))


@router.get("/fleet/history")
def show_history(plane: Plane) -> History:
    """Show how many nodes were online and trained, and how many alerts there were, for 24 hours."""
    query = select(Sample).where(Sample.at >= plane.now() - KEPT).order_by(Sample.at)
    with plane.database.read() as transaction:
        rows = transaction.scalars(query).all()
    return History(items=[SampleShown.of(row) for row in rows])


@router.get("/gateways")
def list_gateways(plane: Plane, limit: Limit = 50, cursor: NameCursor = None) -> Page[GatewayShown]:
    """List gateways, by name; `/nodes?cell=NAME` lists the nodes of a cell."""
    query = select(Node).where(Node.role == GATEWAY_ROLE, Node.name > (cursor or ""))
    with plane.database.read() as transaction:
        rows = transaction.scalars(query.order_by(Node.name).limit(limit + 1)).all()
    gateways, next_cursor = page_of(rows, limit, lambda node: node.name)
    cells = plane.fleet.census(plane.now()).total.cells
    items = [_gateway(plane.live, node, most(cells.get(node.name, Counter()))) for node in gateways]
    return Page(items=items, next_cursor=next_cursor)


def _gateway(live: LiveFleet, node: Node, members: dict[str, int]) -> GatewayShown:
    ((seen, is_online),) = live.presence([node.name])
    said = None if seen is None else seen.state
    status = None if said is None else live.status(said.job, node.name)
    return GatewayShown.model_validate(
        {name: getattr(said, name, None) for name in GatewayShown.model_fields}
        | {"name": node.name, "state": node.state, "seen_at": node.seen_at}
        | {"is_online": is_online, "members": members}
        | {"has_own_broker": live.has_own_broker(node.name)}
        | {"local": status and status.local, "cell_bytes_up": status and status.uplink_bytes}
    )
