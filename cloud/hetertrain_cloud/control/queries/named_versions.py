"""Finds the versions that ``best`` and ``latest`` stand for."""

from hetertrain_cloud.control.db.problems import conflict
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.jobs.discarded import ancestry_of
from hetertrain_cloud.control.jobs.headline import direction_remedy, why_no_best
from hetertrain_cloud.control.jobs.models import kept
from hetertrain_cloud.control.queries.job_results import JobResults
from hetertrain_cloud.control.stores import Stores
from hetertrain_cloud.schemas.fields import VersionName


def version_number(stores: Stores, name: str, version: VersionName) -> int:
    """Return the number of a job's version. ``latest`` is the newest whose model is saved, so that
    it names the same version for a look at its metrics as for a download. Neither ``latest`` nor
    ``best`` is ever a discarded version.

    Raises:
        ProblemError: 404, the job is unknown; 409, no version has that name yet.
    """
    if isinstance(version, int):
        return version
    job = stores.database.find(Job, name)
    if version == "best":
        return best_version(name, JobResults(stores, job))
    ancestry = ancestry_of(stores, job)
    saved = ancestry.surviving(kept(stores.models(name)))
    # The copy that an earlier rollback has made may have a higher number than the target.
    if ancestry.pending is not None and ancestry.pending in saved:
        return ancestry.pending
    if not saved:
        raise conflict("nothing_saved", f"{name} has saved no version yet: start it first")
    return max(saved)


def best_version(name: str, history: JobResults) -> int:
    """Return a job's best version, or raise a ``ProblemError`` (409) that says why it has none."""
    if metric := history.undirected:
        text = f"{why_no_best(name, metric)}. {direction_remedy(name)}"
        raise conflict("direction_unknown", text)
    if (version := history.best()) is None:
        other = f", or run hetertrain version evaluate {name}" * (history.subject is not None)
        since = " that survives its rollback" * any(
            history.ancestry.is_discarded(row["version"]) for row in history.metrics(1)
        )
        text = f"{name} has no best version{since}: name one by its number{other}"
        raise conflict("nothing_measured", text)
    return version
