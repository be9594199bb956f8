"""``job create`` and ``job change``: build a job's specification, upload its code, and send it."""

import argparse
import json
import sys
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hetertrain._cli.progress import working
from hetertrain._task.conversion import Conversion
from hetertrain_cloud.client import routes
from hetertrain_cloud.client.parsing import as_sent
from hetertrain_cloud.operator.jobs.old_model import is_in_cloud, old_model
from hetertrain_cloud.operator.jobs.scaling import scaling_parameters
from hetertrain_cloud.operator.jobs.task_package import Prepared, prepare
from hetertrain_cloud.operator.jobs.traffic import count_values, traffic_lines
from hetertrain_cloud.operator.releases.samples import remember_sample
from hetertrain_cloud.operator.transport import Client, was_interrupted
from hetertrain_cloud.schemas.job_specification import JobSpecification
from hetertrain_cloud.schemas.json_values import TOO_DEEP, first_unfit
from hetertrain_cloud.schemas.options.option_kinds import Applies, names_of
from hetertrain_core.base.acceptance import JOB_REFUSALS
from hetertrain_core.base.config import read_text, read_toml
from hetertrain_core.base.errors import ControlError, SettingsError, TaskError
from hetertrain_core.base.text import printable, size, suggestion
from hetertrain_core.protocol.rules.eligibility import names_in, parse_rules

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.jobs import JobShown

POLL_SECONDS = 1.0
CODE_SECONDS = 120.0


def _read_options(file: Path) -> Any:
    try:
        is_json = file.suffix.lower() == ".json"
        options = json.loads(read_text(file, "the job")) if is_json else read_toml(file, "the job")
        if unfit := first_unfit(options):
            raise ValueError(f"{printable('.'.join(unfit[0]))}: {unfit[1]}")
        json.dumps(options, allow_nan=False)  # TOML has dates; no option takes them.
    except (ValueError, TypeError) as error:
        raise SettingsError(f"cannot read the job {file}: {error}") from error
    except RecursionError:
        raise SettingsError(f"cannot read the job {file}: {TOO_DEEP}") from None
    if not isinstance(options, dict) or not isinstance(options.get("parameters", {}), dict):
        raise SettingsError(f"the job {file} and its parameters must be tables of keys and values")
    known = JobSpecification.model_fields
    for name in sorted(options.keys() - known.keys()):
        hint = suggestion(name, known) or f"; the top-level keys are {', '.join(known)}"
        raise SettingsError(f"unknown key {printable(name)} in {file}{hint}")
    return options


def specification_of(a: argparse.Namespace) -> Any:
    """Return the options of a file, with what the command line says."""
    found = {} if a.file is None else _read_options(a.file)
    given = {name: _plain(text) for name, text in a.parameters.items()}
    if unfit := first_unfit(given, ("parameters",)):
        raise SettingsError(f"--set {printable(unfit[0][1])}: {unfit[1]}")
    found["parameters"] = found.get("parameters", {}) | given
    if bounds := getattr(a, "bounds", None):
        found["headline_bounds"] = bounds
    if direction := getattr(a, "headline_direction", None):
        found["headline_direction"] = direction
    if getattr(a, "new_run", False):
        found["new_run"] = True
    return found | ({} if a.priority is None else {"priority": a.priority})


def _plain(text: str) -> bool | int | float | str:
    """Return the number or truth value that a text is, else the text."""
    with suppress(ValueError, RecursionError):
        if isinstance(found := json.loads(text), bool | int | float):
            return found
    return text


def create_job(client: Client, a: argparse.Namespace) -> tuple[JobShown, Conversion | None]:
    """Create a job from a file of options and the command line. Return it, and what became of
    the weights that it starts from.
    """
    specification = specification_of(a)
    num_values, made = add_code(client, partial(_upload, client), a, specification)
    request = routes.create_job(body=creation_body(a, specification))
    job = _with_conversion(client, a.name, partial(client.send, request), None, specification)
    remember_sample(client, a.name, getattr(a, "sample", None))
    conversion = _report_model(job, made)
    traffic = traffic_lines(job, num_values, made.download_bytes if made else 0)
    sys.stderr.writelines(f"{line}\n" for line in traffic)
    return client.patient().send(routes.start_job(a.name)) if a.start else job, conversion


def _with_conversion(
    client: Client,
    name: str,
    send: Callable[[], JobShown],
    before: Mapping[str, Any] | None,
    wanted: Mapping[str, Any],
) -> JobShown:
    """Create or change a job, for which the cloud may convert weights for minutes. If the cloud
    restarts meanwhile, wait for it, and repeat the request unless the job has its code already.

    Args:
        client: the connection.
        name: the job's name.
        send: sends the request.
        before: the job's specification so far, or None if the job is new.
        wanted: the specification in the request.
    """

    def code(specification: Mapping[str, Any]) -> list[object]:
        return [specification.get(each) or None for each in ("task", "package", "generation")]

    try:
        return send()
    except ControlError as error:
        if not was_interrupted(error):
            raise
    try:
        job = client.patient().send(routes.show_job(name))
    except ControlError as error:
        if error.problem != "job_unknown":
            raise
        return send()
    is_new_code = before is None or code(before) != code(wanted)
    return job if is_new_code and code(as_sent(job.specification)) == code(wanted) else send()


def creation_body(a: argparse.Namespace, specification: Mapping[str, Any]) -> dict[str, Any]:
    """Return the body of the request that creates a job."""
    body, accepted = {"name": a.name, "specification": specification}, _accepted(a)
    return body | ({"accept": accepted} if accepted else {})


def _report_model(job: JobShown, made: Prepared | None) -> Conversion | None:
    """Print what the cloud has found about a job's model; return the conversion of its weights."""
    if is_in_cloud(job.started_from):
        sys.stderr.write(f"Starting from {printable(str(job.started_from))}\n")
    conversion = job.conversion and Conversion(**as_sent(job.conversion))
    sys.stderr.writelines(f"{line}\n" for line in (conversion.lines() if conversion else ()))
    sys.stderr.writelines(f"warning: {printable(text)}\n" for text in job.model_warnings)
    return conversion or (made.conversion if made else None)


def _accepted(a: argparse.Namespace) -> list[str]:
    """Return the accepted refusals that are the cloud's to make."""
    return sorted(JOB_REFUSALS.keys() & getattr(a, "accept", ()))


def add_code(
    client: Client | None,
    store: Callable[[Path, str], str],
    a: argparse.Namespace,
    specification: dict[str, Any],
    from_cloud: Collection[str] = (),
) -> tuple[int | None, Prepared | None]:
    """Check and store the command line's task and initial model, and name them in a
    specification. Return the number of the model's values and the task, each None if not known.

    ``store`` takes a file and what it is, and returns its SHA-256.
    """
    given, source = specification["parameters"], getattr(a, "scaling", None)
    given |= scaling_parameters(source, given, client)
    if getattr(a, "skip_export", False) and a.task is None:
        raise SettingsError("--skip-export has no effect without --task")
    if getattr(a, "hub_files", False) and a.task is None:
        raise SettingsError("--hub-files has no effect without --task")
    is_private = specification.get("privacy") is not None
    # The cloud converts the weights. But only a dry run has a sample to examine a private job's
    # model with, and records its findings in the model that it has converted by itself.
    is_for_dry_run = is_private and a.task is not None
    is_named = is_in_cloud(a.initial_model) and not is_for_dry_run
    num_values, made = None, None
    with ExitStack() as stack:
        start = stack.enter_context(old_model(None if is_named else a.initial_model, client))
        if start is not None:
            _check_initial_model(start, has_task=bool(a.task or specification.get("task")))
            num_values = count_values(start)
        if a.task is not None:
            warm_start = start if is_for_dry_run else None
            made = stack.enter_context(_prepare(a, specification, warm_start, from_cloud))
            num_values = count_values(made.initial_model)
            if is_private:
                _check_private_metric(specification, made.metrics)
            _check_release_metrics(specification, made.metrics, is_private=is_private)
            specification["task"] = made.task
            specification["package"] = store(made.package_file, "package")
            specification.setdefault("evaluate_on_nodes", not is_private)
            if start is None or is_for_dry_run:
                start = made.initial_model
        if is_named:
            specification["initial_model"] = a.initial_model
        elif start is not None:
            specification["initial_model"] = store(start, "initial model")
    return num_values, made


def _prepare(
    a: argparse.Namespace,
    specification: Mapping[str, Any],
    warm_start: Path | None,
    from_cloud: Collection[str],
) -> AbstractContextManager[Prepared]:
    """Pack the command line's task, after a dry run for a job with this specification."""
    is_private = specification.get("privacy") is not None
    headline = specification.get("headline_metric"), specification.get("headline_direction")
    evaluates = is_private or specification.get("evaluate_on_nodes", True)
    return prepare(
        a.task,
        a.publisher,
        a.sample,
        specification["parameters"],
        warm_start,
        is_private=is_private,
        needs_gpu=_needs_gpu(specification),
        exports=not getattr(a, "skip_export", False),
        hub_files=getattr(a, "hub_files", False),
        from_cloud=from_cloud,
        headline=headline if evaluates else None,
        accept=getattr(a, "accept", ()),
    )


def _needs_gpu(specification: Mapping[str, Any]) -> bool:
    """Tell whether a job's ``needs`` exclude every vehicle without a GPU."""
    try:
        rules = parse_rules(specification.get("needs", ()))
    except AttributeError, TypeError, ValueError:  # The cloud says what is wrong with them.
        return False
    return any(names_in([each]) == {"gpu"} and not each.holds({"gpu": False}) for each in rules)


def _upload(client: Client, file: Path, what: str) -> str:
    with working(f"Uploading the {what} ({size(file.stat().st_size)})"):
        return client.http.upload(file)


def _check_initial_model(file: Path, *, has_task: bool) -> None:
    """Refuse a file that no job could begin with. Only a task can tell whether weights fit it."""
    from safetensors import SafetensorError, safe_open

    from hetertrain._arrays import load_initial

    try:
        with safe_open(file, framework="numpy") as opened:
            is_empty = not opened.keys()
    except (OSError, SafetensorError) as error:
        raise SettingsError(
            f"the initial model {file} is not a safetensors file: {error}"
        ) from error
    if is_empty:
        raise SettingsError(f"the initial model {file} has no tensors")
    if not has_task:
        load_initial(file)


def _check_private_metric(specification: dict[str, Any], metrics: tuple[str, ...] | None) -> None:
    """Refuse a metric that the sample lacks: vehicles would report that only after training."""
    name, privacy = specification.get("headline_metric"), specification["privacy"]
    if not isinstance(privacy, dict) or privacy.get("evaluation_share") == 0:
        return
    if not metrics:
        why = "give --sample to check" if metrics is None else "the sample does not show"
        sys.stderr.write(f"warning: {why} that evaluate returns the job's headline metric\n")
    elif name is not None and name not in metrics:
        raise TaskError(f"headline_metric is {name!r}, but evaluate returns {', '.join(metrics)}")


def _check_release_metrics(
    specification: dict[str, Any], metrics: tuple[str, ...] | None, *, is_private: bool
) -> None:
    """Say before training that no version could be released."""
    wanted = specification.get("release_metrics")
    if not wanted or not isinstance(wanted, list):
        return
    if metrics and (lacking := [name for name in wanted if name not in metrics]):
        raise TaskError(
            f"release_metrics has {lacking[0]!r}, but evaluate returns {', '.join(metrics)}"
        )
    headline = specification.get("headline_metric") or wanted[0]
    if is_private and any(name != headline for name in wanted):
        raise TaskError(
            "a private job's release has only its headline metric, as a mean over vehicles: name "
            "no other in release_metrics"
        )


def change_job(client: Client, a: argparse.Namespace) -> tuple[JobShown, Conversion | None]:
    """Change the options and the code that are given, and say when each takes effect; all others
    stay. With other code, wait until the job's model has it. Return as ``create_job`` does.
    """
    given, known = specification_of(a), client.send(routes.show_job(a.name))
    present, before = known.specification, as_sent(known.specification)
    wanted = before | given | {"parameters": before["parameters"] | given["parameters"]}
    for name in a.unset:
        if wanted["parameters"].pop(name, None) is None:
            raise SettingsError(f"{a.name} sets no parameter {printable(name)}")
    if a.task is None and (a.sample or a.publisher):
        raise SettingsError("give --task too: the job's code is packed and checked with the others")
    if a.new_model or a.initial_model is not None:
        if present.privacy is None:
            wanted["generation"] = present.generation + 1
        elif known.version is not None:
            raise SettingsError("a private job's plan is bound to its model: create another job")
    if a.task is not None and not present.package and "evaluate_on_nodes" not in given:
        del wanted["evaluate_on_nodes"]  # The cloud runs no packaged task: as for a new job.
    from_cloud = sorted(present.parameters.keys() - given["parameters"].keys())
    _, made = add_code(client, partial(_upload, client), a, wanted, from_cloud)
    # Checking code takes a while, in which others may have changed other options.
    changed = {name: value for name, value in wanted.items() if before.get(name) != value}
    before = as_sent(client.send(routes.show_job(a.name)).specification)
    accept = next(iter(_accepted(a)), None)
    request = routes.change_job(a.name, body=before | changed, accept=accept)
    job = _with_conversion(
        client, a.name, partial(client.change, request), before, before | changed
    )
    if a.sample:
        remember_sample(client, a.name, a.sample)
    conversion = _report_model(job, made)
    sys.stderr.writelines(f"{line}\n" for line in _effects(before, job))
    return _wait_for_code(client, job), conversion


def _wait_for_code(client: Client, job: JobShown) -> JobShown:
    """Return a job once its model has its present code, or as it is after ``CODE_SECONDS``."""
    give_up_at = time.monotonic() + CODE_SECONDS
    if job.waiting_for.code == "code_changing":
        with working("Waiting for the job to switch to the new code"):
            while job.waiting_for.code == "code_changing" and time.monotonic() < give_up_at:
                time.sleep(POLL_SECONDS)
                job = client.patient().send(routes.show_job(job.name))
    if job.waiting_for.code == "code_failed":
        raise TaskError(printable(job.waiting_for.text))
    return job


def _effects(before: Mapping[str, Any], job: JobShown) -> Iterator[str]:
    """Say when the options take effect in which a job differs from the specification before."""
    after, runs = as_sent(job.specification), job.wanted == "running" and job.state != "completed"
    for applies in Applies:
        names = [n for n in names_of(JobSpecification, applies) if before.get(n) != after.get(n)]
        waits = applies == Applies.RESTART and not runs
        text = "A change takes effect when you start the job." if waits else applies.text
        if names:
            yield f"{', '.join(names)}: {text}"
