"""Which of a job's versions its rollbacks have discarded.

A version continues from the one before it, unless it is a copy of an older one, as a rollback
makes. A version is *discarded* if it has training from which the job's newest version does not
descend. A rollback to a discarded version therefore brings that version's ancestors back::

    0 - 1 - 2 - 3          The copy 4 has discarded 2 and 3. The copy 6 has brought 2 back, and
        |   '------- 6     discarded 5. The copy 4 has only the training of 1, so it still counts.
        '--- 4 - 5

The copies are listed in a note, because the rows of old versions are deleted in time.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from hetertrain_cloud.store.history import ALL, JobHistory
from hetertrain_cloud.store.suspects import ROLLBACKS_NOTE
from hetertrain_core.storage.records import Note

COPIES_NOTE = Note[list[tuple[int, int]] | None]("copies", None)
"""Each copy's version, with the older version that it continues from."""


@dataclass(frozen=True, slots=True)
class Ancestry:
    """The versions from which a job's versions continue."""

    copies: Mapping[int, int] = field(default_factory=dict)
    """For each copy, the older version that it continues from."""
    pending: int | None = None
    """The target of a rollback that is ordered, but has not made its copy yet."""

    def is_discarded(self, version: int) -> bool:
        """Tell whether a version has training that a rollback, even a pending one, has undone."""
        while version in self.copies:
            version = self.copies[version]
        ancestor = ALL if self.pending is None else self.pending
        for copy in sorted(self.copies, reverse=True):
            if version < copy <= ancestor:
                ancestor = self.copies[copy]
        return version > ancestor

    def surviving(self, versions: Iterable[int]) -> set[int]:
        """Return those of these versions that are not discarded."""
        return {version for version in versions if not self.is_discarded(version)}


def read_ancestry(history: JobHistory) -> Ancestry:
    """Return a job's ancestry, with a pending rollback that the job has ordered itself.

    A job that has not run since 0.10.0 has no note, so its versions' rows are searched.
    """
    # In this order, a rollback that makes its copy between the two readings is still seen.
    own = ROLLBACKS_NOTE.read(history)
    if (copies := COPIES_NOTE.read(history)) is None:
        copies = [(row["version"], row["rolled_back_to"]) for row in history.rollbacks(0, ALL)]
    return Ancestry(
        {copy: older for copy, older in copies if older < copy},
        own[-1].to if own and own[-1].is_pending else None,
    )
