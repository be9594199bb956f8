"""The fleet of ``bench edge`` gives each way the same chance to learn, also pooled training."""

from functools import partial

from hetertrain._task import Node, make_task
from hetertrain_bench.harness import Bench
from hetertrain_bench.scale import offline, offline_tasks
from hetertrain_bench.scale.edge import NUM_VEHICLES, _paired
from hetertrain_core.learning.recipe import RECIPE


def shares(indices):
    labels = ({"index": str(index), "of": str(NUM_VEHICLES)} for index in indices)
    return {_paired(Node(id="car", labels=each, seed=1)).labels["index"] for each in labels}


def test_a_cohort_of_neighbours_holds_no_images_twice():
    cohort = RECIPE.schedule.cohort_nodes

    assert len(shares(range(cohort))) == cohort
    assert len(shares(range(NUM_VEHICLES))) == NUM_VEHICLES // 2


def test_pooled_training_is_chosen_on_owners_that_it_does_not_train_on():
    task = make_task(offline_tasks.PooledTask, {"name": "charging", "seed": 1})
    few, many = (
        set(task._rows(Node(id="pooled", labels={"of": n})).tolist()) for n in ("12", "999")
    )
    fleet = make_task(offline_tasks.OfflineTask, {"name": "charging", "seed": 1})
    cars = (Node(id="car", labels={"index": str(index), "of": "12"}) for index in range(12))
    validating = {row for rows in task._owners()[1] for row in rows.tolist()}

    assert few == {row for car in cars for row in fleet._rows(car).tolist()}
    assert validating
    assert not many & validating


def test_the_cars_row_has_the_pooled_error_beside_the_fleets(tmp_path, monkeypatch):
    def simulate(case, path, way, seed, real=offline.simulate):
        return real(case, path, way, seed) if way == "pooled" else {"error": 2.0, "steps": 1}

    monkeypatch.setattr(offline, "simulate", simulate)
    monkeypatch.setattr(offline, "pooled_error", partial(offline_tasks.pooled_error, steps=40))
    bench = Bench(directory=tmp_path, is_quick=True, is_parallel=False)
    (row,) = offline.measure_offline_learning(bench)["cars"]

    assert row["pooled_error"] < 0.5
    assert row["direct_error"] == row["hourly_error"] == 2.0
