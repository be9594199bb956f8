"""The fleet in numbers, on the map, and by gateway."""

from typing import Annotated

from fastapi import Query

from hetertrain_cloud.client import routes
from hetertrain_cloud.control.api.convention import Limit, NameCursor, Plane, Router, needs
from hetertrain_cloud.control.db.tables import Node
from hetertrain_cloud.control.nodes.fleet import NodeFilter, most
from hetertrain_cloud.control.nodes.gateways import gateway_page
from hetertrain_cloud.control.upkeep.history import samples
from hetertrain_cloud.schemas.fleet import (
    KEYS_SHOWN,
    POSITIONS_MAX,
    RULES_SHOWN,
    VALUES_SHOWN,
    Fleet,
    GatewayShown,
    History,
    Position,
    Positions,
    SampleShown,
)
from hetertrain_cloud.schemas.pages import Page

router = Router("fleet", needs("nodes:read"))
Wanted = Annotated[NodeFilter, Query()]


@router.serve(routes.show_fleet)
def show_fleet(plane: Plane, wanted: Wanted) -> Fleet:
    """Count the fleet, or the nodes that match all filters. A large fleet is counted every few
    seconds.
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


@router.serve(routes.list_positions)
def list_positions(plane: Plane, wanted: Wanted) -> Positions:
    """List the positions of the nodes that match all filters."""
    with plane.database.read() as transaction:
        found = plane.fleet.find(transaction, wanted, plane.now(), order=Node.name)
    items = []
    for (name, *_), seen, _, doing in found:
        latitude, longitude = (seen.state.latitude, seen.state.longitude) if seen else (None, None)
        if latitude is not None and longitude is not None:
            at = Position(node=name, latitude=latitude, longitude=longitude, doing=doing)
            items.append(at)
    return Positions(items=items[:POSITIONS_MAX], total=len(items))


@router.serve(routes.show_history)
def show_history(plane: Plane) -> History:
    """Show how many nodes were online and trained, and how many alerts there were, for 24 hours."""
    rows = samples(plane.database, plane.now())
    return History(items=[SampleShown.of(row) for row in rows])


@router.serve(routes.list_gateways)
def list_gateways(plane: Plane, limit: Limit = 50, cursor: NameCursor = None) -> Page[GatewayShown]:
    """List gateways, by name; `/nodes?cell=NAME` lists a gateway's nodes."""
    return gateway_page(plane.stores, plane.fleet, plane.live, limit, cursor)
