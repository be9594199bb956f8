"""Keeps discarded training out of what the control plane chooses or advises.

An aggregator does the same when it starts, but a job may be paused for months before that.
"""

from dataclasses import replace

from sqlalchemy import select

from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.jobs.models import best, evaluated
from hetertrain_cloud.control.stores import Stores
from hetertrain_cloud.store.ancestry import Ancestry, read_ancestry
from hetertrain_cloud.store.best_again import choose_again
from hetertrain_cloud.store.history import HistoryError
from hetertrain_cloud.store.suspects import ROLLBACKS_NOTE


def ancestry_of(stores: Stores, job: Job) -> Ancestry:
    """Return a job's ancestry, in which an operator's rollback counts as soon as it is ordered."""
    history, ordered = stores.history(job.name), job.rollback_to
    if ordered is None and job.last_rollback is not None:
        version, newest = job.last_rollback
        ordered = version if (history.newest() or 0) <= newest else None
    found = read_ancestry(history)
    return found if ordered is None else replace(found, pending=ordered)


def surviving_best(stores: Stores, job: Job, ancestry: Ancestry) -> int | None:
    """Return the version that the aggregator has marked as the best. If that one is discarded,
    return the one that the aggregator will mark instead, or None if there is none.
    """
    history, models = stores.history(job.name), stores.models(job.name)
    if (marked := best(models)) is None or not ancestry.is_discarded(marked):
        return marked
    return choose_again(history, history.headline(), ancestry.surviving(evaluated(models)))


def audit_own_rollbacks(stores: Stores) -> None:
    """Add the rollbacks that running jobs have made by themselves to the audit trail, from which a
    restore repeats them. A job whose history cannot be read is left out.
    """
    with stores.database.read() as transaction:
        jobs = transaction.scalars(select(Job).where(Job.wanted == "running")).all()
    for job in jobs:
        try:
            rollbacks = ROLLBACKS_NOTE.read(stores.history(job.name))
        except HistoryError:
            continue
        for each in rollbacks:
            if each.version is not None and _is_new(job, each.version):
                with stores.change("aggregator") as change:
                    if _is_new(row := change.find(Job, job.name), each.version):
                        row.last_rollback = [each.to, each.version - 1]
                        after = {"rollback_to": each.to, "version": each.version}
                        change.note("version_rolled_back", row, after=after)


def _is_new(job: Job, copy: int) -> bool:
    """Tell whether the rollback that made a ``copy`` came after the last one that is known."""
    return job.last_rollback is None or copy - 1 > job.last_rollback[1]
