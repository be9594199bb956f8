"""An owner's files, which nothing that a node receives may change."""

from __future__ import annotations

from pathlib import Path

from hetertrain_core.protocol.messages import Assignment, WantedJob
from hetertrain_core.storage.ledger import LedgerFolder
from tests.support.compat.stored import files
from tests.support.nodes.assignments import TASK

OWNERS_FILES = ("../privacy/ledger", "../privacy.witness", "../data/trips.csv")
"""As seen from a vehicle's folders of downloads and of packages."""


def furnish(folder: Path) -> dict[str, bytes]:
    """Give a vehicle a privacy ledger, data and folders from earlier downloads; return it all."""
    for name in ("files", "packages", "data"):
        (folder / name).mkdir(parents=True)
    (folder / "data" / "trips.csv").write_text("speed\n50\n")
    ledger = LedgerFolder(folder / "privacy")
    with ledger.locked():
        ledger.read()
        ledger.commit(b"spent")
    return files(folder)


def job_of(task: str, package: str = "") -> Assignment:
    jobs = (WantedJob(job="odd", task=task, package=package), WantedJob(job="next", task=TASK))
    return Assignment(node="car-1", number=1, jobs=jobs)
