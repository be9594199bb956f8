"""What jobs ask vehicles to record, and the codes by which a vehicle says how that goes."""

from dataclasses import field
from enum import StrEnum
from typing import Annotated

from pydantic import Field

from hetertrain_core.base.reasons import Code, Coded
from hetertrain_core.protocol.frames import SPARSE, Message, message
from hetertrain_core.protocol.messages import RECORDING_JOBS_MAX, Count, Name, Rules
from hetertrain_core.protocol.rules.eligibility import CELL, NETWORK, TIME, names_in, parse_rules

SIGNALS_MAX = 128
RATE_MIN, RATE_MAX = 1, 100
VALUES_PER_SECOND_MAX = 2000
GAP_SECONDS_MAX = 600
AWAITED = Coded.of(Code.RECORDINGS, "enough recordings")
"""What a vehicle waits for that has nothing to train on yet."""

SIGNAL_PATTERN = r"^[A-Za-z_][A-Za-z0-9_.-]{0,127}$"
SignalName = Annotated[str, Field(pattern=SIGNAL_PATTERN)]
Rate = Annotated[float, Field(ge=RATE_MIN, le=RATE_MAX)]
Margin = Annotated[float, Field(ge=0, le=120)]
Gap = Annotated[float, Field(ge=2, le=GAP_SECONDS_MAX)]
Amount = Annotated[float, Field(ge=1, le=1_000_000)]
Holds = Annotated[dict[SignalName, Annotated[float, Field(gt=0)]], Field(max_length=SIGNALS_MAX)]
Trips = Annotated[int, Field(ge=1, le=1000)]


class RecordingStatus(StrEnum):
    """The status of a job's recording in a vehicle; stable, for programs."""

    ENOUGH = "enough"
    COLLECTING = "collecting"
    NOT_ALLOWED = "not_allowed"
    SIGNALS_MISSING = "signals_missing"
    CONDITION_UNMET = "condition_unmet"
    DISK_FULL = "disk_full"
    DECLINED = "declined"
    STOPPED = "stopped"


@message(63)
class RecordPlan(Message):
    """A job's ``[record]``, with the same keys and limits."""

    signals: Annotated[tuple[SignalName, ...], Field(min_length=1, max_length=SIGNALS_MAX)]
    rate: Rate
    """Rows a second."""
    when: Rules = ()
    """A vehicle refuses a plan whose rules use a signal that the plan does not list."""
    before_seconds: Margin = 0.0
    after_seconds: Margin = 0.0
    gap_seconds: Gap = 30.0
    min_seconds: Amount = 600.0
    min_trips: Trips = 2
    is_active: bool = True
    """False: the vehicle records no more, and keeps the recordings for the task."""
    instance: Count = 0
    """Distinguishes the job from an earlier one of the same name."""
    hold_seconds: Holds | None = field(default=None, hash=False)
    """How long a value stays valid, by signal. Unless this is None, the other signals expire as
    they do in a log, from any source."""
    thin: bool = False
    """When the owner's space is full, thin the old trips evenly instead of deleting the oldest."""
    wait_seconds: Annotated[float, Field(ge=0, le=1e9)] = field(default=0.0, metadata=SPARSE)
    """In a private job, how long a vehicle follows the plan before it spends any privacy budget.
    It waits for this time, and not for enough recordings, because that would reveal its data."""

    def __post_init__(self) -> None:
        """Raises ``ValueError`` if the fields do not go together."""
        if twice := {name for name in self.signals if self.signals.count(name) > 1}:
            raise ValueError(f"signals names {min(twice)} twice")
        if reserved := {TIME, NETWORK, CELL}.intersection(self.signals):
            raise ValueError(f"{min(reserved)} is not a signal that can be recorded")
        if len(self.signals) * self.rate > VALUES_PER_SECOND_MAX:
            raise ValueError(
                f"{len(self.signals)} signals at {self.rate:g} Hz are over the limit of "
                f"{VALUES_PER_SECOND_MAX} values a second"
            )
        # The times of the rows would reveal a signal that the owner has not been asked for.
        if others := names_in(parse_rules(self.when)).difference(self.signals):
            raise ValueError(f"when uses {min(others)}, so signals must list it")
        if (self.before_seconds or self.after_seconds) and not self.when:
            raise ValueError("before_seconds and after_seconds need when")


@message(64)
class RecordPlans(Message):
    """The signals that a vehicle's jobs request. It travels inside a signed ``Assignment``, and one
    without it asks for no recordings. An agent that does not record skips it, and leaves
    ``NodeState.recording`` None."""

    plans: Annotated[dict[Name, RecordPlan], Field(max_length=RECORDING_JOBS_MAX)] = field(
        default_factory=dict
    )
    """By job."""
