"""A release's production error over time."""

from fastapi import APIRouter

from hetertrain_cloud.control.api.convention import Plane
from hetertrain_cloud.control.api.releases import READ, ReleaseName
from hetertrain_cloud.control.releases import release_view
from hetertrain_cloud.schemas.pages import Page
from hetertrain_cloud.schemas.production_error import FieldSampleShown

router = APIRouter(prefix="/api/v1", tags=["releases"])


@router.get("/releases/{name}/field", dependencies=READ)
def list_production_errors(name: ReleaseName, plane: Plane) -> Page[FieldSampleShown]:
    """List a release's production error over time, oldest first. Old samples are thinned."""
    return Page(items=release_view.production_samples(plane.database, name), next_cursor=None)
