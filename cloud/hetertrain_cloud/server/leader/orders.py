"""What the control plane tells nodes: each job's order, each vehicle's assignment, and the list of
cells.

All are signed and numbered, and the broker retains them. They are sent when they change, and again
where the broker may have failed to retain them (``repeats``).
"""

import json
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from functools import cache, partial

from sqlalchemy import select
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.access.pki import publisher_list
from hetertrain_cloud.control.db.database import BATCH
from hetertrain_cloud.control.db.tables import AuditEntry, AuditHead, Job, Node, number_messages
from hetertrain_cloud.control.jobs.jobs import order_to_nodes, record_frames, wanted_jobs
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.control.releases.rollout.assigned_releases import with_publishers
from hetertrain_cloud.control.upkeep.rollouts import Rollouts
from hetertrain_cloud.control.upkeep.shard_list import ShardWatch
from hetertrain_cloud.server.leader.depots import Depots, call
from hetertrain_cloud.server.leader.leader_link import LeaderLink
from hetertrain_cloud.server.leader.repeats import Repeats
from hetertrain_cloud.server.leader.splitter import Splitter
from hetertrain_core.identity.security import Signer
from hetertrain_core.identity.signing import signed
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.cell_status import DEPOT_VEHICLES_MAX
from hetertrain_core.protocol.exchanges.shards import CellList
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import Assignment, JobOrder, WantedJob

Told = tuple[tuple[WantedJob, ...], tuple[bytes, ...], str]


class Orders:
    """Sends orders and assignments, and remembers what it has sent; the upkeep thread owns it."""

    def __init__(
        self, plane: ControlPlane, connection: LeaderLink, signer: Signer, rollouts: Rollouts
    ) -> None:
        self._plane, self._live, self._database = plane, plane.live, plane.database
        self._connection, self._sign, self._rollouts = connection, signer.sign, rollouts
        self._announced: dict[str, JobOrder] = {}
        self._codes: dict[str, int] = {}
        """By job, the number of the code that all its vehicles were sent."""
        self._cells, self._splitter = ShardWatch(plane), Splitter(plane)
        self._listed: CellList | None = None
        self.repeats, self.depots = Repeats(plane.live), Depots(plane)
        self._assigned: dict[str, Told] = {}
        """What each vehicle was told last: its jobs, its releases, and through which gateway."""
        self._sent: dict[str, int] = {}
        """The numbers of those assignments."""
        self._numbers: tuple[dict[str, int], Mapping[str, str]] | None = None
        """Of jobs and releases when that was, and nodes' gateways; None: not all have been told."""
        self._change = 0
        """The newest audit entry by then: an enrolment costs no walk over the fleet."""

    def forget(self) -> None:
        """Have everything sent again."""
        self._listed = None
        self._announced, self._assigned, self._numbers = {}, {}, None

    def forget_jobs(self, jobs: Collection[str]) -> None:
        """Have these jobs' orders sent again."""
        for job in jobs:
            self._announced.pop(job, None)

    def forget_nodes(self, nodes: Collection[str]) -> None:
        """Have these vehicles' assignments sent again."""
        for node in nodes:
            self._assigned.pop(node, None)
            self._numbers = None

    def forget_cells(self, gateways: Collection[str]) -> None:
        """Have the assignments sent again that go through these gateways, unless a depot's do."""
        if not (gateways := set(gateways) - self.depots.of_gateway.keys()):
            return
        for node, gateway in self._live.members().items():
            if gateway in gateways:
                self._assigned.pop(node, None)
        self._numbers = None

    def announce(self) -> None:
        """Tell the nodes of each job whether they are to train, vehicles which cells there are,
        and depots to check in, if there is news.
        """
        self._list_shards()
        if self._live.broker_error:
            return
        if calls := self.depots.calls():
            self._connection.publish(calls)
        with self._database.read() as transaction:
            jobs = list(transaction.scalars(select(Job)))
        for job in jobs:
            order = order_to_nodes(job)
            before = self._announced.get(job.name)
            is_new = before is None or not _is_same(before, order)
            if order.trains and job.assigned_code != self._codes.get(job.name, 0):
                continue  # Until ``assign`` has sent it, or they would train with the old code.
            if not self.repeats.should_broadcast(topic := topics.order(job.name), is_new=is_new):
                continue
            order = signed(order, job.name, topics.CLOUD_CELL, self._sign)
            self._connection.publish((Outgoing(topic, pack(order), retain=True),))
            self._announced[job.name] = order

    def _list_shards(self) -> None:
        cells = self._cells.poll()
        if cells is None or self._live.broker_error:
            return
        if self.repeats.should_broadcast(topics.CELLS, is_new=cells != self._listed):
            frame = pack(signed(cells, "", "", self._sign))
            self._connection.publish((Outgoing(topics.CELLS, frame, retain=True),))
            self._listed = cells

    def assign(self, grant_rights: Callable[[], None] | None = None) -> bool:
        """Tell each vehicle for which jobs it is wanted, and which models it is to use, if that has
        changed.

        Args:
            grant_rights: updates the rights at the broker. It is called before vehicles hear of a
                new job, which can be in the database before its replica has reported the change.

        Returns:
            Whether the vehicles' verdicts were stored, which a full disk may put off.
        """
        is_stored = self._database.room.attempt(self._rollouts.hear)
        if not self._live.broker_error:
            self._database.room.insist(partial(self._assign, grant_rights))
        return is_stored

    def _assign(self, grant_rights: Callable[[], None] | None) -> None:
        assigned, gateways = self._assigned, self._live.members()
        if depots := self.depots.of_gateway:  # One gateway of a depot keeps all its assignments.
            gateways = {name: depots.get(via, via) for name, via in gateways.items()}
        with self._database.read() as transaction:
            change = transaction.scalars(select(AuditHead.number)).one()
            jobs = list(transaction.scalars(select(Job)))
            numbers = {job.name: job.order_number for job in jobs}
            numbers["all releases"] = self._rollouts.revision
            publishers = publisher_list.announced(transaction)
            numbers["all publishers"] = hash(publishers)
            before, self._numbers = self._numbers, None  # If this fails, all is done again.
            concerned = None
            is_outdated = self._plane.take_relabelled() or self._splitter.is_outdated
            if not is_outdated and before is not None and before[0] == numbers:
                moved = () if gateways == before[1] else gateways.items() ^ before[1].items()
                concerned = {name for name, _ in moved}
                concerned |= _changed_nodes(transaction, self._change, change)
            self._splitter.read(transaction, jobs, concerned)
        if grant_rights is not None and before is not None and numbers.keys() - before[0].keys():
            grant_rights()
        found = [(name, self._splitter.vehicles[name]) for name in sorted(self._splitter.settle())]
        labels_of = cache(json.loads)  # Many vehicles have the same.
        wanted_for = cache(
            lambda labels, share: wanted_jobs(labels_of(labels), jobs, share.order, share.declined)
        )
        records_for = cache(lambda labels, share: record_frames(wanted_for(labels, share), jobs))
        wanted = {
            name: (
                wanted_for(each.labels, each.share),
                with_publishers(
                    self._rollouts.frames(
                        name, labels_of(each.labels), records_for(each.labels, each.share)
                    ),
                    publishers,
                ),
                gateways.get(name, ""),
            )
            for name, each in found
        }
        changed = [name for name, each in wanted.items() if assigned.get(name) != each]
        for start in range(0, len(changed), BATCH):
            names = changed[start : start + BATCH]
            with self._database.begin() as transaction:
                numbered = number_messages(transaction, names, self._plane.now())
            for name, number in numbered:
                order = self._signed(name, number, wanted[name])
                self._publish(order, {wanted[name][2], *self.depots.holding(name)})
                self.repeats.add_assignment(order)
                assigned[name], self._sent[name] = wanted[name], number
        for depot, held in self.depots.pop_lists(gateways):
            self._answer(depot, held, set(changed))
        self._numbers, self._change = (numbers, gateways), change
        self._codes = {job.name: job.assigned_code for job in jobs}
        for order in self.repeats.due_assignments():
            if order.node in self._splitter.vehicles:  # It has not been revoked since.
                self._publish(order, {gateways.get(order.node, "")})

    def _signed(self, name: str, number: int, told: Told) -> Assignment:
        order = Assignment(node=name, number=number, jobs=told[0], releases=told[1])
        return signed(order, "", "", self._sign)

    def _answer(self, depot: str, held: Mapping[str, int | None], just_sent: set[str]) -> None:
        """Send a depot the assignments that it lacks, and name its vehicles that have left."""
        active = self._splitter.vehicles
        lacking = {
            name: number
            for name, number in held.items()
            if name in active and (number is None or number != self._sent.get(name))
        }
        for name in lacking:
            if name in self._assigned and name not in just_sent:
                frame = pack(self._signed(name, self._sent[name], self._assigned[name]))
                self._connection.publish((Outgoing(topics.inbox(depot), frame),))
        if gone := tuple(n for n, number in held.items() if number is not None and n not in active):
            self._connection.publish((call(depot, gone[:DEPOT_VEHICLES_MAX]),))
        if not lacking:
            # The previous round's number, since this round may have read the releases too early.
            self.depots.confirm(depot, self._change)

    def _publish(self, order: Assignment, gateways: set[str]) -> None:
        frame = pack(order)
        sent = [Outgoing(topics.jobs(order.node), frame, retain=True)]
        # The node may hear no other broker than its cell's.
        sent += [Outgoing(topics.inbox(gateway), frame) for gateway in sorted(gateways) if gateway]
        self._connection.publish(tuple(sent))


def _changed_nodes(transaction: Transaction, after: int, last: int) -> set[str]:
    """Name the nodes that these entries of the audit trail are about, whichever replica's."""
    if after == last:
        return set()
    entries = select(AuditEntry.kind, AuditEntry.object).where(AuditEntry.number > after)
    return {name for kind, name in transaction.execute(entries) if kind == Node.noun()}


def _is_same(before: JobOrder, order: JobOrder) -> bool:
    """Tell whether an order says nothing new."""
    return replace(before, number=order.number, signature=b"", certificate=b"") == order
