"""The site benchmark's padding, baselines and verdicts."""

import math
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from hetertrain_bench.harness import tables
from hetertrain_bench.multi_machine import padding, summary
from hetertrain_bench.multi_machine.steps import equal_splits
from tests.support.sites.profiles import site

JOB = {"exceeds_one_rank": True, "first_loss": 6.0, "last_loss": 5.0, "back_seconds": 30.0}
ROADS = {"over_pooled": 0.02, "below_last_value": 0.12}


def rows(seconds, **planned):
    case = {"model": "net", "mbit_per_second": 100.0}
    found = {way: case | {"way": way, "seconds": each} for way, each in seconds.items()}
    found["planned pipeline"] |= {"predicted_seconds": 1.0, "gradient_error": 0.0} | planned
    return list(found.values())


def results(*, equal_work=1.5, camera=4.5, job=JOB, roads=ROADS, **planned):
    ways = {"planned pipeline": 1.0, "one device": 1.3, "data parallelism": 0.8, "equal layers": 2}
    pinned = rows({"planned pipeline": 1.0, "one device": camera})
    return summary(rows(ways | {"equal work": equal_work}, **planned), pinned, job, roads)


def test_a_run_within_its_targets_still_lists_where_the_pipeline_loses() -> None:
    found = results()
    assert found["failures"] == []
    assert found["pipeline_loses"] == [
        {"case": "net, 100 Mbit/s", "to": "data parallelism", "times_as_slow": 1.25}
    ]
    assert "targets" in [title for title, _, _ in tables("site", found)]


@pytest.mark.parametrize(
    ("change", "target"),
    [
        ({"gradient_error": 2e-5}, "gradients"),
        ({"gradient_error": math.nan}, "gradients"),
        ({"equal_work": 1.39}, "equal split"),
        ({"predicted_seconds": 0.89}, "prediction"),
        ({"camera": 3.9}, "pinned"),
        ({"job": JOB | {"exceeds_one_rank": False}}, "memory"),
        ({"job": JOB | {"last_loss": 6.0}}, "memory"),
        ({"job": JOB | {"back_seconds": 61}}, "killed"),
        ({"roads": ROADS | {"over_pooled": 0.04}}, "pooled"),
        ({"roads": ROADS | {"below_last_value": math.inf}}, "last value"),
    ],
)
def test_a_missed_target_is_a_failure(change, target) -> None:
    (failure,) = results(**change)["failures"]
    assert target in failure["target"]


def test_a_job_that_ended_fails_both_of_its_targets() -> None:
    assert len(results(job={"exceeds_one_rank": True, "error": "ended"})["failures"]) == 2


def test_an_equal_split_gives_its_lightest_stage_to_the_slowest_device() -> None:
    found = equal_splits(site([4, 1, 2], [6, 1, 1, 1, 1, 2, 2]))
    cuts = {way: [(s.rank, s.stop) for s in plan.stages] for way, plan in found.items()}
    assert cuts["equal layers"] == [(1, 3), (0, 5), (2, 7)]
    assert cuts["equal work"][0][1] == 1


def test_padding_multiplies_both_passes_and_absorbs_waits_for_a_core(monkeypatch) -> None:
    clock = SimpleNamespace(wall=0.0, cpu=0.0)

    def spend(wall, cpu=0.0):
        clock.wall, clock.cpu = clock.wall + wall, clock.cpu + cpu

    class Busy(nn.Linear):
        """Computes 1 s forward, and 1 s for each example backward; waits as long for a core."""

        def forward(self, x):
            spend(2, 1)
            inner = super().forward(x)
            inner.register_hook(lambda _: spend(2 * len(x), len(x)))
            return inner.clone()

    fake = SimpleNamespace(
        perf_counter=lambda: clock.wall, thread_time=lambda: clock.cpu, sleep=spend
    )
    monkeypatch.setattr(padding, "time", fake)

    def parts():
        model = nn.Sequential(Busy(2, 2), Busy(2, 2))
        return model, list(model), nn.functional.mse_loss, (torch.ones(4, 2), torch.ones(4, 2))

    padded = padding.Padding(padding.calibrate(parts(), [1, 4]), 3)
    model, layers, loss, (inputs, targets) = parts()
    loss = padded.apply(layers, loss)
    for padded.factor, seconds, late in ((3, 3 * 2 * (1 + 3), 0), (1, 2 * 2 * (1 + 3), 8)):
        began = clock.wall
        loss(model(inputs[:3]), targets[:3]).backward()
        assert (clock.wall - began, padded.late_seconds) == (seconds, late)
