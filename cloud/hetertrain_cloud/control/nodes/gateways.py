"""Lists the gateways, with what they report of their cells."""

from collections import Counter

from sqlalchemy import select

from hetertrain_cloud.control.db.pages import by_name, page_of
from hetertrain_cloud.control.db.tables import Node, Shard
from hetertrain_cloud.control.nodes.fleet import FleetCensus, most
from hetertrain_cloud.control.nodes.live import LiveFleet
from hetertrain_cloud.control.stores import Stores
from hetertrain_cloud.schemas.fleet import GatewayShown
from hetertrain_cloud.schemas.pages import Page
from hetertrain_core.protocol.exchanges.shards import gateway_name
from hetertrain_core.protocol.messages import GATEWAY_ROLE
from hetertrain_core.protocol.topics import NO_JOB
from hetertrain_core.releases.phrases import reworded


def gateway_page(
    stores: Stores, fleet: FleetCensus, live: LiveFleet, limit: int, cursor: str | None
) -> Page[GatewayShown]:
    """List gateways, by name."""
    query = by_name(Node, cursor).where(Node.role == GATEWAY_ROLE)
    with stores.database.read() as transaction:
        rows = transaction.scalars(query.limit(limit + 1)).all()
        depots = transaction.execute(select(Shard.name, Shard.jobs).where(Shard.is_depot)).all()
    depot_of = {gateway_name(name, job): name for name, jobs in depots for job in (NO_JOB, *jobs)}
    gateways, next_cursor = page_of(rows, limit, lambda node: node.name)
    cells = fleet.census(stores.now()).total.cells
    items = [
        _gateway(live, node, most(cells.get(node.name, Counter())), depot_of.get(node.name))
        for node in gateways
    ]
    return Page(items=items, next_cursor=next_cursor)


def _gateway(
    live: LiveFleet, node: Node, members: dict[str, int], depot: str | None
) -> GatewayShown:
    ((seen, is_online),) = live.presence([node.name])
    said = None if seen is None else seen.state
    status = None if said is None else live.status(said.job, node.name)
    return GatewayShown.model_validate(
        {name: getattr(said, name, None) for name in GatewayShown.model_fields}
        | {"name": node.name, "state": node.state, "seen_at": node.seen_at}
        | {"is_online": is_online, "members": members, "is_in_depot": depot is not None}
        | {"is_dormant": not is_online and depot is not None and live.is_online(depot)}
        | {"waiting_for": None if said is None else reworded(said.waiting_for)}
        | {"has_own_broker": live.has_own_broker(node.name)}
        | {"local": status and status.local, "cell_bytes_up": status and status.uplink_bytes}
    )
