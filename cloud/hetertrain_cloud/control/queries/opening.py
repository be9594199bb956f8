"""The leader's steps that need a key holder: plan a query, open its batch, and end its plan.

No transaction is open while the key holder is called. It answers a repeated call alike, so a step
that a kill or a change of leader interrupts is simply taken again.
"""

from datetime import datetime, timedelta

import numpy as np
from sqlalchemy import select

from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.query_tables import Addressee, QueryRow
from hetertrain_cloud.control.queries import rules
from hetertrain_cloud.control.stores import Stores
from hetertrain_cloud.decisions.private_estimates import estimate, estimate_metric
from hetertrain_cloud.key_holder.interface import KeyHolderPort, Opened, open_batch
from hetertrain_cloud.key_holder.key_holders import KeyHolders
from hetertrain_cloud.text.query_text import UNFINISHED
from hetertrain_core.base.errors import KeyHolderError, PrivacyError, SettingsError, StoreError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.base.text import many, printable
from hetertrain_core.privacy.evaluation import Evaluation
from hetertrain_core.privacy.plan import Terms, read_plan
from hetertrain_core.privacy.reports import REASONS, Report

ACTOR = "control plane"
RETRY = timedelta(seconds=15)
GIVE_UP = timedelta(days=7)
"""After a question's end, so long a key holder is asked to delete its key."""


class QueryOpener:
    """Of one leader's term; one thread owns it."""

    def __init__(self, stores: Stores, key_holders: KeyHolders) -> None:
        self._stores, self._key_holders = stores, key_holders
        self._log = get_logger(part="control")
        self._failed_at: dict[str, datetime] = {}
        """By key holder."""
        self.confirmed: set[str] = set()
        """The instances of the questions whose plans the key holder has shown in this term. Only
        these may be asked: after a restore, it may have lost or ended the others."""

    def tick(self) -> None:
        """Take the next step of each question that has one."""
        with self._stores.database.read() as transaction:
            questions = list(transaction.scalars(select(QueryRow).where(QueryRow.has_key)))
        self.confirmed &= {question.instance for question in questions}
        for question in questions:
            now, failed_at = self._stores.now(), self._failed_at.get(question.key_holder)
            is_collecting = question.state == "open" and question.instance in self.confirmed
            if is_collecting or _is_over(question, now):
                self._close_if_due(question)
            elif failed_at is None or abs(now - failed_at) >= RETRY:
                self._step(question)

    def _close_if_due(self, seen: QueryRow) -> None:
        if not _is_over(seen, self._stores.now()):
            return
        with self._stores.change(ACTOR) as change:
            if (question := _unchanged(change, seen)) is None:
                return
            if question.state == "planning":
                why = question.problem or "no control plane was running"
                rules.finish(change, question, "failed", f"its time ran out without a plan: {why}")
            elif question.answered >= (least := rules.vehicles_min(question)):
                rules.move(change, question, "closing", "question_closed")
            elif question.sampled - question.refused < least:
                text = f"{many(question.refused, 'vehicle')} of {question.sampled:,} refused"
                rules.finish(
                    change, question, "failed", f"{text}, and a result needs {least} answers"
                )
            else:
                text = f"{many(question.answered, 'vehicle')} of {question.sampled:,} answered"
                rules.finish(change, question, "failed", f"{text}, and a result needs {least}")

    def _step(self, question: QueryRow) -> None:
        steps = {"planning": self._plan, "open": self._confirm, "closing": self._open}
        try:
            holder = self._key_holders.reach(question.key_holder).port
            steps.get(question.state, self._end)(question, holder)
        except (KeyHolderError, StoreError, SettingsError) as error:
            self._failed_at[question.key_holder] = self._stores.now()
            self._log.warning("key_holder_failed", question=question.name, error=str(error))
            self._note(question, str(error), is_final=False)
        except PrivacyError as error:
            self._note(question, f"the key holder refuses: {error.detail}", is_final=True)

    def _note(self, seen: QueryRow, problem: str, *, is_final: bool) -> None:
        with self._stores.change(ACTOR) as change:
            if (question := _unchanged(change, seen)) is None:
                return
            if question.state not in UNFINISHED:
                question.has_key = not is_final and change.now < question.closes_at + GIVE_UP
            elif is_final:
                rules.finish(change, question, "failed", printable(problem))
            else:
                question.problem = printable(problem)

    def _plan(self, seen: QueryRow, holder: KeyHolderPort) -> None:
        plan = holder.make_plan(Terms.decode(seen.terms))
        with self._stores.change(ACTOR) as change:
            if (question := _unchanged(change, seen)) is not None:
                question.plan = plan.encoded
                rules.move(change, question, "open", "question_opened")
        self.confirmed.add(seen.instance)

    def _confirm(self, seen: QueryRow, holder: KeyHolderPort) -> None:
        assert seen.plan is not None, "it is open"
        if (plan := holder.make_plan(Terms.decode(seen.terms))) != read_plan(seen.plan):
            holder.end(plan)
            self._note(seen, "the key holder has lost the query's plan", is_final=True)
            return
        if seen.problem:
            self._note(seen, "", is_final=False)
        self.confirmed.add(seen.instance)

    def _open(self, seen: QueryRow, holder: KeyHolderPort) -> None:
        assert seen.plan is not None, "it was open"
        stored = select(Addressee.report).where(Addressee.question == seen.name)
        with self._stores.database.read() as transaction:
            reports = [Report.decode(each) for each in transaction.scalars(stored) if each]
        opened = open_batch(holder, read_plan(seen.plan), reports)
        with self._stores.change(ACTOR) as change:
            if (question := _unchanged(change, seen)) is not None:
                _conclude(change, question, opened)

    def _end(self, seen: QueryRow, holder: KeyHolderPort) -> None:
        # A plan may have been signed although it was never stored.
        plan = read_plan(seen.plan) if seen.plan else holder.make_plan(Terms.decode(seen.terms))
        holder.end(plan)
        with self._stores.change(ACTOR) as change:
            if (question := _unchanged(change, seen)) is not None:
                question.has_key = False


def _is_over(question: QueryRow, now: datetime) -> bool:
    """Tell whether a question that still waits for its plan or for answers is to stop."""
    if question.state == "planning":
        return now >= question.closes_at
    if question.state != "open":
        return False
    possible = question.sampled - question.refused
    is_hopeless = possible < rules.vehicles_min(question)  # Further answers would be wasted.
    is_complete = question.answered >= min(question.enough, possible)
    return is_hopeless or is_complete or now >= question.closes_at


def _unchanged(change: Change, seen: QueryRow) -> QueryRow | None:
    """Lock a question; None: an operator has changed its state meanwhile."""
    question = change.transaction.get(QueryRow, seen.name, with_for_update=True)
    if question is None or (question.instance, question.state) != (seen.instance, seen.state):
        return None
    return question


def _conclude(change: Change, question: QueryRow, opened: Opened) -> None:
    for refusal in opened.refusals:
        reason = f"the key holder refuses its report: {REASONS[refusal.reason]}"
        rules.note_refusal(change.transaction, question, refusal.envelope.node, reason)
    question.answered, terms = len(opened.reports), Terms.decode(question.terms)
    if opened.total is None:  # Nothing is used up, so others may still answer.
        rules.move(change, question, "open", "question_opened")
    elif np.linalg.norm(opened.total) > terms.norm_max(question.answered):
        text = "the sum is impossibly large: a vehicle's report was damaged or dishonest"
        rules.finish(change, question, "failed", text)
    else:
        definition = question.definition
        found = opened.total.tolist(), question.answered, terms.noise_deviation
        figures = (
            [estimate_metric(definition.metric, *found)]
            if isinstance(definition, Evaluation)
            else estimate(definition, *found)
        )
        question.result = [each.model_dump(mode="json") for each in figures]
        rules.finish(change, question, "done")
