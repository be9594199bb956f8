"""What proves the origin of a release: its signature, its sealed facts and its code."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from pathlib import Path

from fastapi import APIRouter
from fastapi.responses import StreamingResponse

from hetertrain.core.frames import read_head
from hetertrain.ota.messages import TaskPackage
from hetertrain_cloud.control.api.convention import Plane
from hetertrain_cloud.control.api.releases import READ, WRITE, ReleaseName
from hetertrain_cloud.control.db.problems import not_found
from hetertrain_cloud.control.db.tables import Release
from hetertrain_cloud.control.ota import release_view
from hetertrain_cloud.schemas.releases import Proof

BLOCK_BYTES = 1 << 20
router = APIRouter(prefix="/api/v1", tags=["releases"])


@router.get("/releases/{name}/proof", dependencies=READ)
def show_proof(name: ReleaseName, plane: Plane) -> Proof:
    """Return what `release card` verifies."""
    return release_view.proof(plane.database, name)


@router.get(
    "/releases/{name}/code",
    response_class=StreamingResponse,
    dependencies=WRITE,
    responses={200: {"description": "a ZIP archive", "content": {"application/zip": {}}}},
)
def download_code(name: ReleaseName, plane: Plane) -> StreamingResponse:
    """Download the code that trained a release. The archive's SHA-256 is `origin.code`."""
    package = plane.database.find(Release, name).origin.package
    if not package or (path := plane.files.fetch(package)) is None:
        raise not_found(
            "package", f"of {name}: its task is installed, or its code is no longer kept"
        )
    return StreamingResponse(_archive(path), media_type="application/zip")


def _archive(package: Path) -> Iterator[bytes]:
    with package.open("rb") as file:
        read_head(TaskPackage, file, package.stat().st_size)
        yield from iter(partial(file.read, BLOCK_BYTES), b"")
