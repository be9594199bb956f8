"""The estimate of traffic that ``job create`` prints for the enrolled fleet."""

from math import prod
from pathlib import Path
from typing import TYPE_CHECKING

from hetertrain_cloud.client.parsing import as_sent
from hetertrain_core.base.errors import SettingsError

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.jobs import JobShown


def count_values(initial_model: Path) -> int:
    """Count the values in a job's initial model, without loading them."""
    from safetensors import safe_open

    with safe_open(initial_model, framework="numpy") as opened:
        names = opened.keys()
        return sum(prod(opened.get_slice(name).get_shape()) for name in names)


def traffic_lines(job: JobShown, size: int | None, package_bytes: int = 0) -> list[str]:
    """Say what a new job's traffic will be, or why that is not known.

    Args:
        job: as the control plane shows it.
        size: the number of values that the fleet shares, or None if only the cloud knows it.
        package_bytes: the compressed size of its package, or 0 if that is not known.
    """
    # Too slow to import for --help.
    from pydantic import ValidationError

    from hetertrain_cloud.forecast.activity import Workload
    from hetertrain_cloud.forecast.costs import estimate
    from hetertrain_cloud.schemas.options.job_options import JobOptions

    vehicles = job.vehicles_eligible
    if job.specification.privacy is not None:
        return ["traffic: not estimated for a private job"]
    if size is None:
        return ["traffic: not estimated without --task or --initial-model"]
    if not vehicles:
        return ["traffic: not estimated until vehicles are enrolled; hetertrain try forecasts it"]
    try:
        options = JobOptions.model_validate(as_sent(job.specification))
    except ValidationError:  # The job exists, so its cloud is newer than this command.
        return ["traffic: not estimated for options that this version does not know"]
    try:
        work = Workload(vehicles=vehicles, size=size, options=options)
        costs = estimate(work).with_package(package_bytes)
    except SettingsError as error:
        return [f"traffic: {error}"]
    month = f"{costs.traffic_text} {costs.package_text} {costs.budget_text}"
    if options.max_versions is not None:
        month += f" The job ends at version {options.max_versions:,}, which may come sooner."
    return [
        f"traffic: {month}",
        f"traffic: {costs.continuous_text} These estimates assume one step per second; hetertrain "
        "try forecasts your task, for any fleet.",
    ]
