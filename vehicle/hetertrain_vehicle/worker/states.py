"""A worker's two state machines, with their legal transitions as data.

``WorkerState`` follows the job's versions and synchronisations, and the heartbeat shows it::

    JOINING --model--> TRAINING --update sent, and the policy holds--> HOLDING
                        |    ^                                          |   ^
                   sync |    +--- model, update returned, or deadline --+   |
                        v    | flushed, or deadline                         |
                       FLUSHING ------flushed, and the policy holds---------+

``Duty`` follows the aggregator's invitations (``pacing.turns``). An invitation leads from any duty
to ``PACED`` or ``TURN``::

    PACED --dismissed------------> RESTING --update refused as stale--> LATE
    TURN  --dismissed, or over---> RESTING

The two are independent, except that a worker enters ``FLUSHING`` only while its duty is ``PACED``.
``TRANSITIONS`` is complete; the diagrams leave out rare transitions.
"""

from collections.abc import Mapping
from enum import Enum, StrEnum, auto


class WorkerState(StrEnum):
    """What a worker is doing."""

    JOINING = "joining"
    """It has no model yet."""
    TRAINING = "training"
    FLUSHING = "flushing"
    """A synchronisation has asked for its unsent work."""
    HOLDING = "holding"
    """It does not train until the next version, or the synchronisation's model, arrives."""


class Duty(Enum):
    """What the aggregator wants of a worker."""

    PACED = auto()
    """It trains continuously, and sends updates at the policy's pace."""
    TURN = auto()
    """It trains the invited number of steps, and sends one update at the end."""
    RESTING = auto()
    """It sends what it has, and does not train."""
    LATE = auto()
    """It rests, and keeps stale work until the next invitation brings a newer base."""


class TransitionCause(Enum):
    """Why a worker's state or duty changes."""

    MODEL = auto()
    SYNC = auto()
    FLUSHED = auto()
    HOLD = auto()
    """The policy holds after the update or flush that was just made."""
    UPDATE_RETURNED = auto()
    """The update was refused or not stored, so the awaited version still needs one."""
    DEADLINE = auto()
    INVITED = auto()
    INVITED_TO_TURN = auto()
    TURN_OVER = auto()
    DISMISSED = auto()
    REFUSED = auto()
    REFUSED_AS_STALE = auto()


_INVITATIONS = {TransitionCause.INVITED: Duty.PACED, TransitionCause.INVITED_TO_TURN: Duty.TURN}
_REFUSALS = {TransitionCause.REFUSED: Duty.RESTING, TransitionCause.REFUSED_AS_STALE: Duty.LATE}
TRANSITIONS: Mapping[WorkerState | Duty, Mapping[TransitionCause, WorkerState | Duty]] = {
    WorkerState.JOINING: {TransitionCause.MODEL: WorkerState.TRAINING},
    WorkerState.TRAINING: {
        TransitionCause.SYNC: WorkerState.FLUSHING,
        TransitionCause.HOLD: WorkerState.HOLDING,
    },
    WorkerState.FLUSHING: {
        TransitionCause.SYNC: WorkerState.FLUSHING,
        TransitionCause.FLUSHED: WorkerState.TRAINING,
        TransitionCause.HOLD: WorkerState.HOLDING,
        TransitionCause.DEADLINE: WorkerState.TRAINING,
    },
    WorkerState.HOLDING: {
        TransitionCause.SYNC: WorkerState.FLUSHING,
        TransitionCause.MODEL: WorkerState.TRAINING,
        TransitionCause.UPDATE_RETURNED: WorkerState.TRAINING,
        TransitionCause.DEADLINE: WorkerState.TRAINING,
    },
    Duty.PACED: {**_INVITATIONS, TransitionCause.DISMISSED: Duty.RESTING},
    Duty.TURN: {
        **_INVITATIONS,
        TransitionCause.DISMISSED: Duty.RESTING,
        TransitionCause.TURN_OVER: Duty.RESTING,
    },
    Duty.RESTING: {**_INVITATIONS, **_REFUSALS, TransitionCause.DISMISSED: Duty.RESTING},
    Duty.LATE: {**_INVITATIONS, **_REFUSALS, TransitionCause.DISMISSED: Duty.LATE},
}


def after[S: (WorkerState, Duty)](state: S, cause: TransitionCause) -> S:
    """Return the state or duty that follows. An unlisted transition is a programming error."""
    following = TRANSITIONS[state].get(cause)
    assert isinstance(following, type(state)), f"{cause.name} is illegal in {state.name}"
    return following
