"""What a trial's figures mean, and the one command to run next."""

import csv
import io
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from hetertrain_core.base.errors import shell_word
from hetertrain_core.base.text import duration, many
from hetertrain_lab.reports.report import format_number
from hetertrain_lab.trial.analysis.explanation import LENGTH_FACTOR
from hetertrain_lab.trial.fleet import FleetRun
from hetertrain_lab.trial.gap import gap_percent, gap_text
from hetertrain_lab.trial.model_file import MODEL_FILE
from hetertrain_lab.trial.settings import TrialSettings
from hetertrain_lab.trial.turns import STEPS_FACTOR, STEPS_FACTOR_MAX


@dataclass(frozen=True, slots=True, kw_only=True)
class TrialVerdict:
    """What may be concluded from the leading run of a trial."""

    run: FleetRun
    too_short: str
    """Why the run or its comparison is too short, or empty."""
    pooled: float | None
    """The best pooled model's headline metric, or None if the fleet cannot be compared with it."""
    pooled_last: float | None
    """The same for its last model."""
    is_behind: bool | None
    """Whether the fleet is clearly behind the pooled model, or None if that is not known."""
    is_interrupted: bool
    has_short_row: bool
    """Whether the run of another compared size was too short."""

    @property
    def is_still_improving(self) -> bool | None:
        """Whether the end of the run gained much, or None if it is too short to tell."""
        return self.run.scale.late_values is not None or (None if self.run.too_short else False)

    @property
    def gap_percent(self) -> float | None:
        """By how many per cent the fleet's best model is worse than the best pooled one."""
        if self.pooled is None:
            return None
        return gap_percent(self.run.headline, self.run.figure, self.pooled)

    @property
    def last_values(self) -> tuple[float, float] | None:
        """The headline metric of the fleet's and the pooled last model, if they can be compared."""
        fleet = self.run.last.metrics.get(self.run.headline.name)
        if fleet is None or self.pooled is None or self.pooled_last is None:
            return None
        return fleet, self.pooled_last

    @property
    def last_gap_percent(self) -> float | None:
        """The ``gap_percent`` between the last models."""
        return None if (pair := self.last_values) is None else gap_percent(self.run.headline, *pair)

    @property
    def advice(self) -> tuple[str, ...]:
        """Sentences on the fleet, BatchNorm, the run's length, and the gap to the pooled model."""
        run, found = self.run, []
        if not run.is_sample:
            length = duration(run.result.seconds)
            turns = f"took {many(run.result.versions, 'turn')} in {length}"
            did = turns if run.is_in_turns else f"trained for {length}"
            found.append(f"The {run.size:,} vehicles {did}. Their data is {run.data_text}.")
        if run.batch_norm is not None:
            found.append(f"{run.batch_norm.text}.")
        if self.too_short:
            found.append(f"This run is too short to rank anything: {self.too_short}.")
        elif (late := run.scale.late_values) is not None:
            found.append(
                "The fleet was still improving: in the last quarter of the run, "
                f"{run.headline.name} went from {' to '.join(map(format_number, late))}."
            )
        if self.is_interrupted:
            found.append("The baselines were interrupted, so the fleet is compared with nothing.")
        elif (pair := self.last_values) is not None:
            found.append(gap_text(run.headline, *pair))
        return (*found, *self._setbacks())

    def _setbacks(self) -> tuple[str, ...]:
        """Add the gap of the best models if a side has lost ground, which distorts the other."""
        run = self.run
        if self.pooled is None:
            return ()
        sides = {
            "fleet": (run.last.metrics.get(run.headline.name), run.figure),
            "pooled model": (self.pooled_last, self.pooled),
        }
        names = [
            name
            for name, (last, best) in sides.items()
            if last is None or run.scale.is_behind(last, best)
        ]
        if not names:
            return ()
        whose = "Among the best models, the fleet's"
        return (
            f"The {' and the '.join(names)} did clearly better earlier in the run, and may have "
            f"overfitted. {gap_text(run.headline, run.figure, self.pooled, whose=whose)}",
        )

    def next_trial(self, asked: TrialSettings) -> TrialSettings | None:
        """Return the trial that should follow the one ``asked`` for, or None if a job can."""
        run = self.run
        can_go_on = not (run.is_in_turns and run.has_all_days) or asked.days is not None
        needs_more = self.too_short or (self.is_behind and self.is_still_improving)
        if self.has_short_row or (can_go_on and needs_more):
            if asked.days is not None:
                return replace(asked, days=LENGTH_FACTOR * asked.days)
            steps = run.timing.steps or 0
            if run.is_in_turns and run.steps < STEPS_FACTOR_MAX * steps and needs_more:
                steps = run.steps // STEPS_FACTOR  # Fewer might not lengthen the turns.
            # A step time that is chosen again would shorten the run again.
            return replace(asked, steps=LENGTH_FACTOR * steps, step_seconds=run.timing.step_seconds)
        if self.is_behind and run.is_sample and not asked.explains and asked.days is None:
            return replace(run.probe.settings, explains=True)
        return None


def judge_gap(run: FleetRun, pooled: float | None, pooled_last: float | None) -> bool | None:
    """Tell whether a fleet is clearly behind the pooled model, given its best and its last value.

    The held-out data has chosen the best models, and the last ones may have overfitted. The answer
    is therefore None unless both pairs give the same one.
    """
    last = run.last.metrics.get(run.headline.name)
    if pooled is None or pooled_last is None or last is None:
        return None
    is_behind = run.scale.is_behind(last, pooled_last)
    return is_behind if is_behind == run.scale.is_behind(run.figure, pooled) else None


def try_command(settings: TrialSettings) -> str:
    """Return the command that runs a trial without privacy."""
    values, usual = io.StringIO(), TrialSettings(task="")
    csv.writer(values, lineterminator="").writerow(settings.compare_values)
    flags = {
        "data": settings.data,
        "by": settings.by,
        "vehicles": settings.num_vehicles,
        "steps": settings.steps,
        "step_seconds": settings.step_seconds,
        "days": settings.days,
        **settings.schedule,
        "set": settings.parameters,
        "initial_model": settings.initial_model,
        "option": settings.options,
        "compare": settings.compare and f"{settings.compare}={values.getvalue()}",
        "equal_hardware": settings.equal_hardware,
        "explain": settings.explains,
        "skip_export": not settings.exports,
        "skip_forecast": not settings.forecasts,
        "accept": settings.accept,
        "device": settings.is_device_chosen and settings.device,
        "seed": settings.seed != usual.seed and str(settings.seed),
        "output": settings.directory != usual.directory and settings.directory,
    }
    return _command(("try", settings.task), flags)


def job_command(
    settings: TrialSettings,
    sample: Path | None,
    bounds: tuple[float, float] | None = None,
    *,
    hub_files: bool = False,
) -> str:
    """Return the command that starts a job from a trial's model, with one vehicle's data."""
    flags = {
        "task": settings.task,
        "set": settings.parameters,
        "sample": sample,
        "skip_export": not settings.exports,
        "hub_files": hub_files,
        "accept": settings.accept,
        # No privacy budget covers what a trial's model has learnt.
        "initial_model": settings.initial_model
        if settings.privacy
        else settings.directory / MODEL_FILE,
        "bounds": bounds and f"{bounds[0]:g}:{bounds[1]:g}",
        "start": True,
    }
    file = ("job.toml",) * bool(settings.options or settings.privacy)
    options = ", ".join(f"{name}={value}" for name, value in settings.options.items())
    remark = options and f"  # job.toml sets {options}"
    return _command(("job", "create", "my-job", *file), flags) + remark


def _command(start: Iterable[str], flags: Mapping[str, object]) -> str:
    words = ["hetertrain", *start]
    for name, value in flags.items():
        flag = f"--{name.replace('_', '-')}"
        if isinstance(value, Mapping):
            words += [word for key in value for word in (flag, f"{key}={value[key]}")]
        elif isinstance(value, tuple):
            words += [word for each in value for word in (flag, each)]
        elif str(value).startswith("-"):  # As a word of its own, it would be taken for a flag.
            words.append(f"{flag}={value}")
        elif value:
            words += [flag] if value is True else [flag, str(value)]
    return " ".join(map(shell_word, words))
