"""The job without privacy that ``hetertrain try`` shows beside a private one."""

from collections.abc import Collection
from dataclasses import replace
from math import ceil, inf
from statistics import fmean

from hetertrain._cli.progress import track
from hetertrain_cloud.forecast.activity import Workload
from hetertrain_cloud.forecast.costs import estimate
from hetertrain_cloud.forecast.schedule import DAY_SECONDS
from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_core.base.errors import TaskError
from hetertrain_core.evaluation.evaluation import Headline, Result, summarise
from hetertrain_lab.reports.privacy_report import JobOutcome
from hetertrain_lab.sim.learning.fleet_task import BestModelChoice
from hetertrain_lab.sim.simulator import memory_directory
from hetertrain_lab.trial.checks.probe import Probe
from hetertrain_lab.trial.timing import DAYS_STEP_SECONDS_MIN
from hetertrain_lab.trial.turns import TurnLoop

STEPS_MAX = 100_000
"""No run is longer: about as many steps as one private run of a large fleet computes."""


def run_plain_job(
    probe: Probe,
    vehicles: int,
    days: float,
    headline: Headline,
    judges: Collection[str],
    steps_max: int = STEPS_MAX,
) -> JobOutcome:
    """Simulate a default job's turns, with all data present from the start as in the private job.

    Args:
        probe: the task and its vehicles.
        vehicles: the size of the fleet.
        days: how long the job runs, which is rounded up.
        headline: the metric that selects the best model.
        judges: the ids of the vehicles that evaluate; empty: the cloud does.
        steps_max: the job is cut short after the turn that reaches so many steps.

    Raises:
        TaskError, TrainError: the task fails, or this fleet would not take turns.
    """
    examples, selection, best = (
        round(fmean(probe.examples.values())),
        BestModelChoice(None, headline),
        None,
    )
    with memory_directory() as folder, track("Training a plain job", 1.0) as on_progress:
        loop = TurnLoop(probe, folder, JobOptions(), has_all_data=True)
        work = Workload(
            vehicles=vehicles,
            size=loop.lesson.layout.size,
            step_seconds=DAYS_STEP_SECONDS_MIN,
            examples=examples,
            first_examples=examples,
        )
        costs = estimate(work, probe.settings.seed)
        if costs.trains_continuously:
            raise TaskError("so small a fleet trains continuously: run try without privacy")
        planned, steps = costs.days[: ceil(days)], min(steps_max, STEPS_MAX)
        for seconds, model in loop.run(vehicles, planned, steps, inf, on_progress):
            lesson, ran = loop.lesson, seconds / DAY_SECONDS
            results = (
                unpooled(lesson.results(model, judges)) if judges else [lesson.in_cloud(model)]
            )
            if selection.offer(results):
                best = summarise(results, headline.name)
        on_progress(1.0)
    if best is None:
        raise TaskError(f"no version has a value of {headline.name}")
    num_bytes = sum(
        day.num_bytes * min(ran - n, 1) for n, day in enumerate(costs.days[: ceil(ran)])
    )
    is_cut_short = ran < len(planned)
    return JobOutcome(
        label="plain job" + ", cut short" * is_cut_short,
        summary=best,
        last=summarise(results, headline.name),
        days=ran,
        megabytes=num_bytes / 1e6,
        is_cut_short=is_cut_short,
        warnings=loop.job.updates.warnings,
    )


def unpooled(results: list[Result]) -> list[Result]:
    """Drop the statistics from which metrics are pooled, because a private job sends none."""
    return [replace(r, metrics={n: float(v) for n, v in r.metrics.items()}) for r in results]
