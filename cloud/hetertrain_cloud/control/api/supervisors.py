"""Supervisors, and the moving of jobs between them; only with a ``store_url``."""

from pydantic import Field

from hetertrain_cloud.client import routes
from hetertrain_cloud.control.api.convention import Caller, Limit, NameCursor, Plane, Router
from hetertrain_cloud.control.api.jobs import READ, WRITE, JobName
from hetertrain_cloud.control.bucket import placement
from hetertrain_cloud.control.db.problems import conflict
from hetertrain_cloud.control.operations.job_view import job_shown
from hetertrain_cloud.schemas.fields import Body, Name
from hetertrain_cloud.schemas.jobs import JobShown
from hetertrain_cloud.schemas.pages import Page
from hetertrain_cloud.schemas.system import SupervisorShown

router = Router("jobs")


class Move(Body):
    """Where a job is to go."""

    to: Name | None = Field(None, description="a live supervisor; null: the least loaded other one")
    force: bool = Field(
        False,
        description="do not wait for the journal: continue from the newest checkpoint in the "
        "store, and lose what came after it",
    )


@router.serve(routes.list_supervisors, READ)
def list_supervisors(
    plane: Plane, limit: Limit = 50, cursor: NameCursor = None
) -> Page[SupervisorShown]:
    """List supervisors and their jobs. Without a shared store there are none."""
    return placement.supervisor_page(plane.database, plane.now(), limit, cursor)


@router.serve(routes.move_job, WRITE)
def move_job(name: JobName, body: Move, caller: Caller, plane: Plane) -> JobShown:
    """Move a job to another supervisor. Unless it is forced, no acknowledged update is lost; else
    the job's `warnings` say what is.
    """
    if plane.objects is None:
        raise conflict("store_not_shared", "jobs can move only in an installation with a store_url")
    with plane.change(caller.name) as change:
        job = placement.move(change, name, body.to, is_forced=body.force)
    return job_shown(plane, job)
