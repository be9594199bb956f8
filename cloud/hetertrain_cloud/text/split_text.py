"""How jobs share the fleet, as the CLI and the console show it. An older cloud sends no split."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def split_rows(job: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return a job's ``split``, each part with a ``note`` on why its share differs, if it does."""
    parts = job.get("split", ())
    has_ranks = len({part["priority"] for part in parts}) > 1
    rows = []
    for part in parts:
        notes = [f"priority {part['priority']}"] if has_ranks else []
        if part["yields"]:
            notes.append(f"yields because it is {part['yields']}")
        if part["planned"]:
            notes.append(f"its privacy plan needs {part['planned']:,}")
        rows.append({**part, "note": ", ".join(notes)})
    return rows


def split_lines(job: Mapping[str, Any]) -> list[str]:
    """Return one line for each job that competes for this job's vehicles, including itself."""
    return [
        f"{row['job']}: {row['vehicles']:,} vehicle{'s' * (row['vehicles'] != 1)}"
        + (f" ({row['note']})" if row["note"] else "")
        for row in split_rows(job)
    ]


def num_assigned(job: Mapping[str, Any]) -> int | None:
    """Return how many vehicles a job has; None: no other job competes for them."""
    return next((p["vehicles"] for p in job.get("split", ()) if p["job"] == job["name"]), None)
