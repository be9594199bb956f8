"""The options of ``hetertrain try``, and which of them go together."""

import csv
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from numbers import Integral
from pathlib import Path
from typing import Any

from pydantic_core import to_jsonable_python

from hetertrain_core.base.errors import SettingsError
from hetertrain_core.protocol.private import STEPS_MAX
from hetertrain_lab.trial.options import read_options
from hetertrain_lab.trial.process_state import IN_MEMORY

STEP_SECONDS_MIN, STEP_SECONDS_MAX = 1e-5, 500.0
VALUES_MAX = 12
"""One trial compares at most this many values."""
JOB = "job."
"""Marks a compared name as a job option."""
SIZES = f"{JOB}vehicles"
"""The compared name whose values are sizes of the fleet."""
VEHICLES_MAX = 1_000_000


@dataclass(frozen=True, slots=True, kw_only=True)
class TrialSettings:
    """What is tried."""

    task: str
    num_vehicles: int | None = None
    """None: one for each subfolder of ``data``, or else eight. Vehicles beyond those that ``data``
    has repeat its data."""
    steps: int | None = None
    """Of each vehicle on average; None: as many as fit in about two minutes."""
    days: int | None = None
    """Train on the schedule for so long, instead of ``steps``; None: all vehicles at once."""
    schedule: Mapping[str, Any] = field(default_factory=dict)
    """Keys of a ``UsageSchedule``. Without ``days``, it decides only the forecast."""
    parameters: Mapping[str, Any] = field(default_factory=dict)
    data: Path | None = None
    """A folder with a subfolder for each vehicle, or a table (Parquet or CSV) whose rows are dealt
    to the vehicles; None: the task has its own."""
    by: str = ""
    """The column that says which vehicle a row is of."""
    initial_model: str = ""
    """The model to start from, as the user has named it; empty: the task builds it."""
    start: Path | None = None
    """That model's file."""
    seed: int = 1
    directory: Path = Path("runs/try")
    is_quiet: bool = False
    privacy: Mapping[str, Any] = field(default_factory=dict)
    """Keys of a job's ``[privacy]``; empty: a plain job. ``steps`` are then those of a report."""
    exports: bool = True
    """Whether the rehearsal exports the model."""
    forecasts: bool = True
    """Whether a forecast follows the comparison."""
    step_seconds: float | None = None
    """The step time of the median vehicle, or None to measure it on this machine."""
    compare: str = ""
    """The task parameter or job option whose values are compared, or empty for a single run. With
    the prefix ``job.``, it is a job option even if the task has a parameter of that name."""
    compare_values: tuple[Any, ...] = ()
    """The values to compare, which may be given as text."""
    options: Mapping[str, Any] = field(default_factory=dict)
    """The job options that the fleet trains with, by name."""
    equal_hardware: bool = False
    """All vehicles have the same step time and link."""
    explains: bool = False
    """Run the controls that find out why the fleet is behind the pooled model."""
    accept: tuple[str, ...] = ()
    """The codes of the errors that do not fail the trial."""
    device: str = "cpu"
    """The PyTorch device of all simulated vehicles and baselines; ``conduct`` also takes auto."""
    is_device_chosen: bool = False
    """Whether a command that repeats the trial must name its device."""
    is_parallel: bool = True
    """Whether worker processes train the baselines."""

    @property
    def is_in_memory(self) -> bool:
        """Whether the task is a class that only this process has."""
        return self.task.startswith(f"{IN_MEMORY}:")

    @property
    def title(self) -> str:
        """What a report calls the task."""
        return self.task.removeprefix(f"{IN_MEMORY}:")

    def with_value(self, value: Any) -> TrialSettings:
        """Return the settings of a single run with one of the compared values."""
        single = replace(self, compare="", compare_values=())
        if self.compare == SIZES:
            return replace(single, num_vehicles=value)
        if self.compare.startswith(JOB):
            return replace(single, options={**self.options, self.compare.removeprefix(JOB): value})
        return replace(single, parameters={**self.parameters, self.compare: value})


def whole_number(name: str, value: object, least: int) -> int | None:
    """Return an optional argument as an ``int``, or raise a ``SettingsError`` that names it."""
    if value is None:
        return None
    if isinstance(value, bool) or not isinstance(value, Integral) or int(value) < least:
        raise SettingsError(f"{name} must be a whole number of at least {least}, not {value!r}")
    return int(value)


def plain(value: Any) -> Any:
    """Convert a parameter's value to the JSON types of a job, or raise a ``SettingsError``."""
    try:
        return to_jsonable_python(value, fallback=lambda array: array.tolist())
    except (AttributeError, ValueError) as error:
        raise SettingsError(f"a job cannot send a {type(value).__name__} as a parameter") from error


def comparison_of(given: Mapping[str, Iterable[Any]]) -> tuple[str, tuple[Any, ...]]:
    """Return the name and the values of the argument ``compare``, or raise a ``SettingsError``."""
    if not given:
        return "", ()
    if isinstance(given, Mapping) and len(given) == 1:
        ((name, values),) = given.items()
        if isinstance(values, Iterable) and not isinstance(values, str):
            return name, tuple(map(plain, values))
    raise SettingsError('compare takes one name with a list of values, as {"rate": [0.01, 0.1]}')


def read_comparison(given: Sequence[str]) -> tuple[str, tuple[str, ...]]:
    """Return the parameter's name and values from the uses of ``--compare``, if there is one.

    Raises:
        SettingsError: they name several parameters, or one is not a name and a line of CSV.
    """
    if not given:
        return "", ()
    names, lists = zip(*map(_read_values, given), strict=True)
    if len(set(names)) > 1:
        raise SettingsError(
            f"--compare takes one parameter, not {' and '.join(sorted(set(names)))}"
        )
    return names[0], tuple(value for values in lists for value in values)


def _read_values(given: str) -> tuple[str, tuple[str, ...]]:
    name, _, text = given.partition("=")
    problem = f"--compare {given}: write NAME=A,B,C, with double quotes around a value's commas"
    try:
        values = tuple(next(csv.reader([text], skipinitialspace=True, strict=True)))
    except csv.Error as error:
        raise SettingsError(problem) from error
    if not name or not values:
        raise SettingsError(problem)
    if not all(values):
        raise SettingsError(f"--compare {given}: a value is empty")
    return name, values


def check_settings(settings: TrialSettings) -> None:
    """Raise a ``SettingsError`` for an option that is out of range or could not take effect."""
    if settings.days is not None and settings.steps is not None:
        raise SettingsError("use --days or --steps: over days, the job decides how much is trained")
    if settings.privacy and (settings.days is not None or any(settings.schedule.values())):
        raise SettingsError(
            "a private trial takes no days or trips: it assumes that all vehicles make two trips a "
            "day. A fleet in which some rarely drive takes longer, and learns less of them"
        )
    if settings.privacy and (settings.steps or 0) > STEPS_MAX:
        raise SettingsError(f"a private job's report has at most {STEPS_MAX} --steps")
    if (seconds := settings.step_seconds) is not None:
        if not STEP_SECONDS_MIN <= seconds <= STEP_SECONDS_MAX:
            raise SettingsError(
                f"--step-seconds must be from {STEP_SECONDS_MIN:.5f} to {STEP_SECONDS_MAX:g}, "
                f"not {seconds:g}"
            )
        if settings.privacy:
            raise SettingsError(
                "a private trial takes no --step-seconds: give the steps that fit into a vehicle's "
                "turn with --steps"
            )
    if settings.compare or settings.compare_values:
        _check_comparison(settings)
    _check_plain_only(settings)
    read_options(settings.options)


def _check_plain_only(settings: TrialSettings) -> None:
    given = {
        "--option": settings.options,
        "--equal-hardware": settings.equal_hardware,
        "--explain": settings.explains,
    }
    if settings.privacy and (flag := next((name for name in given if given[name]), "")):
        raise SettingsError(f"a private trial takes no {flag}, which is for a plain job")
    if settings.explains and settings.days is not None:
        raise SettingsError("--explain takes no --days: its controls need all data from the start")


def _check_comparison(settings: TrialSettings) -> None:
    name, count = settings.compare, len(settings.compare_values)
    if settings.privacy:
        raise SettingsError(
            "a private trial takes no --compare: it already compares server rates and local "
            "steps. Run it once for each value, with --set"
        )
    if not 2 <= count <= VALUES_MAX:
        raise SettingsError(f"--compare {name} needs 2 to {VALUES_MAX} values, not {count}")
    if name in settings.parameters:
        raise SettingsError(f"{name} is in both --set and --compare: leave out one")
