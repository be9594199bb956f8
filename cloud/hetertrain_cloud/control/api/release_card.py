"""What proves the origin of a release: its signature, its sealed facts, its code and its files."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path

from fastapi.responses import FileResponse, StreamingResponse

from hetertrain_cloud.client import routes
from hetertrain_cloud.control.api.convention import Plane, Router, binary
from hetertrain_cloud.control.api.files import Digest
from hetertrain_cloud.control.api.releases import READ, WRITE, ReleaseName
from hetertrain_cloud.control.db.problems import not_found
from hetertrain_cloud.control.db.tables import Release
from hetertrain_cloud.control.releases import release_view
from hetertrain_cloud.schemas.releases import Proof
from hetertrain_core.protocol.frames import read_head
from hetertrain_core.releases.messages import TaskPackage
from hetertrain_core.releases.release import Manifest

BLOCK_BYTES = 1 << 20
router = Router("releases")


@router.serve(routes.show_proof, READ)
def show_proof(name: ReleaseName, plane: Plane) -> Proof:
    """Show a release's signature and what it covers. `hetertrain release card` verifies it, and
    `release promote --from` and `release retry --from` sign its manifest again.
    """
    return release_view.proof(plane.database, name)


@router.serve_file(
    routes.download_code, WRITE, responses={200: binary("a ZIP archive", "application/zip")}
)
def download_code(name: ReleaseName, plane: Plane) -> StreamingResponse:
    """Download the code that trained a release. The archive's SHA-256 is `origin.code`."""
    package = plane.database.find(Release, name).origin.package
    if not package or (path := plane.files.fetch(package)) is None:
        raise not_found(
            "package", f"of {name}: its task is installed, or its code is no longer kept"
        )
    return StreamingResponse(_archive(path), media_type="application/zip")


@router.serve_file(routes.download_release_file, WRITE, responses={200: binary("the file")})
def download_release_file(name: ReleaseName, digest: Digest, plane: Plane) -> FileResponse:
    """Download a file of a release's manifest, or its signed package, by the SHA-256."""
    release = plane.database.find(Release, name)
    files = Manifest.model_validate_json(release.manifest).files if release.manifest else {}
    own = {release.origin.package, *(each.sha256 for each in files.values())}
    if digest not in own or (path := plane.files.fetch(digest)) is None:
        raise not_found("file", f"{digest} of {name}")
    return FileResponse(path, media_type="application/octet-stream")


def _archive(package: Path) -> Iterator[bytes]:
    with package.open("rb") as file:
        read_head(TaskPackage, file, package.stat().st_size)
        yield from iter(partial(file.read, BLOCK_BYTES), b"")
