"""``bench federation``: its sides are treated alike, it resumes, and it shows what is missing."""

import json
import re
from dataclasses import replace

import numpy as np
import pytest
import torch
from PIL import Image
from torch.nn import functional

from hetertrain import _cli
from hetertrain._task import Node, build_model, make_task
from hetertrain_bench.baselines.turns import FEDADAM, FEDAVG, BaselineSettings
from hetertrain_bench.harness import Bench
from hetertrain_bench.learning import federation
from hetertrain_bench.learning.federation import networks, sides, standings, tasks, tuning
from hetertrain_bench.learning.federation.cases import Case
from hetertrain_bench.learning.federation.records import Records, recipe_digest
from hetertrain_bench.pretrained.resnet import ResNet18
from hetertrain_core.base.errors import TaskError
from hetertrain_core.learning.recipe import RECIPE

CASE = Case("engines", 4, 150, 1, spacing=1.2)
TUNED = tuning.Tuned(1, 1, 16, FEDAVG, BaselineSettings(1, 1, 1, 1))
POOL = Node(id="pooled", labels={"index": "0", "of": "1"})


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    """Ten engines whose sensors drift as they wear, and three drives with a class each."""
    folder, rng = tmp_path_factory.mktemp("data"), np.random.default_rng(0)
    cycles = [(engine, left) for engine in range(10) for left in range(90 + engine, 0, -1)]
    table = np.c_[cycles, rng.normal(np.array(cycles)[:, 1:], 5, (len(cycles), 24))]
    np.savetxt(folder / "train_FD001.txt", table)
    for drive, part, index in np.ndindex(3, 2, 5):
        path = folder / "camvid" / str(drive) / ("train", "val")[part] / f"{index}.jpg"
        path.parent.mkdir(parents=True, exist_ok=True)
        mask, frame = np.zeros((32, 32), np.uint8), np.zeros((32, 32, 3), np.uint8)
        left = 2 * rng.integers(8)
        mask[:, left : left + 16], frame[:, left : left + 16, drive] = drive + 1, 255
        mask[0] = tasks.VOID
        Image.fromarray(frame).save(path)
        Image.fromarray(mask).save(path.with_suffix(".png"))
    return folder


@pytest.fixture
def command(data, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(federation, "CASES", (CASE, Case("fuel", 30, 1, 1)))
    monkeypatch.setattr(federation, "TUNED", {CASE.name: TUNED})
    monkeypatch.setattr(Bench, "_run", lambda _, do, jobs: enumerate(do(*job) for job in jobs))

    def run(words):
        flags = [f"--data={data}", f"--output={tmp_path}", "--json", *words.split()]
        code, output = _cli.main(["bench", "federation", *flags]), capsys.readouterr()
        return output.out + output.err if code else json.loads(output.out)["results"]

    return run


def curve(*errors):
    points = [{"day": day, "steps": 100 * day, "error": each} for day, each in enumerate(errors, 1)]
    return [p | {"validation": p["error"], "turns": 1, "has_rested": False} for p in points]


def made_up(*fleet, **more):
    curves = {
        "pooled": curve(0.4, 0.2, 0.1),
        "server": curve(0.5, 0.3, 0.2),
        "fleet": curve(*fleet),
    }
    return {"seed": 1, "method": FEDAVG} | curves | more


@pytest.mark.slow
def test_the_command_measures_all_sides_and_later_only_what_is_missing(command, monkeypatch):
    found = command("--seeds 1 --days 2")
    (row,), (lacking,) = found["table"], found["not_measured"]
    (figures,) = row["figures"]
    assert max(figures[side] for side in standings.SIDES) < 0.6
    assert figures["over_pooled"] == figures["heter_train"] / figures["pooled"]
    assert (lacking["task"], "ved_fuel.csv" in lacking["missing"]) == ("fuel", True)

    for name in ("train_pooled", "train_in_turns", "SimulatedFleet"):
        monkeypatch.delattr(sides, name)
    assert command("--seeds 1 --days 2") == found
    kept = command("--seeds 1,2 --days 2 --kept --only engines")
    assert kept["table"] == found["table"]
    assert [each["missing"] for each in kept["not_measured"]] == ["day 2, 1 of 2 seeds"]

    monkeypatch.setattr(sides, "RECIPE", RECIPE.vary(schedule={"turn_steps": 9}))
    assert command("--seeds 1 --days 2 --kept")["table"] == []


@pytest.mark.slow
def test_each_cause_is_a_run_of_its_own_unless_it_changes_nothing(data, tmp_path):
    case, records = replace(CASE, path=tasks.find_data("engines", data)), Records(tmp_path)
    found = federation.measure_variants(case, TUNED, 1, records, 1)
    usual = sides.Sides(case, 1, records).fleet(1, 1)
    assert found["no_plateau"] == usual != found["random_deal"]
    assert found["lower_rate"] != usual
    assert len(list(tmp_path.iterdir())) == 3


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        ("--only engine", "use one of engines/4, fuel/30"),
        ("--only fuel", "needs --data with ved_fuel.csv"),
        ("--data nowhere", "is no folder"),
    ],
)
def test_what_cannot_be_measured_is_refused_with_its_reason(command, words, problem):
    assert problem in command(words)


def test_too_little_data_for_the_cars_is_refused(command, monkeypatch):
    monkeypatch.setattr(federation, "CASES", (replace(CASE, cars=30),))
    assert re.search(r"\b6 cars", command(""))


def test_a_longer_run_stands_for_a_shorter_one_and_a_damaged_one_is_made_again(tmp_path):
    def fetch(length):
        return Records(tmp_path).curve("run", {"rate": 1}, length, lambda: [length])

    assert [fetch(length) for length in (3, 2, 4)] == [[3], [3], [4]]
    next(tmp_path.iterdir()).write_text("{")
    assert fetch(2) == [2]


def test_another_recipe_has_other_records():
    assert recipe_digest(RECIPE) != recipe_digest(RECIPE.vary(stopping={"gain": 0.5}))


def test_a_row_has_medians_and_ranges_with_the_baseline_at_the_fleets_steps():
    runs = [made_up(0.5, error) for error in (0.12, 0.11, 0.15)]
    runs[0]["random_deal"] = curve(0.5, 0.101)
    found = standings.summarise({CASE: runs}, (2, 3))
    (row,), (cause,), (failure,) = found["table"], found["causes"], found["failures"]

    assert row["baseline"] == "0.300 (0.300 to 0.300)"
    assert row["over_pooled"] == "1.20 (1.10 to 1.50)"
    assert (failure["day"], failure["value"]) == (2, pytest.approx(1.2))
    assert cause["pooled_at_equal_steps"].startswith("2.00")
    assert (cause["random_deal"], cause["no_plateau"]) == ("1.01, 1 of 3 seeds", "not measured")
    assert [each["missing"] for each in found["not_measured"]] == ["day 3, 3 of 3 seeds"]


def test_a_baseline_that_is_far_from_the_fleets_steps_fills_no_cell():
    (row,) = standings.summarise({CASE: [made_up(1, 1, 1, 1, 1)]}, (5,))["table"]
    assert (row["baseline"], row["heter_train"]) == ("not measured", "1.000")


def test_every_side_is_tuned_by_its_validation_error_alone(monkeypatch, tmp_path):
    def end(*misses):
        miss = 1 + sum(abs(np.log(each)) for each in misses)
        return [{"steps": 200, "turns": 10, "validation": miss, "error": 1 / miss}]

    def server(_sides, method, settings, _turn_steps, _steps):
        rate = settings.server_rate / (0.03 if method == FEDADAM else 2)
        return end(rate, settings.local_rate / 3, settings.memory / 9)

    monkeypatch.setattr(sides.Sides, "pooled", lambda _sides, factor: end(factor / 10))
    monkeypatch.setattr(sides.Sides, "fleet", lambda _sides, factor, _days: end(factor / 0.3))
    monkeypatch.setattr(sides.Sides, "server", server)
    expected = tuning.Tuned(10, 0.3, 20, FEDADAM, BaselineSettings(0.03, 3, 3, 9, 0.004))
    assert tuning.tune_case(CASE, Records(tmp_path)) == expected
    assert tuning.SEED not in federation.SEEDS


@pytest.mark.parametrize("is_mixed", [False, True])
def test_the_pool_holds_the_cars_rows_and_none_that_is_held_out(data, is_mixed):
    parameters = {"name": "engines", "path": tasks.find_data("engines", data), "cars": 4}
    task, usual = (
        make_task(tasks.Perceptron, parameters | {"is_mixed": m}) for m in (is_mixed, False)
    )
    cars = [task.rows(Node(id="car", labels={"index": str(i), "of": "4"})) for i in range(4)]
    parts = task.data.training[0][task.rows(POOL)], task.data.validation[0], task.data.test[0]

    assert sorted(torch.cat(cars).tolist()) == sorted(usual.rows(POOL).tolist())
    assert len(torch.cat(parts).unique(dim=0)) == sum(map(len, parts))
    assert all(len(rows) == rows.max() - rows.min() + 1 for rows in cars) != is_mixed


def test_the_segmenter_learns_the_classes_of_all_drives(data):
    parameters = {"name": "streets", "path": tasks.find_data("streets", data), "cars": 15}
    task = make_task(tasks.Streets, parameters)
    model = build_model(task, None, 1)
    optimizer, batches = task.optimizer(model), task.train_batches(POOL)
    for _ in range(60):
        optimizer.zero_grad()
        task.loss(model, next(batches)).backward()
        optimizer.step()
    # A model that misses one of the classes has an error of at least a third.
    assert task.evaluate(model.eval())["error"] < 0.3


def test_a_missing_mask_is_named(tmp_path):
    (folder := tmp_path / "drive" / "train").mkdir(parents=True)
    Image.new("RGB", (8, 8)).save(folder / "0.jpg")
    with pytest.raises(TaskError, match=r"0\.png"):
        tasks.load_data("streets", str(tmp_path))


def test_the_faster_networks_compute_what_the_ordinary_ones_do():
    pixels = torch.linspace(0, 1000, 4 * 3 * 32 * 32).sin().view(4, 3, 32, 32)
    network = ResNet18(2).double()
    expected = network(pixels.double())
    torch.testing.assert_close(networks.for_small_images(network)(pixels.double()), expected)

    small = pixels[:, :, :6, :8]
    expected = functional.interpolate(small, (32, 32), mode="bilinear")
    torch.testing.assert_close(networks._enlarged(small, pixels), expected)
