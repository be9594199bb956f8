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
    text = f"of {many(sum(counts.values()), 'eligible vehicle')}, {text}"
    if not job.get("coverage"):
        text = "unknown for every vehicle"
    if counts["unknown"] or not job.get("coverage"):
        command = f"hetertrain job status {printable(job['name'])}"
        text += f". A vehicle checks them when it takes the running job: see {command}"
    return [
        f"libraries: {text}",
        *(
            f"warning: {many(each['vehicles'], 'vehicle')} declined: {printable(each['text'])}"
            for each in job.get("dropouts", ())
            if each["kind"] == "declined"
        ),
    ]


def _counts(job: Any) -> dict[str, int]:
    # Until the cloud has counted the vehicles, there is only a figure that includes gateways.
    coverage = job.get("coverage") or {"eligible": job["nodes_eligible"], "declined": 0}
    confirmed, declined = job.get("nodes_with_libraries", 0), coverage["declined"]
    unknown = max(coverage["eligible"] - confirmed - declined, 0)
    return {"confirmed": confirmed, "declined": declined, "unknown": unknown}
