"""Predict the other ways in which a site's devices could train a batch, beside a pipeline."""

import heapq
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate

from hetertrain.site.plan import (
    Device,
    Placement,
    Plan,
    Profile,
    all_reduce_seconds,
    memory_bytes,
    step_seconds,
)

PIPELINE, ONE_DEVICE = "pipeline", "one device"
DATA_PARALLEL, AGENTS = "data parallelism", "an agent on each device"


@dataclass(frozen=True, slots=True)
class Alternative:
    """One way to train."""

    name: str
    step_seconds: float | None
    """For a whole batch; None if this way is not possible."""
    note: str
    """Which devices it uses, or why it is not possible."""
    examples: tuple[int, ...] = ()
    """Of data parallelism: each rank's part of a batch."""


def compare(profile: Profile, plan: Plan, first: int | None = None) -> list[Alternative]:
    """Return all ways, the fastest first. With ``first``, only that rank has data."""
    whole = Plan((Placement(0, 0, len(profile.layers)),), plan.micro_batches)
    (need,) = memory_bytes(profile, whole)
    ranks = range(len(profile.devices)) if first is None else [first]
    able = [rank for rank in ranks if need <= profile.devices[rank].memory_bytes]
    with_agent = [
        rank
        for rank in able
        if need + profile.devices[rank].agent_bytes <= profile.devices[rank].memory_bytes
    ]
    ways = [_one_device(profile, able, plan.micro_batches, first), _pipeline(profile, plan)]
    for name, members, predict in (
        (AGENTS, with_agent, _agents),
        (DATA_PARALLEL, able, _data_parallel),
    ):
        if first is not None:
            ways.append(Alternative(name, None, f"only rank {first} has data"))
        elif len(members) < 2:
            ways.append(Alternative(name, None, "the model fits fewer than two devices"))
        else:
            ways.append(predict(profile, members, plan.micro_batches))
    return sorted(ways, key=lambda way: (way.step_seconds is None, way.step_seconds))


def _pipeline(profile: Profile, plan: Plan) -> Alternative:
    if len(plan.stages) == 1:
        return Alternative(PIPELINE, None, "no split that fits is faster than one device")
    ranks = " → ".join(str(stage.rank) for stage in plan.stages)
    return Alternative(PIPELINE, step_seconds(profile, plan), f"ranks {ranks}")


def _one_device(
    profile: Profile, able: Sequence[int], count: int, first: int | None
) -> Alternative:
    if not able:
        reason = "fits no device" if first is None else f"does not fit rank {first}"
        return Alternative(ONE_DEVICE, None, f"the model {reason}")
    seconds, rank = min((_seconds(profile.devices[rank], count, count), rank) for rank in able)
    return Alternative(ONE_DEVICE, seconds, f"rank {rank}")


def _agents(profile: Profile, ranks: Sequence[int], count: int) -> Alternative:
    """No device waits for another, so their throughputs add up."""
    speed = sum(1 / _seconds(profile.devices[rank], count, count) for rank in ranks)
    note = f"ranks {', '.join(map(str, ranks))}, each with steps of its own"
    return Alternative(AGENTS, 1 / speed, note)


def _data_parallel(profile: Profile, able: Sequence[int], count: int) -> Alternative:
    """Return the best of the two fastest devices, the three fastest, and so on."""
    examples = count * profile.micro_batch_examples
    if examples < 2:
        return Alternative(DATA_PARALLEL, None, "a batch has only one example")
    order = sorted(able, key=lambda rank: _seconds(profile.devices[rank], count, count))[:examples]
    options = (_shares(profile, order[:size], count) for size in range(2, len(order) + 1))
    seconds, shares = min((_data_parallel_seconds(profile, each, count), each) for each in options)
    return Alternative(DATA_PARALLEL, seconds, f"{' + '.join(map(str, shares))} examples", shares)


def _shares(profile: Profile, ranks: Sequence[int], count: int) -> tuple[int, ...]:
    """Give each of the ranks an example, and each further one to the rank that ends it first."""
    size = profile.micro_batch_examples
    shares = [int(rank in ranks) for rank in range(len(profile.devices))]

    def next_end(rank: int) -> tuple[float, int]:
        return _seconds(profile.devices[rank], (shares[rank] + 1) / size, count), rank

    ends = sorted(map(next_end, ranks))
    for _ in range(count * size - len(ranks)):
        _, rank = ends[0]
        shares[rank] += 1
        heapq.heapreplace(ends, next_end(rank))
    return tuple(shares)


def _data_parallel_seconds(profile: Profile, shares: Sequence[int], count: int) -> float:
    """Each layer's gradients are summed during the backward pass, as with small DDP buckets."""
    ranks = [rank for rank, share in enumerate(shares) if share]
    sizes = [0] * len(profile.layers)
    for weight in profile.weights:
        sizes[weight.layers[0]] += weight.size_bytes * weight.is_trained
    ready = []
    for rank in ranks:
        device = profile.devices[rank]
        _, *ends = accumulate(
            reversed(device.backward_seconds), initial=sum(device.forward_seconds)
        )
        seconds = _seconds(device, shares[rank] / profile.micro_batch_examples, count)
        ready.append([seconds * end / ends[-1] for end in ends])
    clock = 0.0
    for size, *times in zip(reversed(sizes), *ready, strict=True):
        clock = max(clock, *times) + (all_reduce_seconds(profile, ranks, size) if size else 0.0)
    return clock


def _seconds(device: Device, part: float, count: int) -> float:
    """Return the time of the examples of ``part`` micro-batches through the whole model and back,
    interpolated between one micro-batch and the ``count`` of a batch.
    """
    one = sum(device.forward_seconds) + sum(device.backward_seconds)
    if device.batch_seconds is None or min(part, count) <= 1:
        return part * one
    return min(part * one, one + (device.batch_seconds - one) * (part - 1) / (count - 1))
