"""The note that a job's journal has replayed to another model than its history names."""

import json
from dataclasses import asdict, dataclass

MISMATCH_NOTE = "journal mismatch"


@dataclass(frozen=True, slots=True)
class Mismatch:
    """The newest such event of a job."""

    version: int
    """The first version that the replay did not reproduce."""
    verified: int
    """The newest version whose model was recovered exactly."""
    at: float
    """When it was noticed, in seconds since 1970."""

    def note(self) -> str:
        """Return the text of the note."""
        return json.dumps(asdict(self))

    @classmethod
    def read(cls, note: str | None) -> Mismatch | None:
        """Read what ``note`` wrote; None: there is no note."""
        return cls(**json.loads(note)) if note else None

    @property
    def text(self) -> str:
        """What happened, as a clause for people."""
        return (
            f"its journal did not reproduce the published version {self.version}, so it went back "
            f"to version {self.verified} in a new run"
        )
