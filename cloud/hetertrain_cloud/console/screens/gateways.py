"""Gateways: each with its cell, its link to the cloud, and what it has not delivered yet."""

from hetertrain_cloud.client import routes
from hetertrain_cloud.console import words
from hetertrain_cloud.console.screens import shards
from hetertrain_cloud.console.screens.nodes import node_cell
from hetertrain_cloud.console.view import Screen, View, to
from hetertrain_cloud.console.widgets.elements import card, link, tag
from hetertrain_cloud.console.widgets.list_screen import Columns, List, ListColumn
from hetertrain_cloud.schemas.fleet import GatewayShown
from hetertrain_cloud.text import node_text
from hetertrain_cloud.text.description import counts

ADD = to("/claims", role="edge")
NOTHING = (
    "No gateway yet",
    "A gateway merges the updates of the vehicles near it, which saves traffic to the cloud. "
    "Vehicles work without one, too.",
    ADD,
    "Add a gateway",
)


def members(gateway: GatewayShown) -> dict[str, str]:
    """Say how many nodes are in a gateway's cell, and what they do."""
    by_doing = gateway.members
    return {
        "text": words.many(sum(by_doing.values()), "node"),
        "href": to("/nodes", cell=gateway.name, state="active"),
        "note": counts(by_doing),
    }


def uplink(gateway: GatewayShown) -> str | None:
    """Say how fast a gateway's link to the cloud is."""
    if gateway.job is None:
        return None
    return f"{gateway.tier}, {words.rate(gateway.goodput_bits_per_second)}"


COLUMNS: Columns[GatewayShown] = (
    ListColumn("Gateway", lambda gateway: node_cell(gateway.name), "link"),
    ListColumn("Status", node_text.gateway_state, "pill"),
    ListColumn("Nodes", members, "link"),
    ListColumn("Link", uplink, phone=False),
    ListColumn("Backlog", node_text.gateway_backlog),
    ListColumn("Version", node_text.gateway_version, phone=False),
    ListColumn("From its nodes", lambda each: each.cell_bytes_up, "bytes", phone=False),
    ListColumn("To the cloud", lambda each: each.bytes_up, "bytes", phone=False),
    ListColumn("From the cloud", lambda each: each.bytes_down, "bytes", phone=False),
    ListColumn("Last seen", lambda each: "now" if each.is_online else each.seen_at, "ago"),
)


async def build(view: View) -> None:
    """Make the screen."""
    with view.head():
        if view.may("claims:write"):
            link("Add a gateway", ADD, "button button-primary")
    has_cells = bool((await view.api.send(routes.list_shards(limit=1))).items)
    cell_list = shards.shard_list(view) if has_cells else None
    with card("Gateways" if has_cells else "", "card-flush"):
        read = view.api.reader(routes.list_gateways())
        nothing = view.offer("claims:write", *NOTHING)
        gateways = List(
            view, "Gateways", read, COLUMNS, key=lambda each: each.name, nothing=nothing
        )
    note = "A depot has a gateway for each job, and one for vehicles without a job. " * has_cells
    tag("p", f"{note}Traffic is counted since a gateway started.", "note is-wide")

    async def refresh() -> None:
        if cell_list is not None:
            await cell_list.refresh()
        await gateways.refresh()

    await view.live(refresh)


SCREEN = Screen("/gateways", "Gateways", build, "nodes:read", "Fleet", "Gateways")
