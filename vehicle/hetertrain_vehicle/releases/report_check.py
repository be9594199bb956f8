"""The doctor's look at the application's reports that have not counted."""

from pathlib import Path

from hetertrain._cli.doctor.run import DoctorFinding, ok, warning
from hetertrain._inference.released import REPORTS, REPORTS_BYTES_MAX
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.base.text import printable
from hetertrain_vehicle.releases.release_state import read_progress
from hetertrain_vehicle.releases.unused_reports import EXPECTED

RECENT_SECONDS = 3600.0
"""A cause that has not recurred for this powered time is probably corrected."""
ADVICE = (
    "keep the agent running, and correct the application's lines as the manual's page "
    "reference/application.md describes them"
)


def check_reports(folder: Path) -> DoctorFinding:
    """Say which lines have not counted, for each model in a vehicle's folder ``releases``.

    Raises:
        StoreError: a newer agent has written the models' state.
    """
    texts, is_faulty = [], False
    for file in sorted(folder.glob(f"*/{REPORTS}")):
        name = file.parent.name
        if file.stat().st_size >= REPORTS_BYTES_MAX:
            texts.append(f"{name}: the file is full, so further reports are dropped")
            is_faulty = True
        for cause, each in read_progress(file.parent, silent_logger())[0].unused.items():
            last = f"last {each.quiet_seconds / 60:,.0f} powered minutes ago"
            texts.append(f"{name}: {each.num:,} {cause} ({last}: {each.detail})")
            is_faulty |= cause not in EXPECTED and each.quiet_seconds < RECENT_SECONDS
    if not texts:
        return ok("no report of an application was skipped")
    found = printable(f"skipped reports of {'; '.join(texts)}")
    return warning(found, ADVICE) if is_faulty else ok(found)
