"""A private job's aggregator as a whole, driven by events and time: no thread, clock or socket.

Everything waits for the disk's sync: a report is durable before its verdict, a batch before the key
holder sees it, and a sum before its version goes out. The plan belongs to the job, not to a run: a
rollback or a restore goes on with what is left of its budget.
"""

import secrets
from collections.abc import Callable, Collection, Sequence
from dataclasses import asdict, replace
from math import inf, isfinite
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from hetertrain_cloud.aggregator.driver import WAITING_BYTES_MAX
from hetertrain_cloud.aggregator.private.batches import NEVER, Held, ReportBatches, tag_of
from hetertrain_cloud.aggregator.private.journal import (
    ChosenBatch,
    ClosedBatch,
    Journal,
    OpenedSum,
    add_sum,
    read_journal,
)
from hetertrain_cloud.aggregator.private.opener import BatchOpener
from hetertrain_cloud.aggregator.private.recovery import (
    LEAD_NOTE,
    SPENT_NOTE,
    recover_batches,
    recover_model,
    snapshot,
)
from hetertrain_cloud.aggregator.private.timetable import Timetable, time_text
from hetertrain_cloud.aggregator.refusals import RefusalLog
from hetertrain_cloud.aggregator.versions import JobVersions
from hetertrain_cloud.evaluation.job import EvaluationSetup, JobEvaluation
from hetertrain_cloud.key_holder.interface import Opened, open_batch
from hetertrain_cloud.key_holder.key_holders import NamedKeyHolder
from hetertrain_cloud.schemas.options.privacy_options import FIRST_STEPS
from hetertrain_cloud.store.new_version import NewVersion
from hetertrain_cloud.store.records.code_record import JobCode
from hetertrain_cloud.store.records.privacy_record import (
    VersionPrivacy,
    note_plan,
    note_privacy,
    plan_of,
)
from hetertrain_core.aggregation.gate import accept, quarantine
from hetertrain_core.aggregation.pacing.selection import Selection
from hetertrain_core.aggregation.update import Contribution
from hetertrain_core.base.errors import FrameError, PrivacyError, SettingsError
from hetertrain_core.base.logging import Logger
from hetertrain_core.base.text import epsilon_text, first_of
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.link.cell import Cell
from hetertrain_core.link.cell import Event as CellEvent
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.link.private_reports import frames_in, read_report
from hetertrain_core.link.upstream import Link
from hetertrain_core.privacy.learning import early_end_factor, is_clipped_sum
from hetertrain_core.privacy.masking import blank_batch
from hetertrain_core.privacy.plan import PrivacyPlan, read_plan
from hetertrain_core.privacy.reports import RefusedEnvelope
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.description import ModelDescription
from hetertrain_core.protocol.events import Waiting
from hetertrain_core.protocol.exchanges.reports import AggregatorStatus
from hetertrain_core.protocol.exclusions import LEFT_OUT, Exclusions
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.link_events import FrameRefused
from hetertrain_core.protocol.messages import (
    GATEWAY_ROLE,
    Content,
    NodeState,
    Reason,
    UpdateOutcome,
    Verdict,
)
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.protocol.private import Call, MaskedReport, PrivateState, ReportBundle
from hetertrain_core.storage.inbox import Inbox
from hetertrain_core.storage.writer import Done, Writer
from hetertrain_core.transport import mqtt

INSTANCE_NOTE = "privacy instance"
BATCH_BYTES_MAX = 2 << 30
"""A batch's reports are in memory until it is opened."""
STALL_SECONDS = 12 * 3600.0
"""A job has stalled if a vehicle is ready this long after the last report, and none follows."""
KEEP_EVERY = 10
"""Every tenth version is kept for an evaluation after the job. A short job keeps them all."""
DIAGNOSIS_SECONDS = 2.0
"""Saying what a batch waits for walks over the fleet."""


class PrivateJobDriver:
    """One private job's aggregator at work, between its stores, its key holder and its link."""

    def __init__(
        self,
        *,
        downlink: Downlink,
        layout: ParameterLayout,
        initial: Checkpoint,
        evaluation: EvaluationSetup,
        key_holder: NamedKeyHolder,
        caller: Writer | None = None,
        instance: str = "",
        opens_at: float = 0.0,
        seed: int,
        run_id: str,
        directory: Path,
        package: str | None = None,
        code_number: int = 0,
        parked: Collection[str] = (),
        link: Link,
        wall_seconds: Callable[[], float],
        log: Logger,
    ) -> None:
        """As ``JobDriver``, with the options in ``evaluation``. ``caller`` calls the key holder;
        None: ``tick`` does. ``instance`` tells the job from others of its name; empty: its folder
        does. ``seed`` is that of the invitations. ``parked``: vehicles that may not have connected.
        Until ``opens_at``, a time of ``wall_seconds``, vehicles only record and the deadline waits.

        Raises:
            PrivacyError: the options make no plan for this model.
            SettingsError: a batch is too large, or the folder has a job with other privacy options.
            StoreError: the directory is not usable.
        """
        self._options = options = evaluation.options
        assert options.privacy is not None, "the job is private"
        self._privacy, self._layout, self._key_holder = options.privacy, layout, key_holder
        self._parked, self._parameters = parked, options.parameters_json()
        self._wall_seconds, self._log, self._opens_at = wall_seconds, log, opens_at
        self._left_out = frozenset[str]()
        self._batch_size = self._privacy.schedule().batch
        if 4 * layout.size * self._batch_size > BATCH_BYTES_MAX:
            raise SettingsError(
                f"a batch of {self._batch_size} reports would exceed {BATCH_BYTES_MAX >> 30} "
                "GiB: share fewer values, or lower privacy.vehicles"
            )
        num_versions = min(self._privacy.schedule().versions, options.max_versions or NEVER)
        self.versions = versions = JobVersions(
            directory,
            ModelDescription(layout, evaluation.frozen),
            downlink,
            run_id=run_id,
            keep_journal=options.keep_journal,
            keep_every=KEEP_EVERY if num_versions >= 2 * KEEP_EVERY else 1,
            code=JobCode(code_number, package=package),
            names=evaluation.names,
            wall_seconds=wall_seconds,
            log=log,
        )
        self.store = versions.store
        self._inbox, self._refusals = Inbox(self.store), RefusalLog(self.store)
        self._opener = BatchOpener(key_holder.port, caller, self._take_end, log)
        self._selection = downlink.selection = Selection(
            np.random.default_rng(seed), self._earliest
        )
        self.cell = Cell(
            downlink,
            link,
            self._take_cell,
            log,
            lambda refusal: self._refusals.note(refusal, wall_seconds()),
        )
        self.batches: ReportBatches | None = None
        """None: there is no plan yet."""
        self._chosen_record, self._relaxed = 0, -1
        """The id of the chosen batch's record; after which batch the spread was last relaxed."""
        self._blanks, self._asked_at = 0, -inf
        """The blank batches that are still to be opened; when a vehicle last said it was ready."""
        self._sums: dict[int, int] = {}
        """The versions of the journal's sums, by the ids of their records."""
        self._is_confirmed = self._is_finished = self._is_cutting = False
        """The key holder knows the plan; the driver is closed; a version is not durable yet."""
        self._rule_met = ""
        """Which of the job's own rules has ended the plan early; empty: none."""
        self._progress, self._progress_at = (-1, 0), inf
        """The counts of opened batches and waiting reports, and when they last changed."""
        self._diagnosis = -inf, Waiting("reports", "")
        self.outcome = ""
        """Why the job is complete; empty: it is not."""
        self._recover(initial, instance)
        self.timetable = Timetable(
            self.store,
            options.deadline_days,
            self._privacy.schedule().versions,
            is_new=self.batches is None,
        )
        self.evaluation = JobEvaluation(
            evaluation, self.cell, self.store, versions.files, versions.elapsed_seconds, log
        )

    def _recover(self, initial: Checkpoint, instance: str) -> None:
        """Go on from the newest checkpoint and the sums after it, or from an ordered rollback."""
        journal, versions = read_journal(self._inbox.all()), self.versions
        plan = read_plan(noted) if (noted := plan_of(versions.history)) else None
        self.model = recover_model(versions, journal, plan, self._options, initial)
        """The newest version."""
        self._sums = {r: s.version for r, s in journal.sums.items()}
        # Sums after a missing one belong to versions that are no more.
        lost = [r for r, version in self._sums.items() if version > self.model.version]
        self._forget_sums([*lost, *journal.damaged])
        if plan is None:
            instance = self.store.noted(INSTANCE_NOTE) or instance or secrets.token_hex(16)
            self.store.note(INSTANCE_NOTE, instance)
            self._terms = self._privacy.terms(self.cell.downlink.job, self._layout, instance)
            self._journal = journal
        else:
            self._terms = plan.terms
            self._take_up(plan, journal)
        if versions.rollback is not None:
            self._add_version((), 0.0)
        versions.end_recovery(self.model)

    def _take_up(self, plan: PrivacyPlan, journal: Journal) -> None:
        """Begin with a plan, and with what the journal has of it."""
        self.batches, self._spoilers, self._chosen_record = recover_batches(
            self.store, self._inbox, journal, plan, self._privacy
        )
        self._journal = Journal()

    @property
    def newest(self) -> tuple[str, Checkpoint]:
        """The present run, and its newest version."""
        return self.model.config.run_id, self.model.checkpoint

    @property
    def wakes_at(self) -> float:
        """When to call ``tick``, if nothing happens before."""
        if self.store.is_due:
            return 0.0
        parts = self._opener, self.cell, self.evaluation, self.timetable
        return min(each.wakes_at for each in parts)

    def start(self, now: float, writer: Writer | None = None) -> None:
        """Announce the version at hand, and have the key holder sign or confirm the plan: no
        vehicle is invited to spend its budget on one that has ended.
        """
        self.store.start(writer, now)
        self._limit()
        self.cell.announce(self.model, now)
        self._opener.ask(lambda port: port.make_plan(self._terms), self._take_plan)
        if self.batches is not None:
            self._resume(now)

    def _take_plan(self, plan: PrivacyPlan, now: float) -> None:
        if self.batches is None:
            note_plan(self.store, plan.encoded)
            self._take_up(plan, self._journal)
            if self.versions.history.newest() in (None, 0):
                self._add_version((), now)
            self.store.then(self._resume, now)
        elif plan != self.batches.plan:
            raise PrivacyError(
                "plan_unknown",
                f"the key holder {self._key_holder.name} has lost the job's plan, so its budget "
                "cannot be kept: use the versions that the job has, or create another job",
            )
        self._log.info("plan_confirmed", plan=plan.digest[:8], key_holder=self._key_holder.label)
        self._is_confirmed = True
        # The list of refusals may have lost them. At the start, nobody is known as forgotten yet.
        for node, why in self.batches.excluded.items() if self.batches else ():
            self._note_excluded(node, why)
        self.store.then(self._go_on, now)

    def _resume(self, now: float) -> None:
        first = NewVersion(self.model, ())
        self.evaluation.resume(first, self._parameters, now)
        self.timetable.start(now, self._opens_at - self._wall_seconds())
        self._invite(now)

    def _take_end(self, now: float) -> None:
        """Learn that the key holder has ended the plan."""
        if self.batches is None:
            raise PrivacyError("plan_ended", "the job's plan has ended: create another job")
        self.batches.is_ended, self._is_confirmed, self._is_cutting = True, True, False
        self._go_on(now)

    def take(self, event: mqtt.Event, now: float) -> None:
        """Take what happened on the link.

        Raises:
            TransportError: the connection ended for good.
        """
        self.cell.take(event, now)

    def leave_out(self, exclusions: Exclusions, now: float) -> None:
        """Neither invite these vehicles nor use their reports, but for those of a batch that has
        been chosen: the key holder may have it.
        """
        self._left_out = exclusions.left_out()
        self.cell.leave_out(exclusions, now)
        if self.batches is not None:
            self._go_on(now)

    def written(self, done: Done, now: float) -> None:
        """Learn how a job for the disk, or a call of the key holder, has ended.

        Raises:
            PrivacyError: the key holder refuses the plan or a batch for good.
            StoreError: the disk is full or broken; nothing of it was acknowledged.
        """
        if not self._opener.take(done, now):
            self.store.take(done, now)
        self._limit()

    def tick(self, now: float) -> None:
        """Do what is due. Without a writer or a caller, this raises as ``written`` does."""
        self._opener.tick(now)
        if now >= self.cell.wakes_at:
            self.cell.tick(now)
        if now >= self.evaluation.wakes_at:
            self.evaluation.tick(now)
        if self.evaluation.standing.outcome and not self._rule_met and self.batches is not None:
            self._go_on(now)
        if now >= self.timetable.wakes_at:
            self.timetable.save(now)
            self._go_on(now)
        self._refusals.flush(now)
        self.store.commit(now)
        self._limit()

    def write_final(self, path: Path) -> None:
        """After ``close``: as ``JobVersions.write_final``."""
        self.versions.write_final(path, self.model.checkpoint, self._parameters)

    def close(self, now: float) -> None:
        """Write what is left, and close the journal.

        Raises:
            StoreError: the disk is full or broken, or does not answer.
        """
        self._is_finished = True
        self.evaluation.tick(now, is_last=True)
        self._refusals.flush(now, is_last=True)
        self.timetable.save(now)
        self.store.close(now)

    def _limit(self) -> None:
        """Leave reports with their nodes while there is no plan, or no room for them."""
        batches = self.batches
        is_full = batches is None or (
            bool(batches.chosen) and len(batches.waiting) >= 2 * batches.size
        )
        self.cell.limit(0 if is_full or self.store.waiting_bytes > WAITING_BYTES_MAX else None)

    def _earliest(self, node: str) -> int:
        if node in self._left_out:
            return NEVER
        return 0 if self.batches is None else self.batches.earliest(node)

    def _take_cell(self, event: CellEvent, now: float) -> None:
        if isinstance(event, NodeState) and self.versions.began_at is None:
            self.versions.began_at = now
        if isinstance(event, PrivateState) and event.ready and event.is_online:
            self._asked_at = now
        if not isinstance(event, MaskedReport | ReportBundle) or self.batches is None:
            return
        if isinstance(event, MaskedReport):
            verdict, count = self._take_report(self.batches, bytes(event.frame), event), 1
        else:
            verdict, count = accept(event), len(event.sizes)
            for frame in frames_in(event):
                self.cell.note(self._take_report(self.batches, frame, event))
        self._selection.delivered(event.node, count, now)
        self._go_on(now)
        self.store.then(lambda now: self.cell.answer(verdict, now), now)

    def _take_report(self, batches: ReportBatches, frame: bytes, carrier: Content) -> Verdict:
        """Judge one report, and journal it if it is good. ``carrier``: the content that had it."""
        try:
            content = read_report(frame, self.cell.downlink.job, self.cell.downlink.check)
        except FrameError as error:
            return quarantine(carrier, Reason.REPORT, str(error))
        if content.node in self._left_out:
            return quarantine(content, Reason.LEFT_OUT, LEFT_OUT)
        verdict, report = batches.examine(content)
        if report is not None:
            (record,) = self._inbox.append([frame])
            base_version = min(content.base_version, self.model.version)
            batches.add(Held(report, base_version, record))
        return verdict

    def _go_on(self, now: float) -> None:
        """Have the next batch opened if it is full, end the plan if it is over, or invite."""
        batches = self.batches
        assert batches is not None, "there is a plan"
        if not batches.chosen:
            self._drop_reports(batches, self._left_out)
        if (progress := (batches.opened, len(batches.waiting))) != self._progress:
            self._progress, self._progress_at = progress, max(now, self.timetable.opens_at)
        self._rule_met = self._rule_met or self.evaluation.standing.outcome
        if (last := self._options.max_versions) and self.model.version >= last:
            self._rule_met = self._rule_met or f"reached max_versions ({last})"
        batches.is_ended |= bool(self._rule_met)
        is_held = self._is_cutting or self._is_finished or self._opener.is_busy or self.outcome
        if self._is_confirmed and not is_held:
            is_late = now >= self.timetable.ends_at
            if not batches.is_over and (batches.chosen or batches.choose(may_be_short=is_late)):
                self._open(batches, now)
            elif batches.is_over or is_late:
                batches.is_ended = True
                self._opener.ask(lambda port: port.end(batches.plan), self._complete)
            else:
                self._relax(batches, now)
        self._invite(now)

    def _relax(self, batches: ReportBatches, now: float) -> None:
        """Invite vehicles early, or open blank batches, if a batch cannot fill or is overdue."""
        if is_overdue := now >= self.timetable.overdue_at:
            self.timetable.begin_batch(now)
            self._blanks = self._count_blanks(batches, now)
        if self._blanks:
            self._open_blank(batches)
        elif is_overdue or self._relaxed != batches.opened:  # It walks over the fleet.
            self._relaxed = batches.opened
            if batches.relax(is_overdue=is_overdue):
                LEAD_NOTE.write(self.store, batches.lead)

    def _count_blanks(self, batches: ReportBatches, now: float) -> int:
        """Return how many blank batches to open in place of an overdue one.

        They are lost to vehicles that come later, so they never outpace the deadline. Unless the
        job has stalled, it gives up only those for which it has no time. A fleet that is merely
        parked has not stalled, because no vehicle asks to report.
        """
        has_stalled = self._asked_at - self._progress_at >= STALL_SECONDS
        used = batches.num_blank if has_stalled else batches.opened
        needed = batches.blanks_needed((self._options.max_versions or NEVER) - self.model.version)
        return max(0, min(needed, self.timetable.periods(now) - used))

    def _invite(self, now: float) -> None:
        batches = self.batches
        assert batches is not None, "there is a plan"
        is_open = self._is_confirmed and not (self._is_cutting or self._is_finished)
        terms = Call(
            node=topics.CLOUD_CELL,
            number=0,
            plan=batches.plan.encoded,
            batch=0 if batches.is_over else batches.position,
            places=batches.lacking if is_open and self.timetable.is_open(now) else 0,
            # Agents that can bound their steps and stop early follow the version's policy instead.
            steps=self._options.pace_steps or FIRST_STEPS,
            learning_rate=self._privacy.learning_rate,
            run_id=self.model.config.run_id,
            version=self.model.version,
        )
        self._selection.want(terms, now)
        self.cell.tick(now)

    def _open(self, batches: ReportBatches, now: float) -> None:
        if not self._chosen_record:
            (self._chosen_record,) = self._inbox.append([pack(ChosenBatch(keys=batches.chosen))])
        reports = [batches.waiting[key].report for key in batches.chosen]
        self._is_cutting, self._blanks = True, 0

        def ask(_now: float) -> None:
            self._opener.ask(
                lambda port: open_batch(port, batches.plan, reports, seen=batches.opened),
                self._take_opened,
            )

        self.store.then(ask, now)

    def _open_blank(self, batches: ReportBatches) -> None:
        """Open a batch without vehicles. It makes a version, since its noise cancels that of the
        others. It is not journalled before, because a crash would lose nothing but that noise.
        """
        reports, self._is_cutting, self._blanks = blank_batch(batches.plan), True, self._blanks - 1

        def take(opened: Opened, now: float) -> None:
            self._take_opened(replace(opened, reports=(), refusals=()), now)
            self._progress = batches.opened, len(batches.waiting)  # No report has arrived.
            self._log.info("blank_batch_opened", batch=batches.opened)

        self._opener.ask(
            lambda port: open_batch(port, batches.plan, reports, seen=batches.opened), take
        )

    def _take_opened(self, opened: Opened, now: float) -> None:
        """Journal what became of the chosen batch, in one transaction with its version."""
        batches, answer = self.batches, opened.answer
        assert batches is not None, "there is a plan"
        by_envelope = {
            batches.waiting[k].report.envelope: batches.waiting[k] for k in batches.chosen
        }
        members = [] if answer is None else [by_envelope[each.envelope] for each in opened.reports]
        refused = [by_envelope[each.envelope] for each in opened.refusals if each.is_final]
        number = batches.opened + 1 if answer is None else answer.number
        for refusal in opened.refusals:
            if refusal.is_final:
                self.cell.note(_verdict_on(refusal))
            else:
                batches.defer((refusal.envelope.node,), number + 1)
        if answer is not None:
            batches.opened = max(batches.opened, number)
            batches.most_reports = max(batches.most_reports, answer.most_reports)
            batches.num_blank += not members
            batches.joined((each.key[0] for each in members), number)
            self.timetable.begin_batch(now)
            SPENT_NOTE.write(self.store, (batches.opened, batches.most_reports))
        closed = ClosedBatch(
            number=0 if answer is None else number,
            members=tuple((*each.key, tag_of(each.report)) for each in members),
            refused=tuple((*each.key, tag_of(each.report)) for each in refused),
        )
        self._inbox.append([pack(closed)])
        self._inbox.delete([self._chosen_record, *(each.record for each in (*members, *refused))])
        self._chosen_record = 0
        batches.close(each.key for each in (*members, *refused))
        new = None
        if opened.total is not None and self._check(batches, opened.total, closed):
            new = self._aggregate(opened.total, number, members, now)
        self.store.then(lambda now: self._release(new, now), now)

    def _check(
        self, batches: ReportBatches, total: NDArray[np.float64], closed: ClosedBatch
    ) -> bool:
        """Tell whether a sum can be of clipped reports, and exclude vehicles that spoil many."""
        nodes = sorted(node for node, _, _ in closed.members)
        if not (has_passed := is_clipped_sum(self._terms, total, len(nodes))):
            detail = f"batch {closed.number} is dropped: one of its reports was not clipped"
            detail += f". Its vehicles were {', '.join(self._shown(nodes))}"
            self.cell.refuse(FrameRefused(Reason.BATCH_NORM.value, detail))
        for node in self._spoilers.judge(closed, has_passed=has_passed):
            self._note_excluded(node, batches.excluded[node])
            self._drop_reports(batches, (node,))
        return has_passed

    def _shown(self, nodes: Collection[str]) -> list[str]:
        """Return the names, sorted and without those of forgotten vehicles."""
        return sorted(set(nodes) - self.cell.exclusions.forgotten)

    def _drop_reports(self, batches: ReportBatches, nodes: Collection[str]) -> None:
        """Delete these vehicles' waiting reports, while no batch is chosen."""
        if nodes and (unused := [each for key, each in batches.waiting.items() if key[0] in nodes]):
            self._inbox.delete([each.record for each in unused])
            batches.close(each.key for each in unused)

    def _note_excluded(self, node: str, why: str) -> None:
        detail = f"the vehicle is excluded: {why}"
        self.cell.refuse(FrameRefused(Reason.BATCH_NORM.value, detail, node))

    def _aggregate(
        self, total: NDArray[np.float64], number: int, members: list[Held], now: float
    ) -> NewVersion:
        terms, batches = self._terms, self.batches
        assert batches is not None, "there is a plan"
        rate = self._privacy.step(terms, self._layout, self._options.server_rate).server_rate
        share_left = min(self.timetable.share_left(now), batches.share_left(len(members)))
        opened = OpenedSum(
            version=self.model.version + 1,
            number=number,
            count=self._batch_size,  # A missing report counts as zeros, so noise stays as planned.
            server_rate=rate * early_end_factor(number, batches.total, share_left),
            untrained=self._layout.untrained_ranges(),
            payload=total.astype("<f8").tobytes(),
        )
        checkpoint = add_sum(self.model.checkpoint, opened, terms, self._layout)
        self.model = replace(self.model, checkpoint=checkpoint)
        (record,) = self._inbox.append([pack(opened)])
        self._sums[record] = opened.version
        items = [
            Contribution(*each.key, each.base_version, examples=0, mass=0, steps=0, norm=0.0)
            for each in members
        ]
        return self._add_version(items, now)

    def _add_version(self, items: Sequence[Contribution], now: float) -> NewVersion:
        new = NewVersion(self.model, tuple(items), (1.0,) * len(items))
        self.versions.add(new, self._parameters, now)
        if (batches := self.batches) is not None:
            terms = batches.plan.terms
            most = terms.epsilon()
            privacy = VersionPrivacy(
                epsilon=terms.epsilon(batches.most_reports) if isfinite(most) else None,
                epsilon_max=most if isfinite(most) else None,
                delta=terms.delta,
                batch_size=len(items),
                batch=batches.opened,
                batches=batches.total,
                key_holder=self._key_holder.label,
                fingerprint=batches.plan.fingerprint,
                plan=batches.plan.digest,
            )
            note_privacy(self.store, self.model.version, privacy)
        return new

    def _release(self, new: NewVersion | None, now: float) -> None:
        """Announce a version that is durable, and go on once its checkpoint is written."""

        def go_on(now: float) -> None:
            self._is_cutting = False
            if not self._options.keep_journal:
                oldest = self.versions.checkpoints.oldest_version()
                self._forget_sums([r for r, version in self._sums.items() if version <= oldest])
            self._go_on(now)

        if new is None:
            go_on(now)
            return

        def save() -> None:
            self.versions.note_newest(new.model)
            self.versions.save(new.model, snapshot(self._privacy, self.newest[0]), self._parameters)

        self._log.info("version_cut", version=new.model.version, updates=len(new.contributions))
        self.cell.announce(new.model, now)
        self.store.write_file(lambda: self.versions.try_save(new.model.version, save), now, go_on)
        self.evaluation.take_version(new, self._parameters, now, is_kept=True)

    def _forget_sums(self, records: list[int]) -> None:
        self._sums = {r: version for r, version in self._sums.items() if r not in records}
        self._inbox.delete(records)

    def _complete(self, _result: None, now: float) -> None:
        batches = self.batches
        assert batches is not None, "there is a plan"
        self._inbox.delete([each.record for each in batches.waiting.values()])
        batches.close(tuple(batches.waiting))
        terms = batches.plan.terms
        if now >= self.timetable.ends_at and not self._rule_met:
            self.outcome = (
                f"its deadline of {time_text(self.timetable.seconds)} has passed, after "
                f"{batches.opened} of {batches.total} batches"
            )
        elif batches.opened < batches.total:
            ended = f"the key holder has ended its plan, after {batches.opened} batches here"
            self.outcome = self._rule_met or ended
        elif terms.noise_multiplier:
            epsilon = terms.epsilon(batches.most_reports)
            reserve = ", without its evaluation" if self._privacy.evaluation_share else ""
            self.outcome = (
                f"its privacy budget is spent: ε = {epsilon_text(epsilon)} "
                f"in {batches.total} batches{reserve}"
            )
        else:
            self.outcome = f"its plan's {batches.total} batches are opened"

    def _waiting_for(self, now: float) -> Waiting:
        batches, name = self.batches, self._key_holder.name
        if silence := self.store.silence(now):
            return Waiting("store", silence)
        if self._opener.failure:
            return Waiting("key_holder", f"the key holder {name}: {self._opener.failure}")
        if batches is None or not self._is_confirmed or batches.is_over or self._is_cutting:
            return Waiting("opening", f"the answer of the key holder {name}")
        if (left := self.timetable.opens_at - now) > 0:
            return Waiting("recording", f"its vehicles to record data, for {time_text(left)} more")
        if now >= self._diagnosis[0]:
            online = (
                n for n, each in self.cell.downlink.nodes.items() if each.role != GATEWAY_ROLE
            )
            under_way, idle_seconds = self._selection.under_way(now), now - self._progress_at
            parked = set(self._parked) - self.cell.exclusions.elsewhere
            known = {*online, *parked} - self._left_out
            found = batches.waiting_for(under_way, known, idle_seconds)
            self._diagnosis = now + DIAGNOSIS_SECONDS, found
        return self._diagnosis[1]

    def status(self, now: float, metrics: dict[str, float]) -> AggregatorStatus:
        """Say what the aggregator does right now."""
        waiting = self._waiting_for(now)
        count = 0 if self.batches is None else len(self.batches.waiting)
        left, notes = max(0.0, self.timetable.ends_at - now), ""
        if self.batches is not None and (names := self._shown(self.batches.excluded)):
            notes = f"; {len(names)} excluded for spoiling batches: {first_of(names, 3)}"
        if isfinite(left):
            notes += f"; the deadline is in {time_text(left)}"
        return AggregatorStatus(
            job=self.cell.downlink.job,
            cell=topics.CLOUD_CELL,
            version=self.model.version,
            elapsed_seconds=self.versions.elapsed_seconds(now),
            sync=0,
            sync_in_seconds=None,
            is_syncing=False,
            active=self._selection.under_way(now),
            open_updates=count,
            metrics=metrics,
            updates_by_lag={},
            refused=dict(self.cell.refused),
            waiting_code=waiting.code,
            waiting_for=waiting.text[: 500 - len(notes)] + notes,
            deadline_in_seconds=left if isfinite(left) else None,
            num_parameters=self._layout.size,
            nodes_for_cut=self._batch_size,
            nodes_in_cut=min(count, self._batch_size),
            **asdict(self.cell.downlink.traffic),
        )


def _verdict_on(refusal: RefusedEnvelope) -> Verdict:
    """Return the key holder's refusal for the job's history; the vehicle has had its verdict."""
    return Verdict(
        node=refusal.envelope.node,
        seq=refusal.envelope.number,
        outcome=UpdateOutcome.QUARANTINED,
        reason=Reason.REPEATED if refusal.reason == "used" else Reason.REPORT,
        detail=f"the key holder refuses {refusal}",
    )
