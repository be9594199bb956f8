"""Releases: which models are on their way to work in vehicles, and how they do there."""

from typing import Annotated

from fastapi import Path, Query
from pydantic import Base64Bytes, Field, field_validator

from hetertrain_cloud.client import routes
from hetertrain_cloud.control.access.pki import publisher_list
from hetertrain_cloud.control.api.convention import Caller, Limit, NameCursor, Plane, Router, needs
from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.tables import Release
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.control.releases import in_use, release_view, shadows
from hetertrain_cloud.control.releases import releases as rules
from hetertrain_cloud.control.releases.create import creation, measurements, signing
from hetertrain_cloud.control.releases.create.signing import NewPromotion, NewRetry, NewSignature
from hetertrain_cloud.decisions.lifecycle import Phase
from hetertrain_cloud.schemas.fields import Body, LongLine, Name, like
from hetertrain_cloud.schemas.pages import Page
from hetertrain_cloud.schemas.releases import (
    ModelsInUse,
    ReleasePreview,
    ReleaseShown,
    ReleaseStory,
    VehicleShown,
)

router = Router("releases")
READ, WRITE = needs("releases:read"), needs("releases:write")
ReleaseName = Annotated[
    str, like(r"[A-Za-z0-9][A-Za-z0-9._-]{0,75}", "MODEL-NUMBER"), Path(description="its name")
]


class WhyBack(Body):
    """Why a release is rolled back."""

    reason: LongLine = Field(description="for the audit trail")

    @field_validator("reason")
    @classmethod
    def _check_reason(cls, reason: str) -> str:
        if not reason.strip():
            raise ValueError("give a reason, which the release keeps")
        return reason.strip()


class NewPublishers(Body):
    """A list of publishers that the fleet key has signed."""

    publishers: Base64Bytes = Field(strict=False, description="`publishers.frame` in Base64")


@router.serve(routes.list_releases, READ)
def list_releases(
    plane: Plane,
    job: Annotated[Name | None, Query(description="filter by job")] = None,
    limit: Limit = 50,
    cursor: Annotated[int | None, Query(ge=0, le=1_000_000, description="next_cursor")] = None,
) -> Page[ReleaseShown]:
    """List releases, newest first."""
    return release_view.page(plane.database, job, limit, cursor or 0)


@router.serve(routes.list_models_in_use, READ)
def list_models_in_use(plane: Plane) -> ModelsInUse:
    """List the releases that vehicles run, each with its held-out and its production error."""
    return in_use.models_in_use(plane.database)


@router.serve(routes.preview_release, WRITE)
def preview_release(body: rules.Audience, plane: Plane) -> ReleasePreview:
    """Count the vehicles that a release would be for. Nothing is created."""
    with plane.database.read() as transaction:
        return rules.preview(transaction, body)


@router.serve(routes.create_release, WRITE, status_code=201)
def create_release(body: rules.NewRelease, caller: Caller, plane: Plane) -> ReleaseStory:
    """Create a release. It is exported next, and then waits for a publisher's signature."""
    release = creation.create(plane.stores, plane.fleet, plane.key_holders, caller.name, body)
    return _story(plane, release)


@router.serve(routes.show_release, READ)
def show_release(name: ReleaseName, plane: Plane) -> ReleaseStory:
    """Show a release: its origin, its approvals and its results."""
    return _story(plane, plane.database.find(Release, name))


@router.serve(routes.list_vehicles, READ)
def list_vehicles(
    name: ReleaseName, plane: Plane, limit: Limit = 50, cursor: NameCursor = None
) -> Page[VehicleShown]:
    """List the vehicles that have reported on a release, with their states."""
    return release_view.vehicles(plane.database, name, limit, cursor)


@router.serve(routes.measure_release, WRITE)
def measure_release(
    name: ReleaseName, body: measurements.NewMeasurement, caller: Caller, plane: Plane
) -> ReleaseStory:
    """State the figures of a file that is not verified. The release fails, with a 409, if that file
    is clearly worse than its model, or if it has no figures and needs some.
    """
    with plane.change(caller.name) as change:
        release = measurements.record(change, name, body)
    measurements.check_not_refused(release)
    return _story(plane, release)


@router.serve(routes.sign_release, WRITE)
def sign_release(
    name: ReleaseName, body: NewSignature, caller: Caller, plane: Plane
) -> ReleaseStory:
    """Add a publisher's signature to a release. It then begins, or waits for approval.
    `hetertrain release sign --from` prints this request's body without contacting the cloud.
    """
    with plane.change(caller.name) as change:
        release = signing.sign(change, name, body, needs_approval=plane.needs_second_approval)
    measurements.check_not_refused(release)
    return _story(plane, release)


@router.serve(routes.promote_release, WRITE)
def promote_release(
    name: ReleaseName, body: NewPromotion, caller: Caller, plane: Plane
) -> ReleaseStory:
    """Promote a shadow: begin its rollout, with the files that its vehicles have already.
    `hetertrain release promote --from` prints this request's body.
    """
    with plane.change(caller.name) as change:
        release = signing.promote(change, name, body, needs_approval=plane.needs_second_approval)
    return _story(plane, release)


@router.serve(routes.retry_release, WRITE)
def retry_release(name: ReleaseName, body: NewRetry, caller: Caller, plane: Plane) -> ReleaseStory:
    """Offer a release again to the vehicles that have rolled it back by themselves.
    `hetertrain release retry --from` prints this request's body.
    """
    with plane.change(caller.name) as change:
        release = signing.retry(change, name, body)
    return _story(plane, release)


@router.serve(routes.approve_release, WRITE)
def approve_release(name: ReleaseName, caller: Caller, plane: Plane) -> ReleaseStory:
    """Approve a release that somebody else has created."""
    with plane.change(caller.name) as change:
        release = change.find(Release, name)
        rules.approve(change, release)
    return _story(plane, release)


@router.serve(routes.roll_back_release, needs("releases:rollback"))
def roll_back_release(
    name: ReleaseName, body: WhyBack, caller: Caller, plane: Plane
) -> ReleaseStory:
    """Roll a release back. Its ``fallback`` shows beforehand what its vehicles will then run."""

    def roll_back(change: Change) -> Release:
        release = change.find(Release, name)
        rules.roll_back(change, release, f"{caller.name}: {body.reason}")
        shadows.keep(change.transaction, release)
        return release

    return _story(plane, plane.stores.change_urgently(caller.name, roll_back))


@router.serve(routes.announce_publishers, WRITE)
def announce_publishers(body: NewPublishers, caller: Caller, plane: Plane) -> None:
    """Send the list of publishers to all vehicles, so that they learn of a revocation. Replacing
    the list of another fleet key also needs `users:write`.
    """
    is_admin = "users:write" in caller.rights
    plane.stores.change_urgently(
        caller.name,
        lambda change: publisher_list.announce(change, body.publishers, may_change_key=is_admin),
    )


def _story(plane: ControlPlane, release: Release) -> ReleaseStory:
    if release.state != Phase.TAKEN_BACK:
        return release_view.story(plane.stores, release)
    return release_view.story(plane.stores, release, plane.depots(release), plane.live.states())
