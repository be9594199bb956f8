"""A data centre's shards, on the screen of gateways: how each is, and draining and removing one."""

from functools import partial

from hetertrain_cloud.client import routes
from hetertrain_cloud.client.request import Route
from hetertrain_cloud.console.screens.nodes import node_cell
from hetertrain_cloud.console.view import View
from hetertrain_cloud.console.widgets.elements import card
from hetertrain_cloud.console.widgets.list_screen import Action, Columns, List, ListColumn
from hetertrain_cloud.schemas.fleet import CellShown
from hetertrain_cloud.text import depot_text

COLUMNS: Columns[CellShown] = (
    ListColumn("Shard", lambda cell: node_cell(cell.name), "link"),
    ListColumn("Status", depot_text.state, "pill"),
    ListColumn("Address", lambda cell: f"{cell.host}:{cell.port}", "code", phone=False),
    ListColumn("Sessions", lambda each: each.sessions, "number"),
    ListColumn("Backlog", depot_text.backlog),
    ListColumn("Last seen", lambda cell: "now" if cell.is_up else cell.seen_at, "ago"),
)


def shard_list(view: View) -> List[CellShown]:
    """Show the shards."""

    def ask(word: str, text: str, cell: CellShown, route: Route[object]) -> None:
        do = partial(view.order, route(cell.name), "Request accepted.", cells.refresh)
        view.confirm(f"{word} {cell.name}?", text, word, do)

    def drain(cell: CellShown) -> None:
        text = "Its vehicles move to other shards, and it forwards its backlog to the cloud."
        if cell.is_depot:
            text = "It accepts no more updates, and forwards its backlog to the cloud."
        ask("Drain", text, cell, routes.drain_shard)

    def resume(cell: CellShown) -> None:
        text = "Its share of the vehicles returns to it."
        if cell.is_depot:
            text = "It accepts updates again."
        ask("Resume", text, cell, routes.resume_shard)

    def remove(cell: CellShown) -> None:
        text = "Its gateways are decommissioned. If it is restarted, it enrols again."
        ask("Remove", text, cell, routes.remove_shard)

    actions = [
        Action("Drain", drain, lambda cell: not cell.is_to_drain and cell.state != "drained"),
        Action("Resume", resume, lambda cell: cell.is_to_drain),
        Action("Remove", remove, lambda cell: cell.state == "drained", rare=True),
    ]
    with card("Shards and depots", "card-flush"):
        cells = List(
            view,
            "Shards",
            view.api.reader(routes.list_shards()),
            COLUMNS,
            actions if view.may("nodes:write") else [],
            key=lambda each: each.name,
            nothing=("No shards left", "Vehicles use the cloud's broker."),
        )
    return cells
