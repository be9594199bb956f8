"""What a job's activity costs in traffic and CPU time, with a range.

The sizes of messages follow from the model's size. Their factors were read from simulations of
models with 5,000 to 11 million values.
"""

from collections.abc import Callable, Sequence
from dataclasses import astuple, dataclass, replace
from math import inf

from hetertrain_cloud.forecast.activity import (
    LEARNING_STEPS_MAX,
    RULES,
    Day,
    Learner,
    Prices,
    Projection,
    Workload,
)
from hetertrain_cloud.forecast.presence import FleetPresence
from hetertrain_cloud.forecast.schedule import MONTH_DAYS
from hetertrain_core.aggregation.pacing.budget import CANDIDATES
from hetertrain_core.aggregation.pacing.turns import QUIET_SECONDS
from hetertrain_core.base.text import many
from hetertrain_core.base.text import size as size_text
from hetertrain_core.codec.planes import MODEL_VALUES_MIN
from hetertrain_core.link.uplink.heartbeat import PACED_SECONDS_MAX

MONTHS = 6
"""A later month is the mean of these but the first. New data wakes a job about once a month, so a
single month would depend on the dates that are guessed for that."""
CASES = (
    (Learner(windows=4, first_windows=12, steps_per_example=16, learning_steps=32), 1.0),
    (Learner(windows=3, first_windows=3, steps_per_example=0), 0.7),
    (
        Learner(
            windows=inf, first_windows=inf, steps_per_example=inf, learning_steps=LEARNING_STEPS_MAX
        ),
        1.4,
    ),
)
"""The likely, a cheap and a costly task, each with a factor for the projection's own error. The
loss of the costly one never stops falling, as when a large model memorises its data."""
FLOAT_BYTES = 4
HEARTBEAT_BYTES, HEARTBEAT_SECONDS = 490, 2.0
TRIP_BYTES, TURN_BYTES, EVALUATION_BYTES, PERIOD_BYTES = 2300, 3300, 900, 800
"""The small messages that come with a trip, a turn, an evaluation and a continuous update."""
SMALL_UPDATE_BYTES = 4300
"""The codec does not shrink a payload below about this size."""
TURN_UP, PERIOD_UP, VERSION = 0.3, 0.13, 0.17
"""Bytes for each value: of a turn's update, and of an update and a version in a period."""
REBUILD, REBUILD_CANDIDATE = 0.7, 0.55
"""Bytes for each value with which a vehicle rebuilds a large model: to train, and to evaluate."""
CONTINUOUS_SHARE = 0.2
"""A fleet is told about continuous training if that causes this share of its traffic."""


@dataclass(frozen=True, slots=True)
class Span:
    """A projected figure, and the range in which it probably lies."""

    likely: float
    low: float
    high: float

    def times(self, factor: float) -> Span:
        """Return the span in another unit, or for several vehicles."""
        return Span(factor * self.likely, factor * self.low, factor * self.high)

    @property
    def range_text(self) -> str:
        """Both bounds, for people."""
        low, high = rounded(self.low), rounded(self.high)
        return low if low == high else f"{low} to {high}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Costs:
    """What a job costs a mean vehicle. Traffic counts both directions."""

    workload: Workload
    days: Sequence[Day]
    """The likely activity."""
    first_megabytes: Span
    later_megabytes: Span
    """Of a mean month, from the second until the job is ``MONTHS`` old."""
    cpu_minutes: Span
    """Of training in a day of the first month, at the median vehicle's step time."""
    continuous_megabytes_per_hour: float
    trains_continuously: bool
    may_be_held: bool = False
    """Whether the job's ``megabytes_per_month`` binds anywhere in the range."""
    package_bytes: int = 0

    def with_package(self, num_bytes: int) -> Costs:
        """Add the download of a package, of this compressed size, to the first month."""
        first = Span(*(each + num_bytes / 1e6 for each in astuple(self.first_megabytes)))
        return replace(self, first_megabytes=first, package_bytes=num_bytes)

    @property
    def package_text(self) -> str:
        """A sentence that says which downloads are counted."""
        if not self.package_bytes:
            return "Packages and releases are not included."
        package = size_text(self.package_bytes)
        return f"The first month includes the package ({package} compressed), but no release."

    @property
    def traffic_text(self) -> str:
        """A sentence with the traffic of a vehicle and of the whole fleet."""
        first, later, work = self.first_megabytes, self.later_megabytes, self.workload
        return (
            f"If {many(work.vehicles, 'vehicle')} drive{'s' * (work.vehicles == 1)} "
            f"{work.schedule.minutes_a_day:g} minutes a day, each sends and receives about "
            f"{rounded(first.likely)} MB in the first month ({first.range_text}), and "
            f"{rounded(later.likely)} MB in later months ({later.range_text}). That is "
            f"{rounded(work.vehicles * first.likely)} MB in the cloud's first month."
        )

    @property
    def budget_text(self) -> str:
        """A sentence that says what bounds the traffic, and whether the job's bound binds."""
        options = self.workload.options
        if not options.turn_steps():
            return "The vehicle setting megabytes_per_month is a hard limit."
        if options.megabytes_per_month is None:
            return "The job option megabytes_per_month bounds each vehicle's traffic."
        limit = f"The job's megabytes_per_month = {options.megabytes_per_month:g}"
        if held := [number for number, day in enumerate(self.days, 1) if day.is_held]:
            return (
                f"{limit} will probably limit training on {len(held)} of the first "
                f"{len(self.days)} days, beginning on day {held[0]}."
            )
        if self.may_be_held:
            return f"{limit} limits training only near the top of the range."
        return f"{limit} is not expected to limit training."

    @property
    def continuous_text(self) -> str:
        """Sentences that say what continuous training costs, and which options bound it."""
        work, rate = self.workload, rounded(self.continuous_megabytes_per_hour)
        crowd = work.vehicles // 2 + 1
        if (budget := work.options.budget(work.size)) and not budget.pays_continuous:
            return "The budget does not cover continuous training, so vehicles always take turns."
        if not work.options.turn_steps():
            return (
                f"With these options, a vehicle trains whenever it is on, at {rate} MB an hour. "
                "Vehicles are idle between turns if you leave the job options pacing, policy "
                "and pace_seconds unset."
            )
        cohort = f" At most {RULES.cohort_nodes} train at a time." * (crowd > RULES.cohort_nodes)
        return (
            f"With at least {many(crowd, 'vehicle')} online, training is continuous until the loss "
            f"stops falling, and costs a vehicle {rate} MB an hour.{cohort} Convergence time is "
            "uncertain, and the top of each range assumes that the loss keeps falling. The job "
            "option stop_when ends the job at a target."
        )


def estimate(workload: Workload, seed: int = 1) -> Costs:
    """Project a job's costs. ``seed`` decides the vehicles' trips.

    Raises:
        SettingsError: the job's ``megabytes_per_month`` does not pay for one turn.
    """
    runs = []
    for number, (learner, factor) in enumerate(CASES):
        fleet = FleetPresence(workload.schedule, workload.vehicles, seed + number)
        job = Projection(workload, learner, _prices(workload, factor), fleet)
        runs.append(([day for month in range(MONTHS) for day in job.month(month)], factor))
    first, later = slice(MONTH_DAYS), slice(MONTH_DAYS, None)

    def span(figure: Callable[[Day, float], float], month: slice) -> Span:
        sums = [sum(figure(day, factor) for day in days[month]) for days, factor in runs]
        return Span(float(sums[0]), float(min(sums)), float(max(sums)))

    def megabytes(day: Day, _: float) -> float:
        return day.num_bytes / 1e6

    def minutes(day: Day, factor: float) -> float:
        seconds = day.turn_steps * workload.step_seconds + day.continuous_seconds
        return min(factor * seconds, day.online_seconds) / 60 / MONTH_DAYS

    first_megabytes, rate = span(megabytes, first), _continuous_rate(workload) / 1e6
    continuous = rate * sum(day.continuous_seconds for day in runs[0][0][first])
    return Costs(
        workload=workload,
        days=runs[0][0],
        first_megabytes=first_megabytes,
        later_megabytes=span(megabytes, later).times(1 / (MONTHS - 1)),
        cpu_minutes=span(minutes, first),
        continuous_megabytes_per_hour=3600 * rate,
        trains_continuously=continuous > CONTINUOUS_SHARE * first_megabytes.likely,
        may_be_held=any(day.is_held for days, _ in runs for day in days),
    )


def _prices(work: Workload, factor: float) -> Prices:
    whole = up = down = evaluated = float(FLOAT_BYTES * work.size)
    if not work.options.sync_policy().is_dense:
        up = _compressed(work.size, TURN_UP)
        # A vehicle takes the versions that it has missed, if they are cheaper than a whole model.
        down = min(whole, work.vehicles * up)
        if work.size >= MODEL_VALUES_MIN:
            down, evaluated = REBUILD * work.size, REBUILD_CANDIDATE * work.size
    return Prices(
        trip=factor * (TRIP_BYTES + (0.0 if work.options.turn_steps() else down)),
        online_second=factor * HEARTBEAT_BYTES / QUIET_SECONDS,
        turn=factor * (up + down + TURN_BYTES),
        continuous_second=factor * _continuous_rate(work),
        evaluation=factor * CANDIDATES * (evaluated + EVALUATION_BYTES),
    )


def _continuous_rate(work: Workload) -> float:
    """Return the bytes a second of a vehicle that trains continuously."""
    policy, seconds = work.options.sync_policy(), work.update_seconds
    if work.update_bytes is not None:
        return work.update_bytes / seconds
    payloads = _compressed(work.size, PERIOD_UP) + _compressed(work.size, VERSION)
    if policy.is_dense:
        payloads = 2 * FLOAT_BYTES * work.size
    paced = min(seconds / 2, PACED_SECONDS_MAX) if policy.pace_seconds else 0.0
    return (payloads + PERIOD_BYTES) / seconds + HEARTBEAT_BYTES / max(paced, HEARTBEAT_SECONDS)


def _compressed(size: int, bytes_per_value: float) -> float:
    return min(FLOAT_BYTES * size, max(bytes_per_value * size, SMALL_UPDATE_BYTES))


def rounded(value: float) -> str:
    """Write a projected figure with two significant digits, and without an exponent."""
    value = float(f"{value:.2g}")
    return f"{value:,.0f}" if value >= 10 else f"{value:.10f}".rstrip("0").rstrip(".")
