"""Files that jobs begin with: packages of code and first models, by their SHA-256."""

import hashlib
from typing import Annotated

from fastapi import Path, Request
from fastapi.concurrency import run_in_threadpool

from hetertrain_cloud.control.api.convention import BINARY, Plane, Router, needs
from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.schemas.fields import like

PATH = "/api/v1/files/"
BYTES_MAX = 4 << 30
router = Router("jobs")
Digest = Annotated[
    str, like(r"[0-9a-f]{64}", "a SHA-256 in hexadecimal"), Path(description="its SHA-256")
]


@router.put(
    "/files/{digest}",
    status_code=204,
    dependencies=[needs("jobs:write")],
    openapi_extra={"requestBody": {"content": {"application/octet-stream": BINARY}}},
)
async def upload_file(digest: Digest, request: Request, plane: Plane) -> None:
    """Upload a package or an initial model. A job must refer to it within a day. Uploading it again
    changes nothing.
    """
    files, hasher = plane.files, hashlib.sha256()
    with files.draft(digest) as draft:
        with draft.open("wb") as file:
            async for part in request.stream():
                hasher.update(part)
                file.write(part)
        if hasher.hexdigest() != digest:
            raise ProblemError(422, "file_damaged", "its SHA-256 does not match: upload it again")
        await run_in_threadpool(files.put, digest, draft)
