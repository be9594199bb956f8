"""Slow devices and links for ranks on one machine. The computation and the traffic stay real.

A layer computes, and then sleeps until a fixed multiple of its calibrated CPU time has passed. So a
wait for a core, or a slow spell of the machine, shortens the sleep and does not lengthen the step.
"""

from __future__ import annotations

import socket
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median

import torch
from torch import Tensor, nn

from hetertrain_bench.multi_machine.models import Parts

SO_MAX_PACING_RATE = 47
UNLIMITED = -1
ROUNDS = 3

Loss = Callable[..., Tensor]
Calibration = dict[str, list[float]]
"""For each pass, such as "3 backward": its fixed CPU seconds, and those for each example."""


class _Passes:
    """Finds where the forward and backward passes of layers and loss begin and end."""

    def __init__(self) -> None:
        self._is_in_backward = False

    def apply(self, layers: Iterable[nn.Module], loss: Loss) -> Loss:
        """Hook into the layers, and return the loss to use with them."""
        for index, layer in enumerate(layers):
            self._hook(layer, str(index))

        def observed(outputs: Tensor, targets: Tensor) -> Tensor:
            self._begin("loss forward", len(targets))
            return self._end_forward("loss", len(targets), loss(outputs, targets))

        return observed

    def _hook(self, layer: nn.Module, name: str) -> None:
        # No bound methods: a copy of the layer would copy this object too.
        layer.register_forward_pre_hook(lambda _, x: self._begin(f"{name} forward", len(x[0])))
        layer.register_forward_hook(lambda _, x, y: self._end_forward(name, len(x[0]), y))

    def _end_forward(self, name: str, examples: int, output: Tensor) -> Tensor:
        def on_gradient(_gradient: Tensor) -> None:
            if self._is_in_backward:
                self._end()  # Of the layer after this one.
            else:
                self._is_in_backward = True
                torch.autograd.Variable._execution_engine.queue_callback(self._end_backward)
            self._begin(f"{name} backward", examples)

        if output.requires_grad:
            output.register_hook(on_gradient)  # type: ignore[no-untyped-call]
        self._end()
        return output

    def _end_backward(self) -> None:
        self._is_in_backward = False
        self._end()

    def _begin(self, name: str, examples: int) -> None:
        raise NotImplementedError

    def _end(self) -> None:
        raise NotImplementedError


class Padding(_Passes):
    """Makes each pass take at least ``factor`` times its calibrated time."""

    def __init__(self, calibration: Calibration, factor: float) -> None:
        super().__init__()
        self.factor, self._calibration = factor, calibration
        self.late_seconds = 0.0
        """By how much the computation has exceeded its padded times."""

    def _begin(self, name: str, examples: int) -> None:
        fixed, each = self._calibration[name]
        self._deadline = time.perf_counter() + self.factor * (fixed + each * examples)

    def _end(self) -> None:
        seconds = self._deadline - time.perf_counter()
        time.sleep(max(0.0, seconds))
        self.late_seconds += max(0.0, -seconds)


class _Timer(_Passes):
    def __init__(self) -> None:
        super().__init__()
        self.seconds: dict[str, dict[int, list[float]]] = defaultdict(lambda: defaultdict(list))

    def _begin(self, name: str, examples: int) -> None:
        self._samples, self._began = self.seconds[name][examples], time.thread_time()

    def _end(self) -> None:
        self._samples.append(time.thread_time() - self._began)


def calibrate(parts: Parts, sizes: Sequence[int]) -> Calibration:
    """Measure each pass on one thread, for one batch size or as a line through two."""
    model, layers, loss, (inputs, targets) = parts
    timer, threads = _Timer(), torch.get_num_threads()
    loss = timer.apply(layers, loss)
    torch.set_num_threads(1)
    try:
        for size in [*sizes] * ROUNDS:
            loss(model(inputs[:size]), targets[:size]).backward()  # type: ignore[no-untyped-call]
    finally:
        torch.set_num_threads(threads)
    found, small, large = {}, min(sizes), max(sizes)
    for name, seconds in timer.seconds.items():
        each = max(0.0, median(seconds[large]) - median(seconds[small])) / max(1, large - small)
        found[name] = [median(seconds[small]) - each * small, each]
    return found


def limit_links(bits_per_second: float | None) -> None:
    """Have the kernel pace what this process sends on each of its open connections.

    That makes a full-duplex link for each pair of ranks, without delay. None lifts the limit.
    """
    rate = UNLIMITED if bits_per_second is None else round(bits_per_second / 8)
    for entry in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):  # The listing's own descriptor.
            if str(entry.readlink()).startswith("socket:"):
                handle = socket.socket(fileno=int(entry.name))
                try:
                    handle.setsockopt(socket.SOL_SOCKET, SO_MAX_PACING_RATE, rate)
                finally:
                    handle.detach()
