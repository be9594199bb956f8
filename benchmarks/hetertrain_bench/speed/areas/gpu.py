"""``try``, a step and a whole vehicle beside plain PyTorch, on the GPU if there is one.

CPU time says little about work on a GPU, so these cases compare wall time on an idle machine.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from functools import partial
from itertools import cycle, islice
from pathlib import Path

import torch

from hetertrain._task import Node, make_task
from hetertrain._task.device import AUTO, find_device
from hetertrain_bench.harness import STOP_SECONDS, Bench, median, seconds_of
from hetertrain_bench.speed import timed_networks, timed_task
from hetertrain_bench.speed.case import Case, Cost
from hetertrain_bench.speed.meter import HETERTRAIN, cost_of_command, in_new_process
from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.protocol.messages import TrainCommand
from hetertrain_vehicle.trainer.commands import carry_out_command
from hetertrain_vehicle.trainer.trainer import Trainer

CARS, STEPS, QUICK_STEPS = 8, 150, 8
ORDER_STEPS, PAIRS = 30, 7
SENDING_SECONDS, START_SECONDS_MAX, SETTLE_SECONDS = 15.0, 180.0, 3.0


def _write_task(folder: Path) -> Path:
    """Copy the task and its networks, so that its package imports nothing of the benchmarks."""
    shutil.copy(timed_networks.__file__, folder)
    source = Path(timed_task.__file__).read_text(encoding="utf-8")
    own = source.replace("from hetertrain_bench.speed import", "import")
    (folder / "task.py").write_text(own, encoding="utf-8")
    return folder / "task.py"


def _trial(bench: Bench) -> tuple[Cost, Cost]:
    """Run the whole command, with its dry run, export, baselines and forecast."""
    folder, steps = bench.directory, bench.choose(STEPS, QUICK_STEPS)
    task, run = _write_task(folder), partial(cost_of_command, directory=folder)
    ours = run(HETERTRAIN, "try", f"{task}:ResNet", "--vehicles", CARS, "--steps", steps)
    return ours, run(sys.executable, "timed_networks.py", steps, CARS)


def _step(name: str, bench: Bench, *, is_turn: bool) -> tuple[Cost, Cost]:
    steps, pairs = bench.choose((ORDER_STEPS, PAIRS), (3, 1))
    ours, plain = in_new_process(_step_seconds, name, is_turn, steps, pairs)
    return Cost(wall_seconds=ours), Cost(wall_seconds=plain)


def _step_seconds(name: str, is_turn: bool, steps: int, pairs: int) -> tuple[float, float]:
    """Return the time of one step of each kind, from the pair of runs with the median ratio."""
    torch.set_num_threads(1)
    task = make_task(type("Named", (timed_task.ResNet,), {"name": name}), {})
    node = Node(id="car", device=find_device(AUTO))
    batches = list(task.train_batches(node))  # Their loading would hide what a step adds.
    trainer = Trainer(task, node, batches=batches)
    vector, model = trainer.vector()[0], deepcopy(trainer.model)
    optimizer, versions = task.optimizer(model), cycle((1, 2) if is_turn else (1,))

    def ours() -> float:
        command = TrainCommand(
            steps=steps,
            is_fresh=False,
            moment_gain=1.0,
            offsets_classes=is_turn,
            version=next(versions),
        )
        return carry_out_command(trainer, command, vector, skips=True).seconds / steps

    def plain() -> float:
        train = partial(timed_networks.train, model, optimizer, islice(cycle(batches), steps))
        return seconds_of(train, time.perf_counter) / steps

    _, *found = [(ours(), plain()) for _ in range(1 + pairs)]
    return sorted(found, key=lambda pair: pair[0] / pair[1])[len(found) // 2]


def _loop_seconds(steps: int) -> tuple[float, str]:
    """Return the time of a plain loop's step with its loader, and the device."""
    torch.set_num_threads(1)
    task, device = make_task(timed_task.ResNet, {}), find_device(AUTO)
    model = task.model(None).to(device)
    batches = timed_networks.endless(task.train_batches(Node(id="car", device=device)))
    train = partial(timed_networks.train, model, task.optimizer(model))
    _, *runs = (
        seconds_of(lambda: train(islice(batches, steps)), time.perf_counter) for _ in range(4)
    )
    return median(runs) / steps, device


def _vehicle(bench: Bench) -> tuple[Cost, Cost]:
    """Run the quickstart's cloud and one sandboxed vehicle, and time its steps while it sends."""
    folder, seconds = bench.directory, bench.choose(SENDING_SECONDS, 6.0)
    task, log = _write_task(folder), folder / "vehicle.log"
    plain, device = in_new_process(_loop_seconds, bench.choose(3 * ORDER_STEPS, 3))
    port, broker_port = _free_ports()
    url, environment = f"https://localhost:{port}", {"XDG_CONFIG_HOME": str(folder / "operator")}
    (folder / "password").write_text(os.urandom(16).hex(), encoding="ascii")
    (folder / "data").mkdir()

    def run(line: str) -> None:
        cost_of_command(HETERTRAIN, *line.split(), directory=folder, environment=environment)

    def updates() -> int:
        words = HETERTRAIN, "node", "show", "car", "--json"
        shown = subprocess.check_output(words, env=os.environ | environment)  # noqa: S603  # ours
        return int((json.loads(shown).get("live") or {}).get("updates") or 0)

    with _started(folder, f"cloud --listen-port {port} --broker-port {broker_port}") as in_cloud:
        in_cloud(lambda text: "console_ready" in text)
        run(f"login --url {url} --name admin --cloud-state state --as-publisher {_PASSWORD}")
        run(f"job create timed --task {task.name}:Counting --skip-export --start")
        run("enrolment-token create --output token")
        enroll = f"vehicle enroll --url {url} --token-file token --node car --directory car"
        with _started(folder, f"{enroll} --data data --start") as wait:
            wait(lambda text: "STEPS" in text)
            time.sleep(SETTLE_SECONDS)
            before, since = updates(), time.time()
            time.sleep(seconds)
            wait(lambda _: updates() > before)
    rows = re.findall(rf"STEPS (\d+) ([\d.]+) {device}", log.read_text(encoding="utf-8"))
    counts = [(int(steps), float(at)) for steps, at in rows if float(at) >= since]
    if len(counts) < 2:
        raise HetertrainError(f"the vehicle has not trained on {device}: {log.read_text()[-2000:]}")
    (first, began), (last, ended) = counts[0], counts[-1]
    return Cost(wall_seconds=(ended - began) / (last - first)), Cost(wall_seconds=plain)


_PASSWORD = "--password-file password"  # noqa: S105  # a flag


def _free_ports() -> list[int]:
    with ExitStack() as held:
        probes = [held.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(2)]
        return [each.getsockname()[1] for each in probes]


@contextmanager
def _started(folder: Path, line: str) -> Iterator[Callable[[Callable[[str], bool]], None]]:
    """Run a command for a block. Yield a function that waits until its log meets a condition."""
    path = folder / f"{line.partition(' ')[0]}.log"
    environment = os.environ | {"XDG_CONFIG_HOME": str(folder / "operator")}
    with path.open("wb") as log:
        process = subprocess.Popen(  # noqa: S603  # ours
            [HETERTRAIN, *line.split()], cwd=folder, env=environment, stdout=log, stderr=log
        )

    def wait(is_met: Callable[[str], bool]) -> None:
        ends_at = time.monotonic() + START_SECONDS_MAX
        while not is_met(text := path.read_text(encoding="utf-8", errors="replace")):
            if process.poll() is not None or time.monotonic() > ends_at:
                raise HetertrainError(f"{path.stem} has ended or is stuck: {text[-2000:]}")
            time.sleep(0.3)

    try:
        yield wait
    finally:
        process.terminate()
        process.wait(STOP_SECONDS)


CASES = (
    Case(name="try-resnet18", measure=_trial, wall_ratio_max=2.5),
    *(
        Case(
            name=f"step-{name}-{'turns' if is_turn else 'continuous'}",
            measure=partial(_step, name, is_turn=is_turn),
            wall_ratio_max=most,
        )
        for name, most in (("signals", 1.3), ("resnet18", 1.1))
        for is_turn in (False, True)
    ),
    Case(name="vehicle-resnet18", measure=_vehicle, wall_ratio_max=1.25),
)
