"""Describes shards and depots, for commands, the console and alerts alike."""

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from hetertrain_cloud.text import node_text
from hetertrain_cloud.text.description import State, Tone
from hetertrain_core.base.text import first_of, many

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.depots import DepotOfJob, DepotShown, UnconfirmedOrder
    from hetertrain_cloud.schemas.fleet import CellShown

NAMED_MAX = 5
_TONES: dict[str, Tone] = {
    "serving": "good",
    "draining": "warning",
    "offline": "away",
    "lost": "bad",
    "faulty": "bad",
}


def state(cell: CellShown) -> State:
    """Say how a shard or a depot is. Only a sound, connected depot is ``serving``."""
    depot = cell.depot
    is_offline = cell.is_depot and not cell.is_up and cell.state not in ("drained", "lost")
    text = "faulty" if depot and depot.problem else "offline" if is_offline else cell.state
    down = [each.job for each in cell.gateways if not each.is_up]
    unconfirmed = not_confirmed(pressing(depot)) if depot else []
    notes = (
        "depot" if cell.is_depot else "",
        "drained by an operator" if cell.is_to_drain else "",
        "shut down" if cell.state == "drained" and not cell.is_up else "",
        f"no gateway for {', '.join(down)}" if down and cell.is_up and not cell.is_depot else "",
        depot.problem if depot else "",
        first_of(unconfirmed, NAMED_MAX, "; "),
    )
    is_behind = unconfirmed and text in ("serving", "offline")
    tone = "warning" if is_behind else _TONES.get(text, "quiet")
    return State(text, tone, "; ".join(filter(None, notes)))


def backlog(cell: CellShown) -> str:
    """Say what a shard or a depot still has to deliver."""
    if cell.depot and cell.depot.backlog_updates is None:
        return unknown_backlog(cell.depot)
    return node_text.backlog(cell.backlog_updates, cell.backlog_bytes)


def _time(at: datetime) -> str:
    return f"{at.astimezone(UTC):%Y-%m-%d %H:%M} UTC"


def unknown_backlog(depot: DepotShown) -> str:
    """Say that a depot's backlog is unknown, with the last figure and its time."""
    return f"unknown ({many(depot.last_backlog_updates, 'update')} at {_time(depot.backlog_at)})"


def _link(depot: DepotShown) -> str:
    return "connected" if depot.is_connected else f"offline since {_time(depot.contact_at)}"


def _order(order: UnconfirmedOrder) -> str:
    vehicles = many(order.vehicles, "vehicle")
    if order.kind == "rollback":
        return f"the rollback of {order.names[0]}, and may still offer that release to {vehicles}"
    if order.kind == "publishers":
        return f"the revocation of a publisher, whom {vehicles} may still trust"
    shown = order.names[:NAMED_MAX]
    more = f" and {order.count - len(shown):,} more" * (order.count > len(shown))
    revocation = f"the revocation of {', '.join(shown)}{more}"
    if order.vehicles:
        return f"{revocation}, which concerns {order.vehicles:,} of its vehicles"
    return f"{revocation}, and may still admit {'it' if order.count == 1 else 'them'} on a visit"


def pressing(depot: DepotShown) -> list[UnconfirmedOrder]:
    """Return the unconfirmed orders that concern some of the depot's vehicles."""
    return [order for order in depot.unconfirmed if order.vehicles]


def not_confirmed(orders: Sequence[UnconfirmedOrder]) -> list[str]:
    """Return a clause for each order, of which a depot is the subject."""
    return [f"has not confirmed {_order(order)}" for order in orders]


def who_has_not_confirmed(depots: Sequence[DepotShown]) -> str:
    """Name the depots that lack one order, the most concerned first; empty: there are none.

    Each record must list that order alone.
    """
    behind = sorted((d for d in depots if d.unconfirmed), key=lambda d: -d.unconfirmed[0].vehicles)
    texts = [f"{d.name} ({_link(d)}) {not_confirmed(d.unconfirmed)[0]}" for d in behind[:NAMED_MAX]]
    if rest := behind[NAMED_MAX:]:
        vehicles = many(sum(each.unconfirmed[0].vehicles for each in rest), "vehicle")
        who = many(len(rest), "more depot has", "more depots have")
        texts.append(f"{who} not confirmed it, which concerns {vehicles}")
    return "; ".join(texts)


def trouble(depot: DepotShown) -> str:
    """Say what needs an operator's attention at a depot; empty: nothing does."""
    clauses = [f"has a problem: {depot.problem}"] * bool(depot.problem)
    text = first_of(clauses + not_confirmed(pressing(depot)), NAMED_MAX, ". It ")
    return text and f"{depot.name} ({_link(depot)}) {text}"


def of_job(depot: DepotOfJob) -> str:
    """Say how a depot keeps the cloud from knowing or helping a job's vehicles."""
    text = (
        f"{depot.name} serves {many(depot.vehicles, 'vehicle')} of the job, and is {_link(depot)}"
    )
    if depot.backlog_updates is None:
        text += f". Its backlog is {unknown_backlog(depot)}"
    return text + f". It has a problem: {depot.problem}" * bool(depot.problem)


def job_lines(depots: Sequence[DepotOfJob]) -> list[str]:
    """Describe the first of a job's depots, and count the others."""
    more = len(depots) - NAMED_MAX
    rest = [f"{more:,} more are offline or have a problem: see the list of shards"] * (more > 0)
    return [*map(of_job, depots[:NAMED_MAX]), *rest]
