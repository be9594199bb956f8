"""A release's verdicts and its shadow's comparison in words, for commands and the console."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hetertrain.text import many
from hetertrain_cloud.text.figure_text import number

Row = Mapping[str, Any]
NO_PAIRS = (
    "no vehicle has compared it yet: each needs an agent of 0.6 or later, an active release, and "
    "an application that runs the shadow and reports the rule's metric"
)
_MEANINGS = {
    "better": "it is better",
    "worse": "it is worse",
    "undecided": "no difference is certain yet",
}


def num_passed(counts: Row) -> int:
    """Return how many vehicles of a release or a stage have checked it, and found it good."""
    return int(counts["good"] - counts.get("unchecked", 0))


def verdicts(counts: Row) -> str:
    """Count the verdicts of a release or a stage."""
    unchecked = f", {num:,} unchecked" if (num := counts.get("unchecked")) else ""
    return f"{num_passed(counts):,} passed, {counts['worse']:,} failed{unchecked}"


def stage(release: Row) -> str:
    """Write a release's current stage and all of its shares, as in ``1 of 2 (30%, 100%)``."""
    shares = [f"{100 * share:g}%" for share in release["shares"]]
    return f"{release['stage'] + 1} of {len(shares)} ({', '.join(shares)})"


def verdict(vehicle: Row) -> str:
    """Write one vehicle's verdict; empty if it has none yet."""
    if vehicle["is_good"] and vehicle.get("is_unchecked"):
        return "unchecked"
    return {True: "passed", False: "failed"}.get(vehicle["is_good"], "")


def signed_percent(share: float | None) -> str:
    """Write a relative change, such as ``-4.2%``; empty for None."""
    return "" if share is None else f"{100 * share:+.1f}%"


def change(difference: Row) -> str:
    """Write a shadow's change and its 95 % interval, as ``-4.2% ± 1.1%``; empty if unknown."""
    if difference["change"] is None:
        return ""
    return f"{signed_percent(difference['change'])} ± {100 * difference['margin']:.1f}%"


def duration(seconds: float) -> str:
    """Write a time of driving."""
    if seconds < 120:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 7200 else f"{seconds / 3600:,.0f} h"


def comparison(shadow: Row, difference: Row | None = None) -> str:
    """Say how a shadow compares with the active release, in the fleet or in one group of it."""
    found = difference or shadow
    if found["change"] is None:
        return meaning(found) or NO_PAIRS
    basis = f"{many(found['vehicles'], 'vehicle')}, {duration(found['seconds'])} in all"
    values = f"{number(found['value'])} against {number(found['active'])}"
    text = f"{shadow['metric'] or 'error'} {change(found)} ({values}; {basis})"
    return ": ".join(filter(None, (text, meaning(found))))


def meaning(difference: Row) -> str:
    """Say what a shadow's comparison shows; empty if the change speaks for itself."""
    num = difference["failing"]
    failing = num and f"it crashes or gives no finite result in {many(num, 'vehicle')}"
    return "; ".join(filter(None, (_MEANINGS.get(difference["verdict"]), failing)))


def deletion_warning(job: Row) -> str:
    """Say what deleting a job means for its releases in use; empty if it has none."""
    if not (names := job.get("releases_in_use")):
        return ""
    return (
        f"vehicles run {', '.join(names)} of this job, and will keep doing so. The job's history "
        "and versions are lost, and only another job can retrain the model (release create --as)"
    )
