"""The note that a job's journal has replayed to another model than its history names."""

from dataclasses import dataclass

from hetertrain_core.storage.records import Note


@dataclass(frozen=True, slots=True)
class Mismatch:
    """The newest such event of a job."""

    version: int
    """The first version that the replay did not reproduce."""
    verified: int
    """The newest version whose model was recovered exactly."""
    at: float
    """When it was noticed, in seconds since 1970."""

    @property
    def text(self) -> str:
        """What happened, as a clause for people."""
        return (
            f"its journal did not reproduce the published version {self.version}, so it went back "
            f"to version {self.verified} in a new run"
        )


MISMATCH_NOTE = Note[Mismatch | None]("journal mismatch", None)
