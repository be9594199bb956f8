"""The cloud's one record of each depot: its last contact, its problem, its backlog, and the orders
that it has not confirmed. Whatever tells an operator of a depot calls ``read``.

The record is the depot's row, so it survives a restart, and all replicas agree on it. Check-ins
write it here, and the leader adds what the broker tells (``leader.depots``).

An order counts as heard only when the depot has confirmed it. The audit trail numbers all orders,
so two of its numbers say how far a depot has come:

- ``rights_heard`` covers the revocations of nodes. It advances when a check-in names the current
  access rights as installed.
- ``assignments_heard`` covers rollbacks and the revocations of publishers. It advances when the
  depot lists the current assignments of all its vehicles. That says nothing of the vehicles
  themselves, for which there is ``releases.confirmation``.
"""

import json
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from enum import StrEnum
from functools import cache, cached_property

from sqlalchemy import Text, cast, select, update
from sqlalchemy.orm import InstrumentedAttribute
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control import shards
from hetertrain_cloud.control.access.pki.authority import CLOCK_SKEW
from hetertrain_cloud.control.db.tables import (
    AuditEntry,
    AuditHead,
    BrokerGuest,
    Job,
    Node,
    Release,
    ReleaseVerdict,
    Shard,
)
from hetertrain_cloud.control.nodes.live import LiveFleet
from hetertrain_cloud.control.nodes.node_reasons import store_failure
from hetertrain_cloud.control.releases.releases import rollout_of
from hetertrain_cloud.control.releases.rollout.rollout_state import Labels, Rollout
from hetertrain_cloud.schemas.depots import NAMES_SHOWN, DepotOfJob, DepotShown, UnconfirmedOrder
from hetertrain_core.base.text import many, printable
from hetertrain_core.identity.check_in import CheckIn
from hetertrain_core.protocol.messages import GATEWAY_ROLE
from hetertrain_core.releases.standing import GONE

CONTACT_PRECISION = timedelta(minutes=1)
"""While a depot is connected and has no news, its last contact is stored this often."""
CONTACT_DOUBT = timedelta(minutes=10)
"""After a restart of the cloud, a depot may have been connected this long after that time."""
ROLLBACK, PUBLISHERS = "release_taken_back", "publishers_announced"
REVOCATIONS = ("node_revoked", "node_decommissioned")
"""The audit trail's actions for the orders that a depot must hear."""
IDLE = ("no_active_nodes", "nodes_elsewhere", "members")
"""What a job may seem to wait for when the cause is a depot."""


class DepotProblem(StrEnum):
    """The keys of ``Shard.problems``. An accepted check-in renews all but ``STORE``."""

    CLOCK = "clock"
    DISK = "disk"
    STORE = "store"
    """A gateway's heartbeat says that it cannot write."""
    CHECK_IN = "check_in"
    """The depot answers at the broker, but no check-in of it is accepted."""


def newest_order(transaction: Transaction) -> int:
    """Return the number that covers all orders so far."""
    return transaction.scalars(select(AuditHead.number)).one()


def note_check_in(transaction: Transaction, cell: Shard, said: CheckIn, now: datetime) -> None:
    """Record an accepted check-in of a depot."""
    if cell.checked_in_at is None:  # A new depot holds nothing that an earlier order could undo.
        cell.rights_heard = cell.assignments_heard = newest_order(transaction)
    cell.checked_in_at, cell.counted_at, cell.refusal = now, now, ""
    found = {DepotProblem.CHECK_IN: ""}
    # A captured check-in can be replayed for ten minutes, so an older one changes no problem.
    if said.at >= cell.dated_at:
        cell.dated_at = said.at
        found[DepotProblem.CLOCK] = clock_problem(
            said.at if said.clock is None else said.clock, now
        )
        found[DepotProblem.DISK] = said.disk_problem
    cell.problems = _with(cell.problems, found)


def clock_problem(clock: int, now: datetime) -> str:
    """Say how far a depot's clock is off; empty: it is right."""
    seconds = clock - now.timestamp()
    if abs(seconds) <= CLOCK_SKEW.total_seconds():
        return ""
    units = (("day", 86_400), ("hour", 3600), ("minute", 60))
    unit, size = next(each for each in units if abs(seconds) >= 2 * each[1])
    way = "ahead" if seconds > 0 else "behind"
    return f"its clock is {many(round(abs(seconds) / size), unit)} {way}"


def note_refusal(transaction: Transaction, name: str, why: str) -> None:
    """Keep why a signed check-in was refused. It may have been a replay, so this is no problem
    until the depot itself fails to check in.
    """
    transaction.execute(update(Shard).where(Shard.name == name, Shard.is_depot).values(refusal=why))


def note_heard(
    transaction: Transaction, name: str, mark: InstrumentedAttribute[int], number: int
) -> None:
    """Advance ``Shard.rights_heard`` or ``Shard.assignments_heard``."""
    transaction.execute(
        update(Shard).where(Shard.name == name, mark < number).values({mark: number})
    )


def news(cell: Shard, record: DepotShown, live: LiveFleet, *, is_mute: bool) -> dict[str, object]:
    """Return the columns that a connected depot's heartbeats change; empty: nothing is due.

    Args:
        is_mute: whether the depot has answered calls without checking in.
    """
    heard = [seen for seen, is_on in live.presence(shards.gateway_names(cell)) if seen and is_on]
    if all(seen.is_retained for seen in heard):  # The broker may have kept them for days.
        return {}
    found = {
        DepotProblem.STORE: next(filter(None, (store_failure(each.state) for each in heard)), "")
    }
    if is_mute:
        why = cell.refusal or "it reaches the broker, but not the API"
        found[DepotProblem.CHECK_IN] = (
            f"{why}, so it takes no revocations, new jobs or certificates"
        )
    changes: dict[str, object] = {"problems": _with(cell.problems, found)}
    is_same = record.backlog_updates in (None, shards.total(cell, "backlog_updates"))
    is_recent = record.contact_at < cell.seen_at + CONTACT_PRECISION
    if is_same and is_recent and changes["problems"] == cell.problems:
        return {}
    if record.backlog_updates is not None:
        figures = [each.model_dump() for each in shards.figures(cell, live, is_heard=True)]
        changes |= {"gateways": figures, "counted_at": record.backlog_at}
    return changes | {"seen_at": record.contact_at}


def _with(problems: Mapping[str, str], found: Mapping[DepotProblem, str]) -> dict[str, str]:
    both = {**problems, **{key.value: printable(text) for key, text in found.items()}}
    return {key: text for key, text in both.items() if text}


def read(
    transaction: Transaction,
    live: LiveFleet,
    now: datetime,
    about: Node | Release | None = None,
    names: Collection[str] | None = None,
) -> list[DepotShown]:
    """Return the records of the depots with these ``names``, or of all, by name.

    Args:
        about: if given, the records list only the order that concerns this node or release.
    """
    active = select(Node.name).where(Node.name == Shard.name, Node.state == "active").exists()
    query = select(Shard).where(Shard.is_depot, active).order_by(Shard.name)
    rows = transaction.scalars(query if names is None else query.where(Shard.name.in_(names))).all()
    if not rows:
        return []
    orders = _Orders(transaction, rows, about)
    trains = (Job.wanted == "running") & (Job.state != "completed")
    running = set(transaction.scalars(select(Job.name).where(trains)))
    return [_record(cell, live, now, orders, running) for cell in rows]


def _record(
    cell: Shard, live: LiveFleet, now: datetime, orders: _Orders, running: set[str]
) -> DepotShown:
    is_connected = live.is_online(cell.name)
    contact_at = now if is_connected else cell.seen_at
    figures = shards.figures(cell, live, is_heard=is_connected)
    is_known = is_connected and running.intersection(cell.jobs) <= {
        f.job for f in figures if f.is_up
    }
    backlog = sum(each.backlog_updates for each in figures)
    kinds = (
        key
        for key in DepotProblem
        if key != DepotProblem.STORE or DepotProblem.DISK not in cell.problems
    )
    return DepotShown(
        name=cell.name,
        is_connected=is_connected,
        contact_at=contact_at,
        problem="; ".join(cell.problems[key] for key in kinds if key in cell.problems),
        backlog_updates=backlog if is_known else None,
        last_backlog_updates=backlog if is_known else shards.total(cell, "backlog_updates"),
        backlog_at=now if is_known else cell.counted_at or cell.seen_at,
        unconfirmed=list(orders.unconfirmed_by(cell, contact_at)),
    )


def _vehicles(transaction: Transaction, depots: Collection[str]) -> dict[str, dict[str, Labels]]:
    """Return the active vehicles that each of these depots has reported, with their labels."""
    # With an inner join, SQLite would look each node up at each depot.
    query = (
        select(BrokerGuest.broker, BrokerGuest.node, Node.state, cast(Node.labels, Text))
        .outerjoin(Node, Node.name == BrokerGuest.node)
        .where(BrokerGuest.broker.in_(depots))
    )
    found, labels_of = defaultdict[str, dict[str, Labels]](dict), cache(json.loads)
    for depot, node, state, labels in transaction.connection().execute(query).all():
        if state == "active":
            found[depot][node] = labels_of(labels)
    return found


class _Orders:
    """The orders that some depot has not confirmed. Vehicles are read only if there is one."""

    def __init__(
        self, transaction: Transaction, depots: Sequence[Shard], about: Node | Release | None
    ) -> None:
        self._transaction, self._depots = transaction, depots
        self._rollouts: dict[str, tuple[Rollout, datetime, dict[str, str]]] = {}
        entry = AuditEntry
        query = select(entry.number, entry.action, entry.object, entry.at).order_by(entry.number)
        if about is not None:
            query = query.where(entry.kind == about.noun(), entry.object == about.name)
        # A deleted job's gateways are decommissioned, and a revoked node may have enrolled again.
        is_retired = (Node.role == GATEWAY_ROLE) & (Node.state == "decommissioned")
        is_void = select(Node).where(
            Node.name == entry.object, is_retired | (Node.state == "active")
        )
        revocations = query.where(entry.action.in_(REVOCATIONS), ~is_void.exists())
        since = entry.number > min(each.rights_heard for each in depots)
        self._revocations = transaction.execute(revocations.where(since)).all()
        since = entry.number > min(each.assignments_heard for each in depots)
        assigned = query.where(entry.action.in_((ROLLBACK, PUBLISHERS)), since)
        self._assigned = transaction.execute(assigned).all()

    @cached_property
    def _served(self) -> dict[str, dict[str, Labels]]:
        newest = self._assigned[-1].number
        behind = [each.name for each in self._depots if each.assignments_heard < newest]
        return _vehicles(self._transaction, behind)

    def unconfirmed_by(self, depot: Shard, contact_at: datetime) -> Iterator[UnconfirmedOrder]:
        """Yield the orders that a depot has not confirmed."""
        assigned = [each for each in self._assigned if each.number > depot.assignments_heard]
        for each in assigned:
            if each.action == ROLLBACK:
                num = self._num_offered(each.object, self._served[depot.name], contact_at)
                yield UnconfirmedOrder(
                    kind="rollback", names=[each.object], count=1, at=each.at, vehicles=num
                )
        if lists := [each.at for each in assigned if each.action == PUBLISHERS]:
            num = len(self._served[depot.name])
            yield UnconfirmedOrder(
                kind="publishers", names=[], count=len(lists), at=lists[0], vehicles=num
            )
        if revoked := [each for each in self._revocations if each.number > depot.rights_heard]:
            names = {each.object for each in revoked}
            own = names & self._expelled_guests[depot.name]
            yield UnconfirmedOrder(
                kind="revocation",
                names=[*sorted(own), *sorted(names - own)][:NAMES_SHOWN],
                count=len(names),
                at=revoked[0].at,
                vehicles=len(own),
            )

    @cached_property
    def _expelled_guests(self) -> dict[str, set[str]]:
        expelled = select(Node.name).where(Node.state.in_(("revoked", "decommissioned")))
        query = select(BrokerGuest.broker, BrokerGuest.node).where(BrokerGuest.node.in_(expelled))
        found = defaultdict[str, set[str]](set)
        for depot, node in self._transaction.execute(query):
            found[depot].add(node)
        return found

    def _num_offered(self, name: str, vehicles: Mapping[str, Labels], contact_at: datetime) -> int:
        """Count the vehicles that have a release, or may get it, unless they hear its rollback."""
        if name not in self._rollouts:
            if (release := self._transaction.get(Release, name)) is None:
                return 0
            said = select(ReleaseVerdict.node, ReleaseVerdict.state).filter_by(release=name)
            states = {row.node: row.state for row in self._transaction.connection().execute(said)}
            self._rollouts[name] = rollout_of(release), release.created_at, states
        rollout, created_at, states = self._rollouts[name]
        may_hold = created_at < contact_at + CONTACT_DOUBT
        return sum(
            states[node] not in GONE
            if node in states
            else may_hold and rollout.fits(labels) and rollout.reaches(node)
            for node, labels in vehicles.items()
        )


def of_node(
    transaction: Transaction, live: LiveFleet, now: datetime, node: str
) -> DepotShown | None:
    """Return the depot through which a vehicle has last reported; None: it uses none."""
    homes = select(Shard).join(BrokerGuest, BrokerGuest.broker == Shard.name)
    homes = homes.where(Shard.is_depot, BrokerGuest.node == node)
    seen = live.node(node)
    for cell in transaction.scalars(homes.order_by(BrokerGuest.heard_at.desc())).all():
        if seen is None or seen.via in shards.gateway_names(cell):
            return next(iter(read(transaction, live, now, names=[cell.name])), None)
    return None


def of_job(
    transaction: Transaction, depots: Sequence[DepotShown], job: Job
) -> tuple[list[DepotOfJob], int]:
    """Return the offline or faulty depots of a running job's vehicles, the faulty ones first, and
    how many of its vehicles they serve together.
    """
    troubled = [each for each in depots if each.problem or not each.is_connected]
    if not troubled or not job.trains:
        return [], 0
    served = _vehicles(transaction, [each.name for each in troubled])
    found, behind = [], set[str]()
    for depot in sorted(troubled, key=lambda each: not each.problem):
        if own := [node for node, labels in served[depot.name].items() if not job.missing(labels)]:
            found.append(DepotOfJob.of(depot, vehicles=len(own)))
            behind.update(own)
    return found, len(behind)


def waiting(
    usual: tuple[str, str], depots: Sequence[DepotOfJob], num_behind: int, num_vehicles: int
) -> tuple[str, str]:
    """Correct what an idle job waits for, given the result of ``of_job``.

    The code becomes ``depots`` if they explain the whole wait, so that no alert blames the nodes.
    """
    code, text = usual
    if code not in IDLE or not depots:
        return usual
    first = depots[0]
    if first.problem:
        return (
            "depots",
            f"no node is known to work on the job, and the depot {first.name} has a problem",
        )
    which = f"the depot {first.name} is" if len(depots) == 1 else f"{len(depots):,} depots are"
    unknown = f"{which} offline, so the activity of {many(num_behind, 'vehicle')} is unknown"
    return ("depots", unknown) if num_behind >= num_vehicles else (code, f"{text}; {unknown}")
