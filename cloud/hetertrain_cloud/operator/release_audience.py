"""Asks a person before a release reaches vehicles that its job did not train for."""

from __future__ import annotations

import sys
from collections.abc import Mapping

from hetertrain.text import printable
from hetertrain_cloud.client import routes
from hetertrain_cloud.operator.calls import confirm_in_terminal
from hetertrain_cloud.operator.transport import Client
from hetertrain_cloud.text import release_text

Labels = Mapping[str, str]
REPEAT = "To reach only the job's vehicles, repeat the command with --eligible-only"


def confirm_audience(client: Client, job: str, labels: Labels, *, is_created: bool) -> str:
    """Ask in a terminal whether vehicles outside a job's ``eligible_labels`` may get its model.

    A script is not asked, and makes no request here.

    Args:
        client: the control plane.
        job: the job that has trained the model.
        labels: those that the release asks of its vehicles.
        is_created: the release exists, so its labels can no longer change.

    Returns:
        What the person has agreed to; empty if nobody was asked.

    Raises:
        ControlError: ``not_confirmed``.
    """
    if not (sys.stdin.isatty() and sys.stderr.isatty()):
        return ""
    preview = client.send(routes.preview_release(body={"job": job, "labels": dict(labels)}))
    text, eligible = release_text.outsiders(preview), preview.eligible_labels
    if not text:
        return ""
    remedy = release_text.RECREATE if is_created else REPEAT
    # The cloud refuses a release whose labels contradict those of --eligible-only.
    if other := [key for key, value in labels.items() if eligible.get(key, value) != value]:
        remedy += f", and without --to label:{other[0]}={labels[other[0]]}"
    if not is_created:  # Otherwise the release's own warnings have said this.
        sys.stderr.write(printable(f"warning: {text}. {remedy}") + "\n")
    question = f"Release the model to vehicles outside {release_text.job_labels(eligible)}?"
    confirm_in_terminal(printable(question), printable(f"nothing was signed. {remedy}"))
    return text
