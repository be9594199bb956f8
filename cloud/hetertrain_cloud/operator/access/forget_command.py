"""``node forget``: asks for confirmation, and waits for the erasure."""

import argparse
import sys
from time import monotonic, sleep

from hetertrain_cloud.client import routes
from hetertrain_cloud.client.parsing import as_sent
from hetertrain_cloud.operator.calls import argument, command, show
from hetertrain_cloud.operator.transport import Client
from hetertrain_core.base.errors import ControlError
from hetertrain_core.base.text import printable

WAIT_SECONDS, POLL_SECONDS = 60.0, 2.0


def _forget(client: Client, a: argparse.Namespace) -> None:
    if not a.yes:
        sys.stderr.write(f"Erasing {a.name} cannot be undone. Type its name to confirm: ")
        sys.stderr.flush()
        if not sys.stdin.isatty() or sys.stdin.readline().strip() != a.name:
            raise ControlError("not_confirmed", "nothing was erased: type the name, or give --yes")
    request, deadline, said = routes.forget_node(a.name), monotonic() + WAIT_SECONDS, ""
    while (erasure := client.send(request)).pending and monotonic() < deadline:
        if (parts := ", ".join(erasure.pending)) != said:
            sys.stderr.write(f"waiting for: {printable(said := parts)}\n")
        sleep(POLL_SECONDS)
        client = client.patient()
    show(a, as_sent(erasure))
    if erasure.pending:
        text = "the cloud continues the erasure: repeat this command to see whether it has finished"
        raise ControlError("erasure_pending", text)


FORGET = command(
    "node forget",
    "erase what the cloud holds about a decommissioned vehicle",
    _forget,
    argument("name", help="the vehicle's name"),
    argument("--yes", action="store_true", help="do not ask for confirmation"),
)
