"""A job's headline metric, from what its aggregator has stored and what the job declares now."""

import json
from contextlib import suppress
from dataclasses import dataclass

from safetensors import SafetensorError

from hetertrain._arrays import HEADLINE_KEY
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.jobs.parameters import headline_of
from hetertrain_cloud.control.stores import Stores
from hetertrain_cloud.store.best_again import newest_results
from hetertrain_cloud.store.checkpoints import metadata_of
from hetertrain_core.evaluation.evaluation import (
    Direction,
    Headline,
    choose_headline,
    without_direction,
)


@dataclass(frozen=True, slots=True)
class JobHeadline:
    """What is known of a job's headline."""

    headline: Headline | None = None
    """None: no metric is known yet, or it has no direction."""
    undirected: str = ""
    """The name of the metric, if its direction is unknown."""
    is_applied: bool = True
    """What the aggregator has stored, such as the best version, was decided by this headline."""

    @property
    def applied(self) -> Headline | None:
        """The headline, if stored decisions can be read by it."""
        return self.headline if self.is_applied else None


def job_headline(stores: Stores, job: Job) -> JobHeadline:
    """Return the headline of a job's evaluations. It also follows the options of a stopped job."""
    history = stores.history(job.name)
    if (noted := history.noted_headline()) is None:
        return JobHeadline()
    name, direction = map(job.specification.get, ("headline_metric", "headline_direction"))
    if noted.headline and (direction in (None, noted.direction) or name not in (None, noted.name)):
        return JobHeadline(noted.headline)
    name, direction = declared_headline(stores, job)
    name, results = name or noted.name, newest_results(history)
    if (headline := choose_headline(results, name, direction)) is None:
        return JobHeadline(undirected=without_direction(results, name, direction), is_applied=False)
    return JobHeadline(headline, is_applied=noted.agrees_with(headline))


def declared_headline(stores: Stores, job: Job) -> tuple[str | None, Direction | None]:
    """Return the metric and the direction that a job declares, or else its task."""
    specification = job.specification
    name, direction = map(specification.get, ("headline_metric", "headline_direction"))
    if name is not None and direction is not None:
        return name, direction
    own_name, own_direction = None, None
    if specification.get("package"):
        file = stores.files.fetch(specification["initial_model"])
        with suppress(SafetensorError, OSError, LookupError, TypeError, ValueError):
            if file is not None:
                own_name, own_direction = json.loads(metadata_of(file)[HEADLINE_KEY])
    elif specification["task"]:
        own_name, own_direction = headline_of(specification["task"])
    if name not in (None, own_name):
        return name, direction
    return own_name, direction or own_direction


def why_no_best(job: str, metric: str) -> str:
    """Say why a job names no best version."""
    reason = f"it is unknown whether a lower or a higher {metric} is better"
    return f"{job} names no best version, because {reason}"


def direction_remedy(job: str) -> str:
    """Say how to give a job's headline metric its direction."""
    return f"Set headline_direction: hetertrain job change {job} --headline-direction min (or max)"
