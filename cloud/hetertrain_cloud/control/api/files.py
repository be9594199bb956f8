"""Files that jobs begin with: packages of code and first models, by their SHA-256."""

from __future__ import annotations

import hashlib
import secrets
from typing import Annotated

from fastapi import APIRouter, Path, Request
from fastapi.concurrency import run_in_threadpool

from hetertrain.storage.database import store_errors
from hetertrain.storage.files import sync
from hetertrain_cloud.control.api.convention import Plane, needs
from hetertrain_cloud.control.fields import like
from hetertrain_cloud.control.problems import ProblemError

PATH = "/api/v1/files/"
BYTES_MAX = 4 << 30
router = APIRouter(prefix="/api/v1", tags=["jobs"])
Digest = Annotated[
    str, like(r"[0-9a-f]{64}", "a SHA-256 in hexadecimal"), Path(description="its SHA-256")
]


@router.put("/files/{digest}", status_code=204, dependencies=[needs("jobs:write")])
async def upload_file(digest: Digest, request: Request, plane: Plane) -> None:
    """Upload a file, to be named by a job within a day. To upload it again changes nothing."""
    folder = plane.files_directory
    temporary, hasher = folder / f"{secrets.token_hex(8)}.tmp", hashlib.sha256()
    with store_errors("keep an uploaded file"):
        folder.mkdir(parents=True, exist_ok=True)
        try:
            with temporary.open("wb") as file:
                async for part in request.stream():
                    hasher.update(part)
                    file.write(part)
            if hasher.hexdigest() != digest:
                text = "its SHA-256 is another one: upload it again"
                raise ProblemError(422, "file_damaged", text)
            await run_in_threadpool(sync, temporary)
            temporary.replace(folder / digest)
            await run_in_threadpool(sync, folder)
        finally:
            temporary.unlink(missing_ok=True)
