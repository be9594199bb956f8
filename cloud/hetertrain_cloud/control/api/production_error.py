"""A release's production error over time."""

from hetertrain_cloud.client import routes
from hetertrain_cloud.control.api.convention import Plane, Router
from hetertrain_cloud.control.api.releases import READ, ReleaseName
from hetertrain_cloud.control.releases import release_view
from hetertrain_cloud.schemas.pages import Page
from hetertrain_cloud.schemas.production_error import FieldSampleShown

router = Router("releases")


@router.serve(routes.list_production_errors, READ)
def list_production_errors(name: ReleaseName, plane: Plane) -> Page[FieldSampleShown]:
    """List a release's production error over time, oldest first. Old samples are thinned."""
    return Page(items=release_view.production_samples(plane.database, name), next_cursor=None)
