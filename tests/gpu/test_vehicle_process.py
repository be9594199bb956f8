"""A vehicle's trainer processes on a GPU: bad labels, the move to the CPU, and limits."""

import multiprocessing
import os
import queue
import resource
import signal
import time
from contextlib import contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

from hetertrain_core.base import hardware
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.base.reasons import reasons_in
from hetertrain_core.codec.payload import array
from hetertrain_core.protocol.messages import TrainCommand
from hetertrain_core.protocol.private import PrivateCommand
from hetertrain_vehicle.settings import VehicleSettings
from hetertrain_vehicle.trainer.process.gpu import BusyClock, Gpu
from hetertrain_vehicle.trainer.process.trainer_process import TrainerProcess
from hetertrain_vehicle.trainer.process.trainer_supervisor import TrainerSupervisor
from hetertrain_vehicle.worker.trainer_slot import Activity, TrainerSlot
from tests.support.gpu import DEVICE, IS_REAL, on_gpu
from tests.support.tasks.gpu_faults import STEP_SECONDS

pytestmark = pytest.mark.slow

TASK = "tests.support.tasks.gpu_faults:Faulty"
ORDER = TrainCommand(steps=20, is_fresh=False)
EVALUATION = TrainCommand(steps=0, is_fresh=False, measures=True)
TOTAL_BYTES, LIMIT_MIB = 64 << 30, 8192


class LikeCuda(TorchDispatchMode):
    """Gives the stand-in a memory limit, and failed assertions that show later and for good."""

    is_dead, fraction = False, 1.0

    def synchronize(self, *_):
        if self.is_dead:
            raise RuntimeError("CUDA error: device-side assert triggered")

    def set_fraction(self, fraction, _device):
        self.fraction = fraction

    def __torch_dispatch__(self, operation, _types, args=(), kwargs=None):
        kwargs = kwargs or {}
        devices = [each.device for each in tree_leaves(args) if isinstance(each, torch.Tensor)]
        if not any(each and each.type == DEVICE for each in (*devices, kwargs.get("device"))):
            return operation(*args, **kwargs)
        self.synchronize()
        is_new = operation is torch.ops.aten.empty.memory_format
        if is_new and torch.Size(args[0]).numel() > self.fraction * TOTAL_BYTES:
            raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 9.00 GiB")
        try:
            return operation(*args, **kwargs)
        except IndexError:
            self.is_dead = True
            args = tree_map_only(
                torch.Tensor, lambda t: t if t.is_floating_point() else t * 0, args
            )
            return operation(*args, **kwargs)


@contextmanager
def like_cuda(*, is_integrated=False):
    properties = SimpleNamespace(total_memory=TOTAL_BYTES, is_integrated=is_integrated)
    with (
        LikeCuda() as mode,
        patch.multiple(
            torch.gpu,
            create=True,
            synchronize=mode.synchronize,
            set_per_process_memory_fraction=mode.set_fraction,
            memory_reserved=lambda _device: 1 << 30,
            get_device_properties=lambda _device: properties,
        ),
    ):
        yield mode


class Car:
    """The least of a driver, with a real supervisor and real trainers. Its pauses take no time."""

    rests = is_idle = False
    parameters = "{}"

    def __init__(self, folder, labels, **settings):
        self.settings = VehicleSettings(
            node="car", job="job", task=TASK, labels=labels, state_directory=folder, **settings
        )
        (self.settings.directory / "data").mkdir(parents=True)
        self.trainers = TrainerProcess(multiprocessing.get_context("fork"), self.settings)
        self.said, self.now, self.slot = queue.Queue(), 0.0, TrainerSlot()
        self.supervisor = TrainerSupervisor(
            self.trainers, self.said.put, silent_logger(), lambda: self.now
        )
        self.supervisor.driver = self
        self.failures, self.reports, self.is_ready = [], [], False

    def introduce(self, ready):
        self.vector = array(ready.size)

    def trainer_replaced(self, _now):
        self.is_ready = True
        self.slot.activity = Activity.IDLE

    def trainer_released(self):
        self.is_ready = False

    def trainer_failed(self, reason, _now, *, unredacted=""):
        os.write(2, f"the trainer failed: {unredacted or reason}\n".encode())
        self.failures.append(reason)
        self.is_ready = False

    def trained(self, report, _now):
        self.reports.append(report)
        self.slot.finish()

    def learn_layout(self, *_):
        pass

    data_changed = learn_layout

    def run(self, is_done, command=ORDER):
        """Repeat an order, and replace trainers, until ``is_done``."""
        while not is_done():
            assert len(self.failures) < 8, self.failures
            if self.is_ready and self.slot.activity is Activity.IDLE:
                self.slot.activity = Activity.TRAINING
                self.supervisor.command(command, self.vector)
            elif self.supervisor.is_due(self.supervisor.wakes_at):
                self.now = self.supervisor.wakes_at
                self.supervisor.tick(self.now)
            self.supervisor.take(self.said.get(timeout=120), self.now)

    def train(self, num_orders, command=ORDER):
        wanted = len(self.reports) + num_orders
        self.run(lambda: len(self.reports) == wanted, command)

    @property
    def codes(self):
        return [code for each in self.failures for code in reasons_in(each)]


@contextmanager
def car_with(folder, fault, data="shuffled", **settings):
    with nullcontext() if IS_REAL else like_cuda():
        car = Car(folder, {"fault": fault, "data": data}, **settings)
        try:
            yield car
        finally:
            car.supervisor.close()
            car.trainers.kill()
            car.supervisor.stop()


def devices(capfd):
    """Return where each trainer so far has trained."""
    said = capfd.readouterr()
    os.write(2, (said.out + said.err).encode())  # For the report of a failure.
    return [line.split()[-1] for line in said.out.splitlines() if line.startswith("training on")]


@pytest.mark.parametrize(
    "data",
    [
        "shuffled",
        pytest.param("fixed", marks=pytest.mark.soak),
        pytest.param("list", marks=pytest.mark.soak),
        "generator",
        "workers",
    ],
)
@on_gpu
def test_a_bad_label_in_every_epoch_costs_one_restart(tmp_path, capfd, data):
    with car_with(tmp_path, "label", data) as car:
        car.train(4)
    assert devices(capfd) == [DEVICE, DEVICE], car.failures
    assert len(car.failures) == 1
    assert sum(each.steps for each in car.reports) == 4 * ORDER.steps
    assert sum(each.skipped_batches for each in car.reports)


@on_gpu
def test_a_bad_label_that_aborts_the_process_costs_one_restart(tmp_path, capfd):
    with patch.object(hardware, "has_gpu", return_value=True), car_with(tmp_path, "abort") as car:
        car.train(2)
    assert devices(capfd) == [DEVICE, DEVICE], car.failures


@on_gpu
def test_a_bad_label_in_the_held_out_data_costs_one_restart(tmp_path, capfd):
    with car_with(tmp_path, "held-out") as car:
        car.train(2, EVALUATION)
        assert len(car.failures) == 1, "training must not be what finds CUDA ended"
        car.train(1)
    assert devices(capfd) == [DEVICE, DEVICE], car.failures
    assert [bool(each.failure) for each in car.reports] == [True, True, False]


def private_order():
    return PrivateCommand(steps=20, is_fresh=False, learning_rate=0.05)


@on_gpu
def test_a_bad_label_in_a_private_job_causes_no_restart(tmp_path, capfd):
    with car_with(tmp_path, "label") as car:
        car.train(2, private_order())
    assert devices(capfd) == [DEVICE], car.failures
    assert [each.steps for each in car.reports] == [20, 20]


@pytest.mark.parametrize("is_private", [False, True])
@on_gpu
def test_a_task_without_a_kernel_trains_on_the_cpu_and_says_so(tmp_path, capfd, is_private):
    with car_with(tmp_path, "kernel") as car:
        car.train(3, private_order() if is_private else ORDER)
    assert devices(capfd) == [DEVICE, "cpu", DEVICE, "cpu"], car.failures
    assert reasons_in(car.failures[-1]) == {"gpu_unused": ()}
    assert "gpu_faults.py:" in car.failures[-1]


@on_gpu
def test_a_device_that_the_owner_has_named_is_never_left(tmp_path, capfd):
    with car_with(tmp_path, "kernel", trainer_device=DEVICE) as car:
        car.run(lambda: len(car.failures) == 2)
    assert devices(capfd) == [DEVICE, DEVICE], car.failures


@on_gpu
def test_a_crash_on_the_cpu_ends_its_trial(tmp_path, capfd):
    with car_with(tmp_path, "kernel") as car:
        car.run(lambda: car.failures and car.is_ready)
        car.trainers.kill()
        car.run(lambda: len(car.failures) == 3)
    assert devices(capfd) == [DEVICE, "cpu", DEVICE], car.failures


@on_gpu
def test_a_bug_leaves_no_car_on_its_cpu(tmp_path, capfd):
    with car_with(tmp_path, "bug") as car:
        car.run(lambda: len(car.failures) == 3)
    assert devices(capfd) == [DEVICE, "cpu", DEVICE], car.failures
    assert not car.codes


@on_gpu
def test_data_that_comes_late_leaves_no_car_on_its_cpu(tmp_path, capfd):
    with car_with(tmp_path, "data") as car:
        car.run(lambda: car.failures)
        (car.settings.directory / "data" / "trip").touch()
        car.train(3)
    assert devices(capfd) == [DEVICE, "cpu", DEVICE], car.failures
    assert not car.codes


@on_gpu
def test_a_trainer_within_its_memory_limit_trains_on_the_gpu(tmp_path, capfd):
    with car_with(tmp_path, "", "workers", trainer_memory_mib=4096) as car:
        car.train(1)
        os.write(2, Path(f"/proc/{car.trainers._process.pid}/status").read_bytes())
    assert (devices(capfd), car.failures) == ([DEVICE], [])


@on_gpu
def test_a_trainer_that_runs_out_of_memory_says_so_and_waits_for_other_parameters(tmp_path):
    with car_with(tmp_path, "memory", trainer_memory_mib=LIMIT_MIB) as car:
        car.run(lambda: len(car.failures) == 2)
        assert "CUDA out of memory" in car.failures[0]
        assert car.codes == ["out_of_memory"] * 2, car.failures
        car.supervisor.tick(car.now)
        assert not car.supervisor.is_due(car.now + 300)
        car.parameters = '{"batch_size": 1}'
        car.supervisor.tick(car.now)
        assert car.supervisor.is_due(car.now)


@pytest.mark.skipif(IS_REAL, reason="only the stand-in can be made to share the machine's memory")
@on_gpu
def test_a_gpu_that_shares_the_machines_memory_shares_the_limit():
    limit = LIMIT_MIB << 20
    with like_cuda(is_integrated=True) as device:
        Gpu("auto", LIMIT_MIB).start()
    assert 0 < device.fraction * TOTAL_BYTES < limit - (50 << 20)
    assert resource.getrlimit(resource.RLIMIT_DATA)[0] == limit - (1 << 30)


@on_gpu
def test_time_on_the_gpu_counts_towards_the_share(tmp_path):
    share, order = 0.25, TrainCommand(steps=3, is_fresh=False)
    with car_with(tmp_path, "slow", trainer_cpu_share=share) as car:
        car.train(1, order)
        began = time.monotonic()
        car.train(1, order)
        assert time.monotonic() - began > 0.8 * order.steps * STEP_SECONDS / share


@on_gpu
def test_a_pause_by_the_agent_is_no_time_on_the_gpu():
    clock = BusyClock(SimpleNamespace(wait=lambda: None))
    time.sleep(0.4)
    signal.raise_signal(signal.SIGCONT)
    assert clock.read() < 0.3
