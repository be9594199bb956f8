"""Measure a model's layers, and a site's devices and links, on the ranks themselves.

Every rank calls these functions, in the same order, and gets the same result. One layer is on a
device at a time, so the model need not fit any. The model and the random generators stay unchanged.
"""

import copy
import math
import resource
import socket
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from hetertrain._task.failures import describe
from hetertrain.site import batches, devices, ranks
from hetertrain.site.batches import Batch, Loss
from hetertrain.site.plan import (
    Device,
    LayerSizes,
    Plan,
    Profile,
    RankLink,
    Weight,
    check_request,
    make_plan,
    micro_batches_for,
    step_seconds,
)
from hetertrain_core.base import hardware
from hetertrain_core.base.errors import SettingsError, TaskError

AGENT_COPIES = 6
"""Copies of the trained weights that an agent and the rank that talks to it hold."""
RESERVED_BYTES, USABLE_SHARE = 64 * 2**20, 2 / 3
"""Of the free memory, for the back end's threads, temporary tensors and fragmentation: with glibc's
defaults, a stage of 182 MiB has taken 334 MiB."""
REPEATS = 3
PROBE_SECONDS = 0.1
"""A link's probe grows until it takes this long."""
PROBE_BYTES_MIN, PROBE_BYTES_MAX = 2**14, 2**24

Tensors = tuple[torch.Tensor, ...]


def plan_node(
    layers: Sequence[nn.Module],
    loss: Loss,
    example: Batch,
    device: torch.device,
    *,
    micro_batches: int | None = None,
    first: int | None = None,
    memory_bytes: float | None = None,
) -> Plan:
    """Profile the site, and return the plan for it. Arguments and errors are those of
    ``profile_node`` and ``make_plan``.
    """
    count = micro_batches_for(batches.count_examples(*example), micro_batches)
    check_request(len(layers), dist.get_world_size(), count, first)
    profile = profile_node(
        layers, loss, example, device, micro_batches=count, memory_bytes=memory_bytes
    )
    # One rank plans: other versions of Python round sums differently, and might choose otherwise.
    found: Plan | SettingsError | None = None
    if dist.get_rank() == 0:
        try:
            found = make_plan(profile, count, first)
            seconds = step_seconds(profile, found)
            sys.stderr.write(f"planned stages {found}, predicted step {seconds:.3g} s\n")
        except SettingsError as error:
            found = error
    found = ranks.broadcast(found)
    if isinstance(found, SettingsError):
        raise found
    assert found is not None, "rank 0 has a plan or an error"
    return found


@ranks.watched()
def profile_node(
    layers: Sequence[nn.Module],
    loss: Loss,
    example: Batch,
    device: torch.device,
    *,
    micro_batches: int,
    memory_bytes: float | None = None,
    times_batch: bool = False,
    on_progress: Callable[[float], None] = lambda _share: None,
) -> Profile:
    """Time each layer on each rank's ``device`` for one micro-batch, and each link.

    The first arguments are those of ``pipeline``. ``memory_bytes`` replaces this rank's measured
    free memory. ``times_batch`` also times the whole example at once, where it fits: without a
    pipeline a device would run that, and it can be much faster than its micro-batches.

    Raises:
        SettingsError: ``memory_bytes`` is not positive, a layer fits no device, or the ranks have
            different layers or examples.
        SiteError: a rank is lost.
        TaskError: a layer or the loss fails on the example, on any rank.
    """
    weights, size = _weights_of(layers), math.ceil(len(example[1]) / micro_batches)
    if len(set(ranks.all_gather((len(layers), weights, size, micro_batches)))) > 1:
        raise SettingsError("the ranks have different layers, examples or micro-batches")
    memory_bytes, agent_bytes = _memory_bytes(layers, weights, device, memory_bytes)
    passes: list[_Pass] = []
    for each in _passes(layers, loss, example, size, device, memory_bytes, REPEATS):
        passes.append(each)
        on_progress(len(passes) / len(layers) / (1 + times_batch))
    own = Device(
        name=f"{socket.gethostname()} {device}",
        memory_bytes=memory_bytes,
        forward_seconds=tuple(each.forward_seconds for each in passes),
        backward_seconds=tuple(each.backward_seconds for each in passes),
        links=measure_links(device),
        agent_bytes=agent_bytes,
    )
    need = sum(each.training_bytes for each in weights)
    fits = need + micro_batches * sum(each.saved_bytes for each in passes) <= memory_bytes
    if times_batch and any(ranks.all_gather(fits)):
        seconds, room = 0.0, math.inf if fits else -1
        for done, each in enumerate(_passes(layers, loss, example, None, device, room, 1), 1):
            seconds += each.forward_seconds + each.backward_seconds
            on_progress((1 + done / len(layers)) / 2)
        own = replace(own, batch_seconds=seconds if fits else None)
    on_progress(1.0)
    sizes = tuple(
        LayerSizes(type(layer).__name__, each.output_bytes, each.saved_bytes)
        for layer, each in zip(layers, passes, strict=True)
    )
    return Profile(ranks.broadcast(sizes), weights, tuple(ranks.all_gather(own)), size)


def measure_links(device: torch.device) -> tuple[RankLink, ...]:
    """Return this rank's link to each rank. Disjoint pairs measure at the same time."""
    rank, count = dist.get_rank(), dist.get_world_size()
    links = [RankLink(math.inf)] * count
    for turn in range(count):
        if (peer := (turn - rank) % count) != rank:
            links[peer] = _measure_link(peer, device)
        ranks.all_gather(None)  # Unlike dist.barrier, this never selects a GPU.
    return tuple(links)


def _measure_link(peer: int, device: torch.device) -> RankLink:
    def exchange(sent: torch.Tensor) -> tuple[float, torch.Tensor]:
        """Time the way that activations take, with the copies to and from host memory."""
        received, began = torch.empty_like(sent, device="cpu"), _now(device)
        staged, group = sent.cpu(), ranks.group()
        both = [
            dist.P2POp(dist.irecv, received, peer, group),
            dist.P2POp(dist.isend, staged, peer, group),
        ]
        for work in dist.batch_isend_irecv(both):
            work.wait()
        received = received.to(device)
        return _now(device) - began, received

    def seconds(size_bytes: int, repeats: int) -> float:
        """Both ends return the same figure, so they choose the same next size."""
        data = torch.zeros(size_bytes, dtype=torch.uint8, device=device)
        own = torch.tensor([median(exchange(data)[0] for _ in range(repeats))], device=device)
        return float(own + exchange(own)[1]) / 2

    latency, size = seconds(1, 3 * REPEATS), PROBE_BYTES_MIN
    while size < PROBE_BYTES_MAX and seconds(size, 1) < PROBE_SECONDS + latency:
        size *= 2
    whole = seconds(size, REPEATS)
    return RankLink(8 * size / max(whole - latency, whole / 2), latency)


@dataclass(frozen=True, slots=True)
class _Pass:
    """One micro-batch through one layer."""

    forward_seconds: float
    backward_seconds: float
    saved_bytes: int
    outputs: tuple[tuple[torch.Size, torch.dtype, bool], ...]
    """Shape, type, and whether it has a gradient."""

    @property
    def output_bytes(self) -> int:
        return sum(shape.numel() * dtype.itemsize for shape, dtype, _ in self.outputs)


def _passes(
    layers: Sequence[nn.Module],
    loss: Loss,
    example: Batch,
    size: int | None,
    device: torch.device,
    memory_bytes: float,
    repeats: int,
) -> Iterator[_Pass]:
    """Yield each layer's costs on this rank, for the example's first ``size`` rows. With a
    negative ``memory_bytes``, this rank only keeps in step with the others.
    """
    inputs = tuple(each[:size].to(device) for each in batches.as_tuple(example[0]))
    targets = example[1][:size].to(device)
    for index, layer in enumerate(layers):
        ending = (lambda y: loss(y, targets)) if index == len(layers) - 1 else None
        name = f"layer {index} ({type(layer).__name__})"
        need = sum(each.nbytes * (1 + each.requires_grad) for each in _tensors_of(layer))
        own: _Pass | str | None = None
        try:
            if need <= memory_bytes:
                with torch.random.fork_rng([] if device.type == "cpu" else [device]):
                    own, inputs = _measure(_copy_to(layer, device), inputs, ending, repeats)
        except Exception as error:  # The user's code: the other ranks must not wait for this one.
            where = name if ending is None else f"{name} or the loss"
            own = f"{where} fails on the example, on rank {dist.get_rank()}: {describe(error)}"
        everyone = [each for each in ranks.all_gather(own) if each is not None]
        if failure := next((each for each in everyone if isinstance(each, str)), None):
            raise TaskError(failure)
        if not everyone:
            raise SettingsError(
                f"{name} fits no device: its weights and gradients take {need / 2**20:,.1f} MiB"
            )
        # No plan puts a layer on a rank that it does not fit, so another's times may stand in.
        found = own or everyone[0]
        assert isinstance(found, _Pass), "no rank has failed"
        if own is None and memory_bytes >= 0:
            inputs = tuple(
                torch.zeros(shape, dtype=dtype, device=device, requires_grad=has_gradient)
                for shape, dtype, has_gradient in found.outputs
            )
        yield found


def _measure(layer: nn.Module, inputs: Tensors, loss: Any, repeats: int) -> tuple[_Pass, Tensors]:
    device, times = inputs[0].device, []
    weights = {each.untyped_storage().data_ptr() for each in _tensors_of(layer)}
    saved: dict[int, int] = {}

    def count(tensor: torch.Tensor) -> torch.Tensor:
        if (storage := tensor.untyped_storage()).data_ptr() not in weights:
            saved[storage.data_ptr()] = storage.nbytes()
        return tensor.detach()

    # The first pass counts and warms up. Gradients accumulate, as between micro-batches.
    counting = torch.autograd.graph.saved_tensors_hooks(count, lambda tensor: tensor)
    for index in range(1 + repeats):
        arguments = [each.clone() for each in inputs]  # A layer may work in place.
        began = _now(device)
        with nullcontext() if index else counting:
            output = layer(*arguments)
            ends = _tensors_in(output if loss is None else loss(output))
        middle = _now(device)
        if ends := tuple(each for each in ends if each.requires_grad):
            torch.autograd.backward(ends, [torch.ones_like(each) for each in ends])
        times.append((middle - began, _now(device) - middle))
    outputs = () if loss is not None else _tensors_in(output)
    forward, backward = map(median, zip(*times[1:], strict=True))
    forms = tuple((each.shape, each.dtype, each.requires_grad) for each in outputs)
    following = tuple(each.detach().requires_grad_(each.requires_grad) for each in outputs)
    return _Pass(forward, backward, sum(saved.values()), forms), following


def _copy_to(layer: nn.Module, device: torch.device) -> nn.Module:
    """Return a copy in training mode, with values where the layer has none."""
    layer = copy.deepcopy(layer).train()
    if not any(each.is_meta for each in _tensors_of(layer)):
        return layer.to(device)
    for each in _tensors_of(layer.to_empty(device=device)):
        each.detach().uniform_(0, 0.01) if each.is_floating_point() else each.zero_()
    return layer


def _weights_of(layers: Sequence[nn.Module]) -> tuple[Weight, ...]:
    users: dict[torch.Tensor, list[int]] = {}
    for index, layer in enumerate(layers):
        for tensor in _tensors_of(layer):
            users.setdefault(tensor, []).append(index)
    return tuple(Weight(t.nbytes, tuple(found), t.requires_grad) for t, found in users.items())


def _memory_bytes(
    layers: Sequence[nn.Module],
    weights: Sequence[Weight],
    device: torch.device,
    given: float | None,
) -> tuple[float, int]:
    """Return a ``Device``'s ``memory_bytes`` and ``agent_bytes``."""
    uses_host = device.type == "cpu" or hardware.is_jetson()
    memory = socket.gethostname() if uses_host else devices.identity(device)
    memories, limits = zip(*ranks.all_gather((memory, given)), strict=True)
    if wrong := [each for each in limits if each is not None and not 0 < each < math.inf]:
        raise SettingsError(f"a rank's memory must be a positive number, not {wrong[0]}")
    if given is not None:
        return given, 0
    # What the model occupies already is counted in a stage's need, or released.
    resident = {t for layer in layers for t in _tensors_of(layer) if t.device == device}
    free = _free_bytes(devices.CPU if uses_host else device, memories.count(memory))
    usable = USABLE_SHARE * max(0, free + sum(each.nbytes for each in resident) - RESERVED_BYTES)
    trained = sum(each.size_bytes for each in weights if each.is_trained)
    agent = AGENT_COPIES * trained if uses_host else 0
    return (max(0, usable - agent), 0) if dist.get_rank() == 0 else (usable, agent)


def _free_bytes(device: torch.device, sharing_ranks: int) -> float:
    """Return what this rank may still allocate; ranks that use one memory share it equally."""
    if device.type != "cpu":
        return float(torch.get_device_module(device).mem_get_info(device)[0]) / sharing_ranks
    sizes = _kernel_sizes("/proc/meminfo") | _kernel_sizes("/proc/self/status")
    free = [
        hardware.memory_bytes() / sharing_ranks - sizes.get("RssAnon", 0),
        sizes.get("MemAvailable", math.inf) / sharing_ranks,
    ]
    for kind, used in ((resource.RLIMIT_DATA, "VmData"), (resource.RLIMIT_AS, "VmSize")):
        if (limit := resource.getrlimit(kind)[0]) != resource.RLIM_INFINITY:
            free.append(limit - sizes.get(used, 0))
    return max(0, min(free))


def _kernel_sizes(path: str) -> dict[str, int]:
    """Return the bytes of each line ``Name: 123 kB``; nothing on a system without the file."""
    lines = Path(path).read_bytes().splitlines() if Path(path).exists() else []
    rows = (line.decode(errors="replace").split() for line in lines)
    return {row[0].rstrip(":"): 1024 * int(row[1]) for row in rows if row[2:] == ["kB"]}


def _tensors_of(layer: nn.Module) -> list[torch.Tensor]:
    return [*layer.parameters(), *layer.buffers()]


def _tensors_in(value: Any) -> Tensors:
    items = batches.as_tuple(value)
    if not items or not all(isinstance(each, torch.Tensor) for each in items):
        raise TaskError(f"expected a tensor or a tuple of tensors, not this {type(value).__name__}")
    return items


def _now(device: torch.device) -> float:
    """Return the time, once the device has done what it was given."""
    if device.type != "cpu":
        torch.get_device_module(device).synchronize(device)
    return time.perf_counter()
