"""``job delete``, which asks first if vehicles run one of the job's releases."""

from __future__ import annotations

import argparse
import sys
from typing import Any

from hetertrain.errors import ControlError
from hetertrain.text import printable
from hetertrain.url_paths import url_path
from hetertrain_cloud.operator.calls import argument, command, confirm_in_terminal
from hetertrain_cloud.text.release_text import deletion_warning


def _delete_job(client: Any, a: argparse.Namespace) -> None:
    path, warning = url_path("jobs", a.name), ""
    try:
        warning = deletion_warning(client.get(path))
    except ControlError as error:
        if error.problem != "right_missing":  # A token may have the right to delete, and no other.
            raise
    if warning:
        sys.stderr.write(f"warning: {printable(warning)}\n")
    if warning and not getattr(a, "yes", False):
        confirm_in_terminal("Delete the job?", "nothing was deleted")
    client.delete(path)


DELETE_COMMAND = command(
    "job delete",
    "delete a stopped job and its models",
    _delete_job,
    argument("name", help="the job's name"),
    argument("--yes", action="store_true", help="do not ask if vehicles run one of its releases"),
)
