"""``hetertrain.try_task``: ``hetertrain try`` as a function.

Large libraries are imported in the call, so that ``help(hetertrain)`` works without the extra.
"""

from __future__ import annotations  # `inspect.signature` must work without the late imports.

import os
import shutil
import sys
import tempfile
from collections.abc import Iterable, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hetertrain_core.base.acceptance import TASK_REFUSALS, refusal_text
from hetertrain_core.base.errors import FindingsError, SettingsError, TaskError, install_advice
from hetertrain_core.base.systems import MACOS, require_linux
from hetertrain_lab import NEEDS
from hetertrain_lab.trial.result import TrialResult

if TYPE_CHECKING:
    from pandas import DataFrame

    from hetertrain._task import Task
    from hetertrain_lab.reports.overview import ReportPart


def try_task(
    task: type[Task] | Path | str,
    data: DataFrame | Path | str | None = None,
    *,
    by: str = "",
    file_name: str | None = None,
    vehicles: int | None = None,
    steps: int | None = None,
    step_seconds: float | None = None,
    days: int | None = None,
    minutes_a_day: float | None = None,
    trips_a_day: int | None = None,
    never_together: bool = False,
    parameters: Mapping[str, Any] | None = None,
    initial_model: Path | str | None = None,
    options: Mapping[str, Any] | None = None,
    compare: Mapping[str, Iterable[Any]] | None = None,
    explain: bool = False,
    equal_hardware: bool = False,
    epsilon: float | None = None,
    secure_aggregation: bool = False,
    privacy: Mapping[str, Any] | None = None,
    seed: int = 1,
    device: str = "auto",
    skip_export: bool = False,
    skip_forecast: bool = False,
    accept: Iterable[str] = (),
    output: Path | str | None = None,
    parallel: bool = False,
    show: bool = False,
) -> TrialResult:
    """Train a task on a simulated fleet, compare it with baselines, and forecast its cost.

    This is ``hetertrain try``, and needs the extra ``lab``. Progress goes to standard error. The
    call restores the random generators and the other process-wide state that it uses, so two
    threads must not call it at once.

    Args:
        task: a subclass of ``Task``, a task's file or folder, or ``"module:Class"``.
        data: a DataFrame, a CSV or Parquet table, or a folder with a subfolder for each vehicle.
            Omit it if the task finds its own data. A DataFrame's index becomes its first columns,
            unless it only numbers the rows.
        by: the column that names each row's vehicle, for a table or a DataFrame.
        file_name: the CSV or Parquet file in ``node.data_directory`` that gets a vehicle's rows of
            a DataFrame. The default is ``data.csv``.
        vehicles: the size of the fleet. The default is one for each subfolder, or else eight.
        steps: the training steps of each vehicle. The default takes about two minutes.
        step_seconds: the duration of a step on the median vehicle. The default is measured here.
        days: simulate this many days of trips, in place of ``steps``.
        minutes_a_day: how long a vehicle drives, by default 40.
        trips_a_day: how often a vehicle drives, by default twice.
        never_together: no two vehicles drive at the same time.
        parameters: values for the task's ``Parameters``.
        initial_model: the model that the fleet and the baselines start from, as for a job: a
            safetensors file, ``"job:NAME"``, ``"job:NAME@VERSION"`` or ``"release:NAME"``.
        options: job options, such as ``{"strategy": "fedadam"}``.
        compare: the values of one parameter or job option, or ``{"vehicles": [30, 300]}``.
        explain: find out why the fleet is behind the pooled model.
        equal_hardware: give all vehicles the same step time and link.
        epsilon: compare a private job that has this budget with a plain job.
        secure_aggregation: compare a job that has masks but no noise with a plain job.
        privacy: other keys of a job's ``[privacy]``. Any key makes the job private.
        seed: the seed of the simulation.
        device: the PyTorch device that trains and evaluates, such as ``"cpu"`` or ``"cuda:1"``. The
            default is the GPU if there is one, and the CPU if the trial fails there.
        skip_export: do not check the model's export.
        skip_forecast: end after the comparison, without a forecast.
        accept: the codes of errors that do not fail the trial, such as ``["split_unstable"]``.
        output: a folder for the report and the model. By default, no file is kept.
        parallel: train the baselines in two worker processes, as the command does. The task must
            be given by its path or name, and a script needs ``if __name__ == "__main__"``.
        show: print each table as soon as it exists, as the command does. Otherwise, one line of the
            progress has the comparison's figures.

    Returns:
        The fleet's metrics, curves and best model.

    Raises:
        DeviceError: the trial has failed on the GPU that ``device`` names.
        FindingsError: the trial has proven that the task is wrong. It has the ``result``.
        SettingsError: an argument is invalid, the data cannot be used, or the extra is missing.
        TaskError: the task cannot be loaded, or raises an exception.
        TrainError: the loss or the weights are not finite.
    """
    if isinstance(task, str) and task.startswith("__main__:"):  # No other process can import it.
        task, parallel = getattr(sys.modules["__main__"], task.partition(":")[2], task), False
    _check_call(task, parallel=parallel)
    accept = (accept,) if isinstance(accept, str) else tuple(accept)
    if not TASK_REFUSALS.keys() >= set(accept):
        raise SettingsError(f"only these codes can be accepted: {', '.join(sorted(TASK_REFUSALS))}")
    if secure_aggregation and (epsilon is not None or (privacy or {}).get("epsilon") is not None):
        raise SettingsError(
            "use --epsilon or --secure-aggregation: a job with epsilon has masks too, and its "
            "trial also shows the result without noise"
        )
    from hetertrain_cloud.operator.jobs.old_model import old_model
    from hetertrain_lab.trial.process_state import importable, restored_state

    trips = {"minutes_a_day": minutes_a_day, "trips_a_day": trips_a_day}
    with (
        restored_state(),
        importable(task if isinstance(task, type) else os.fspath(task)) as reference,
        tempfile.TemporaryDirectory(prefix="hetertrain-try-") as scratch,
        old_model(initial_model) as start,
    ):
        from hetertrain_lab.trial.data import as_path
        from hetertrain_lab.trial.run import conduct
        from hetertrain_lab.trial.settings import TrialSettings, comparison_of, plain, whole_number

        name, values = comparison_of(compare or {})
        settings = TrialSettings(
            task=reference,
            data=as_path(data, file_name, Path(scratch)),
            by=by,
            num_vehicles=whole_number("vehicles", vehicles, 2),
            steps=whole_number("steps", steps, 1),
            step_seconds=step_seconds,
            days=whole_number("days", days, 1),
            schedule={key: value for key, value in trips.items() if value is not None}
            | {"never_together": never_together},
            parameters={key: plain(value) for key, value in (parameters or {}).items()},
            initial_model=str(initial_model or ""),
            start=start and Path(shutil.copy(start, scratch)),  # It may be this trial's output.
            options=dict(options or {}),
            compare=name,
            compare_values=values,
            explains=explain,
            equal_hardware=equal_hardware,
            privacy=({"epsilon": None} if secure_aggregation else {})
            | dict(privacy or {})
            | ({} if epsilon is None else {"epsilon": epsilon}),
            seed=whole_number("seed", seed, 0) or 0,
            device=str(device),
            exports=not skip_export,
            forecasts=not skip_forecast,
            accept=accept,
            directory=Path(scratch, "output") if output is None else Path(output).expanduser(),
            is_parallel=parallel,
        )
        is_frame = settings.data is not None and settings.data.is_relative_to(scratch)
        try:
            result = conduct(settings, _print if show else None)
        except TaskError as error:
            if is_frame and file_name is None and "No such file" in str(error):
                raise TaskError(f"{error}. Pass that file's name as file_name") from error
            raise
    if output is None:
        result.details.update(report=None, model=None)
    if output is None or is_frame or isinstance(task, type):  # No command could name them.
        result.details["next"] = None
    if show:
        result._show(has_tables=False)
    if result.errors:
        refusal = FindingsError(refusal_text(result.errors))
        refusal.result = result
        raise refusal
    return result


def _print(part: ReportPart) -> None:
    from hetertrain._cli.table import stdout_console

    stdout_console().print(part.terminal())


def _check_call(task: object, *, parallel: bool) -> None:
    require_linux("hetertrain.try_task", MACOS)
    if not all(map(find_spec, NEEDS)):
        raise SettingsError(f"try_task needs the extra 'lab': {install_advice('lab')}")
    if not isinstance(task, type | str | os.PathLike):
        raise TaskError(
            f"try_task takes a task's class or path, not a {type(task).__name__} object: each "
            "vehicle builds its own task"
        )
    if isinstance(task, type) and not hasattr(task, "train_batches"):
        from hetertrain._task.lightning_advice import refuse_bare_module

        refuse_bare_module(sys.modules.get(task.__module__, sys), [task])
        raise TaskError(f"{task.__name__} is not a subclass of hetertrain.Task")
    if parallel and isinstance(task, type):
        raise SettingsError("parallel needs the task's path, because worker processes import it")
