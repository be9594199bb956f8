"""Stores each vehicle's part in each job, and counts them. The leader's upkeep thread owns this.

Requests, alerts and supervisors read only the stored tally, so none goes through the fleet.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Container, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import cache

from sqlalchemy import Text, cast, delete, insert, select, update

from hetertrain_cloud.control.coverage.tally import Tally, causes_of, tally_of
from hetertrain_cloud.control.db.database import BATCH
from hetertrain_cloud.control.db.tables import AuditHead, Job, Node, Participation
from hetertrain_cloud.control.nodes.events import AT_WORK
from hetertrain_cloud.control.nodes.fleet import doing_now
from hetertrain_cloud.control.nodes.job_news import LOST, UNCOUNTED, JobPart, JobReport
from hetertrain_cloud.control.nodes.share import STORED, Share
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.schemas.coverage import ENOUGH_VEHICLES
from hetertrain_core.protocol.messages import NOT_ELIGIBLE

LATE = timedelta(minutes=10)
"""Reports count for this long after a job's end, because a short job can end before a failure."""
STARTING = timedelta(hours=1)
"""``stop_when`` waits this long for a vehicle that is online, and neither trains nor fails."""
CORE_SHARE, PAUSE_SECONDS_MAX = 0.02, 60.0
"""A large fleet is reviewed less often, so that this takes a bounded share of a core."""
_IS_VEHICLE = (Node.state == "active") & (Node.role == "vehicle")


@dataclass(slots=True)
class _Roll:
    """What the database has on the vehicles that are eligible for a job."""

    stamp: object
    """Changes whenever the rest may, unless the ledger itself stores a report."""
    counts: Counter[str] = field(default_factory=Counter)
    """Of those that are excluded, or have a part."""
    lost: dict[str, tuple[str, str]] = field(default_factory=dict)
    skipped: Counter[str] = field(default_factory=Counter)
    """The fields of ``Tally`` about skipped data."""
    ready: set[str] = field(default_factory=set)
    unreported: dict[str, Share] = field(default_factory=dict)


class ParticipationLedger:
    """Keeps the table ``participation`` and the jobs' tallies current."""

    def __init__(self, plane: ControlPlane) -> None:
        self._plane, self._live = plane, plane.live
        self._due_at = 0.0
        self._counted: dict[str, tuple[int, int]] = {}
        """By job, its revision and the audit trail's length at the last count."""
        self._starting: dict[str, dict[str, datetime]] = {}
        """By job and vehicle, since when it has been starting."""
        self._rolls: dict[str, _Roll] = {}
        """Of the running jobs, so that a count of an unchanged fleet reads no vehicle's row."""

    @property
    def is_due(self) -> bool:
        """Whether ``review`` would store the reports now."""
        return self._live.clock() >= self._due_at

    def review(self, *, is_last: bool = False) -> None:
        """Store what vehicles have reported, and count again. A failed call can be repeated."""
        if (began := self._live.clock()) < self._due_at and not is_last:
            return
        news, by_job = self._live.job_news.peek(), defaultdict[str, dict[str, JobReport]](dict)
        for (name, node), report in news.items():
            by_job[name][node] = report
        with self._plane.database.read() as transaction:
            entry = transaction.scalars(select(AuditHead.number)).one()
            jobs = transaction.scalars(select(Job)).all()
        running = {job.name for job in jobs if job.trains}
        self._starting = {name: self._starting.get(name, {}) for name in running}
        self._rolls = {name: roll for name, roll in self._rolls.items() if name in running}
        for job in (job for job in jobs if job.trains or job.tally is not None):
            is_open = job.trains or self._plane.now() - job.state_at < LATE
            if is_open:
                self._store(job, by_job[job.name])
            # Whatever lifts an ended job's alert is audited.
            tally = tally_of(job)
            stamp = job.revision, entry if tally.failed or tally.declined else 0
            if is_open or self._counted.get(job.name) != stamp:
                self._keep(job, self._count(job, self._roll(job, entry), running))
                self._counted[job.name] = stamp
        self._live.job_news.forget(news)
        if any(tally_of(job).eligible > BATCH for job in jobs):
            self._due_at = began + min((self._live.clock() - began) / CORE_SHARE, PAUSE_SECONDS_MAX)

    def _store(self, job: Job, reports: Mapping[str, JobReport]) -> None:
        names, mine = sorted(reports), Participation.job == job.name
        known = select(Node.name, Participation).where(_IS_VEHICLE)
        known = known.outerjoin(Participation, mine & (Participation.node == Node.name))
        same = {"job": job.name, "code": job.assigned_code}
        for start in range(0, len(names), BATCH):
            with self._plane.database.read() as transaction:
                rows = transaction.execute(known.where(Node.name.in_(names[start : start + BATCH])))
                heard = ((node, row, _softened(job, row, reports[node])) for node, row in rows)
                changed = {node: each for node, row, each in heard if _is_news(job, row, each)}
            if changed:
                self._rolls.pop(job.name, None)
                new = [same | {"node": node} | each._asdict() for node, each in changed.items()]
                old = delete(Participation).where(mine, Participation.node.in_(changed))
                with self._plane.database.begin() as transaction:
                    if transaction.get(Job, job.name, with_for_update=True) is not None:
                        transaction.execute(old)
                        transaction.execute(insert(Participation), new)

    def _roll(self, job: Job, entry: int) -> _Roll:
        """Return a job's vehicles, given the audit trail's length from before this call."""
        stamp = entry, job.revision, job.order_number, self._plane.num_share_writes
        if (roll := self._rolls.get(job.name)) is not None and roll.stamp == stamp:
            return roll
        own = (Participation.job == job.name) & (Participation.node == Node.name)
        columns = cast(Node.labels, Text), STORED, Participation.part, Participation.reason
        query = select(Node.name, *columns).outerjoin(Participation, own).where(_IS_VEHICLE)
        if not job.trains:
            query = query.where(
                (Node.enrolled_at <= job.state_at) | Participation.part.is_not(None)
            )
        with self._plane.database.read() as transaction:
            rows = transaction.connection().execute(query).all()
        fits = cache(lambda labels: not job.missing(json.loads(labels)))  # Many have the same.
        roll = _Roll(stamp)
        for node, _, share, part, reason in (row for row in rows if fits(row[1])):
            kind = "excluded" if node in (job.excluded or ()) else part
            if not kind:
                roll.unreported[node] = Share.read(share)
                continue
            roll.counts[kind] += 1
            if kind == JobPart.READY:
                roll.ready.add(node)
            elif kind in LOST:
                roll.lost[node] = part, reason
            elif kind == JobPart.TRAINED and reason not in ("", UNCOUNTED):
                files, rows_skipped = map(int, reason.split())
                roll.skipped.update(skipping=1, skipped_files=files, skipped_rows=rows_skipped)
        if job.trains:
            self._rolls[job.name] = roll
        return roll

    def _count(self, job: Job, roll: _Roll, running: Container[str]) -> Tally:
        counts = roll.counts.copy()
        for node in roll.ready & self._live.working() if job.trains else ():
            if self._is_in_first_turn(job, node):
                counts[JobPart.READY] -= 1
                counts["starting"] += 1
        for node, share in roll.unreported.items():
            counts[self._without_report(job, node, share, running)] += 1
        # With fewer vehicles left, the operator should decide, and can label them one by one.
        has_enough = counts[JobPart.TRAINED] + counts[JobPart.READY] >= ENOUGH_VEHICLES
        shown: dict[str, str] = {
            JobPart.INTERRUPTED: "failed",
            JobPart.UNSUITED: "exempt",
            JobPart.OPTED_OUT: "exempt" if has_enough else "declined",
        }
        for part, kind in shown.items():
            counts[kind] += counts.pop(part, 0)
        lost = {node: (shown.get(part, part), why) for node, (part, why) in roll.lost.items()}
        eligible, silent = counts.total(), counts.pop("", 0)
        if not job.trains:  # The split of the fleet has changed since.
            counts["elsewhere"] = min(tally_of(job).elsewhere, silent)
        # Starting vehicles are found by their heartbeats, so a broker outage blocks stop_when.
        is_running = job.trains and not self._live.broker_error
        counts.update(roll.skipped)
        return Tally(eligible=eligible, causes=causes_of(lost), is_running=is_running, **counts)

    def _without_report(self, job: Job, node: str, share: Share, running: Container[str]) -> str:
        """Name the count of a vehicle that has no part in a job yet; empty: it is in none."""
        if not job.trains:
            return ""
        ((seen, is_online),) = self._live.presence([node])
        present = seen.state.job if seen is not None and is_online else ""
        if present != job.name and (present in running or share.job not in ("", job.name)):
            return "elsewhere"
        if seen is None or not is_online or seen.doing == NOT_ELIGIBLE:
            return ""
        if present != job.name and job.name in share.declined:  # Its settings name another job.
            return "elsewhere"
        return "starting" * self._is_awaited(job, node)

    def _is_in_first_turn(self, job: Job, node: str) -> bool:
        ((seen, is_online),) = self._live.presence([node])
        is_here = seen is not None and is_online and seen.state.job == job.name
        return is_here and doing_now(seen, is_online) in AT_WORK and self._is_awaited(job, node)

    def _is_awaited(self, job: Job, node: str) -> bool:
        now = self._plane.now()
        return now - self._starting[job.name].setdefault(node, now) < STARTING

    def _keep(self, job: Job, tally: Tally) -> None:
        if (plain := tally.model_dump()) != job.tally:
            same = update(Job).filter_by(name=job.name, order_number=job.order_number)
            with self._plane.database.begin() as transaction:
                transaction.execute(same.values(tally=plain))


def _softened(job: Job, row: Participation | None, report: JobReport) -> JobReport:
    """Take a failure for an interruption if the vehicle has trained with the same code."""
    is_proven = (
        row and row.part in (JobPart.TRAINED, JobPart.INTERRUPTED) and row.code == job.assigned_code
    )
    if is_proven and report.part == JobPart.FAILED:
        return JobReport(JobPart.INTERRUPTED, report.reason)
    return report


def _is_news(job: Job, row: Participation | None, report: JobReport) -> bool:
    if row is None:
        return True
    before = JobReport(JobPart(row.part), row.reason)
    if not job.trains:  # Neither a repair nor a new fault changes what the job has made.
        return before.part == JobPart.READY and report.part != JobPart.READY
    if before.part in LOST and row.code != job.assigned_code:
        return True
    # A vehicle declines a private job when it has sent all of its reports.
    is_done = before.part == JobPart.TRAINED and report.part in (
        JobPart.DECLINED,
        JobPart.OPTED_OUT,
    )
    if is_done and job.specification.get("privacy") is not None:
        return False
    return report != before and report.replaces(before)
