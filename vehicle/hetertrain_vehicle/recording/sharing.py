"""Decides which recordings also serve other jobs, in a vehicle with ``share_recordings``.

A job gets only files that were recorded in the way that it asks for, and never those of a private
job. Nothing here uses the disk.
"""

import hashlib
from collections.abc import Collection, Mapping, Sequence

from hetertrain_core.protocol.rules.recording import RecordPlan
from hetertrain_vehicle.recording.trip_file import Recording


def recipe_of(plan: RecordPlan) -> str:
    """Return a digest of all that decides a recording's rows, apart from its signals."""
    holds = None if plan.hold_seconds is None else sorted(plan.hold_seconds.items())
    seconds = (plan.rate, plan.before_seconds, plan.after_seconds, plan.gap_seconds)
    recipe = [float(each) for each in seconds], sorted(plan.when), holds
    return hashlib.sha256(repr(recipe).encode()).hexdigest()[:16]


def writers(plans: Mapping[str, RecordPlan], private: Collection[str]) -> dict[str, str]:
    """Map each job to the job that records for it: the oldest plain one with the same signals and
    recipe, or else itself.

    A job with fewer signals records its own files, so that it does not depend on other sensors.
    """
    kinds = {job: (recipe_of(plan), frozenset(plan.signals)) for job, plan in plans.items()}
    plain = sorted(plans.keys() - set(private), key=lambda job: (plans[job].instance, job))
    return {job: next((each for each in plain if kinds[each] == kinds[job]), job) for job in plans}


def shared_with(
    job: str, plan: RecordPlan, files: Sequence[Recording], trip_under_way: int = 0
) -> list[Recording]:
    """Return the files of other jobs that a job may read.

    A trip that several jobs have recorded comes from one of them only. Otherwise the task would see
    it twice, and could train on one copy while it holds out the other.

    Args:
        job: the job that reads.
        plan: that job's recording plan.
        files: all finished recordings, the oldest first.
        trip_under_way: the trip that the job itself is recording now, or 0.
    """
    own, recipe, wanted = (job, plan.instance), recipe_of(plan), set(plan.signals)
    sources = {each.trip: own for each in files if (each.job, each.instance) == own}
    sources[trip_under_way] = own
    others = (each for each in files if (each.job, each.instance) != own)
    fitting = (each for each in others if each.recipe == recipe and wanted <= set(each.signals))
    return [
        each
        for each in fitting
        if (source := (each.job, each.instance)) == sources.setdefault(each.trip, source)
    ]
