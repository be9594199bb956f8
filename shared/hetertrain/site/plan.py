"""Cut a chain of layers into pipeline stages for unequal devices and links.

A step is the forward and backward passes of all micro-batches under a 1F1B schedule, and the sum
of tied weights' gradients. The optimiser's time is not part of it. Nothing here needs PyTorch.
"""

import heapq
import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, combinations, pairwise
from typing import NamedTuple

from hetertrain_core.base.errors import SettingsError

TRAINED_COPIES = 4
"""A trained weight needs memory for itself, its gradient and Adam's two moments."""
MICRO_BATCHES, MICRO_BATCHES_MAX = 8, 1024
LAYERS_MAX = 512
LAYERS_TIMES_DEVICES_MAX = 2048
_EXTENSIONS = 1_000_000
"""About how many partial plans the search may try."""
_SIMULATED_PASSES = 100_000
"""About how many passes of micro-batches are simulated to choose among the complete plans."""


@dataclass(frozen=True, slots=True)
class Weight:
    """A parameter or a buffer. It is tied if several layers use it."""

    size_bytes: int
    layers: tuple[int, ...]
    """Indices of the layers that use it, ascending."""
    is_trained: bool = True

    @property
    def training_bytes(self) -> int:
        """The memory that it needs in each stage that holds it."""
        return self.size_bytes * (TRAINED_COPIES if self.is_trained else 1)


@dataclass(frozen=True, slots=True)
class LayerSizes:
    """A layer's sizes for one micro-batch."""

    name: str
    output_bytes: int
    saved_bytes: int
    """Activations that it keeps for the backward pass."""


@dataclass(frozen=True, slots=True)
class RankLink:
    """The connection of two ranks, while both send."""

    bits_per_second: float
    latency_seconds: float = 0.0

    def seconds(self, size_bytes: float) -> float:
        """Return the time of one message."""
        return self.latency_seconds + 8 * size_bytes / self.bits_per_second


@dataclass(frozen=True, slots=True)
class Device:
    """What one rank trains on."""

    name: str
    memory_bytes: float
    """Free for training."""
    forward_seconds: tuple[float, ...]
    """Of each layer, for one micro-batch."""
    backward_seconds: tuple[float, ...]
    links: tuple[RankLink, ...]
    """To each rank; the entry of its own rank is not used."""
    agent_bytes: int = 0
    """What an agent of its own would take from ``memory_bytes``."""
    batch_seconds: float | None = None
    """Of a whole batch at once through all layers and back; None: not measured, or too large."""


@dataclass(frozen=True, slots=True)
class Profile:
    """A model on a site's devices, which are in the order of their ranks."""

    layers: tuple[LayerSizes, ...]
    weights: tuple[Weight, ...]
    devices: tuple[Device, ...]
    micro_batch_examples: int = 1


@dataclass(frozen=True, slots=True)
class Placement:
    """One stage of a ``Plan``, which puts ``layers[start:stop]`` on the device of ``rank``."""

    rank: int
    """The rank that runs the stage."""
    start: int
    """The index of the stage's first layer."""
    stop: int
    """The index after the stage's last layer."""


@dataclass(frozen=True, slots=True)
class Plan:
    """An assignment of a model's layers to ranks, for ``site.pipeline``.

    A plan may have a single stage, and may leave ranks without a stage. ``str(plan)`` shows each
    stage as ``rank[start:stop]``.

    Raises:
        SettingsError: the stages are not consecutive from layer 0, a rank has two, or there are
            fewer micro-batches than stages.
    """

    stages: tuple[Placement, ...]
    """The pipeline's stages, in order from the input to the loss."""
    micro_batches: int
    """The number of parts into which a step cuts a batch. It is at least the number of stages."""

    def __str__(self) -> str:
        return " ".join(f"{each.rank}[{each.start}:{each.stop}]" for each in self.stages)

    def __post_init__(self) -> None:
        stops = [0, *(stage.stop for stage in self.stages)]
        if not self.stages or any(
            not stop == stage.start < stage.stop
            for stop, stage in zip(stops, self.stages, strict=False)
        ):
            raise SettingsError(
                f"a plan's stages must be consecutive from layer 0, and not empty: {self.stages}"
            )
        ranks = [stage.rank for stage in self.stages]
        if min(ranks) < 0 or len(set(ranks)) < len(ranks):
            raise SettingsError(f"each stage needs a rank of its own, but the ranks are {ranks}")
        if self.micro_batches < len(ranks):
            raise SettingsError(
                f"{len(ranks)} stages need at least as many micro-batches, not {self.micro_batches}"
            )


def micro_batches_for(examples: int, wanted: int | None) -> int:
    """Return how many micro-batches a batch yields: 10 examples make 5 if 8 are wanted. By default
    each has two examples at least, which BatchNorm needs.

    Raises:
        SettingsError: a number is not positive.
    """
    count = min(MICRO_BATCHES, max(1, examples // 2)) if wanted is None else wanted
    if min(examples, count) < 1:
        raise SettingsError(f"cannot cut an example of {examples} rows into {count} micro-batches")
    return math.ceil(examples / math.ceil(examples / count))


def check_request(
    num_layers: int, num_devices: int, micro_batches: int, first: int | None = None
) -> None:
    """Raise a ``SettingsError`` if ``make_plan`` would refuse these, before any is profiled."""
    if not 1 <= micro_batches <= MICRO_BATCHES_MAX:
        raise SettingsError(f"micro-batches must be 1 to {MICRO_BATCHES_MAX}, not {micro_batches}")
    if first is not None and not 0 <= first < num_devices:
        raise SettingsError(f"first must be a rank from 0 to {num_devices - 1}, not {first}")
    if not num_layers:
        raise SettingsError("there are no layers to plan for")
    if num_layers > (most := min(LAYERS_MAX, LAYERS_TIMES_DEVICES_MAX // num_devices)):
        raise SettingsError(
            f"the planner takes at most {most} layers for {num_devices} devices, not {num_layers}: "
            "group neighbouring layers in nn.Sequential"
        )


def make_plan(profile: Profile, micro_batches: int, first: int | None = None) -> Plan:
    """Return the fastest plan found whose stages fit their devices' memory.

    ``first`` pins the first stage to a rank. The search is a beam search of bounded effort; for
    three devices and thirty layers it drops nothing.

    Raises:
        SettingsError: as ``check_request``, or no plan fits.
    """
    check_request(len(profile.layers), len(profile.devices), micro_batches, first)
    count = max(1, _SIMULATED_PASSES // (micro_batches * min(micro_batches, len(profile.devices))))
    found = heapq.nsmallest(count, _Search(profile, micro_batches, first).complete_plans())
    if not found:
        raise SettingsError(_why_nothing_fits(profile, first))
    plans = [Plan(tuple(Placement(*each) for each in tail.stages), micro_batches) for tail in found]
    return min(plans, key=lambda plan: step_seconds(profile, plan))


def step_seconds(profile: Profile, plan: Plan) -> float:
    """Predict the time of a step, by simulating its schedule.

    A message leaves when both ends have posted it, and the one before it has arrived.
    """
    transfer_seconds = [
        profile.devices[one.rank]
        .links[other.rank]
        .seconds(profile.layers[one.stop - 1].output_bytes)
        for one, other in pairwise(plan.stages)
    ]
    programs = [list(_program(profile, plan, index)) for index in range(len(plan.stages))]
    clocks, positions = [0.0] * len(programs), [0] * len(programs)
    posts: dict[_Message, dict[int, float]] = defaultdict(dict)
    arrivals: dict[_Message, float] = {}
    while any(at < len(program) for at, program in zip(positions, programs, strict=True)):
        for index, program in enumerate(programs):
            while positions[index] < len(program):
                posted, awaited, seconds = program[positions[index]]
                for message in posted:
                    posts[message][index] = clocks[index]
                    if len(posts[message]) == 2:
                        cut, is_forward, turn = message
                        free = arrivals.get((cut, is_forward, turn - 1), 0.0)
                        leaves = max(free, *posts[message].values())
                        arrivals[message] = leaves + transfer_seconds[cut]
                if any(message not in arrivals for message in awaited):
                    break
                clocks[index] = max([clocks[index], *map(arrivals.__getitem__, awaited)]) + seconds
                positions[index] += 1
    return max(clocks) + tied_seconds(profile, plan)


def overlaps(num_stages: int, micro_batches: int) -> bool:
    """Tell whether transfers run beside the computation. They do in PyTorch's interleaved 1F1B
    schedule, which takes only some numbers of micro-batches; the others use plain 1F1B.
    """
    return num_stages > 1 and micro_batches % max(1, micro_batches // num_stages) == 0


def tied_bytes(profile: Profile, plan: Plan) -> dict[tuple[int, ...], int]:
    """Return the bytes of gradients that are summed in each step, by the ranks that share them."""
    rank_of = [stage.rank for stage in plan.stages for _ in range(stage.start, stage.stop)]
    found: dict[tuple[int, ...], int] = defaultdict(int)
    for weight in profile.weights:
        if weight.is_trained and len(weight.layers) > 1:
            found[tuple(sorted({rank_of[layer] for layer in weight.layers}))] += weight.size_bytes
    return {ranks: size for ranks, size in found.items() if len(ranks) > 1}


def tied_seconds(profile: Profile, plan: Plan) -> float:
    """Predict how long the sum of tied gradients takes in each step."""
    return sum(all_reduce_seconds(profile, *each) for each in tied_bytes(profile, plan).items())


def all_reduce_seconds(profile: Profile, ranks: Sequence[int], size_bytes: int) -> float:
    """Predict a ring all-reduce among two or more ranks, at the pace of their slowest link."""
    links = (profile.devices[one].links[other] for one, other in combinations(ranks, 2))
    return 2 * (len(ranks) - 1) * max(link.seconds(size_bytes / len(ranks)) for link in links)


def memory_bytes(profile: Profile, plan: Plan) -> list[int]:
    """Predict the memory that each stage needs."""
    sizes = _Sizes(profile, plan.micro_batches)
    return [
        sizes.memory_bytes(stage.start, stage.stop, len(plan.stages) - index)
        for index, stage in enumerate(plan.stages)
    ]


_Message = tuple[int, bool, int]
"""The stage before the cut that it crosses, whether it goes forward, and its micro-batch."""


def _program(
    profile: Profile, plan: Plan, index: int
) -> Iterator[tuple[list[_Message], list[_Message], float]]:
    """Yield a stage's passes in PyTorch's order: the messages that it posts before each, those
    that it then waits for, and its seconds.
    """
    stage, count, last = plan.stages[index], plan.micro_batches, len(plan.stages) - 1
    device, is_overlapped = profile.devices[stage.rank], overlaps(last + 1, count)
    ahead = min(count, (1 + is_overlapped) * (last - index))
    passes: list[tuple[list[_Message], list[_Message], float]] = []
    for turn in range(count + ahead):
        if turn < count:
            seconds = sum(device.forward_seconds[stage.start : stage.stop])
            inputs = [(index - 1, True, turn)] * (index > 0)
            passes.append((inputs, [(index, True, turn)] * (index < last), seconds))
        if (done := turn - ahead) >= 0:
            seconds = sum(device.backward_seconds[stage.start : stage.stop])
            inputs = [(index, False, done)] * (index < last)
            passes.append((inputs, [(index - 1, False, done)] * (index > 0), seconds))
    # By pass, the inputs that it asks for. Once passes alternate, a gradient is asked for one pass
    # before it is needed, and an activation two.
    asked: list[list[_Message]] = [[] for _ in passes]
    for at, (inputs, _, _) in enumerate(passes):
        for message in inputs:
            _, is_forward, turn = message
            lead = min(2, max(0, turn - ahead)) if is_forward else int(turn + ahead < count)
            asked[at - lead * is_overlapped].append(message)
    sent: list[_Message] = []
    for (inputs, outputs, seconds), own in zip(passes, asked, strict=True):
        yield sent + own, inputs if is_overlapped else sent + inputs, seconds
        sent = outputs
    yield sent, sent, 0.0


class _Sizes:
    """The bytes of any run of layers, in time that grows only with the distinct ties."""

    def __init__(self, profile: Profile, micro_batches: int) -> None:
        own = [0] * len(profile.layers)
        self._tied: dict[tuple[int, ...], int] = defaultdict(int)
        for weight in profile.weights:
            if len(weight.layers) > 1:
                self._tied[weight.layers] += weight.training_bytes
            else:
                own[weight.layers[0]] += weight.training_bytes
        self._own = [0, *accumulate(own)]
        self._saved = [0, *accumulate(layer.saved_bytes for layer in profile.layers)]
        # On both sides of a cut, PyTorch keeps each micro-batch's received and sent tensors.
        self._micro_batches, kept = max(1, micro_batches), 2 * micro_batches
        self._buffers = [0, *(kept * each.output_bytes for each in profile.layers[:-1]), 0]

    def memory_bytes(self, start: int, stop: int, depth: int) -> int:
        """Return a stage's need. ``depth`` counts it and the stages after it: it keeps the
        activations of one micro-batch, and of two more for each later stage.
        """
        tied = sum(
            size for layers, size in self._tied.items() if any(start <= i < stop for i in layers)
        )
        in_flight = min(2 * depth - 1, self._micro_batches)
        activations = in_flight * (self._saved[stop] - self._saved[start])
        buffers = self._buffers[start] + self._buffers[stop]
        return self._own[stop] - self._own[start] + tied + activations + buffers


class _Tail(NamedTuple):
    """The last stages of a plan; times are of one micro-batch."""

    estimate_seconds: float
    """Of a step, if the free devices shared the remaining layers ideally."""
    total_seconds: float
    """Of one pass through all its stages and back, and of the sum of tied gradients."""
    slowest_seconds: float
    front_seconds: float
    """Of its first stage, without the link before it."""
    stages: tuple[tuple[int, int, int], ...]


class _Search:
    """Builds plans from the last stage to the first, as a stage's memory depends on those after it.

    It ranks them by ``total + (micro_batches - 1) * slowest``. Of the tails with the same number
    of stages and the same first layer, it keeps as many as ``_EXTENSIONS`` allows.
    """

    def __init__(self, profile: Profile, micro_batches: int, first: int | None) -> None:
        self._profile, self._micro_batches, self._first = profile, micro_batches, first
        self._sizes = _Sizes(profile, micro_batches)
        self._seconds = [
            [0.0, *accumulate(map(sum, zip(d.forward_seconds, d.backward_seconds, strict=True)))]
            for d in profile.devices
        ]
        self._least_bytes = [
            self._sizes.memory_bytes(0, stop, 1) for stop in range(len(profile.layers))
        ]
        self._ties: dict[tuple[int, ...], int] = defaultdict(int)
        for weight in profile.weights:
            if weight.is_trained and len(weight.layers) > 1:
                self._ties[weight.layers] += weight.size_bytes

    def complete_plans(self) -> Iterator[_Tail]:
        """Yield the tails that reach layer 0."""
        num_layers, num_devices = len(self._profile.layers), len(self._profile.devices)
        width = max(1, 4 * _EXTENSIONS // (num_layers * num_devices) ** 2)
        tails = {num_layers: [_Tail(0.0, 0.0, 0.0, 0.0, ())]}
        for depth in range(1, min(num_devices, self._micro_batches) + 1):
            longer: dict[int, list[_Tail]] = defaultdict(list)
            for stop, group in tails.items():
                needs = [self._sizes.memory_bytes(start, stop, depth) for start in range(stop)]
                for tail in group:
                    for start, each in self._extended(tail, stop, needs):
                        longer[start].append(each)
            yield from longer.pop(0, ())
            tails = {start: heapq.nsmallest(width, group) for start, group in longer.items()}

    def _extended(self, tail: _Tail, stop: int, needs: list[int]) -> Iterator[tuple[int, _Tail]]:
        """Yield the tail behind each stage that fits a free device, with that stage's start."""
        devices = self._profile.devices
        free = set(range(len(devices))) - {rank for rank, _, _ in tail.stages}
        for rank in sorted(free):
            device, seconds, rest = devices[rank], self._seconds[rank], free - {rank}
            link = 0.0
            if tail.stages:
                size = self._profile.layers[stop - 1].output_bytes
                link = device.links[tail.stages[0][0]].seconds(size)
            behind = max(tail.slowest_seconds, tail.front_seconds + link)
            tied = self._tied_seconds(tail, stop, device)
            # In models per second.
            rest_speed = sum(1 / self._seconds[each][-1] for each in rest)
            rest_bytes = sum(devices[each].memory_bytes for each in rest)
            for start in self._starts(rank, stop, has_rest=bool(rest)):
                if needs[start] > device.memory_bytes or self._least_bytes[start] > rest_bytes:
                    continue
                own = seconds[stop] - seconds[start]
                total = tail.total_seconds + own + 2 * link + tied[start]
                slowest = max(behind, own + link)
                ahead = seconds[start] / seconds[-1] / rest_speed if start else 0.0
                estimate = total + ahead + (self._micro_batches - 1) * max(slowest, ahead)
                stages = ((rank, start, stop), *tail.stages)
                yield start, _Tail(estimate, total, slowest, own + link, stages)

    def _starts(self, rank: int, stop: int, *, has_rest: bool) -> range:
        """Return where a stage of this rank may start."""
        if rank == self._first:
            return range(1)
        return range(0 if self._first is None else 1, stop if has_rest else 1)

    def _tied_seconds(self, tail: _Tail, stop: int, device: Device) -> list[float]:
        """Return, for each start of a stage, the time of the ties between it and the tail."""
        added = [0.0] * stop
        for layers, size in self._ties.items():
            if layers[0] < stop <= layers[-1]:
                other = next(rank for rank, _, its in tail.stages if its > layers[-1])
                added[max(i for i in layers if i < stop)] += device.links[other].seconds(size)
        return [*accumulate(reversed(added))][::-1]


def _why_nothing_fits(profile: Profile, first: int | None) -> str:
    sizes, count = _Sizes(profile, 0), len(profile.layers)
    largest = max(range(count), key=lambda index: sizes.memory_bytes(index, index + 1, 1))
    free = ", ".join(f"{device.memory_bytes / 2**20:,.1f}" for device in profile.devices)
    pinned = "" if first is None else f" with the first stage on rank {first}"
    return (
        f"no plan found that fits the devices' memory ({free} MiB){pinned}: training needs "
        f"{sizes.memory_bytes(0, count, 1) / 2**20:,.1f} MiB in one stage and more in several, of "
        f"which layer {largest} ({profile.layers[largest].name}) needs "
        f"{sizes.memory_bytes(largest, largest + 1, 1) / 2**20:,.1f} MiB. Use smaller "
        "micro-batches, finer layers or more devices, or freeze weights"
    )
