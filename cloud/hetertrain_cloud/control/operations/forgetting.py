"""Erases what the cloud holds about a decommissioned vehicle.

::

    decommissioned --forget--> pending --each job's supervisor, then the leader--> erased

The request deletes the node and leaves a ``ForgottenNode``, which says what is still to do. Each
later step may be repeated, and is noted only when it is durable, so a crash loses nothing.
"""

import json
from collections.abc import Collection

from sqlalchemy import Text, cast, delete, select, update
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.coverage import tally
from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.problems import conflict
from hetertrain_cloud.control.db.query_tables import Addressee, QueryRow
from hetertrain_cloud.control.db.tables import (
    AuditEntry,
    BrokerGuest,
    EnrolmentToken,
    ForgottenNode,
    Job,
    Json,
    LeaderRequest,
    Node,
    NodeEvent,
    Participation,
    Release,
    ReleaseVerdict,
    VersionGroups,
)
from hetertrain_cloud.control.queries.rules import note_refusal
from hetertrain_cloud.control.releases import production_error, verdicts
from hetertrain_cloud.control.releases.create import facts
from hetertrain_cloud.control.releases.rollout.stage_tally import is_excused
from hetertrain_cloud.store.erasure import ERASED, in_record, in_text, new_alias
from hetertrain_core.protocol.messages import GATEWAY_ROLE
from hetertrain_core.releases.release import WatchRule
from hetertrain_core.releases.standing import ReasonCode

CONTROL_PLANE = "control plane"
"""The part that is pending until all others are done."""
IS_PENDING = ForgottenNode.erased_at.is_(None)


def forget(change: Change, name: str) -> ForgottenNode:
    """Begin to erase a vehicle; a repeat changes nothing.

    Raises:
        ProblemError: 404; 409, it is a gateway, or not decommissioned.
    """
    transaction = change.transaction
    # The lock comes first, so that of two requests the second finds what the first has left.
    is_gone = transaction.get(Node, name, with_for_update=True) is None
    if is_gone and (known := transaction.get(ForgottenNode, name)) is not None:
        return known
    node = change.find(Node, name)
    if node.role == GATEWAY_ROLE:
        raise conflict("not_a_vehicle", f"{name} is a gateway: only vehicles can be forgotten")
    if node.state != "decommissioned":
        text = f"{name} is {node.state}: first run hetertrain node decommission {name}"
        raise conflict("node_not_decommissioned", text)
    _erase_groups(transaction, _own_labels(transaction, node))
    transaction.execute(delete(NodeEvent).where(NodeEvent.node == name))
    transaction.delete(node)
    transaction.flush()
    is_own = (EnrolmentToken.node == name) | (
        (EnrolmentToken.id == node.claim) & (EnrolmentToken.uses_max == 1)
    )
    transaction.execute(
        delete(EnrolmentToken).where(is_own, EnrolmentToken.id.not_in(select(Node.claim)))
    )
    erase_mentions(transaction, name)
    jobs = sorted(transaction.scalars(select(Job.name)))
    transaction.add(forgotten := ForgottenNode(name=name, requested_at=change.now, jobs=jobs))
    change.record("node_forgotten", Node.noun(), name)
    return forgotten


def _own_labels(transaction: Transaction, node: Node) -> set[str]:
    """Return the labels, as KEY=VALUE, that a node has had and that no other has."""
    mine = AuditEntry.kind == Node.noun(), AuditEntry.object == node.name
    entries = transaction.scalars(select(AuditEntry.after).where(*mine))
    own = [node.labels, *((after or {}).get("labels", {}) for after in entries)]
    texts = select(cast(Node.labels, Text)).where(Node.name != node.name).distinct()
    others = map(json.loads, transaction.scalars(texts))
    pairs = {pair for each in own for pair in each.items()}
    return {f"{key}={value}" for key, value in pairs.difference(*(each.items() for each in others))}


def _erase_groups(transaction: Transaction, labels: set[str]) -> None:
    """Delete the stored figures of groups that were one vehicle."""

    def without(groups: Json) -> Json:
        return {label: each for label, each in groups.items() if label not in labels}

    for row in transaction.scalars(select(VersionGroups)):
        row.groups = without(row.groups)
    for release in transaction.scalars(select(Release).order_by(Release.name).with_for_update()):
        origin = release.origin
        if current := origin.current:
            origin = origin.changed(current=current.changed(groups=without(current.groups)))
        for period, kept in (("shadow", origin.shadow), ("canary", origin.canary)):
            if kept:
                origin = origin.changed(**{period: kept | {"groups": without(kept["groups"])}})
        release.origin = origin.changed(groups=without(origin.groups))
        release.facts = release.facts and facts.erase(release.facts, facts.GROUP, labels)
    production_error.forget_labels(transaction, labels)


def erase_mentions(transaction: Transaction, name: str) -> None:
    """Take a vehicle out of jobs, releases and questions; a repeat is harmless."""
    alias = new_alias()
    transaction.execute(delete(LeaderRequest).where(LeaderRequest.node == name))
    transaction.execute(delete(BrokerGuest).where(BrokerGuest.node == name))
    transaction.execute(delete(Participation).where(Participation.node == name))
    for job in transaction.scalars(select(Job).order_by(Job.name).with_for_update()):
        job.reason = in_text(job.reason, name, alias)
        tally.forget_vehicle(job, name)
        if name in (job.excluded or ()) or name in (job.included or ()):
            job.excluded = {n: each for n, each in (job.excluded or {}).items() if n != name}
            job.included = [each for each in job.included or () if each != name]
            job.revision += 1
    for release in transaction.scalars(select(Release).order_by(Release.name).with_for_update()):
        said_by_it = release.reason.partition(f"; {name}: ")
        reason = f"{said_by_it[0]}; {alias}: {ERASED}" if said_by_it[1] else release.reason
        release.reason = in_text(reason, name, alias)
        release.origin_json = in_record(release.origin_json, name, alias)
        release.facts = release.facts and facts.erase(release.facts, facts.CONTRIBUTOR, {name})
        production_error.forget_vehicle(release, name)
    _erase_records(transaction, name, alias)
    asked = select(Addressee.question).where(Addressee.node == name, Addressee.report.is_(None))
    for question in transaction.scalars(
        select(QueryRow).where(QueryRow.name.in_(asked)).with_for_update()
    ).all():
        note_refusal(transaction, question, name, "it is no longer in the fleet")


def _erase_records(transaction: Transaction, name: str, alias: str) -> None:
    """Erase a vehicle's figures. Its verdicts still count, or a bad release could go on."""
    for release, _, record in list(verdicts.read(transaction, ReleaseVerdict.node == name)):
        mine = update(ReleaseVerdict).filter_by(release=release, node=name).values(node=alias)
        if not record.is_recalled:
            mine = mine.values(why=ERASED, codes=int(record.codes & ReasonCode.CHECKED))
        watch = transaction.get_one(Release, release).watch
        if watch and is_excused(WatchRule.parse(watch), record):
            mine = mine.values(is_good=None)  # Without its figures, the miss would count as gross.
        transaction.execute(mine.values(metrics={}, recent=None, recent_at=None, paired=None))


def pending(transaction: Transaction, forgotten: ForgottenNode) -> list[str]:
    """Name the parts that still hold something erasable about a vehicle; none: it is erased."""
    if forgotten.erased_at is not None:
        return []
    jobs = select(Job.name).where(Job.name.in_(forgotten.jobs)).order_by(Job.name)
    # Its masked report may be in a batch that the key holder has seen.
    questions = select(Addressee.question).where(Addressee.node == forgotten.name)
    return [
        *(f"job {name}" for name in transaction.scalars(jobs)),
        *(f"question {name}" for name in transaction.scalars(questions)),
        CONTROL_PLANE,
    ]


def due_by_job(transaction: Transaction) -> dict[str, list[str]]:
    """Return the vehicles that each job's history has yet to lose."""
    found: dict[str, list[str]] = {}
    for forgotten in transaction.scalars(select(ForgottenNode).where(IS_PENDING)):
        for job in forgotten.jobs:
            found.setdefault(job, []).append(forgotten.name)
    return found


def note_erased(database: Database, job: str, nodes: Collection[str]) -> None:
    """Note that a job's history has lost these vehicles."""
    rows = select(ForgottenNode).where(ForgottenNode.name.in_(nodes)).order_by(ForgottenNode.name)
    with database.begin() as transaction:
        for forgotten in transaction.scalars(rows.with_for_update()):
            forgotten.jobs = [each for each in forgotten.jobs if each != job]
