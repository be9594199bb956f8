"""A worker's two state machines, with their legal transitions as data.

``State`` follows the job's versions and synchronisations, and the heartbeat shows it::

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

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, StrEnum, auto


class State(StrEnum):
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


class Cause(Enum):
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


_INVITATIONS = {Cause.INVITED: Duty.PACED, Cause.INVITED_TO_TURN: Duty.TURN}
_REFUSALS = {Cause.REFUSED: Duty.RESTING, Cause.REFUSED_AS_STALE: Duty.LATE}
TRANSITIONS: Mapping[State | Duty, Mapping[Cause, State | Duty]] = {
    State.JOINING: {Cause.MODEL: State.TRAINING},
    State.TRAINING: {Cause.SYNC: State.FLUSHING, Cause.HOLD: State.HOLDING},
    State.FLUSHING: {
        Cause.SYNC: State.FLUSHING,
        Cause.FLUSHED: State.TRAINING,
        Cause.HOLD: State.HOLDING,
        Cause.DEADLINE: State.TRAINING,
    },
    State.HOLDING: {
        Cause.SYNC: State.FLUSHING,
        Cause.MODEL: State.TRAINING,
        Cause.UPDATE_RETURNED: State.TRAINING,
        Cause.DEADLINE: State.TRAINING,
    },
    Duty.PACED: {**_INVITATIONS, Cause.DISMISSED: Duty.RESTING},
    Duty.TURN: {**_INVITATIONS, Cause.DISMISSED: Duty.RESTING, Cause.TURN_OVER: Duty.RESTING},
    Duty.RESTING: {**_INVITATIONS, **_REFUSALS, Cause.DISMISSED: Duty.RESTING},
    Duty.LATE: {**_INVITATIONS, **_REFUSALS, Cause.DISMISSED: Duty.LATE},
}


def after[S: (State, Duty)](state: S, cause: Cause) -> S:
    """Return the state or duty that follows. An unlisted transition is a programming error."""
    following = TRANSITIONS[state].get(cause)
    assert isinstance(following, type(state)), f"{cause.name} is illegal in {state.name}"
    return following
