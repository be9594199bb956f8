"""``bench models``: its verdicts on made-up runs, and its sides on small stand-ins."""

import csv
import json
import math
from collections import Counter
from dataclasses import replace

import pytest
import torch

from hetertrain._task import Node
from hetertrain_bench.harness import Bench, tables
from hetertrain_bench.learning import models
from hetertrain_bench.pretrained.baselines import Rounds, in_rounds, turn
from hetertrain_bench.pretrained.contests import CONTESTS
from hetertrain_bench.pretrained.costs import measure_costs
from hetertrain_bench.pretrained.lora import EXAMPLE, TEST_COMMANDS
from hetertrain_bench.pretrained.resnet import ResNet18, ThriftyConvolution
from hetertrain_bench.pretrained.workload import LORA, RESNET
from hetertrain_lab.sim.scenario import plan_vehicles
from tests.support.tasks.stripes import write_stripes

COSTS = {name: most for name, most in models.AT_MOST.items() if "points" not in name}
TIMES = {"times_sooner", "times_fewer_bytes"}


@pytest.fixture(scope="module")
def narrow(tmp_path_factory):
    directory = str(write_stripes(tmp_path_factory.mktemp("stripes")))
    parameters = {"width": 2, "directory": directory, "images": 100, "test_examples": 20}
    return replace(RESNET, steps=16, final_examples=40, parameters=parameters)


def made_up(side, seconds=10.0, accuracy=0.9, final=0.9):
    point = {"seconds": seconds, "megabytes": seconds, "bytes_up": 1, "steps": 1}
    found = {"curve": [point | {"accuracy": accuracy}], "final_accuracy": final}
    return {"model": RESNET.name, "side": side, "seed": 1} | found


@pytest.mark.parametrize(
    ("run", "figures", "failed"),
    [
        (made_up("sap", final=0.895), COSTS, set()),
        (made_up("sap", final=0.89), COSTS, {"points_below_uncompressed"}),
        (made_up("sap", seconds=50.0), COSTS, TIMES),
        (made_up("sap", accuracy=0.5), COSTS, TIMES),
        (made_up("rounds", accuracy=math.nan), COSTS, TIMES),
        (made_up("pooled", final=math.nan), COSTS, {"points_below_pooled"}),
        (made_up("sap") | {"problem": "diverged"}, {}, {"diverged", *COSTS}),
        (made_up("sap"), COSTS | {"cpu_ratio": 1.16}, {"cpu_ratio"}),
    ],
)
def test_each_missed_or_missing_figure_is_a_failure(run, figures, failed, tmp_path):
    runs = {side: made_up(side, 300.0 if side == "rounds" else 10.0) for side in models.SIDES}
    costs = {"figures": figures, "downloads": [], "problems": []}
    results = models.report(CONTESTS[:1], [*(runs | {run["side"]: run}).values()], costs, tmp_path)

    assert {row["figure"] for row in results["failures"]} == failed
    assert json.dumps(results, allow_nan=False)
    assert tables("models", results)
    assert (tmp_path / "resnet18.png").exists()


@pytest.mark.parametrize(
    ("run", "figures", "failed"),
    [
        (made_up("sap", accuracy=0.1, final=0.1), COSTS | {"restart_models": 9.0}, set()),
        (made_up("pooled", final=math.nan), COSTS, {"points_below_pooled"}),
        (made_up("sap") | {"problem": "diverged"}, {}, {"diverged", *COSTS}),
    ],
)
def test_a_quick_run_fails_only_where_something_has_not_run(run, figures, failed, tmp_path):
    runs = {side: made_up(side) for side in models.SIDES} | {run["side"]: run}
    costs = {"figures": figures, "downloads": [], "problems": []}
    results = models.report(CONTESTS[:1], [*runs.values()], costs, tmp_path, is_quick=True)

    assert {row["figure"] for row in results["failures"]} == failed


@pytest.mark.parametrize(("rounds", "fails"), [(0.9, False), (0.901, True), (math.nan, True)])
def test_the_adapters_must_not_end_behind_the_rounds(rounds, fails, tmp_path):
    runs = [
        made_up(side, final=rounds if side == "rounds" else 0.9) | {"model": LORA.name}
        for side in models.SIDES
    ]
    costs = {"figures": {}, "downloads": [], "problems": []}
    results = models.report(CONTESTS[1:], runs, costs, tmp_path)

    assert [row["figure"] for row in results["failures"]] == [models.BEHIND_ROUNDS] * fails


def test_the_test_commands_are_balanced_and_in_no_vehicle():
    tests, example = (
        list(csv.DictReader(path.read_text().splitlines()))
        for path in (TEST_COMMANDS, EXAMPLE / "commands.csv")
    )
    assert len({row["command"] for row in tests} - {row["command"] for row in example}) == 1000
    assert Counter(row["intent"] for row in tests) == {row["intent"]: 125 for row in example}


@pytest.mark.parametrize("side", ["sap", "uncompressed", "pooled"])
def test_each_side_trains_the_workloads_steps(narrow, side):
    found = models.run_side(replace(CONTESTS[0], workload=narrow), side, 1)
    assert found["curve"][-1]["steps"] >= narrow.steps
    assert 0 <= found["final_accuracy"] <= 1


@pytest.mark.parametrize("is_adam", [False, True])
def test_rounds_count_only_vehicles_in_time_and_no_first_download(narrow, is_adam):
    rounds, size = Rounds(2.9, 1, 1e-3, 0.01, is_adam), narrow.fleet_task(1).initial.vector.nbytes
    curve = in_rounds(narrow, 1, rounds, target=2.0, seconds_max=5.0)
    assert [(p["steps"], round(1e6 * p["megabytes"] / size)) for p in curve] == [(3, 3), (6, 9)]


def test_a_vehicle_trains_in_the_time_that_its_transfers_leave():
    plan = plan_vehicles(RESNET.scenario(), "cloud")[0]  # Half a second a step, at 2 Mbit/s.
    assert turn(plan, Rounds(10, 100, 1e-3), 1_000_000) == (10, 10.0)
    assert turn(plan, Rounds(10, 4, 1e-3), 1_000_000) == (4, 7.0)
    assert turn(plan, Rounds(5, 4, 1e-3), 1_000_000) == (0, 0.0)


def test_vehicles_hold_mostly_their_own_classes_and_the_pool_holds_all(narrow):
    task = narrow.fleet_task(1).task
    shares = [task.images(node) for node in narrow.scenario().learning.nodes(4, 1)]
    pool = task.images(Node(id="pool", labels={"index": "0", "of": "1"}))
    assert int((shares[0].labels < 3).sum()) == 80
    assert torch.equal(pool.pixels, torch.cat([each.pixels for each in shares]))


def test_the_thrifty_network_computes_what_the_ordinary_one_does():
    ordinary, thrifty = ResNet18(2).double(), ResNet18(2, ThriftyConvolution).double()
    thrifty.load_state_dict(ordinary.state_dict())
    pixels = torch.linspace(0, 1000, 4 * 3 * 32 * 32).sin().view(4, 3, 32, 32).double()
    torch.testing.assert_close(thrifty(pixels), ordinary(pixels))


@pytest.mark.slow
def test_a_fleet_trains_the_adapters_of_a_tiny_language_model():
    tiny = replace(LORA, steps=16, parameters={"is_pretrained": False})
    found = models.run_side(replace(CONTESTS[1], workload=tiny), "sap", 1)
    assert found["curve"][-1]["bytes_up"] > 0
    assert 0 <= found["final_accuracy"] <= 1
    rounds = replace(CONTESTS[1], workload=tiny, rounds_seconds_max=15)
    assert 0 <= models.run_side(rounds, "rounds", 1)["final_accuracy"] <= 1


@pytest.mark.soak
@pytest.mark.broker
def test_real_processes_give_every_cost(narrow, tmp_path):
    wider = replace(narrow, parameters=narrow.parameters | {"width": 24, "images": 400})
    costs = measure_costs(Bench(directory=tmp_path, is_quick=True), wider)
    assert costs["problems"] == []
    assert set(COSTS) <= set(costs["figures"])
