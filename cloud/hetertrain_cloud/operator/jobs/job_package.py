"""``job package``: writes what ``job create`` would send, for a backend to upload."""

import argparse
import json
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from hetertrain_cloud.operator.jobs.job_requests import add_code, creation_body, specification_of
from hetertrain_cloud.operator.jobs.old_model import is_in_cloud
from hetertrain_cloud.schemas.fields import expected
from hetertrain_cloud.schemas.job_specification import JobSpecification
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.base.text import first_of, printable, size
from hetertrain_core.protocol.topics import check_name
from hetertrain_core.storage.database import store_errors
from hetertrain_core.storage.files import sha256_of
from hetertrain_core.storage.outputs import check_entries, replacing

FILES, REQUEST = "files", "job.json"
"""The output's entries: each file under its SHA-256, and the body of ``POST /jobs``."""


def write_job(a: argparse.Namespace) -> None:
    """Pack and sign a task after its dry run. A failure leaves the output folder as it was."""
    check_name("job", a.name)
    specification = specification_of(a)
    _check_before_dry_run(a, specification)
    with tempfile.TemporaryDirectory(prefix="hetertrain-output-") as name:
        folder, written = Path(name) / FILES, []
        folder.mkdir()

        def store(file: Path, what: str) -> str:
            digest = sha256_of(file)
            with store_errors(f"copy the {what}"):
                shutil.copyfile(file, folder / digest)
            written.append(f"{a.output / FILES / digest}: the {what}, {size(file.stat().st_size)}")
            return digest

        add_code(None, store, a, specification)
        body = json.dumps(creation_body(a, specification), indent=2)
        with (
            replacing(a.output, (FILES, REQUEST), _is_never_own),
            store_errors(f"write {a.output}"),
        ):
            shutil.move(folder, a.output / FILES)
            (a.output / REQUEST).write_text(f"{body}\n", encoding="utf-8")
    written.append(f"{a.output / REQUEST}: the body of POST /api/v1/jobs, once these are uploaded")
    sys.stdout.writelines(f"{printable(line)}\n" for line in written)


def _is_never_own(_entry: Path) -> bool:
    """Only the folder's record shows an earlier output: a ``job.json`` may be the user's."""
    return False


def _check_before_dry_run(a: argparse.Namespace, specification: dict[str, Any]) -> None:
    check_entries(a.output, (FILES, REQUEST), _is_never_own)
    if a.scaling is not None and not a.scaling.lower().endswith(".json"):
        raise SettingsError(
            "job package contacts no cloud, so --scaling needs a file: save it with hetertrain "
            f"query show {printable(a.scaling)} --json > scaling.json"
        )
    is_private = specification.get("privacy") is not None
    if is_private and is_in_cloud(a.initial_model):
        raise SettingsError(
            "the dry run examines a private job's weights, and job package contacts no cloud: "
            f"save GET /api/v1/initial-models/{printable(a.initial_model)}, and give that file"
        )
    code = {"task": "task:Task", "package": "0" * 64, "initial_model": "0" * 64}
    options = {"evaluate_on_nodes": not is_private} | specification | code
    try:
        JobSpecification.model_validate_json(json.dumps(options))
    except ValidationError as error:
        found = [": ".join((*map(str, each["loc"]), expected(each))) for each in error.errors()]
        raise SettingsError(f"the job is invalid: {printable(first_of(found, 3, '; '))}") from error
