"""Nodes: every node of the fleet, filtered and sorted; what is done to many at once; and a map."""

import math
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from typing import Any

from nicegui.events import GenericEventArguments

from hetertrain_cloud.client import routes
from hetertrain_cloud.console import words
from hetertrain_cloud.console.view import Screen, View, link_cell, to
from hetertrain_cloud.console.widgets import forms
from hetertrain_cloud.console.widgets.bulk import ChosenNodes
from hetertrain_cloud.console.widgets.charts import NodeMap
from hetertrain_cloud.console.widgets.elements import (
    Region,
    button,
    card,
    empty,
    icon,
    link,
    shares,
    tag,
)
from hetertrain_cloud.console.widgets.forms import Dialog, FormField
from hetertrain_cloud.console.widgets.list_screen import (
    Columns,
    List,
    ListColumn,
    ListFilter,
    Options,
)
from hetertrain_cloud.schemas.fleet import Fleet, Position
from hetertrain_cloud.schemas.jobs import JobPage
from hetertrain_cloud.schemas.nodes import NodeShown
from hetertrain_cloud.text import node_text
from hetertrain_core.base.text import first_of
from hetertrain_core.base.url_paths import url_path
from hetertrain_core.protocol.topics import CLOUD_CELL
from hetertrain_core.releases.standing import Standing

JOBS = 200
COUNT_SECONDS = 5.0
NOTHING = ("No node yet", "A node joins with an enrolment token.", to("/claims"), "Add a node")
FILTERS = (
    ListFilter("contains", "Name contains", "search"),
    ListFilter("state", "Enrolment"),
    ListFilter("role", "Role", options=(("vehicle", "vehicles"), ("edge", "gateways"))),
    ListFilter("doing", "Status", write=words.label),
    ListFilter("held_by", "Blocked by rule"),
    ListFilter("tier", "Bandwidth class"),
    ListFilter("cell", "Connected to"),
    ListFilter("job", "Job"),
    ListFilter("label", "Label"),
    ListFilter("software", "Software"),
)


def work_shares(by_doing: Mapping[str, int]) -> None:
    """Show what nodes do, by how many."""
    parts = [
        (words.label(doing), num, node_text.doing_tone(doing)) for doing, num in by_doing.items()
    ]
    shares(parts, "Nodes by status")


def node_cell(name: str) -> dict[str, str]:
    """Return a cell with the way to a node."""
    return link_cell("nodes", name)


def cell_cell(name: str) -> dict[str, str]:
    """Return a cell with the way to the gateway of a cell, if it has one."""
    return {"text": "cloud"} if name == CLOUD_CELL else node_cell(name)


def last_seen(node: NodeShown) -> datetime | str | None:
    """Say when a node was heard last."""
    is_online = node.live and node.live.is_online
    return "now" if is_online else node.seen_at


def release_cell(node: NodeShown) -> dict[str, str] | None:
    """Link to the release that a vehicle runs, and name those of its other models."""
    if node.releases is None or node.role != "vehicle":
        return None
    names = [each.name for each in node.releases if each.state != Standing.UNDISCLOSED]
    if not names:
        return {"text": "undisclosed" if node.releases else "none reported"}
    others = first_of(names[1:], 2)
    return link_cell("releases", names[0]) | {"note": others and f"also {others}"}


COLUMNS: Columns[NodeShown] = (
    ListColumn("Node", lambda node: node_cell(node.name), "link", sort="name"),
    ListColumn("Status", node_text.state, "pill"),
    ListColumn("Release", release_cell, "link"),
    ListColumn("Bandwidth class", lambda node: node.live and node.live.tier),
    ListColumn("Connected to", lambda node: node.live and cell_cell(node.live.cell), "link"),
    ListColumn("Labels", lambda node: words.label_texts(node.labels), "labels", phone=False),
    ListColumn("Software", lambda node: node.software, phone=False),
    ListColumn("Training version", node_text.version, "number", sort="version", phone=False),
    ListColumn(
        "Updates",
        lambda node: node.live and node.live.updates,
        "number",
        sort="updates",
        phone=False,
    ),
    ListColumn(
        "Sent recently",
        lambda node: node.live and node.live.bytes_up,
        "bytes",
        sort="bytes_up",
        phone=False,
    ),
    ListColumn("Last seen", last_seen, "ago", sort="seen"),
)


def options_of(counts: Fleet, jobs: JobPage) -> dict[str, Options]:
    """Return what nodes can be filtered by, with how many there are of each.

    ``counts`` is the API's answer for the fleet, and ``jobs`` its first page of jobs.
    """

    def counted(of: Mapping[str, int], kind: str, write: Callable[[str], str] = str) -> Options:
        listed = [(key, f"{write(key)} ({num:,})") for key, num in of.items()]
        return listed + forms.unlisted(counts.left_out.get(kind, 0))

    names = [(job.name, job.name) for job in jobs.items]
    labels = {
        f"{key}={value}": num
        for key, values in counts.labels.items()
        for value, num in values.items()
    }
    return {
        "state": counted(counts.by_state, "by_state"),
        "doing": counted(counts.by_doing, "by_doing", words.label),
        "held_by": counted(counts.not_eligible_by_rule, "not_eligible_by_rule"),
        "tier": counted(counts.by_tier, "by_tier"),
        "cell": counted(counts.by_cell, "by_cell"),
        "software": counted(counts.by_software, "by_software"),
        "job": names + forms.unlisted(jobs.total - len(names)),
        "label": counted(labels, "labels"),
    }


def places(found: Sequence[Position]) -> dict[str, tuple[str, list[dict[str, Any]]]]:
    """Divide places by what nodes do, each with its colour."""
    groups: dict[str, tuple[str, list[dict[str, Any]]]] = {}
    for each in found:
        colour = f"var(--fill-{node_text.doing_tone(each.doing)})"
        _, nodes = groups.setdefault(words.label(each.doing), (colour, []))
        place = [each.longitude, each.latitude]
        nodes.append({"name": each.node, "value": place, "href": to(url_path("nodes", each.node))})
    return groups


class Nodes:
    """The screen."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._has_map = False
        self._filters: dict[str, str] = {}
        """The viewer's own, by name."""
        self._counted: tuple[dict[str, str], float] = ({}, -math.inf)
        """What was asked for when nodes were counted last, and when that was."""

    async def build(self) -> None:
        """Make the screen."""
        view = self._view
        with view.head():
            if view.may("claims:write"):
                link("Add a node", to("/claims", role="vehicle"), "button button-primary")
        with card():
            self._work = Region(work_shares)
            with tag("details") as fold:
                tag("summary", "Map")
                self._map = Region(self._make_map)
                self._scale = Region[str](lambda text: tag("p", text, "note"))
        fold.on("toggle", self._fold, args=["newState"])
        read = view.api.reader(routes.list_nodes())
        self._chosen = ChosenNodes(view, read, lambda: button("Set a label", self._label))
        with card("", "card-flush"):
            self._list = List(
                view,
                "Nodes",
                read,
                COLUMNS,
                key=lambda each: each.name,
                nothing=view.offer("claims:write", *NOTHING),
                filters=FILTERS,
                on_page=self._follow,
                on_choose=self._chosen.show if view.may("nodes:write") else None,
            )
        tag("p", "Traffic is counted since a node started or its job changed.", "note is-wide")
        self._chosen.follow(self._list)
        with self._list.filters.row:
            self._saved = Region(self._show_saved, "row")
        self._jobs = await view.api.send(routes.list_jobs(limit=JOBS))
        await self._read_saved()
        await view.live(self._list.refresh)

    async def _count(self) -> None:
        """Count what matches: for the bar, the menu of filters and the map."""
        asked = self._list.asked
        self._counted = asked, time.monotonic()
        if not self._list.total:
            self._work.show({})
            return
        counts = await self._view.api.send(routes.show_fleet(**asked))
        self._work.show(counts.by_doing)
        self._list.filters.offer(options_of(counts, self._jobs))
        if self._has_map:  # Where thousands of nodes are is not asked for unless somebody looks.
            positions = await self._view.api.send(routes.list_positions(**asked))
            found = positions.items
            self._map.show(bool(found))
            square = self._drawn.show(places(found)) if found else None
            text = f"A square is {square:g} km wide. Scroll to zoom, drag to move, click a node."
            if more := positions.total - len(found):
                text += f" The map omits {words.many(more, 'more node')}: filter the list."
            self._scale.show(text if square else "")

    async def _fold(self, event: GenericEventArguments) -> None:
        self._has_map = event.args["newState"] == "open"
        await self._view.attempt(self._count())

    def _make_map(self, has_places: bool) -> None:
        if has_places:
            self._drawn = NodeMap()
        else:
            empty(
                "No node shares its position", "A vehicle's owner enables this with share_position."
            )

    async def _follow(self, _: object) -> None:
        """Follow the list: what is chosen in it, and what it is filtered by."""
        self._chosen.show()
        self._saved.show((self._filters, self._list.query))
        asked, at = self._counted
        if self._list.asked != asked or time.monotonic() - at > COUNT_SECONDS:
            await self._count()

    async def _read_saved(self) -> None:
        items = (await self._view.api.send(routes.list_filters())).items
        self._filters = {item.name: item.query for item in items}

    def _show_saved(self, shown: tuple[dict[str, str], str]) -> None:
        """Show the viewer's own filters, each as a link, and a way to keep the present one."""
        saved, query = shown
        for name, kept in saved.items():
            with tag("span", "", "chip"):
                link(name, f"{to('/nodes')}?{kept}")
                end = tag("button", "", "chip-end", type="button", aria_label=f"Delete {name}")
                with end.on("click", lambda name=name: self._forget(name)):
                    icon("close")
        if query and query not in saved.values():
            button("Save this filter", self._save, "button-small")

    def _save(self) -> None:
        with Dialog(self._view, "Save this filter") as dialog:
            name = FormField("Name", example="charging in the north", required=True)

        async def keep() -> None:
            chosen = str(name.value).strip()
            request = routes.save_filter(chosen, body={"query": self._list.query})
            if await forms.send(self._view, {"name": name}, request) is not None:
                dialog.close()
                await self._read_saved()
                await self._list.refresh()

        dialog.buttons("Save", keep)

    async def _forget(self, name: str) -> None:
        if await self._view.succeeds(routes.delete_filter(name)):
            await self._read_saved()
            await self._list.refresh()

    def _label(self) -> None:
        nodes = self._chosen.names
        with Dialog(self._view, f"Set a label on {words.many(len(nodes), 'node')}") as dialog:
            key = FormField("Label", example="region", required=True)
            value = FormField("Value", hint="Leave empty to remove the label.", example="north")

        async def done() -> None:
            name = str(key.value).strip()
            if not name:
                key.complain("Enter a label.")
                key.focus()
                return
            dialog.close()
            await self._chosen.carry_out("label", nodes, {name: str(value.value).strip() or None})

        dialog.buttons("Set the label", done)


async def build(view: View) -> None:
    """Make the screen."""
    await Nodes(view).build()


SCREEN = Screen("/nodes", "Nodes", build, "nodes:read", "Fleet", "Nodes")
