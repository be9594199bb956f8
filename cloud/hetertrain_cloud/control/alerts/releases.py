"""Checks of releases: those that wait, stall, fail or decay, and what a restore left behind."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from datetime import datetime, timedelta

from sqlalchemy import or_, select
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.alerts.catalogue import CATALOGUE, Alert, first_sentence, raised
from hetertrain_cloud.control.db.tables import Job, Node, Release, ReleaseVerdict
from hetertrain_cloud.control.releases import production_error, releases, verdicts
from hetertrain_cloud.control.releases.fallback import (
    HeardReleases,
    aftermath,
    heard_from,
    stranded,
)
from hetertrain_cloud.decisions.lifecycle import OFFERED, Phase
from hetertrain_cloud.text import production_text
from hetertrain_core.base.text import many
from hetertrain_core.protocol.messages import NodeState
from hetertrain_core.releases.phrases import reworded
from hetertrain_core.releases.record import FAULTS
from hetertrain_core.releases.standing import ReasonCode, Standing

TAKEN_BACK, UNSIGNED = timedelta(hours=24), timedelta(minutes=10)
Found = tuple[str, str, str]
"""An alert's code, its release and its text."""


def check(transaction: Transaction, states: Iterable[NodeState], now: datetime) -> Iterator[Alert]:
    """Yield the alerts about releases; ``states`` are the vehicles' last heartbeats."""
    heard = heard_from(transaction, states)
    yield from _releases(transaction, heard, now)
    yield from _in_production(transaction, heard)
    for code, name, text in _rollouts(transaction, heard.ahead, now):
        yield raised(code, text, name=name)


def _retraining(transaction: Transaction, name: str) -> str:
    job = transaction.get(Job, name)
    if job is None or (job.wanted == "running" and job.state != "completed"):
        return "Let its job train on the new data"
    return f"Its job is not running: run `hetertrain job start {name}`, wait for a better version"


def _in_production(transaction: Transaction, heard: HeardReleases) -> Iterator[Alert]:
    for name, job, status in production_error.watched(transaction):
        row = transaction.get_one(Release, name)
        if status.decayed_at is not None:
            what = production_text.figure(status) if status.vehicles else "it has no recent reports"
            eligible = releases.eligible_labels(transaction, job)
            command = production_text.successor_command(job, row.labels, eligible)
            advice = f"Vehicles keep it. {_retraining(transaction, job)}, then run `{command}`"
            advice += f". {production_text.IF_RETRAINING_FAILS}"
            text = f"{name} has degraded: {what}."
            yield raised("release_decayed", text, name=name, since=status.decayed_at, advice=advice)
        elif status.shortfall is not None:
            text = f"{name} underperforms in production: {production_text.shortfall(status)}."
            advice = CATALOGUE["release_underperforms"].advice.replace("NAME", name)
            yield raised("release_underperforms", text, name=name, advice=advice)
        if status.outliers:
            usual = f"the fleet's {production_text.value_text(status.value)}"
            vehicles = production_text.outliers(status)
            text = f"{name}: {status.metric} is far from {usual} on {vehicles}."
            alert = raised("release_outlier", text, name=name)
            yield replace(alert, node=next(iter(status.outliers)))
        texts = [status.kept] * bool(status.kept)
        if bare := stranded(transaction, row, heard):
            who = many(
                len(bare), "vehicle on which it failed has", "vehicles on which it failed have"
            )
            texts.append(f"{who} no model, such as {bare[0]}")
        if texts:
            text, summary = f"{name}: {'; '.join(texts)}.", first_sentence(f"{name}: {texts[-1]}")
            yield raised("release_kept", text, name=name, summary=summary)


def _releases(transaction: Transaction, heard: HeardReleases, now: datetime) -> Iterator[Alert]:
    """Look for releases that wait for somebody, and for those that were taken back lately."""
    waiting = Release.state.in_((Phase.UNSIGNED, Phase.WAITING_FOR_APPROVAL))
    ended = (Release.state == Phase.TAKEN_BACK) & (Release.state_at > now - TAKEN_BACK)
    for release in transaction.scalars(select(Release).where(or_(waiting, ended))):
        name, since = release.name, release.state_at
        if release.state == Phase.TAKEN_BACK:
            # A release without an ended stage was taken back by hand.
            if release.stages and not _has_successor(transaction, release):
                result = aftermath(transaction, release, heard)
                text = f"{name} was rolled back: {release.reason}. Now {result}."
                summary = f"{name} was rolled back, and {result}."
                yield raised("release_taken_back", text, name=name, since=since, summary=summary)
        elif release.state_at < now - UNSIGNED:
            waits = "a signature" if release.state == Phase.UNSIGNED else "approval"
            yield raised(
                "release_waiting", f"{release.name} is waiting for {waits}.", name=name, since=since
            )


def _has_successor(transaction: Transaction, release: Release) -> bool:
    """Tell whether a later release of its name is complete, for at least the same vehicles."""
    later = select(Release.labels).where(
        Release.model == release.model,
        Release.number > release.number,
        Release.state == Phase.COMPLETE,
    )
    return any(labels.items() <= release.labels.items() for labels in transaction.scalars(later))


def _rollouts(transaction: Transaction, ahead: Collection[str], now: datetime) -> Iterator[Found]:
    for release in transaction.scalars(
        select(Release).where(Release.state == Phase.ROLLING_OUT)
    ).all():
        step = releases.next_step(transaction, release, now)
        if step.is_stalled:
            yield "release_stalled", release.name, f"{release.name} is stalled: {step.reason}."
    yield from _troubled(transaction)
    if ahead:
        where = f"{many(len(ahead), 'vehicle')}, such as {min(ahead)}"
        yield "release_unknown", "", f"A release that this database lacks is in use in {where}."


def _troubled(transaction: Transaction) -> Iterator[Found]:
    offered = select(Release.name).where(Release.state.in_(OFFERED))
    is_active = ReleaseVerdict.node.in_(select(Node.name).where(releases.IS_VEHICLE))
    has_returned = verdicts.has_code(ReasonCode.RECALLED) & ReleaseVerdict.release.in_(offered)
    is_unfit = verdicts.IS_UNFIT & ReleaseVerdict.release.in_(offered)
    may_fail = or_(ReleaseVerdict.state == Standing.DAMAGED, verdicts.has_code(FAULTS))
    for code, which, text in (
        ("release_returned", has_returned, "is offered again after a restore, and refused by"),
        ("release_failing", may_fail, "has a problem in"),
        ("release_unfit", is_unfit, "does not fit the application in"),
    ):
        found = defaultdict(list)
        for name, node, record in verdicts.read(transaction, which, is_active):
            if record.is_failing or which is not may_fail:
                found[name].append(f"{node}: {reworded(record.why)}")
        for name, nodes in found.items():
            yield code, name, f"{name} {text} {many(len(nodes), 'vehicle')} ({min(nodes)})."
