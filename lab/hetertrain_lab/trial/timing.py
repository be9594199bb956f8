"""How long a simulated step of ``hetertrain try`` takes, and how many steps a trial makes.

Nodes pace their updates by the clock, so the step time decides how much training one update holds.
A trial computes every gradient, so a virtual second at full speed costs a CPU second for each
vehicle. Steps that are too fast to span several updates at that cost are simulated slower.
"""

import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from statistics import median
from time import perf_counter
from typing import Literal

from hetertrain_lab.trial.settings import STEP_SECONDS_MAX, STEP_SECONDS_MIN, TrialSettings

SECONDS = 120.0
"""By default, a trial makes as many steps as this machine computes in about this time."""
STEPS_MIN, STEPS_MAX = 50, 1500
SPREAD = 10.0
"""A step takes this many times as long on the slowest vehicle as on the fastest."""
RUN_SECONDS_MIN = 7.0
"""Steps that take less virtual time than this in all span too few updates, and are slowed."""
RUN_SECONDS = 30.0
"""Slowed steps take about this much virtual time in all, which spans dozens of updates."""
RUN_SECONDS_MAX = 3600.0
"""The default steps fit in this much virtual time, since waiting costs CPU time in heartbeats."""
SLOWED_SECONDS_MAX = 0.1
"""Slowing a step beyond this time gains no updates, since their period grows with it."""
DAYS_STEP_SECONDS_MIN = 0.2
"""Over days, faster steps are slowed to this time, since vehicles may train for whole trips."""
WARM_UP_STEPS = 2
TIMED_STEPS_MIN, TIMED_STEPS_MAX = 3, 15
TIMED_SECONDS = 1.0
"""Timing ends early once the timed steps have taken this long."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Timing:
    """The speed and the length of a trial."""

    step_seconds: float
    """The simulated step time of the median vehicle."""
    basis: Literal["measured", "slowed", "given"]
    measured_seconds: float | None
    """The rounded step time on this machine, or None if the trial did not need it."""
    steps: int | None
    """The steps of an average vehicle, or None if the trial runs over days."""
    spread: float = SPREAD
    """How many times as long a step takes on the slowest vehicle as on the fastest."""

    @property
    def bounds(self) -> tuple[float, float]:
        """The step times of the fastest and the slowest vehicle."""
        factor = math.sqrt(self.spread)
        return self.step_seconds / factor, self.step_seconds * factor

    @property
    def flags(self) -> str:
        """The flags that make another trial independent of the machine's speed."""
        steps = "" if self.steps is None else f" --steps {self.steps}"
        return f"--step-seconds {self.step_seconds!r}{steps}"

    @property
    def text(self) -> str:
        """Sentences that say what was measured, what is simulated, and why the two differ."""
        fastest, slowest = (_duration(float(f"{each:.2g}")) for each in self.bounds)
        text = (
            f"A simulated step takes {_duration(self.step_seconds)} on the median vehicle "
            f"({fastest} to {slowest} across the fleet)."
        )
        if self.spread == 1:
            text = f"A simulated step takes {_duration(self.step_seconds)} on every vehicle."
        if (measured := self.measured_seconds) is None:
            return text
        text = f"A step takes about {_duration(measured)} on this machine. {text}"
        if self.basis != "slowed":
            return text
        why, how = "days at full speed take long to simulate", ""
        if self.steps is not None:
            why = f"{self.steps:,} steps at full speed would span too few updates"
            how = " without --steps"
        return (
            f"{text} It is slowed because {why}. For full speed, use --step-seconds "
            f"{measured:g}{how}."
        )

    def results(self) -> dict[str, object]:
        """Return the timing's keys of ``--json``."""
        return {
            "step_seconds": self.step_seconds,
            "step_seconds_basis": self.basis,
            "measured_step_seconds": self.measured_seconds,
            "repeat_with": self.flags,
        }


def plan_timing(settings: TrialSettings, num_vehicles: int, measure: Callable[[], float]) -> Timing:
    """Choose what the settings leave open. ``measure`` times a step, and is called if needed."""
    timing = _unequal_timing(settings, num_vehicles, measure)
    return replace(timing, spread=1.0) if settings.equal_hardware else timing


def _unequal_timing(
    settings: TrialSettings, num_vehicles: int, measure: Callable[[], float]
) -> Timing:
    given, steps = settings.step_seconds, settings.steps
    has_length = steps is not None or settings.days is not None
    if given is not None and has_length:
        return Timing(step_seconds=given, basis="given", measured_seconds=None, steps=steps)
    measured = round_coarsely(measure())
    if not has_length:
        steps = _default_steps(measured, given, num_vehicles)
    if given is not None:
        return Timing(step_seconds=given, basis="given", measured_seconds=measured, steps=steps)
    least = measured
    if steps is None:
        least = DAYS_STEP_SECONDS_MIN
    elif steps * measured < RUN_SECONDS_MIN:
        least = min(round_coarsely(RUN_SECONDS / steps), SLOWED_SECONDS_MAX)
    return Timing(
        step_seconds=max(measured, least),
        basis="slowed" if measured < least else "measured",
        measured_seconds=measured,
        steps=steps,
    )


def _default_steps(measured: float, given: float | None, num_vehicles: int) -> int:
    # The fleet makes its steps in this process, and then both baselines make as many side by side.
    affordable = SECONDS / (2 * num_vehicles * measured)
    wanted: float = STEPS_MAX
    if given is not None:
        wanted = min(max(wanted, RUN_SECONDS / given), RUN_SECONDS_MAX / given)
    return round(max(min(affordable, wanted), STEPS_MIN))


def time_step(step: Callable[[], object], clock: Callable[[], float] = perf_counter) -> float:
    """Return the median seconds of a step after warm-up, including any wait for its data."""
    times: list[float] = []
    with suppress(Exception):  # The fleet's run reports a failing step, with its vehicle's name.
        while len(timed := times[WARM_UP_STEPS:]) < TIMED_STEPS_MAX:
            if len(timed) >= TIMED_STEPS_MIN and sum(timed) >= TIMED_SECONDS:
                break
            began = clock()
            step()
            times.append(clock() - began)
    return median(times[WARM_UP_STEPS:] or times[-1:] or [0.0])


def round_coarsely(seconds: float) -> float:
    """Round a step time to 1, 2 or 5 times a power of ten, so that noise rarely changes it."""
    seconds = min(max(seconds, STEP_SECONDS_MIN), STEP_SECONDS_MAX)
    exponent = math.floor(math.log10(seconds))
    grid = (float(f"{digits}e{exponent}") for digits in (1, 2, 5, 10))
    return min(grid, key=lambda each: abs(math.log(each / seconds)))


def _duration(seconds: float) -> str:
    return f"{seconds:g} s" if seconds >= 1 else f"{seconds * 1000:g} ms"
