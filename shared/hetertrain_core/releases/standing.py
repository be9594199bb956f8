"""How a release stands in a vehicle: the states and reason codes of ``ReleaseState``.

Programs decide by these. ``ReleaseState.why`` is for people, and only ``phrases`` parses it.
"""

from enum import IntFlag, StrEnum
from typing import NamedTuple


class Standing(StrEnum):
    """A release's state in a vehicle. The agent derives it from its disk and its newest assignment,
    so a heartbeat can skip any state.
    """

    DOWNLOADING = "downloading"
    """The vehicle downloads the files."""
    READY = "ready"
    """The vehicle assembles the files."""
    WAITING = "waiting"
    """A switch waits for the owner's rule, a signal, the application or a replacement."""
    IN_USE = "in_use"
    """The release is active."""
    DAMAGED = "damaged"
    """The release is active, and a file differs from the manifest."""
    REPLACED = "replaced"
    """Another release has become active."""
    TAKEN_BACK = "taken_back"
    """The vehicle has rolled the release back permanently."""
    REFUSED = "refused"
    """The vehicle does not trust or want the release."""
    UNDISCLOSED = "undisclosed"
    """The owner does not share the vehicle's results."""
    SHADOW = "shadow"
    """The release is a candidate that runs beside the active one."""
    NO_SHADOW = "no_shadow"
    """The vehicle refuses to run the candidate."""


PRESENT = (Standing.IN_USE, Standing.WAITING, Standing.DAMAGED)
"""The states in which a vehicle may be using a release."""
GONE = (Standing.TAKEN_BACK, Standing.REPLACED)


class ReasonCode(IntFlag):
    """Why a release is in its state in a vehicle. Several codes can apply, and are then added."""

    FAILED = 1
    """A download or an operation on the disk has failed."""
    SILENT = 2
    """The application has not reported for a long time."""
    RECALLED = 4
    """An assignment has rolled the release back."""
    DECLINED = 8
    """The owner's settings refuse the release. While it is in use, the vehicle cannot run the
    previous one beside it, as a rule on the disagreement requires."""
    LACKS_SIGNAL = 16
    """The vehicle cannot supply one of the model's signals."""
    UNCHECKED = 32
    """The rule's ``current`` has no value in this vehicle, or it has no other model to compare."""
    CHECKED = 64
    """The vehicle has compared the release with the rule's limit."""
    DEFERRED = 128
    """The release misses the limit here, but not grossly. The pass counts only with its metrics."""
    UNFIT = 256
    """The application has declared that it cannot run the release."""
    HELD = 512
    """The application has become able to run the release, whose stage has no place left."""
    RETRIED = 1024
    """A publisher has offered the release again, and the vehicle has forgotten its rollback."""


NO_CODE = ReasonCode(0)


class Why(NamedTuple):
    """A reason as a sentence for people and as codes for programs; false if it is empty."""

    text: str = ""
    codes: ReasonCode = NO_CODE

    def __bool__(self) -> bool:
        return bool(self.text)

    def then(self, other: Why) -> Why:
        """Return both reasons, with this one's sentence first."""
        return Why("; ".join(filter(None, (self.text, other.text))), self.codes | other.codes)


NO_REASON = Why()
