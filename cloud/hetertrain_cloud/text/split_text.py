"""How jobs share the fleet, as the CLI and the console show it."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.jobs import JobShown, PartShown


def why_yielding(code: str) -> str:
    """Say why other jobs get a job's vehicles first."""
    return "it has stopped improving" if code == "resting" else f"it is {code}"


def split_rows(job: JobShown) -> list[tuple[PartShown, str]]:
    """Return a job's ``split``, each part with a note on why its share differs, if it does."""
    parts = job.split
    has_ranks = len({part.priority for part in parts}) > 1
    rows = []
    for part in parts:
        notes = [f"priority {part.priority}"] if has_ranks else []
        if part.yields:
            notes.append(f"deprioritised because {why_yielding(part.yields)}")
        if part.planned:
            notes.append(f"its privacy plan needs {part.planned:,}")
        if (guests := part.online - part.vehicles) > 0:
            notes.append(f"{guests:,} more online, not moved yet or set to this job")
        rows.append((part, ", ".join(notes)))
    return rows


def split_lines(job: JobShown) -> list[str]:
    """Return one line for each job that competes for this job's vehicles, including itself."""
    return [
        f"{part.job}: {part.vehicles:,} vehicle{'s' * (part.vehicles != 1)}"
        + (f" ({note})" if note else "")
        for part, note in split_rows(job)
    ]
