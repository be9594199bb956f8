"""The measurement of calibration in ``bench month``."""

import numpy as np
import pytest

from hetertrain_bench.harness import Bench
from hetertrain_bench.learning.month import (
    benchmark,
    calibration,
    calibration_classes,
    calibration_data,
)
from hetertrain_bench.learning.month.tasks import INPUTS


def test_a_trip_is_corrected_from_its_own_cars_earlier_trips_only():
    rng = np.random.default_rng(0)
    cars, trips = np.repeat([0, 1], 100), np.repeat(np.arange(20), 10)
    predicted = rng.uniform(10, 50, 200)
    actual = predicted + 5 + rng.normal(size=200)
    found = calibration.calibrate(predicted, actual, cars, trips)
    assert set(trips[found == predicted]) == {0, 1, 10, 11}
    changed = calibration.calibrate(predicted, actual + 3 * (trips == 5), cars, trips)
    assert set(trips[found != changed]) == {6, 7, 8, 9}


def test_a_missed_target_is_a_failure_and_a_table_of_too_few_cars_is_left_out(
    tmp_path, monkeypatch
):
    def measure(num_cars, bias):
        rng, columns = np.random.default_rng(0), INPUTS.keys() - {"minute"}
        lines = [",".join(["vehicle,kind,trip,minute,fuel_ml", *columns])]
        for car, trip, minute in np.ndindex(num_cars, 6, 6):
            fuel = 30 + bias * car + rng.normal()
            lines.append(f"{car},ICE,{trip},{minute},{fuel}" + ",1" * len(columns))
        (table := tmp_path / "fuel.csv").write_text("\n".join(lines))
        return calibration.measure(Bench(directory=tmp_path, is_quick=True, table=table))

    monkeypatch.setattr(calibration, "STEPS", 40)
    assert measure(4, 10)["failures"] == []
    assert [each["limit"] for each in measure(4, 0)["failures"]] == [10]
    assert "fewer than 4 cars" in measure(3, 10)["calibration"]


def test_a_class_is_shown_before_its_truth_is_learnt():
    rng = np.random.default_rng(0)
    car = calibration_data.gaussian(rng.choice(3, 150, p=[0.9, 0.1, 0]), 3, rng)
    other = car._replace(labels=np.where(np.arange(150) < 100, car.labels, 2))
    for delay in (0, 20):
        case = calibration_classes.Case(None, delay=delay)
        first, second = (calibration_classes.answers(case, each) for each in (car, other))
        assert np.flatnonzero(first != second)[0] > 100 + delay


@pytest.mark.slow
def test_every_case_of_the_classifiers_has_a_row_and_a_missed_target_fails(tmp_path, monkeypatch):
    def clothing(seed, _steps):
        return calibration_data.gaussian(np.arange(1000) % 10, 10, np.random.default_rng(seed))

    for name, value in {"clothing": clothing, "CARS": 1, "STEPS": 20}.items():
        monkeypatch.setattr(calibration_data, name, value)
    monkeypatch.setattr(calibration_classes, "TARGETS", {"skewed": 1, "equal": 0.5})
    found = benchmark.run(Bench(directory=tmp_path, seeds=(1,), is_calibration_only=True))
    assert [row["case"] for row in found["class_calibration"]] == [*calibration_classes.CASES]
    assert [each["case"] for each in found["failures"]] == ["calibration, equal, seed 1"]
