"""Stands in for the forecast of ``try``, in tests of its other parts."""

from hetertrain_cloud.forecast.activity import Workload
from hetertrain_cloud.forecast.costs import Costs, Span
from hetertrain_lab.trial.analysis.duration import Duration
from hetertrain_lab.trial.analysis.forecast import Forecast


def no_forecast(run, vehicles, _fleet):
    """Return at once, and never call the task."""
    one = Span(1.0, 1.0, 1.0)
    costs = Costs(
        workload=Workload(vehicles=vehicles, size=run.num_parameters),
        days=(),
        first_megabytes=one,
        later_megabytes=one,
        cpu_minutes=one,
        continuous_megabytes_per_hour=1.0,
        trains_continuously=False,
    )
    return Forecast(costs, Duration(None, "not here"), run.headline.name, vehicles)
