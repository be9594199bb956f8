"""The part of ``bench month`` that measures a trial's verdicts and a shadow."""

import numpy as np
import pytest

from hetertrain.errors import SignalError
from hetertrain_lab.bench.harness import Bench
from hetertrain_lab.bench.learning import verdict_errors, verdicts


@pytest.fixture
def logs(tmp_path):
    values = np.random.default_rng(0).normal(size=(3000, len(verdict_errors.SIGNALS)))
    head = ",".join(("time [s]", *verdict_errors.SIGNALS))
    rows = np.c_[np.arange(len(values)) / verdict_errors.RATE, values]
    np.savetxt(tmp_path / "trip.csv", rows, "%.4f", ",", header=head, comments="")
    return tmp_path


def test_the_worse_model_is_five_percent_worse_and_sometimes_the_better_one(logs):
    car = verdict_errors.of_logs(np.random.default_rng(1), logs)
    assert car.worse.mean() / car.errors.mean() == pytest.approx(1.05, abs=0.002)
    assert 0.1 < np.mean(car.worse < car.errors) < 0.5


def test_a_missed_target_is_a_failure(logs):
    run = verdicts.measure("logs", logs, 1, 1, 1)
    assert (run["good_rolled_back_early"], run["bad_rolled_back_in_10_min"]) == ([False], [True])
    found = verdicts.summarise([run | {"good_rolled_back_early": [True]}], is_quick=False)
    assert found["failures"][0]["target"] == "good_rolled_back_early"


def test_unusable_logs_are_refused_before_any_run(tmp_path):
    (tmp_path / "trip.csv").write_text("time [s],other\n0,1\n1,2\n")
    with pytest.raises(SignalError, match="Speed"):
        verdicts.plan(Bench(directory=tmp_path, logs=tmp_path))
