"""The table ``[record]`` of a job, and the words for how recording stands in the fleet."""

import math
import re
from collections import Counter
from collections.abc import Sequence
from statistics import median_low
from typing import Any, Self

from pydantic import BaseModel, ConfigDict, Field, model_validator

from hetertrain_core.protocol.messages import RECORDING_JOBS_MAX, Rules
from hetertrain_core.protocol.rules.eligibility import names_in, parse_rules
from hetertrain_core.protocol.rules.recording import (
    GAP_SECONDS_MAX,
    RATE_MAX,
    RATE_MIN,
    SIGNAL_PATTERN,
    SIGNALS_MAX,
    Amount,
    Gap,
    Holds,
    Margin,
    Rate,
    RecordingStatus,
    RecordPlan,
    SignalName,
    Trips,
)
from hetertrain_core.protocol.signals.declaration import SignalInput
from hetertrain_core.protocol.signals.timing import GAP_SECONDS

DEFAULT_RATE = 10.0
YEAR_DAYS, DAY_SECONDS = 365, 86_400.0
TRIPS_PER_DAY, DRIVEN_SECONDS_PER_DAY, PARKED_DAYS = 2, 1800.0, 2
"""By default, a private job waits for a car that is driven so much, and parked for a weekend."""
TOO_OLD, NOT_TOLD, UNDISCLOSED, NOT_HEARD = "too_old", "not_told", "undisclosed", "not_heard"
TOO_MANY_JOBS = "too_many_jobs"
"""The codes that the control plane adds to a vehicle's ``RecordingStatus``."""
MEANINGS: dict[str, str] = {
    RecordingStatus.ENOUGH: "ready to train",
    RecordingStatus.COLLECTING: "recording, not enough yet",
    RecordingStatus.NOT_ALLOWED: "the owner's record_signals lacks a signal",
    RecordingStatus.SIGNALS_MISSING: "the vehicle's source does not deliver every signal",
    RecordingStatus.CONDITION_UNMET: "the recording condition has not been met yet",
    RecordingStatus.DISK_FULL: "the disk is full or failing",
    RecordingStatus.DECLINED: "the vehicle declines the job",
    RecordingStatus.STOPPED: "the job has ended, or the owner has erased the recordings",
    TOO_OLD: "the agent cannot record",
    NOT_TOLD: "the vehicle has not confirmed the assignment yet",
    TOO_MANY_JOBS: f"the vehicle records for {RECORDING_JOBS_MAX} other jobs, which is its limit",
    UNDISCLOSED: "not disclosed: the vehicle or the job is private",
    NOT_HEARD: "no report since the control plane started",
}


class RecordOptions(BaseModel):
    """Signals that vehicles record for the job, if their owners allow it."""

    model_config = ConfigDict(extra="forbid", frozen=True, allow_inf_nan=False)

    signals: tuple[SignalName, ...] = Field(
        (),
        max_length=SIGNALS_MAX,
        description="the signals to record, as the vehicle's source names them; unset: "
        "those that the task declares",
        examples=[["Vehicle.Speed", "Vehicle.Acceleration.Longitudinal"]],
    )
    rate: Rate | None = Field(None, description="rows a second; unset: the task's rate, or 10")
    when: Rules = Field(
        (),
        description="record only while all of these rules hold; they may use recorded signals only",
        examples=[["Vehicle.Speed > 0"]],
    )
    before_seconds: Margin = Field(
        0.0, description="also record this many seconds before `when` becomes true"
    )
    after_seconds: Margin = Field(
        0.0, description="also record this many seconds after `when` becomes false"
    )
    gap_seconds: Gap | None = Field(
        None,
        description="a trip ends when none of the signals is reported for this long; unset: "
        "30, or longer if the task holds all of its signals for longer",
    )
    hold_seconds: Holds | None = Field(
        None,
        description="how long a value stays valid, by signal; with it, the other signals expire "
        "as they do in a log; unset: as the task declares",
        examples=[{"Vehicle.Speed": 10}],
    )
    min_seconds: Amount = Field(
        600.0, description="seconds of all signals that a vehicle needs before it trains"
    )
    min_trips: Trips = Field(
        2, description="trips that a vehicle needs before it trains, so that one can be held out"
    )
    wait_days: float | None = Field(
        None,
        ge=0,
        le=3650,
        description="how many days each vehicle of a private job records before it spends privacy "
        "budget. The default is three, or more if min_seconds or min_trips is high",
    )
    thin: bool = Field(
        True,
        description="when a vehicle's space for recordings is full, thin its old trips evenly "
        "instead of deleting the oldest, so that it keeps every season within its record_days",
    )

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.signals:
            self._plan(rate=self.rate or RATE_MIN)
        return self

    def completed(
        self, declared: SignalInput | None = None, also: Sequence[str] = ()
    ) -> RecordOptions:
        """Fill in the unset keys, from a task's ``declared`` input or else with their defaults.
        ``also`` names further signals that the task needs.

        Raises:
            ValueError: there is no signal, a key contradicts the declaration, or that cannot be
                recorded.
        """
        keys: dict[str, Any] = {"rate": self.rate or DEFAULT_RATE}
        gap_seconds = GAP_SECONDS
        if declared is not None:
            gap_seconds = min(declared.gap_seconds, float(GAP_SECONDS_MAX))
            keys = {
                "signals": self._signals([*declared.columns, *also]),
                "rate": self._rate(declared.rate),
                "hold_seconds": self._holds(declared),
            }
        elif not self.signals:
            raise ValueError(
                "signals must name at least one signal, unless the task is a SignalTask that is "
                "sent with --task or installed in the cloud"
            )
        whole = self.model_copy(update=keys | {"gap_seconds": self.gap_seconds or gap_seconds})
        whole._plan()
        return whole

    def for_private_job(self) -> RecordOptions:
        """Fill in ``wait_days`` with the time that an ordinary car needs to record enough."""
        if self.wait_days is not None:
            return self
        driven = max(self.min_trips / TRIPS_PER_DAY, self.min_seconds / DRIVEN_SECONDS_PER_DAY)
        return self.model_copy(update={"wait_days": float(PARKED_DAYS + math.ceil(driven))})

    @property
    def wait_seconds(self) -> float:
        """``wait_days`` in seconds, or 0 if it is unset."""
        return (self.wait_days or 0.0) * DAY_SECONDS

    def _signals(self, needed: Sequence[str]) -> tuple[str, ...]:
        in_rules = sorted(names_in(parse_rules(self.when)))
        signals = self.signals or tuple(dict.fromkeys((*needed, *in_rules)))
        for name in (*needed, *signals):
            if not re.fullmatch(SIGNAL_PATTERN, name):
                raise ValueError(
                    f"{name!r} cannot be recorded: a name begins with a letter, and has only "
                    "letters, digits and _ . -"
                )
            if name not in signals:
                raise ValueError(f"signals lacks {name}, which the task reads: leave signals out")
        if len(signals) > SIGNALS_MAX:
            raise ValueError(f"{SIGNALS_MAX} signals can be recorded, not {len(signals)}")
        return signals

    def _rate(self, declared: float) -> float:
        """Return a rate at which each of the task's rows is a row of the recording."""
        if declared > RATE_MAX:
            raise ValueError(f"up to {RATE_MAX} Hz can be recorded, not the task's {declared:g} Hz")
        if self.rate is None:
            multiple = math.ceil(round(RATE_MIN / declared, 9))
            return max(float(RATE_MIN), multiple * declared)
        if not math.isclose(self.rate, round(self.rate / declared) * declared):
            raise ValueError(
                f"rate is {self.rate:g}, which is not a multiple of the task's {declared:g} Hz: "
                "leave rate out"
            )
        return self.rate

    def _holds(self, declared: SignalInput) -> dict[str, float]:
        given = self.hold_seconds or {}
        for name in declared.columns:
            if name in given and given[name] != declared.hold_seconds.get(name):
                raise ValueError(
                    f"hold_seconds of {name} differs from the task's: set it only there"
                )
        return declared.hold_seconds | given

    def _plan(self, **more: Any) -> RecordPlan:
        if unknown := set(self.hold_seconds or ()).difference(self.signals):
            raise ValueError(f"hold_seconds names {min(unknown)}, which is not recorded")
        keys = {key: value for key, value in self if value is not None and key != "wait_days"}
        return RecordPlan(**keys | more, wait_seconds=self.wait_seconds)

    def plan(self, *, is_active: bool = True, instance: int = 0) -> RecordPlan:
        """Return it as vehicles get it."""
        return self.completed()._plan(is_active=is_active, instance=instance)


class RecordingSpan(BaseModel):
    """The time that a job's recordings cover, over the eligible vehicles that report it."""

    vehicles: int = Field(description="how many have reported")
    days_min: int = Field(description="the shortest time from a vehicle's first trip to its last")
    days_median: int
    days_max: int
    kept_days_median: int = Field(
        description="the days that the median vehicle can keep: its owner's record_days, or fewer "
        "if record_mib fills up sooner and the job does not thin"
    )
    vehicles_under_a_year: int = Field(description="how many can keep less than 365 days")

    @classmethod
    def of(cls, spans: Counter[tuple[int, int]]) -> RecordingSpan:
        """Summarise vehicles that are counted by their days covered and kept; at least one."""
        covered, kept = zip(*spans.elements(), strict=True)
        return cls(
            vehicles=len(covered),
            days_min=min(covered),
            days_median=median_low(covered),
            days_max=max(covered),
            kept_days_median=median_low(kept),
            vehicles_under_a_year=sum(days < YEAR_DAYS for days in kept),
        )
