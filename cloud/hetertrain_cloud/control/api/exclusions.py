"""Leaving vehicles out of a job, and letting them back in."""

from pydantic import Field

from hetertrain_cloud.client import routes
from hetertrain_cloud.control.api.convention import Caller, Plane, Router
from hetertrain_cloud.control.api.jobs import WRITE, JobName
from hetertrain_cloud.control.jobs import exclusion
from hetertrain_cloud.control.operations.job_view import job_shown
from hetertrain_cloud.schemas.fields import Body, Name
from hetertrain_cloud.schemas.jobs import JobShown

router = Router("jobs")


class Vehicles(Body):
    """Some vehicles."""

    nodes: list[Name] = Field(min_length=1, max_length=100, examples=[["car-4"]])


@router.serve(routes.exclude_nodes, WRITE)
def exclude_nodes(name: JobName, body: Vehicles, caller: Caller, plane: Plane) -> JobShown:
    """Exclude vehicles from a job's training, evaluation and quorums, within seconds. The newest
    version that each has not harmed is kept as a rollback target.
    """
    return job_shown(plane, exclusion.leave_out(plane.stores, caller.name, name, body.nodes))


@router.serve(routes.include_nodes, WRITE)
def include_nodes(name: JobName, body: Vehicles, caller: Caller, plane: Plane) -> JobShown:
    """Readmit excluded or suspended vehicles. The job no longer suspends them, or reports them as
    outliers.
    """
    with plane.change(caller.name) as change:
        exclusion.check_vehicles(change.transaction, body.nodes)
        job = exclusion.include(change, name, body.nodes)
    return job_shown(plane, job)
