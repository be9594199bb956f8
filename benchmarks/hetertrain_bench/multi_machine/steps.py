"""The ranks' program that times steps: ``steps MODEL CALIBRATION MBITS…``. Rank 0 prints JSON.

Three ranks compare the planned pipeline with its rivals. Two ranks are a camera and its gateway.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import combinations, pairwise, permutations
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from hetertrain import site
from hetertrain.site import ranks
from hetertrain.site.alternatives import AGENTS, DATA_PARALLEL, ONE_DEVICE, compare
from hetertrain.site.plan import Placement, Plan, Profile, make_plan, step_seconds
from hetertrain.site.profile import measure_links, profile_node
from hetertrain_bench.multi_machine import EQUAL_LAYERS, EQUAL_WORK, MICRO_BATCHES, PLANNED, models
from hetertrain_bench.multi_machine.padding import Calibration, Padding, limit_links

STEPS = 2
"""The faster one counts."""
FACTORS = {3: (2, 4, 8), 2: (10, 1)}
"""Each rank's padding. Three ranks together compute on 0.9 cores at most, and two on 1.1."""
BUCKET_MIB = 1
"""DDP's default of 25 would hide less of the exchange behind the backward pass."""

Row = dict[str, Any]


class _Case:
    """One model on these ranks."""

    def __init__(self, name: str, calibration: Calibration) -> None:
        self._name, self._device = name, site.init(device="cpu")
        self._rank, self._is_pinned = dist.get_rank(), dist.get_world_size() == 2
        self._factor = FACTORS[dist.get_world_size()][self._rank]
        self._padding = Padding(calibration, 0)
        self._rate: float | None = None
        self._gradients = self._gradients_of_one_process()

    def rows(self, rates: Sequence[float]) -> Iterator[Row]:
        """Yield a row for each way to train, at each rate in bits per second."""
        _, layers, loss, batch = self._parts()
        self._padding.factor = self._factor
        profile = profile_node(
            layers,
            loss,
            batch,
            self._device,
            micro_batches=MICRO_BATCHES,
            times_batch=not self._is_pinned,
        )
        alone = self._replicas([int(rank == 0) * len(batch[1]) for rank in self._ranks])
        for self._rate in rates:
            limit_links(self._rate)
            links = ranks.all_gather(measure_links(self._device))
            devices = (replace(d, links=own) for d, own in zip(profile.devices, links, strict=True))
            for way, row in self._ways(replace(profile, devices=tuple(devices)), alone):
                yield {"model": self._name, "mbit_per_second": self._rate / 1e6, "way": way} | row

    @property
    def _ranks(self) -> range:
        return range(dist.get_world_size())

    def _ways(self, profile: Profile, alone: Row) -> Iterator[tuple[str, Row]]:
        first = 0 if self._is_pinned else None
        plan = make_plan(profile, MICRO_BATCHES, first)
        others = {way.name: way for way in compare(profile, plan, first)}
        yield PLANNED, self._pipeline(profile, plan)
        if self._is_pinned:
            yield ONE_DEVICE, alone
            return
        yield ONE_DEVICE, alone | {"predicted_seconds": others[ONE_DEVICE].step_seconds}
        for way, plan in equal_splits(profile).items():
            yield way, self._pipeline(profile, plan)
        replicas = self._replicas(others[DATA_PARALLEL].examples)
        yield DATA_PARALLEL, replicas | {"predicted_seconds": others[DATA_PARALLEL].step_seconds}
        yield AGENTS, {"predicted_seconds": others[AGENTS].step_seconds}

    def _parts(self) -> models.Parts:
        model, layers, loss, batch = getattr(models, self._name)()
        return model, layers, self._padding.apply(layers, loss), batch

    def _gradients_of_one_process(self) -> dict[str, Any]:
        model, _, loss, (inputs, targets) = self._parts()
        for x, y in zip(inputs.chunk(MICRO_BATCHES), targets.chunk(MICRO_BATCHES), strict=True):
            (loss(model(x), y) / MICRO_BATCHES).backward()
        return {name: each.grad for name, each in model.named_parameters()}

    def _pipeline(self, profile: Profile, plan: Plan) -> Row:
        model, layers, loss, batch = self._parts()
        self._unpad()
        stage = site.pipeline(model, layers, loss, batch, plan=plan)
        stage.step(*batch)
        errors = [
            float((each.grad - self._gradients[name]).norm() / self._gradients[name].norm())
            for name, each in model.named_parameters()
            if not each.is_meta
        ]
        all_errors = torch.tensor([each for own in ranks.all_gather(errors) for each in own])
        return self._timed(model, lambda: stage.step(*batch), STEPS) | {
            "predicted_seconds": step_seconds(profile, plan),
            "split": str(plan),
            "gradient_error": float(all_errors.max()),
        }

    def _replicas(self, examples: Sequence[int]) -> Row:
        """Time ranks that each run their examples at once, which is faster than micro-batches."""
        model, _, loss, (inputs, targets) = self._parts()
        self._unpad()
        members, own = [rank for rank in self._ranks if examples[rank]], examples[self._rank]
        group, module = dist.new_group(members), model
        if own and len(members) > 1:
            module = nn.parallel.DistributedDataParallel(  # type: ignore[assignment]
                model,
                process_group=group,
                bucket_cap_mb=BUCKET_MIB,
                broadcast_buffers=False,
                gradient_as_bucket_view=True,
            )

        def step() -> None:
            if own:
                loss(module(inputs[:own]), targets[:own]).backward()

        for _ in range(min(2, len(members))):  # DDP orders its buckets in the second.
            step()
        steps = STEPS if len(members) > 1 else 1  # One device waits for nobody.
        return self._timed(model, step, steps) | {"split": " + ".join(map(str, examples))}

    def _unpad(self) -> None:
        self._padding.factor = 0
        limit_links(None)

    def _timed(self, model: nn.Module, step: Callable[[], object], steps: int) -> Row:
        dist.barrier()
        self._padding.factor, self._padding.late_seconds = self._factor, 0.0
        limit_links(self._rate)
        times, cpu_seconds = [], time.process_time()
        for _ in range(steps):
            model.zero_grad()
            dist.barrier()
            began = time.perf_counter()
            step()
            dist.barrier()
            times.append(time.perf_counter() - began)
        cpu_seconds = sum(ranks.all_gather(time.process_time() - cpu_seconds))
        return {
            "seconds": min(times),
            "cores_busy": cpu_seconds / sum(times),
            "late_share": max(ranks.all_gather(self._padding.late_seconds)) / sum(times),
        }


def equal_splits(profile: Profile) -> dict[str, Plan]:
    """Return the best predicted plans over all devices among those with equal numbers of layers,
    and among those with the most equal work. The devices may be in any order.
    """
    count, device = len(profile.layers), profile.devices[0]
    work = [*map(sum, zip(device.forward_seconds, device.backward_seconds, strict=True))]
    splits = [
        list(pairwise((0, *cuts, count)))
        for cuts in combinations(range(1, count), len(profile.devices) - 1)
    ]
    share = count / len(profile.devices)
    equal = {
        EQUAL_LAYERS: [s for s in splits if all(abs(b - a - share) < 1 for a, b in s)],
        EQUAL_WORK: [min(splits, key=lambda split: max(sum(work[a:b]) for a, b in split))],
    }
    return {
        way: min(
            (
                Plan(
                    tuple(Placement(r, *s) for r, s in zip(order, split, strict=True)),
                    MICRO_BATCHES,
                )
                for split in chosen
                for order in permutations(range(len(profile.devices)))
            ),
            key=lambda plan: step_seconds(profile, plan),
        )
        for way, chosen in equal.items()
    }


def main(name: str, calibration: str, *megabits: str) -> None:
    """Measure one model."""
    rows = list(_Case(name, json.loads(calibration)).rows([1e6 * float(each) for each in megabits]))
    if dist.get_rank() == 0:
        sys.stdout.write(json.dumps(rows) + "\n")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
