"""What ``job create`` says about the vehicles that have a task's libraries."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Any

from hetertrain.cli.progress import working
from hetertrain.errors import HetertrainError
from hetertrain.text import many, printable
from hetertrain.url_paths import url_path

ANSWER_SECONDS, POLL_SECONDS = 10.0, 0.5


def library_lines(client: Any, job: Any) -> list[str]:
    """Give the vehicles of a started job ``ANSWER_SECONDS`` to check it, and count the answers."""
    give_up_at = time.monotonic() + ANSWER_SECONDS * (job["wanted"] == "running")
    # The job exists, so a lost connection must not fail the command.
    with working("waits for vehicles to check the libraries"), suppress(HetertrainError):
        while _counts(job)["unknown"] and time.monotonic() < give_up_at:
            time.sleep(POLL_SECONDS)
            job = client.get(url_path("jobs", job["name"]))
    counts = _counts(job)
    text = ", ".join(f"{num:,} {what}" for what, num in counts.items())
    if counts["unknown"]:
        text += (
            ". A vehicle checks them when it takes the running job: see hetertrain job status "
            + printable(job["name"])
        )
    return [
        f"libraries: of {many(sum(counts.values()), 'eligible vehicle')}, {text}",
        *(
            f"warning: {many(each['vehicles'], 'vehicle')} declined: {printable(each['text'])}"
            for each in job.get("dropouts", ())
            if each["kind"] == "declined"
        ),
    ]


def _counts(job: Any) -> dict[str, int]:
    confirmed = job.get("nodes_with_libraries", 0)
    declined = (job.get("coverage") or {}).get("declined", 0)
    unknown = max(job["nodes_eligible"] - confirmed - declined, 0)
    return {"confirmed": confirmed, "declined": declined, "unknown": unknown}
