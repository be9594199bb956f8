"""``job delete``, which asks first if vehicles run its release, or if a model would be lost."""

import argparse
import sys

from hetertrain_cloud.client import routes
from hetertrain_cloud.operator.calls import argument, command, confirm_in_terminal
from hetertrain_cloud.operator.transport import Client
from hetertrain_cloud.text.release_text import deletion_warning
from hetertrain_core.base.errors import ControlError
from hetertrain_core.base.text import printable


def _delete_job(client: Client, a: argparse.Namespace) -> None:
    warning = ""
    try:
        warning = deletion_warning(client.send(routes.show_job(a.name)))
    except ControlError as error:
        if error.problem != "right_missing":  # A token may have the right to delete, and no other.
            raise
    if warning:
        sys.stderr.write(f"warning: {printable(warning)}\n")
    if warning and not getattr(a, "yes", False):
        confirm_in_terminal("Delete the job?", "nothing was deleted")
    try:
        client.send(routes.delete_job(a.name))
    except ControlError as error:
        is_confirmed = getattr(a, "yes", False)
        if error.problem != "only_copy" or not (is_confirmed or sys.stdin.isatty()):
            raise
        if not is_confirmed:
            question = "The cloud has no other copy of its trained model. Delete the job?"
            confirm_in_terminal(question, "nothing was deleted")
        client.send(routes.delete_job(a.name, confirm="true"))


DELETE_COMMAND = command(
    "job delete",
    "delete a stopped job and its models",
    _delete_job,
    argument("name", help="the job's name"),
    argument(
        "--yes",
        action="store_true",
        help="delete it without asking, even if it has the only copy of a trained model",
    ),
)
