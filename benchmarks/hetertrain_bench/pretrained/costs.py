"""What ResNet-18 costs a vehicle, in real processes.

Two enrolled vehicles get the task over the air, for a job with default options. One is measured
through four phases: its start, steady training, a change into the other's tier, and a restart after
SIGKILL. A plain loop trains beside the steady phase, so that both meet the same load.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file

from hetertrain._task import Node
from hetertrain_bench.cost.metered_car import MeteredCar, process_tree
from hetertrain_bench.harness import STOP_SECONDS, Bench, Results
from hetertrain_bench.launcher import ANSWER_SECONDS, Launched, cloud_settings, launch
from hetertrain_bench.pretrained import metered_task
from hetertrain_bench.pretrained.metered_task import DATA_FILE, STEPS_FILE
from hetertrain_bench.pretrained.resnet import NUM_VEHICLES, WIDTH, FashionResNet
from hetertrain_bench.pretrained.workload import RESNET, Workload
from hetertrain_bench.usage import cpu_seconds, memory_mib
from hetertrain_cloud.operator.access.login import AUTHORITY_VARIABLE, TOKEN_VARIABLE, URL_VARIABLE
from hetertrain_cloud.operator.releases.publishing import Keys
from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.base.url_paths import url_path
from hetertrain_core.identity.control import ControlClient
from hetertrain_core.link.uplink.received import OTHER, DownloadCause
from hetertrain_lab.demo.proxy import ShapingProxy

JOB, CAR, PEER = "resnet", "car", "peer"
PEER_TIER = "t3"
SLOW_BITS_PER_SECOND, FAST_BITS_PER_SECOND = 12e6, 200e6
"""The first is well within the default tier, and the second within the peer's."""
STEP_SECONDS = 1.0
STEADY_STEPS, STEADY_STEPS_QUICK = 90, 40
WAIT_SECONDS_MAX, POLL_SECONDS = 240.0, 0.05
ASK_SECONDS = 0.5
"""The API limits the rate of requests."""
TASK = """from hetertrain_bench.pretrained import metered_task


class Metered(metered_task.MeteredResNet):
    class Parameters(metered_task.MeteredResNet.Parameters):
        width: int = {width}
"""
"""The width is a default, because a job's parameters may not change the model's tensors."""


def measure_costs(bench: Bench, workload: Workload = RESNET) -> Results:
    """Return the ``figures``, each phase's ``downloads`` by cause, and the ``problems`` that kept a
    figure from being measured.

    Raises:
        HetertrainError: the cloud or the job could not be started.
    """
    directory = bench.new_directory().resolve()
    settings, task = cloud_settings(directory, "managed"), workload.fleet_task(0)
    assert isinstance(task.task, FashionResNet), "only this task has a metered form"
    width = task.task.parameters.width
    with launch(directory, settings) as cloud, ExitStack() as ends:
        link, peer_link = (
            ends.enter_context(ShapingProxy("127.0.0.1", settings.broker_port, rate))
            for rate in (SLOW_BITS_PER_SECOND, FAST_BITS_PER_SECOND)
        )
        car = MeteredCar(CAR, directory, cloud.client, link)
        peer = MeteredCar(PEER, directory, cloud.client, peer_link)
        _write_data(task.task, directory)
        fleet_key = _create_job(cloud, settings.state_directory, directory, width)
        flags = (f"--fleet-key={fleet_key}", f"--step-seconds-min={STEP_SECONDS}")
        meter = _Meter(car, cloud.client, directory, task.initial.vector.nbytes)
        ends.enter_context(peer.trip(*flags, f"--tier={PEER_TIER}", "--no-follow-link"))
        bench.on_progress(0.1)
        with car.trip(*flags):
            with _plain_loop(directory, width) as plain:
                meter.run_phase("start", meter.start)
                bench.on_progress(0.25)
                steps = bench.choose(STEADY_STEPS, STEADY_STEPS_QUICK)
                meter.run_phase("steady", lambda: meter.steady(plain, steps))
            bench.on_progress(0.6)
            link.bits_per_second = FAST_BITS_PER_SECOND
            meter.run_phase("change of tier", meter.change_tier)
        bench.on_progress(0.9)
        meter.await_offline()
        with car.trip(*flags):
            meter.run_phase("restart", meter.restart)
    bench.on_progress(1.0)
    return {"figures": meter.figures, "downloads": meter.downloads, "problems": meter.problems}


@dataclass(frozen=True, slots=True)
class _Trainee:
    """A process that trains, with its descendants, and the folder in which it counts its steps."""

    pid: int
    folder: Path

    def steps(self) -> int:
        with suppress(FileNotFoundError):
            return sum(path.stat().st_size for path in self.folder.rglob(STEPS_FILE))
        return 0

    def cpu_seconds(self) -> float:
        return sum(map(cpu_seconds, process_tree(self.pid)))


class _Meter:
    """Follows the measured vehicle. Each phase's method returns its figures."""

    def __init__(self, car: MeteredCar, client: ControlClient, directory: Path, size: int) -> None:
        self._car, self._client, self._model_bytes = car, client, size
        self._scratch = _state_of(directory, CAR) / "scratch"
        self.figures: dict[str, float] = {"model_mb": size / 1e6}
        self.downloads: list[Results] = []
        self.problems: list[str] = []
        self._live: dict[str, Any] = {}
        self._ask_at = 0.0
        self._before: dict[str, int] = {}
        self._evaluated = {-1: 0}
        """The bytes for evaluation that had come when each version was first reported."""

    def run_phase(self, name: str, measure: Callable[[], dict[str, float]]) -> None:
        began, self._before = time.monotonic(), self._causes()
        try:
            self.figures |= measure()
            self._car.read()  # Raises if the agent has ended.
            peak = memory_mib(self._car.agent.pid, "VmHWM")
            self.figures["agent_peak_mib"] = max(peak, self.figures.get("agent_peak_mib", 0.0))
        except (HetertrainError, OSError) as error:
            self.problems.append(f"{name}: {error}")
        causes = {f"{cause}_mb": each / 1e6 for cause, each in self._in_phase().items()}
        self.downloads.append({"phase": name, "seconds": round(time.monotonic() - began)} | causes)

    def start(self) -> dict[str, float]:
        self._await(_Trainee(self._car.agent.pid, self._scratch).steps, "the first step")
        down = self._car.read().down
        self._await(lambda: self._live.get("steps"), "a heartbeat with steps")
        return {"first_step_models": down / self._model_bytes}

    def steady(self, plain: _Trainee, steps: int) -> dict[str, float]:
        both = (vehicle := _Trainee(self._car.agent.pid, self._scratch), plain)
        self._await(lambda: plain.steps() > 1, "the plain loop")
        first = [self._at_next_step(each) for each in both]
        self._car.read()
        counted = vehicle.steps()
        for step in range(counted, counted + steps):
            self._await_step_after(vehicle, step)
        cost, counted = self._car.read(), vehicle.steps() - counted
        last = [self._at_next_step(each) for each in both]
        own, other = ((b[0] - a[0]) / (b[1] - a[1]) for a, b in zip(first, last, strict=True))
        return {
            "step_cpu_seconds": own,
            "plain_step_cpu_seconds": other,
            "cpu_ratio": own / other,
            "step_download_mb": cost.down / 1e6 / counted,
            "step_upload_mb": cost.up / 1e6 / counted,
            "written_mb_per_minute": cost.written / 1e6 / (cost.seconds / 60),
        }

    def change_tier(self) -> dict[str, float]:
        if self._live.get("tier") == PEER_TIER:
            raise HetertrainError("the vehicle had changed its tier before its link did")
        earlier_bytes = 0  # The old tier's broadcasts, while the agent measures its link.

        def has_moved() -> bool:
            nonlocal earlier_bytes
            if self._live.get("tier", PEER_TIER) != PEER_TIER:
                earlier_bytes = self._in_phase()[DownloadCause.VERSIONS]
            return self._live.get("tier") == PEER_TIER

        self._await(has_moved, "the faster tier")
        return {"tier_change_models": self._catch_up() - earlier_bytes / self._model_bytes}

    def await_offline(self) -> None:
        """End the first life, whose evaluations are the ones that count."""
        evaluated = self._evaluated
        if rounds := sum(version > 0 for version in evaluated):
            num_bytes = max(evaluated.values()) - evaluated.get(0, 0)
            self.figures["evaluation_rounds"] = rounds
            self.figures["evaluation_models"] = num_bytes / rounds / self._model_bytes
        self._await(lambda: not self._live, "the vehicle's last will")

    def restart(self) -> dict[str, float]:
        self._await(lambda: self._live, "a heartbeat after the restart")
        models = self._catch_up()
        self._await(lambda: self._live.get("steps"), "a step after the restart")
        return {"restart_models": models}

    def _catch_up(self) -> float:
        """Wait until the vehicle holds a version that is yet to be made; return the phase's
        download without evaluation, in model sizes. Broadcasts count: they can be whole models.
        """
        newest = max(self._client.get(url_path("jobs", JOB))["version"] or 0, self._live["version"])
        self._await(lambda: self._live.get("version", -1) > newest, "the next version")
        causes = self._in_phase()
        return (sum(causes.values()) - causes[DownloadCause.EVALUATION]) / self._model_bytes

    def _at_next_step(self, trainee: _Trainee) -> tuple[float, int]:
        self._await_step_after(trainee, trainee.steps())
        return trainee.cpu_seconds(), trainee.steps()

    def _await_step_after(self, trainee: _Trainee, step: int) -> None:
        self._await(lambda: trainee.steps() > step, "the next step")

    def _causes(self) -> dict[str, int]:
        return self._live.get("bytes_down_by_cause") or dict.fromkeys((*DownloadCause, OTHER), 0)

    def _in_phase(self) -> dict[str, int]:
        return {cause: each - self._before[cause] for cause, each in self._causes().items()}

    def _await(self, condition: Callable[[], object], what: str) -> None:
        give_up_at = time.monotonic() + WAIT_SECONDS_MAX
        while not condition():
            if (now := time.monotonic()) > give_up_at:
                raise HetertrainError(f"{what} did not come within {WAIT_SECONDS_MAX:g} s")
            time.sleep(POLL_SECONDS)
            if now >= self._ask_at:
                live, self._ask_at = (
                    self._client.get(url_path("nodes", CAR))["live"],
                    now + ASK_SECONDS,
                )
                self._live = live if live and live["is_online"] else {}
                if (version := self._live.get("measured", -1)) > max(self._evaluated):
                    self._evaluated[version] = self._causes()[DownloadCause.EVALUATION]


def _state_of(directory: Path, name: str) -> Path:
    return directory / name / "state" / name


def _write_data(task: FashionResNet, directory: Path) -> None:
    for index, name in enumerate((CAR, PEER)):
        images = task.images(Node(id=name, labels={"index": str(index), "of": str(NUM_VEHICLES)}))
        order = torch.randperm(len(images), generator=torch.Generator().manual_seed(index))
        file = _state_of(directory, name) / "data" / DATA_FILE
        file.parent.mkdir(parents=True, exist_ok=True)
        save_file({"pixels": images.pixels[order], "labels": images.labels[order]}, file)


def _create_job(cloud: Launched, state: Path, directory: Path, width: int) -> str:
    """Sign and start the job with an operator's commands; return the fleet key's fingerprint."""
    # The caller's own control plane, login and keys stay out of it.
    foreign = (URL_VARIABLE, TOKEN_VARIABLE, AUTHORITY_VARIABLE)
    environment = {name: value for name, value in os.environ.items() if name not in foreign}
    login = ["login", f"--url={cloud.client.url}", f"--name={cloud.login['name']}"]
    login += [f"--cloud-state={state}", "--password-file=/dev/stdin", "--as-publisher"]
    (source := directory / "task.py").write_text(TASK.format(width=width), encoding="utf-8")
    create = ["job", "create", JOB, f"--task={source}"]
    create += [f"--sample={_state_of(directory, CAR) / 'data'}"]
    create += ["--skip-export", "--start", *(["--hub-files"] if width == WIDTH else [])]
    for command in (login, create):
        done = subprocess.run(  # noqa: S603  # ours
            [sys.executable, "-m", "hetertrain", *command],
            input=cloud.login["password"],
            env=environment | {"XDG_CONFIG_HOME": str(directory)},
            capture_output=True,
            text=True,
            timeout=ANSWER_SECONDS,
            check=False,
        )
        if done.returncode:
            raise HetertrainError(f"the job was not created: {done.stderr.strip()}")
    return Keys(directory / "hetertrain" / "publishers").fleet_key


@contextmanager
def _plain_loop(directory: Path, width: int) -> Iterator[_Trainee]:
    (folder := directory / "plain").mkdir()
    arguments = (_state_of(directory, CAR) / "data", width, STEP_SECONDS)
    command = [sys.executable, "-m", metered_task.__name__, *map(str, arguments)]
    process = subprocess.Popen(command, env=os.environ | {"TMPDIR": str(folder)})  # noqa: S603  # ours
    try:
        yield _Trainee(process.pid, folder)
    finally:
        process.kill()
        process.wait(STOP_SECONDS)
