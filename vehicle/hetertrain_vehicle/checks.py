"""What a vehicle's doctor looks at: its task, the node, the link to its broker, sandbox and GPU."""

from __future__ import annotations

import tempfile
import time
from pathlib import Path

from hetertrain import hardware
from hetertrain.core.tiers import TIERS
from hetertrain.doctor import obstacles
from hetertrain.doctor.checks_link import link_check
from hetertrain.doctor.checks_node import node_checks
from hetertrain.doctor.run import BUSY, Check, Finding, failed, ok, skipped, warning
from hetertrain.errors import PrivacyError
from hetertrain.logging import silent_logger
from hetertrain.ota.sandbox import Sandbox, weaknesses
from hetertrain.wire.node.uplink import Uplink
from hetertrain_vehicle.ota.assignment import Choice, against_sandbox
from hetertrain_vehicle.ota.installed_package import InstalledPackage
from hetertrain_vehicle.probes import END_SECONDS, WITHOUT_CUDA, Outcome, run_probe
from hetertrain_vehicle.settings import VehicleSettings

LOAD_SECONDS_MAX = 600.0
"""A busy vehicle with slow flash needs minutes to import torch."""
SPARE_SECONDS = 2 * END_SECONDS
SLOW = (
    "the machine is slow or busy, or the code waits there: try again when it is idle; a trainer "
    "may take trainer_load_seconds"
)
UNIT = "hetertrain-vehicle.service"
OR_INSTALL = "or install the task on the vehicle and set task, which needs no sandbox"
OR_CPU = "or set trainer_device to cpu"
ADVICE = {
    Outcome.FAILED: "fix the reported error",
    Outcome.NOT_INSTALLED: "check task and PYTHONPATH, and that what the task imports is installed",
    Outcome.LATE: SLOW,
    Outcome.NO_SANDBOX: "fix the reported error: until then no code runs over the air",
}


def vehicle_checks(settings: VehicleSettings) -> list[Check]:
    """Return a vehicle's checks.

    Raises:
        SettingsError: settings do not go together.
    """
    is_assigned = not settings.job or settings.fleet_key is not None
    takes_code = settings.fleet_key is not None and not settings.job and not settings.task
    code = None
    if not settings.job:
        choice = Choice(settings, silent_logger())
        settings, code = choice.settings(), choice.code
    sandbox = settings.sandbox(None) if takes_code or settings.needs_sandbox else None
    state = settings.state()
    uplink = Uplink(state, TIERS[state.tier], is_assigned=is_assigned)
    link = link_check(
        lambda: settings.endpoint_in(settings.cell),
        # The last: whether another process is at work in its name, a vehicle hears there.
        (*uplink.subscriptions, uplink.will.topic),
        uplink.publications,
    )
    *node, control = node_checks(settings, settings.node, settings.directory)
    seconds = min(settings.trainer_load_seconds, LOAD_SECONDS_MAX)
    limit = seconds + SPARE_SECONDS
    return [
        Check(("task",), lambda: [_check_task(settings, code, seconds)], limit, SLOW),
        *node,
        link,
        control,
        Check(("sandbox",), lambda: [_check_sandbox(settings, sandbox, seconds)], limit, SLOW),
        Check(("gpu",), lambda: [_check_gpu(settings, sandbox, seconds)], 2 * limit, SLOW),
        *_statistics_checks(settings),
        *_unit_checks(settings),
        *_default_checks(settings),
    ]


def _statistics_checks(settings: VehicleSettings) -> list[Check]:
    """Return a row that times the start of the statistics' reader, if the owner allows any."""
    if not (settings.statistics_files or settings.statistics_signals):
        return []
    from hetertrain_vehicle.statistics import answering  # Most vehicles never load it.

    advice = f"until it loads, the vehicle refuses questions: check the installation; {BUSY}"

    def run() -> list[Finding]:
        began = time.monotonic()
        try:
            reader = answering.start_reader(Path(tempfile.gettempdir()))
        except PrivacyError as error:
            return [failed(error.detail, advice)]
        seconds = time.monotonic() - began
        answering.end_reader(reader, END_SECONDS)
        return [ok(f"its reader loads in {seconds:.1f} s, of {answering.LOAD_SECONDS:g} s at most")]

    return [Check(("statistics",), run, answering.LOAD_SECONDS + SPARE_SECONDS, advice)]


def _unit_checks(settings: VehicleSettings) -> list[Check]:
    """Return a row for the systemd unit's access to the GPU, if the vehicle would use one."""
    if settings.trainer_device == "cpu" or not hardware.has_gpu():
        return []
    return [
        Check(("systemd gpu",), lambda: [obstacles.check_unit_devices(UNIT)], SPARE_SECONDS, SLOW)
    ]


def _default_checks(settings: VehicleSettings) -> list[Check]:
    """Return a row for the unset settings that leave the vehicle open to its cloud, if any do."""
    if not (unsafe := settings.unsafe_defaults()):
        return []
    found, advice = ("; ".join(texts) for texts in zip(*unsafe, strict=True))
    return [Check(("defaults",), lambda: [warning(found, advice)], SPARE_SECONDS, SLOW)]


def _check_task(settings: VehicleSettings, code: Path | None, seconds: float) -> Finding:
    """Import the task and build it as a trainer does; ``code``: the folder of its package."""
    task, sandbox = settings.task, settings.sandbox(code) if settings.needs_sandbox else None
    if task is None:
        return ok("it comes with the job, or is a loop of your own")
    if code is not None:
        installed = InstalledPackage(code)
        if not installed.has_checksums:
            return skipped(f"the agent has yet to fetch the package of {task}")
        if damage := installed.damage():
            advice = "restart the agent, which fetches it again; check the disk"
            return failed(f"the package of {task} is damaged: {damage}", advice)
    probed = run_probe("task", task, sandbox, seconds)
    if probed.outcome is Outcome.WORKS:
        return ok(f"{task} can be imported{' in the sandbox' if sandbox else ''}")
    return failed(probed.cause, ADVICE[probed.outcome])


def _check_sandbox(settings: VehicleSettings, sandbox: Sandbox | None, seconds: float) -> Finding:
    """Enter the sandbox, and say what it leaves open on this kernel."""
    weak = "; ".join(weaknesses())
    holds = f"this kernel leaves open {weak}" if weak else "this kernel enforces the whole sandbox"
    if sandbox is None:
        return skipped(f"not used: no code comes over the air; {holds}")
    if refusal := against_sandbox(settings):
        return failed(refusal, f"{obstacles.kernel_remedy()}; {OR_INSTALL}")
    probed = run_probe("sandbox", "", sandbox, seconds)
    if probed.outcome is Outcome.WORKS:
        if weaknesses(allow_older_landlock=True):
            return warning(holds, f"{obstacles.kernel_remedy()}; {OR_INSTALL}")
        return ok(holds)
    return failed(probed.cause, ADVICE[probed.outcome])


def _check_gpu(settings: VehicleSettings, sandbox: Sandbox | None, seconds: float) -> Finding:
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
    if probed.outcome is Outcome.WORKS:
        return ok(f"{device} trains{' in the sandbox' if sandbox else ''}")
    found = f"{device}: {probed.cause}"
    if WITHOUT_CUDA in probed.cause:
        return (warning if is_optional else failed)(found, f"{obstacles.torch_remedy()}; {OR_CPU}")
    if probed.outcome is Outcome.NOT_INSTALLED and is_optional:
        return skipped(f"not used: {probed.cause}")
    return failed(found, _gpu_advice(probed.outcome, device, sandbox, seconds))


def _gpu_advice(outcome: Outcome, device: str, sandbox: Sandbox | None, seconds: float) -> str:
    """Return the remedy for a step that failed: it concerns the sandbox, permissions or PyTorch."""
    if outcome in (Outcome.LATE, Outcome.NO_SANDBOX):
        return ADVICE[outcome]
    if sandbox and run_probe("gpu", device, None, seconds).outcome is Outcome.WORKS:
        return (
            "it works outside the sandbox: report this with the driver's version; meanwhile "
            f"install the task on the vehicle, {OR_CPU}"
        )
    remedy = obstacles.access_remedy() or f"check the driver, and {obstacles.torch_remedy()}"
    return f"{remedy}; {OR_CPU}"
