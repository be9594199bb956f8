"""The phases of a release in the cloud, and the transitions between them.

::

    exporting -> unsigned -> [waiting_for_approval] -> rolling_out -> complete ---.
        '-> failed <-'            ^       '-> shadow        '-> superseded -> taken_back
                                  '-------------'

A shadow is signed and approved twice: to run beside the active model, and for its promotion.
``TRANSITIONS`` is complete; the diagram leaves out that a release can be taken back in any phase
until it has ended, and superseded in any phase while it is under way.
"""

from collections.abc import Mapping
from enum import Enum, StrEnum, auto


class Phase(StrEnum):
    """The state of a release. The values are stored in the database and returned by the API.

    Clients compare the API's text with these members and do not convert it, because a newer cloud
    may have more phases.
    """

    EXPORTING = "exporting"
    UNSIGNED = "unsigned"
    WAITING_FOR_APPROVAL = "waiting_for_approval"
    SHADOW = "shadow"
    ROLLING_OUT = "rolling_out"
    COMPLETE = "complete"
    SUPERSEDED = "superseded"
    TAKEN_BACK = "taken_back"
    FAILED = "failed"


class PhaseCause(Enum):
    """Why a release changes its phase."""

    EXPORTED = auto()
    EXPORT_FAILED = auto()
    FILE_REFUSED = auto()
    APPROVAL_REQUESTED = auto()
    SHADOW_BEGUN = auto()
    ROLLOUT_BEGUN = auto()
    STAGE_ENDED = auto()
    LAST_STAGE_ENDED = auto()
    SUPERSEDED = auto()
    TAKEN_BACK = auto()


OFFERED = (Phase.ROLLING_OUT, Phase.COMPLETE, Phase.SUPERSEDED)
"""In these phases, vehicles may run the release, unless it is retired. One that is superseded
before its rollout has begun is retired at once."""
UNDER_WAY = (
    Phase.EXPORTING,
    Phase.UNSIGNED,
    Phase.WAITING_FOR_APPROVAL,
    Phase.SHADOW,
    Phase.ROLLING_OUT,
)
"""In these phases, a later release for the same vehicles supersedes it when that one begins."""
ENDED = (Phase.TAKEN_BACK, Phase.FAILED)
"""No transition leaves these phases."""

_APPROVAL = {PhaseCause.APPROVAL_REQUESTED: Phase.WAITING_FOR_APPROVAL}
_BEGINNINGS = {PhaseCause.SHADOW_BEGUN: Phase.SHADOW, PhaseCause.ROLLOUT_BEGUN: Phase.ROLLING_OUT}
_TAKE_BACK = {PhaseCause.TAKEN_BACK: Phase.TAKEN_BACK}
_ENDS = {PhaseCause.SUPERSEDED: Phase.SUPERSEDED, **_TAKE_BACK}
TRANSITIONS: Mapping[Phase, Mapping[PhaseCause, Phase]] = {
    Phase.EXPORTING: {
        PhaseCause.EXPORTED: Phase.UNSIGNED,
        PhaseCause.EXPORT_FAILED: Phase.FAILED,
        **_ENDS,
    },
    Phase.UNSIGNED: {
        PhaseCause.FILE_REFUSED: Phase.FAILED,
        **_APPROVAL,
        **_BEGINNINGS,
        **_ENDS,
    },
    Phase.WAITING_FOR_APPROVAL: {**_BEGINNINGS, **_ENDS},
    Phase.SHADOW: {**_APPROVAL, PhaseCause.ROLLOUT_BEGUN: Phase.ROLLING_OUT, **_ENDS},
    Phase.ROLLING_OUT: {
        PhaseCause.STAGE_ENDED: Phase.ROLLING_OUT,
        PhaseCause.LAST_STAGE_ENDED: Phase.COMPLETE,
        **_ENDS,
    },
    Phase.COMPLETE: _TAKE_BACK,
    Phase.SUPERSEDED: _TAKE_BACK,
    Phase.TAKEN_BACK: {},
    Phase.FAILED: {},
}


def after(phase: Phase, cause: PhaseCause) -> Phase:
    """Return the phase that follows. An unlisted transition is a programming error."""
    following = TRANSITIONS[phase].get(cause)
    assert following is not None, f"{cause.name} is illegal in the phase {phase}"
    return following
