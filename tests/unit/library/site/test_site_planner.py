"""The planner of a site, on made profiles."""

import json
import math
import random
import sys
from contextlib import nullcontext
from dataclasses import replace
from itertools import combinations, permutations
from types import SimpleNamespace

import pytest
from torch.distributed.pipelining import ScheduleInterleaved1F1B

from hetertrain import _cli
from hetertrain._cli.multi_machine_plan import report, show
from hetertrain.site import plan as planner
from hetertrain.site.alternatives import compare
from hetertrain.site.plan import (
    LayerSizes,
    Placement,
    Plan,
    RankLink,
    Weight,
    make_plan,
    memory_bytes,
    step_seconds,
)
from hetertrain_core.base.errors import SettingsError, TaskError
from tests.support.sites.profiles import MB, site


def tied(profile, size, *, is_trained=True):
    weight = Weight(size, (0, len(profile.layers) - 1), is_trained)
    return replace(profile, weights=(*profile.weights, weight))


def plan_of(*stages, micro_batches=8):
    return Plan(tuple(Placement(*stage) for stage in stages), micro_batches)


def random_site(seed, num_layers, num_devices):
    rng = random.Random(seed)
    work = [rng.uniform(0.1, 2) for _ in range(num_layers)]
    profile = site([rng.uniform(1, 6) for _ in range(num_devices)], work)
    rates = [rng.choice([8e6, 8e7, 8e8]) for _ in range(num_devices)]
    devices = tuple(
        replace(
            device,
            memory_bytes=rng.uniform(2, 5) * 6 * MB * num_layers / num_devices,
            links=tuple(RankLink(min(rate, other), 0.001) for other in rates),
        )
        for device, rate in zip(profile.devices, rates, strict=True)
    )
    layers = tuple(LayerSizes("Block", rng.randrange(MB), rng.randrange(2 * MB)) for _ in work)
    return tied(replace(profile, layers=layers, devices=devices), MB)


def fits(profile, plan):
    needs = zip(plan.stages, memory_bytes(profile, plan), strict=True)
    return all(need <= profile.devices[stage.rank].memory_bytes for stage, need in needs)


def all_plans(profile):
    count = len(profile.layers)
    for size in range(1, len(profile.devices) + 1):
        for ranks in permutations(range(len(profile.devices)), size):
            for cuts in combinations(range(1, count), size - 1):
                yield plan_of(*zip(ranks, (0, *cuts), (*cuts, count), strict=True))


def seconds_of(profile, first=None):
    ways = compare(profile, make_plan(profile, 8, first), first)
    return {way.name: way.step_seconds for way in ways}


def test_equal_stages_take_a_turn_for_each_micro_batch_and_each_further_stage() -> None:
    plan = plan_of((0, 0, 2), (1, 2, 4), (2, 4, 6))
    assert step_seconds(site([1, 1, 1], [1] * 6), plan) == pytest.approx((8 + 2) * 2)


def test_a_slow_link_sets_the_pace_and_carries_both_directions_at_once() -> None:
    profile = site([1, 1], [1e-9] * 2, rate=8 * MB, output=MB)
    assert step_seconds(profile, plan_of((0, 0, 1), (1, 1, 2))) == pytest.approx(8 + 1)


def test_transfers_hide_behind_the_computation_if_the_schedule_takes_the_micro_batches() -> None:
    profile = site([1, 1], [3.0] * 2, rate=8 * MB, output=MB)

    def seconds_of_one_more_pair(count):
        few, more = (plan_of((0, 0, 1), (1, 1, 2), micro_batches=n) for n in (count, count + 2))
        return step_seconds(profile, more) - step_seconds(profile, few)

    assert (seconds_of_one_more_pair(8), seconds_of_one_more_pair(7)) == (2 * 3, 2 * (3 + 1))


@pytest.mark.parametrize("num_stages", [2, 3, 4])
@pytest.mark.parametrize("count", range(1, 17))
def test_the_planner_knows_which_counts_overlap_in_pytorch(num_stages, count) -> None:
    stage = SimpleNamespace(group_size=num_stages, num_stages=num_stages, group_rank=0)
    with nullcontext() if planner.overlaps(num_stages, count) else pytest.raises(ValueError):  # noqa: PT011
        ScheduleInterleaved1F1B([stage], count)


def test_faster_devices_get_more_layers() -> None:
    plan = make_plan(site([4, 1, 2]), 64)
    assert {s.rank: s.stop - s.start for s in plan.stages} == {1: 4, 2: 2, 0: 1}


@pytest.mark.parametrize("first", [None, 2])
@pytest.mark.parametrize("seed", range(8))
def test_a_small_site_gets_the_best_of_all_plans_that_fit(seed, first) -> None:
    profile = random_site(seed, 7, 3)
    allowed = [
        plan
        for plan in all_plans(profile)
        if fits(profile, plan) and first in (None, plan.stages[0].rank)
    ]
    found = make_plan(profile, 8, first)
    assert found in allowed
    assert step_seconds(profile, found) == min(step_seconds(profile, plan) for plan in allowed)


def test_a_stage_needs_its_weights_its_micro_batches_in_flight_and_its_buffers() -> None:
    profile = site([1, 1, 1], [1] * 3, output=10, saved=1000)
    plan = plan_of((0, 0, 1), (1, 1, 2), (2, 2, 3))
    assert memory_bytes(profile, plan) == [4 * MB + 5160, 4 * MB + 3320, 4 * MB + 1160]


def test_a_tie_costs_memory_in_each_stage_and_a_sum_in_each_step() -> None:
    untied = site([1, 1], [1] * 2, rate=8 * MB)
    cut, whole = plan_of((0, 0, 1), (1, 1, 2)), plan_of((0, 0, 2))
    profile = tied(untied, 3 * MB)
    assert memory_bytes(profile, cut) == [16 * MB, 16 * MB]
    assert memory_bytes(profile, whole) == [20 * MB]
    assert step_seconds(profile, cut) == pytest.approx(step_seconds(untied, cut) + 3)
    assert step_seconds(profile, whole) == step_seconds(untied, whole)


def test_a_costly_tie_keeps_the_model_on_one_device_unless_it_is_frozen() -> None:
    untied = site([1, 1], rate=8 * MB)
    assert len(make_plan(tied(untied, 100 * MB), 8).stages) == 1
    assert len(make_plan(tied(untied, 100 * MB, is_trained=False), 8).stages) == 2


def test_there_are_no_more_stages_than_micro_batches() -> None:
    assert len(make_plan(site([1] * 4), 2).stages) == 2


def test_a_model_that_fits_nowhere_is_refused_with_its_sizes() -> None:
    with pytest.raises(SettingsError, match=r"\(7.6, 7.6 MiB\): training needs 26.7 MiB"):
        make_plan(site([1, 1], memory=8 * MB), 8)


@pytest.mark.parametrize(
    ("layers", "devices", "micro_batches", "first", "said"),
    [
        (0, 2, 8, None, "no layers"),
        (513, 1, 8, None, "at most 512 layers"),
        (100, 32, 8, None, "at most 64 layers for 32 devices"),
        (4, 2, 0, None, "micro-batches must be 1 to"),
        (4, 2, 10**9, None, "micro-batches must be 1 to"),
        (4, 2, 8, 2, "from 0 to 1, not 2"),
        (4, 2, 8, -1, "from 0 to 1, not -1"),
    ],
)
def test_what_cannot_be_planned_is_refused(layers, devices, micro_batches, first, said) -> None:
    with pytest.raises(SettingsError, match=said):
        make_plan(site([1] * devices, [1] * layers), micro_batches, first)


@pytest.mark.parametrize(
    "stages",
    [
        [],
        [(0, 1, 2)],
        [(0, 0, 1), (1, 2, 3)],
        [(0, 0, 1), (1, 1, 1)],
        [(0, 0, 1), (0, 1, 2)],
        [(-1, 0, 1)],
        [(0, 0, 1), (1, 1, 2), (2, 2, 3)],
    ],
)
def test_a_plan_that_cannot_run_is_refused(stages) -> None:
    with pytest.raises(SettingsError):
        plan_of(*stages, micro_batches=2)


def test_the_search_of_a_large_site_is_bounded_and_near_the_ideal(monkeypatch) -> None:
    tried = []
    tail = planner._Tail
    monkeypatch.setattr(planner, "_EXTENSIONS", 50_000)
    monkeypatch.setattr(planner, "_SIMULATED_PASSES", 5_000)
    monkeypatch.setattr(planner, "_Tail", lambda *fields: tried.append(1) or tail(*fields))
    slowdowns = [1, 2, 4, 1, 2, 4, 1, 2]
    profile = site(slowdowns, [1] * 48)
    ideal = (64 + 7) * 48 / sum(1 / each for each in slowdowns)
    assert step_seconds(profile, make_plan(profile, 64)) < 1.1 * ideal
    assert len(tried) < 50_000


def test_where_the_model_fits_agents_are_fastest_and_batches_follow_speed() -> None:
    profile = replace(site([1, 2, 4]), micro_batch_examples=7)
    ways = {way.name: way for way in compare(profile, make_plan(profile, 8))}
    assert ways["an agent on each device"].step_seconds == pytest.approx(8 * 7 / 1.75)
    assert ways["data parallelism"].examples == (32, 16, 8)
    assert ways["data parallelism"].step_seconds == pytest.approx(32)
    assert ways["one device"].step_seconds == pytest.approx(56)
    assert list(ways)[2:] == ["pipeline", "one device"]


def test_ways_without_a_pipeline_gain_from_running_a_batch_at_once() -> None:
    profile = site([1, 1])
    devices = tuple(replace(device, batch_seconds=21.0) for device in profile.devices)
    assert seconds_of(replace(profile, devices=devices)) == {
        "an agent on each device": pytest.approx(21 / 2),
        "data parallelism": pytest.approx(7 + 3 * 2),
        "one device": pytest.approx(21),
        "pipeline": seconds_of(profile)["pipeline"],
    }


@pytest.mark.parametrize(
    ("examples", "wanted", "count"),
    [(32, None, 8), (6, None, 3), (1, None, 1), (10, 8, 5), (3, 8, 3), (64, 16, 16)],
)
def test_a_plan_counts_the_micro_batches_that_a_batch_yields(examples, wanted, count) -> None:
    assert planner.micro_batches_for(examples, wanted) == count


def test_data_parallelism_waits_for_a_slow_link_and_leaves_out_a_device_behind_one() -> None:
    slow = seconds_of(site([1, 1], rate=8e5))
    assert slow["data parallelism"] == pytest.approx(4 * (7 + 2) / 3 + 70)
    assert slow["pipeline"] < slow["data parallelism"]
    profile = site([1, 1, 2], rate=8e5)
    near = [
        replace(d, links=(RankLink(math.inf), RankLink(math.inf), RankLink(8e5)))
        for d in profile.devices
    ]
    profile = replace(profile, devices=(*near[:2], profile.devices[2]))
    assert seconds_of(profile)["data parallelism"] == pytest.approx(28)


def test_only_a_pipeline_trains_a_model_that_fits_no_device() -> None:
    seconds = seconds_of(site([1, 2, 4], memory=12 * MB))
    assert [name for name, each in seconds.items() if each] == ["pipeline"]


def test_an_agent_needs_memory_of_its_own() -> None:
    profile = site([1, 1], memory=30 * MB)
    devices = (profile.devices[0], replace(profile.devices[1], agent_bytes=3 * MB))
    seconds = seconds_of(replace(profile, devices=devices))
    assert seconds["an agent on each device"] is None
    assert seconds["data parallelism"] is not None


def test_a_pinned_camera_keeps_one_layer_and_is_told_that_it_reveals_its_data(capsys) -> None:
    found = report(site([1, 10]), 8, first=1)
    show(found)
    assert [(s["rank"], s["stop"]) for s in found["stages"]] == [(1, 1), (0, 7)]
    text = capsys.readouterr().out
    assert "leave rank 1, and reveal its data" in text
    assert text.count("only rank 1 has data") == 2
    assert text.endswith("Fastest: pipeline.\n")


def test_the_table_says_when_no_pipeline_pays(capsys) -> None:
    found = report(site([1, 10], rate=8e3, output=MB), 8, first=0)
    show(found)
    assert json.loads(json.dumps(found))["fastest"] == "one device"
    assert "no split that fits is faster than one device" in capsys.readouterr().out


def test_the_command_asks_for_torchrun(monkeypatch, capsys) -> None:
    monkeypatch.delenv("RANK", raising=False)
    assert _cli.main(["multi-machine", "plan", "depot.py:parts"]) == SettingsError.exit_code
    assert "-m hetertrain multi-machine plan depot.py:parts" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("reference", "error", "said"),
    [
        ("planned_depot.py", SettingsError, "not of the form"),
        ("absent.py:parts", TaskError, "there is no file"),
        ("planned_depot.py:other", TaskError, "no attribute 'other'"),
        ("planned_depot.py:parts", TaskError, "must return (model, layers, loss"),
    ],
)
def test_the_command_names_what_is_wrong_with_its_function(
    reference, error, said, tmp_path, monkeypatch, capsys
) -> None:
    (tmp_path / "planned_depot.py").write_text("def parts():\n    return 1, 2\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("RANK", "0")
    assert _cli.main(["multi-machine", "plan", reference]) == error.exit_code
    sys.modules.pop("planned_depot", None)
    assert said in capsys.readouterr().err
