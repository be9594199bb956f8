"""How much error does a calibration save on cars that the model has never seen?

A table's cars are split into four random groups, and each group gets a model that was trained on
the pooled rows of the other three. Every car then drives its trips in order, with the
``Calibration`` that vehicles use. It predicts a whole trip before it learns that trip's truth.
"""

from __future__ import annotations

import numpy as np
import torch
from numpy.typing import NDArray

from hetertrain._data.tables import read_table
from hetertrain._inference.calibration.regression import Calibration
from hetertrain._task import build_model
from hetertrain_bench.harness import Bench, Results, Target
from hetertrain_bench.learning.month.tasks import TARGET_SCALE, EnergyTask, read_rows

SEEDS, GROUPS = (11, 12, 13), 4
STEPS = 300
"""Steps on all training rows. With 1,000, the model is worse on unseen cars of both tables."""
TARGET_PERCENT = {"fuel_ml": 10.0, "energy_wh": 3.0}
"""By how much the mean absolute error should fall, by the column that the model predicts."""
Values = NDArray[np.float64]


def measure(bench: Bench) -> Results:
    """Return a row for each seed under ``calibration``, and the seeds that miss the target under
    ``failures``. Without a table of at least four cars, ``calibration`` says so instead.

    Raises:
        TableError: the table cannot be used.
    """
    if (table := bench.table) is None:
        return {"calibration": "left out: name a table with --table", "failures": []}
    inputs, targets, owners = read_rows(str(table))
    cars, trips = owners.numpy().T
    if len(set(cars)) < GROUPS:
        return {"calibration": f"left out: the table has fewer than {GROUPS} cars", "failures": []}
    actual = TARGET_SCALE * targets.double().numpy()
    minutes, rows = np.arange(len(cars), dtype=np.float64), []
    for seed in bench.choose_seeds(SEEDS):
        predicted = TARGET_SCALE * _predict_unseen(inputs, targets, cars, seed)
        before = np.abs(predicted - actual)
        after = np.abs(calibrate(predicted, actual, cars, trips) - actual)
        live = np.abs(calibrate(predicted, actual, cars, minutes) - actual)
        by_car = [_saved(before[cars == car], after[cars == car]) for car in np.unique(cars)]
        rows.append(
            {
                "seed": seed,
                "mae": float(before.mean()),
                "mae_calibrated": float(after.mean()),
                "percent_saved": _saved(before, after),
                "percent_saved_learning_each_minute": _saved(before, live),
                "cars": len(by_car),
                "cars_worse": sum(each < 0 for each in by_car),
                "percent_saved_worst_car": min(by_car),
            }
        )
    column = "fuel_ml" if "fuel_ml" in read_table(table)[0] else "energy_wh"
    target = Target(at_least=TARGET_PERCENT[column])
    failures = [
        {"target": "calibration_percent_saved", "case": f"{table.name}, seed {row['seed']}"}
        | {"measured": row["percent_saved"], "limit": target.limit}
        for row in rows
        if not target.is_met(row["percent_saved"])
    ]
    return {"calibration": rows, "failures": failures}


def calibrate(predicted: Values, actual: Values, cars: Values, batches: Values) -> Values:
    """Return the predictions as each car corrects them, from its earlier batches only.

    All arguments have the shape ``(rows,)``, and are sorted by car and time. A batch is a run of
    rows with the same value in ``batches``, such as a trip.
    """
    corrected = np.empty_like(predicted)
    for car in np.unique(cars):
        calibration, own = Calibration("benchmark", None), np.flatnonzero(cars == car)
        for rows in np.split(own, np.flatnonzero(np.diff(batches[own])) + 1):
            corrected[rows] = calibration.apply(predicted[rows])
            calibration.learn(predicted[rows], actual[rows])
    return corrected


def _predict_unseen(inputs: torch.Tensor, targets: torch.Tensor, cars: Values, seed: int) -> Values:
    """Predict each row with a model that has trained on no row of its car."""
    torch.set_num_threads(1)
    task, predicted = EnergyTask(), torch.empty_like(targets)
    shuffled = np.random.default_rng(seed).permutation(np.unique(cars))
    for group in range(GROUPS):
        is_unseen = torch.from_numpy(np.isin(cars, shuffled[group::GROUPS]))
        model, batch = build_model(task, None, seed), (inputs[~is_unseen], targets[~is_unseen])
        optimizer = task.optimizer(model)
        decay = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
        for _ in range(STEPS):
            optimizer.zero_grad()
            torch.autograd.backward(task.loss(model, batch))
            optimizer.step()
            decay.step()
        predicted[is_unseen] = model(inputs[is_unseen]).squeeze(1).detach()
    return np.asarray(predicted.double().numpy())


def _saved(before: Values, after: Values) -> float:
    return float(100 * (1 - after.sum() / before.sum()))
