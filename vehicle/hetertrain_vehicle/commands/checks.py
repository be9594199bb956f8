"""What a vehicle's doctor looks at: its task, the node, the link to its broker, sandbox and GPU."""

import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path

from hetertrain._cli.doctor import obstacles
from hetertrain._cli.doctor.checks_link import link_check
from hetertrain._cli.doctor.checks_node import check_control, node_checks
from hetertrain._cli.doctor.run import (
    BUSY,
    SECONDS_MAX,
    CheckStatus,
    DoctorCheck,
    DoctorFinding,
    failed,
    ok,
    skipped,
    warning,
)
from hetertrain._inference.released import FOLDER, REPORTS
from hetertrain._sandbox.sandbox import Sandbox, weaknesses
from hetertrain._sandbox.stages import GRACE_SECONDS
from hetertrain._task.failures import without_remedy
from hetertrain_core.base import hardware
from hetertrain_core.base.errors import NoDataError, PrivacyError, TaskError
from hetertrain_core.base.reasons import Refusal, refusal_in
from hetertrain_core.base.text import printable
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_vehicle.commands.probes import END_SECONDS, WITHOUT_CUDA, ProbeOutcome, run_probe
from hetertrain_vehicle.commands.task_check import try_on_vehicle
from hetertrain_vehicle.link.used_broker import used_broker
from hetertrain_vehicle.releases.assignment import (
    WITHOUT_TORCH,
    JobChoice,
    against_sandbox,
    against_torch,
)
from hetertrain_vehicle.releases.installed_package import InstalledPackage
from hetertrain_vehicle.releases.report_check import check_reports
from hetertrain_vehicle.running_settings import running_settings
from hetertrain_vehicle.settings import VehicleSettings, read_depot

LOAD_SECONDS_MAX = 600.0
"""A busy vehicle with slow flash needs minutes to import torch."""
SPARE_SECONDS = 2 * END_SECONDS
SLOW = (
    "the machine is slow or busy, or the code waits there: try again when it is idle; a trainer "
    "may take trainer_load_seconds"
)
TASK_SETTINGS = frozenset({"job", "accept_jobs", "task", "labels", "seed"})
CELL_SETTINGS = frozenset({"depot", "cell", "cells"})
UNIT = "hetertrain-vehicle.service"
OR_INSTALL = "or install the task on the vehicle and set task, which needs no sandbox"
OR_CPU = "or set trainer_device to cpu"
ADVICE = {
    ProbeOutcome.FAILED: "fix the reported error",
    ProbeOutcome.NOT_INSTALLED: (
        "check task and PYTHONPATH, and that what the task imports is installed"
    ),
    ProbeOutcome.LATE: SLOW,
    ProbeOutcome.NO_SANDBOX: "fix the reported error: until then no code runs over the air",
}


def vehicle_checks(settings: VehicleSettings) -> list[DoctorCheck]:
    """Return a vehicle's checks.

    Raises:
        SettingsError: settings do not go together.
    """
    settings = _with_agents_flags(settings)
    choice = JobChoice.of_agent(settings)
    is_assigned = choice is not None or settings.fleet_key is not None
    takes_code = settings.fleet_key is not None and choice is not None and not settings.task
    if choice is not None:
        settings = choice.settings()
    sandbox = settings.sandbox(None) if takes_code or settings.needs_sandbox else None
    cell, endpoint = used_broker(settings)
    state = replace(settings.state(), cell=cell)
    uplink = Uplink(state, TIERS[state.tier], is_assigned=is_assigned)
    link = link_check(
        endpoint,
        # The last: whether another process is at work in its name, a vehicle hears there.
        (*uplink.subscriptions, uplink.will.topic),
        uplink.publications,
    )
    *node, control = node_checks(settings, settings.node, settings.directory)
    if (depot := settings.depot) is not None:
        control = replace(control, run=lambda: [_check_control_behind_depot(settings, depot)])
    seconds = min(settings.trainer_load_seconds, LOAD_SECONDS_MAX)
    limit = seconds + SPARE_SECONDS
    # Its process is ended before: after starting, training, a brief evaluation and its exit.
    trial_limit = 2 * seconds + 4 * GRACE_SECONDS + SPARE_SECONDS
    return [
        DoctorCheck(("task",), lambda: [_check_task(settings, choice, seconds)], trial_limit, SLOW),
        *node,
        link,
        control,
        DoctorCheck(
            ("sandbox",), lambda: [_check_sandbox(settings, sandbox, seconds)], limit, SLOW
        ),
        DoctorCheck(("gpu",), lambda: [_check_gpu(settings, sandbox, seconds)], 2 * limit, SLOW),
        *_statistics_checks(settings),
        *_report_checks(settings.directory / FOLDER),
        *_unit_checks(settings),
    ]


def _with_agents_flags(given: VehicleSettings) -> VehicleSettings:
    """Fill in what decides about training and the cell, and only the running agent was given."""
    if (running := running_settings(given)) is None:
        return given
    names = running.model_fields_set - given.model_fields_set
    if given.depot is not None or {"cell", "cells"} & given.model_fields_set:
        names -= CELL_SETTINGS  # They do not go together, so all come from one source.
    wanted = (n for n in names if n in TASK_SETTINGS | CELL_SETTINGS or n.startswith("trainer_"))
    return given.model_copy(update={name: getattr(running, name) for name in wanted})


def _check_control_behind_depot(settings: VehicleSettings, depot: str) -> DoctorFinding:
    """Check the way to the API, which a vehicle does not need while its depot carries renewals."""
    found, name = check_control(settings), read_depot(depot)[0]
    if found.status is not CheckStatus.FAILED:
        # The broker that the API advertises is not this vehicle's.
        return (
            found if found.status is CheckStatus.SKIPPED else ok(f"{settings.control_url} answers")
        )
    advice = (
        f"nothing, if the vehicle has no other network: the depot {name} carries its renewals, "
        "but only until the certificate expires"
    )
    return warning(found.found, advice)


def _statistics_checks(settings: VehicleSettings) -> list[DoctorCheck]:
    """Return a row that times the start of the statistics' reader, if the owner allows any."""
    if not (settings.statistics_files or settings.statistics_signals):
        return []
    from hetertrain_vehicle.queries import answering  # Most vehicles never load it.

    advice = f"until it loads, the vehicle refuses queries: check the installation; {BUSY}"

    def run() -> list[DoctorFinding]:
        began = time.monotonic()
        try:
            reader = answering.start_reader(Path(tempfile.gettempdir()))
        except PrivacyError as error:
            return [failed(error.detail, advice)]
        seconds = time.monotonic() - began
        answering.end_reader(reader, END_SECONDS)
        return [
            ok(
                f"the statistics reader loads in {seconds:.1f} s, of {answering.LOAD_SECONDS:g} s "
                "at most"
            )
        ]

    return [DoctorCheck(("statistics",), run, answering.LOAD_SECONDS + SPARE_SECONDS, advice)]


def _report_checks(folder: Path) -> list[DoctorCheck]:
    """Return a row for the application's reports, if the vehicle has had a release."""
    row = DoctorCheck(("reports",), lambda: [check_reports(folder)], SECONDS_MAX, BUSY)
    return [row] if any(folder.glob(f"*/{REPORTS}")) else []


def _unit_checks(settings: VehicleSettings) -> list[DoctorCheck]:
    """Return a row for the systemd unit's access to the GPU, if the vehicle would use one."""
    if settings.trainer_device == "cpu" or not hardware.has_gpu():
        return []
    return [
        DoctorCheck(
            ("systemd gpu",), lambda: [obstacles.check_unit_devices(UNIT)], SPARE_SECONDS, SLOW
        )
    ]


def _check_task(
    settings: VehicleSettings, choice: JobChoice | None, seconds: float
) -> DoctorFinding:
    """Train one step as a trainer does, or say why the vehicle has nothing to train."""
    task, declined = settings.task, _declined(choice)
    if reason := against_torch():
        return (failed if task or declined else warning)(reason, "upgrade PyTorch to train")
    if declined and choice is not None and choice.job is None:
        return declined
    if task is None:
        advice = "run the doctor again once it has a job; your own training loop cannot be tested"
        return warning("not tested: the vehicle has no task yet", advice)
    if choice is not None and choice.code is not None and choice.lacks:
        installed = InstalledPackage(choice.code)
        if installed.has_checksums and (damage := installed.damage()):
            advice = "restart the agent, which fetches it again; check the disk"
            return failed(f"the package of {task} is damaged: {damage}", advice)
        advice = (
            "let the agent run, and try again; hetertrain node show shows what it is waiting for"
        )
        return warning(f"not tested: the agent has yet to fetch the package of {task}", advice)
    found = _check_step(settings, None if choice is None else choice.code, seconds)
    if declined and declined.status is CheckStatus.FAILED and found.status is CheckStatus.OK:
        return warning(f"{found.found}; {declined.found}", declined.advice)
    return found


def _declined(choice: JobChoice | None) -> DoctorFinding | None:
    if choice is None or not choice.refused:
        return None
    text = printable("; ".join(f"it declines {j}: {why}" for j, why in choice.refused.items()))
    install = f"install it for {sys.executable} or check PYTHONPATH"
    if WITHOUT_TORCH in choice.refused.values():
        advice = f"nothing, if the vehicle only predicts; to train with PyTorch, {install}"
        return warning(f"does not train: {text}", advice)
    if Refusal.FAULT not in map(refusal_in, choice.refused.values()):
        return warning(f"does not train: {text}", "nothing, if that is intended")
    remedy = install if " missing" in text else "remove that cause"
    return failed(text, f"{remedy}, unless the vehicle is not meant to train")


def _check_step(settings: VehicleSettings, code: Path | None, seconds: float) -> DoctorFinding:
    sys.stderr.write(f"training one step, for up to {seconds:g} s …\n")
    try:
        trial = try_on_vehicle(settings, code, steps=1, seconds=seconds, is_brief=True)
    except TaskError as error:
        cause = without_remedy(str(error))
        if _trains_only_on_cpu(settings, code, seconds, error):
            advice = "correct that, because the vehicle otherwise trains this task on its CPU"
            return warning(
                f"{settings.task} trains on the CPU, but not on the GPU: {cause}", advice
            )
        if isinstance(error, NoDataError) and settings.record_signals:
            return warning(f"not tested: {cause}", "try again once the vehicle has recorded a trip")
        if cause.startswith(("task_unsupported", "ModuleNotFoundError")):
            return failed(cause, ADVICE[ProbeOutcome.NOT_INSTALLED])
        is_late = cause.startswith("it took longer")
        return failed(str(error), SLOW if is_late else "correct the task, or this vehicle's data")
    found = f"{settings.task} trained one step{' in the sandbox' * settings.needs_sandbox}"
    found += f", in {trial.trained.seconds:.2g} s"
    if trial.peak_mib is not None:
        found += f" and with {trial.peak_mib:,} MiB of memory"
    if trial.trained.skipped_batches:
        cause = printable(trial.trained.skip_cause)
        return warning(f"{found}, after skipping a bad batch: {cause}", "check the training data")
    if cause := printable(trial.evaluation.failure):
        return warning(f"{found}, but has no evaluation: {cause}", "check the held-out data")
    return ok(found)


def _trains_only_on_cpu(
    settings: VehicleSettings, code: Path | None, seconds: float, error: TaskError
) -> bool:
    """Tell whether the agent would move to the CPU after this error, and could train there."""
    if settings.trainer_device != "auto" or not hardware.has_gpu():
        return False
    text = str(error)
    # After a bad label, the agent stays on the GPU.
    if (
        isinstance(error, NoDataError)
        or text.startswith("it took longer")
        or "-side assert" in text
    ):
        return False
    on_cpu = settings.model_copy(update={"trainer_device": "cpu"})
    try:
        try_on_vehicle(on_cpu, code, steps=1, seconds=seconds, is_brief=True)
    except TaskError:
        return False
    return True


def _check_sandbox(
    settings: VehicleSettings, sandbox: Sandbox | None, seconds: float
) -> DoctorFinding:
    """Enter the sandbox, and say what it leaves open on this kernel."""
    weak = "; ".join(weaknesses())
    holds = (
        f"this kernel does not restrict {weak}"
        if weak
        else "this kernel enforces the whole sandbox"
    )
    if sandbox is None:
        return skipped(f"not used: no code comes over the air; {holds}")
    if refusal := against_sandbox(settings):
        return failed(refusal, f"{obstacles.kernel_remedy()}; {OR_INSTALL}")
    probed = run_probe("sandbox", "", sandbox, seconds)
    if probed.outcome is ProbeOutcome.WORKS:
        if weaknesses(allow_older_landlock=True):
            return warning(holds, f"{obstacles.kernel_remedy()}; {OR_INSTALL}")
        return ok(holds)
    return failed(probed.cause, ADVICE[probed.outcome])


def _check_gpu(settings: VehicleSettings, sandbox: Sandbox | None, seconds: float) -> DoctorFinding:
    """Train a step where a task would, and name the cause of a failure."""
    is_optional = settings.trainer_device == "auto"
    device = "cuda" if is_optional else settings.trainer_device
    if (is_optional or device == "cpu") and (idle := obstacles.check_idle_cuda()):
        return idle
    if device == "cpu":
        return skipped("not used: trainer_device is cpu")
    if is_optional and not hardware.has_gpu():
        return skipped("not used: there is no NVIDIA device in /dev")
    if against_sandbox(settings):  # Only installed tasks can run here, and they run outside.
        sandbox = None
    probed = run_probe("gpu", device, sandbox, seconds)
    if probed.outcome is ProbeOutcome.WORKS:
        return ok(f"{device} trains{' in the sandbox' if sandbox else ''}")
    found = f"{device}: {probed.cause}"
    if WITHOUT_CUDA in probed.cause:
        return (warning if is_optional else failed)(found, f"{obstacles.torch_remedy()}; {OR_CPU}")
    if probed.outcome is ProbeOutcome.NOT_INSTALLED and is_optional:
        return skipped(f"not used: {probed.cause}")
    return failed(found, _gpu_advice(probed.outcome, device, sandbox, seconds))


def _gpu_advice(outcome: ProbeOutcome, device: str, sandbox: Sandbox | None, seconds: float) -> str:
    """Return the remedy for a step that failed: it concerns the sandbox, permissions or PyTorch."""
    if outcome in (ProbeOutcome.LATE, ProbeOutcome.NO_SANDBOX):
        return ADVICE[outcome]
    if sandbox and run_probe("gpu", device, None, seconds).outcome is ProbeOutcome.WORKS:
        return (
            "it works outside the sandbox: report this with the driver's version; meanwhile "
            f"install the task on the vehicle, {OR_CPU}"
        )
    remedy = obstacles.access_remedy() or f"check the driver, and {obstacles.torch_remedy()}"
    return f"{remedy}; {OR_CPU}"
