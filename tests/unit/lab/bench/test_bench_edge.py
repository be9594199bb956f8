"""The fleet of ``bench edge`` gives each way the same chance to learn, also pooled training."""

from functools import partial

from hetertrain.core.recipe import RECIPE
from hetertrain.task import Node
from hetertrain_lab.bench.harness import Bench
from hetertrain_lab.bench.scale import offline, offline_tasks
from hetertrain_lab.bench.scale.edge import NUM_VEHICLES, _paired


def shares(indices):
    labels = ({"index": str(index), "of": str(NUM_VEHICLES)} for index in indices)
    return {_paired(Node(id="car", labels=each, seed=1)).labels["index"] for each in labels}


def test_a_cohort_of_neighbours_holds_no_images_twice():
    cohort = RECIPE.schedule.cohort_nodes

    assert len(shares(range(cohort))) == cohort
    assert len(shares(range(NUM_VEHICLES))) == NUM_VEHICLES // 2


def test_pooled_training_counts_with_its_best_rate(monkeypatch):
    def error(*factors):
        monkeypatch.setattr(offline_tasks, "POOLED_RATE_FACTORS", factors)
        return offline_tasks.pooled_error("charging", "", cars=12, seed=1, steps=40)

    assert error(0, 10, 1e20) == error(10) < 0.5 < error(0)


def test_pooled_training_makes_more_steps_on_more_data(monkeypatch):
    steps = []

    def anneal(_task, _model, _batches, count, _candidates):
        steps.append(count)
        return []

    monkeypatch.setattr(offline_tasks, "POOLED_RATE_FACTORS", (1,))
    monkeypatch.setattr(offline_tasks, "anneal", anneal)
    for cars in (12, 600, 1200):
        offline_tasks.pooled_error("charging", "", cars, seed=1)

    assert steps[0] == offline_tasks.POOLED_STEPS_MIN < steps[1]
    assert steps[2] // 2 == steps[1]


def test_the_cars_row_has_the_pooled_error_beside_the_fleets(tmp_path, monkeypatch):
    def simulate(case, path, way, seed, real=offline.simulate):
        return real(case, path, way, seed) if way == "pooled" else {"error": 2.0, "steps": 1}

    monkeypatch.setattr(offline, "simulate", simulate)
    monkeypatch.setattr(offline, "pooled_error", partial(offline_tasks.pooled_error, steps=40))
    bench = Bench(directory=tmp_path, is_quick=True, is_parallel=False)
    (row,) = offline.measure_offline_learning(bench)["cars"]

    assert row["pooled_error"] < 0.5
    assert row["direct_error"] == row["hourly_error"] == 2.0
