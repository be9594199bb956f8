"""A trainer's GPU: bounds the process's memory there, times its work, and notices its loss."""

import os
import re
import resource
import signal
import threading
import time
from pathlib import Path

import torch

from hetertrain._task.device import AUTO, find_device
from hetertrain_core.base import hardware


class Gpu:
    """The device of one process. On the CPU, it bounds nothing and is never lost."""

    def __init__(self, name: str, memory_mib: int | None = None) -> None:
        """``name`` is a ``trainer_device``, and ``memory_mib`` its ``trainer_memory_mib``.

        Raises:
            TrainError: the device cannot be used.
        """
        found = find_device(name)
        self._is_broken = name == AUTO and found == "cpu" and _expects_cuda()
        self._device = torch.device("cuda" if self._is_broken else found)
        self.is_used = self._device.type not in ("cpu", "meta")
        self._module = torch.get_device_module(self._device if self.is_used else "cpu")
        self._memory_mib = memory_mib

    def start(self) -> None:
        """Prepare the device for a trainer.

        Raises:
            RuntimeError: CUDA does not start. ``auto`` would take the CPU without saying why.
        """
        if self._is_broken:
            self.wait()
        self.bound_memory()

    def bound_memory(self) -> None:
        """Hold PyTorch's allocator to the limit.

        A card with its own memory gets the whole limit. Where the GPU uses the machine's memory, as
        on a Jetson, each side gets what the other has left, so call this again before each order.
        """
        module, index = self._module, self._device.index
        if self._memory_mib is None or not (self.is_used and hasattr(module, "memory_reserved")):
            return
        limit = room = self._memory_mib << 20
        properties = module.get_device_properties(index)
        if getattr(properties, "is_integrated", False):
            room = max(0, limit - _data_bytes())
            hard = resource.getrlimit(resource.RLIMIT_DATA)[1]
            left = max(1, limit - module.memory_reserved(index))  # Linux takes 0 as the hard limit.
            resource.setrlimit(resource.RLIMIT_DATA, (left, hard))
        module.set_per_process_memory_fraction(min(1.0, room / properties.total_memory), index)

    def wait(self) -> None:
        """Wait until all kernels have ended.

        Raises:
            RuntimeError: one has failed, now or earlier, and the process has lost the GPU.
        """
        if self.is_used:
            self._module.synchronize(*filter(None, [self._device.index]))

    @property
    def is_lost(self) -> bool:
        """Whether the process can no longer use the GPU."""
        try:
            self.wait()
        except Exception:  # A driver that does not start raises errors of several kinds.
            return True
        return False


class BusyClock:
    """Counts the time that a trainer keeps its GPU or the CPU busy, for a ``CpuLimit``.

    The GPU works while the process sleeps, and only a profiler could tell for how long. So all time
    outside rests and pauses counts, or the process's CPU time if that is more.
    """

    def __init__(self, gpu: Gpu) -> None:
        self._gpu, self._seconds = gpu, 0.0
        self._since, self._cpu = time.monotonic(), time.process_time()
        if threading.current_thread() is threading.main_thread():
            # The agent pauses its trainer with a signal, perhaps for hours and within a step.
            signal.signal(signal.SIGCONT, lambda *_: self.resume())
            signal.siginterrupt(signal.SIGCONT, False)

    def read(self) -> float:
        """Wait for the GPU, and return the busy seconds so far."""
        self._gpu.wait()
        now, cpu = time.monotonic(), time.process_time()
        self._seconds += max(now - self._since, cpu - self._cpu)
        self._since, self._cpu = now, cpu
        return self._seconds

    def resume(self) -> None:
        """Note that the trainer has been idle since the last reading."""
        self._since = time.monotonic()


def _expects_cuda() -> bool:
    """Tell whether this machine has a GPU that is not hidden, and a PyTorch with CUDA."""
    is_hidden = os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1")
    return bool(torch.version.cuda) and hardware.has_gpu() and not is_hidden


def _data_bytes() -> int:
    """Return the memory of this process that ``RLIMIT_DATA`` counts."""
    found = re.search(rb"VmData:\s*(\d+) kB", Path("/proc/self/status").read_bytes())
    return int(found[1]) << 10 if found else 0
