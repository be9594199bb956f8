"""Gateways: each with its cell, its link to the cloud, and what it has not delivered yet."""

from __future__ import annotations

from typing import Any

from hetertrain_cloud.client import routes
from hetertrain_cloud.console import words
from hetertrain_cloud.console.elements import card, link, tag
from hetertrain_cloud.console.list_screen import Column, Columns, List
from hetertrain_cloud.console.screens import cells
from hetertrain_cloud.console.screens.nodes import node_cell
from hetertrain_cloud.console.view import Screen, View, to
from hetertrain_cloud.schemas.fleet import GatewayShown

ADD = to("/claims", role="edge")
USUAL = "waiting for updates, "
"""A gateway at work always waits for the next updates."""
NOTHING = (
    "No gateway yet",
    "A gateway merges the updates of the vehicles near it, which saves traffic to the cloud. "
    "Vehicles work without one, too.",
    ADD,
    "Add a gateway",
)


def status(gateway: GatewayShown) -> dict[str, Any]:
    """Say what a gateway does."""
    if gateway.state != "active":
        return {"text": gateway.state, "tone": words.NODE_TONES[gateway.state]}
    if not gateway.is_online:
        return {"text": "offline", "tone": "quiet" if gateway.is_in_depot else "bad"}
    doing, _, more = str(gateway.doing or "").partition("; ")
    waits = f"waiting for {gateway.waiting_for}" if gateway.waiting_for else ""
    if waits.startswith(USUAL):
        waits = ""
    note = "; ".join(filter(None, (more, waits)))
    return {"text": words.label(doing), "tone": words.doing_tone(doing), "note": note}


def members(gateway: GatewayShown) -> dict[str, str]:
    """Say how many nodes are in a gateway's cell, and what they do."""
    by_doing = gateway.members
    return {
        "text": words.many(sum(by_doing.values()), "node"),
        "href": to("/nodes", cell=gateway.name, state="active"),
        "note": ", ".join(f"{count:,} {words.label(doing)}" for doing, count in by_doing.items()),
    }


def uplink(gateway: GatewayShown) -> str | None:
    """Say how fast a gateway's link to the cloud is."""
    if gateway.job is None:
        return None
    return f"{gateway.tier}, {words.rate(gateway.goodput_bits_per_second)}"


def backlog(gateway: GatewayShown) -> str | None:
    """Say what a gateway still has to deliver."""
    if gateway.job is None:
        return None
    return cells.backlog(gateway) if gateway.is_online else "unknown"


def version(gateway: GatewayShown) -> str | None:
    """Say which version a gateway serves."""
    number, local = gateway.version, gateway.local
    if number is None:
        return None
    own = f", and {words.many(local, 'model')} of its own" if local else ""
    return ("none yet" if number < 0 else f"{number:,}") + own


COLUMNS: Columns[GatewayShown] = (
    Column("Gateway", lambda gateway: node_cell(gateway.name), "link"),
    Column("Status", status, "pill"),
    Column("Nodes", members, "link"),
    Column("Link", uplink, phone=False),
    Column("Backlog", backlog),
    Column("Version", version, phone=False),
    Column("From its nodes", lambda each: each.cell_bytes_up, "bytes", phone=False),
    Column("To the cloud", lambda each: each.bytes_up, "bytes", phone=False),
    Column("From the cloud", lambda each: each.bytes_down, "bytes", phone=False),
    Column("Last seen", lambda each: "now" if each.is_online else each.seen_at, "ago"),
)


async def build(view: View) -> None:
    """Make the screen."""
    with view.head():
        if view.may("claims:write"):
            link("Add a gateway", ADD, "button button-primary")
    has_cells = bool((await view.api.send(routes.list_cells(limit=1))).items)
    cell_list = cells.cell_list(view) if has_cells else None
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
