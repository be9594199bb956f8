"""Fetches a version's model, keeps it, or lets its job continue from it."""

from pathlib import Path

from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.jobs import jobs as rules
from hetertrain_cloud.control.jobs.job_code import check_rollback
from hetertrain_cloud.control.jobs.models import model_file
from hetertrain_cloud.control.stores import Stores


def require_model(stores: Stores, name: str, version: int, *, is_promoted: bool = False) -> Path:
    """Return a version's model; writing it takes a while, so no transaction is open meanwhile."""
    stores.database.find(Job, name)
    return model_file(stores.models(name), version, is_promoted=is_promoted)


def keep(stores: Stores, actor: str, name: str, version: int) -> Job:
    """Keep a version's model for good.

    Raises:
        ProblemError: 404, job or model is unknown.
    """
    require_model(stores, name, version, is_promoted=True)
    with stores.change(actor) as change:
        return rules.keep_version(change, name, version)


def roll_back(stores: Stores, actor: str, name: str, version: int) -> Job:
    """Let a job continue from an older version.

    Raises:
        ProblemError: 404; 409, the job's present code cannot train that model.
    """
    model = require_model(stores, name, version)
    job = stores.database.find(Job, name)
    check_rollback(stores, job, version, model)
    with stores.change(actor) as change:
        return rules.roll_back(change, name, version)
