"""From ``job create`` through a crash to a vehicle's ONNX file, every figure is that file's."""

import csv
import json
import os
import runpy
import signal

import numpy as np
import onnxruntime
import pytest
from safetensors.numpy import load_file, save_file

import hetertrain
from hetertrain._inference.released import find_release
from hetertrain._sandbox.sandbox import weaknesses
from hetertrain_core.base.errors import AgentError
from tests.support.paths import ROOT
from tests.support.processes.production import Production
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = [
    pytest.mark.broker,
    pytest.mark.skipif(bool(weaknesses()), reason="this kernel lacks sandbox support"),
]
TASK = ROOT / "examples" / "energy" / "energy.py"
INPUTS = {name: 2 * scale for name, (_, scale) in runpy.run_path(str(TASK))["INPUTS"].items()}


def drive(seed, trips):
    """Return a car's minutes: trip, inputs, energy. Every fifth trip is held out."""
    inputs = np.random.default_rng(seed).random((4 * trips, len(INPUTS))) * list(INPUTS.values())
    inputs[:, list(INPUTS).index("hybrid")] = 0
    energy = (0.1 + seed / 50) * inputs[:, list(INPUTS).index("metres")]
    return np.column_stack((1 + np.arange(4 * trips) // 4, inputs, energy)).astype(np.float32)


CARS = {"long": drive(0, 50), "short": drive(1, 6)}
HELD_OUT = np.concatenate([rows[rows[:, 0] % 5 == 0] for rows in CARS.values()])


@pytest.fixture(scope="module")
def warm():
    """A model that predicts 0."""
    model = hetertrain._task.load_task(str(TASK)).model(None)
    for parameter in model[-1].parameters():
        parameter.data.zero_()
    return {name: tensor.numpy() for name, tensor in model.state_dict().items()}


@pytest.fixture(scope="module")
def fleet(tmp_path_factory, warm):
    made = Production(tmp_path_factory.mktemp("numbers"))
    try:
        made.start()
        made.run("publisher", "create", "anna")
        for car, rows in CARS.items():
            settings = made.enrol(car)
            (data := made.directory / car / "state" / car / "data").mkdir(parents=True)
            with (data / "trips.csv").open("w") as file:
                csv.writer(file).writerows(
                    [
                        ["kind", "trip", *INPUTS, "energy_wh"],
                        *(["EV", *row] for row in rows.tolist()),
                    ]
                )
            made.spawn(car, "vehicle", "--config", str(settings))
        save_file(warm, first := made.directory / "warm.safetensors")
        (options := made.directory / "job.toml").write_text("evaluation_nodes = 2")
        flags = ("--task", str(TASK), "--initial-model", str(first), "--start")
        made.run("job", "create", "energy", str(options), *flags)
        wait_until(lambda: made.history("energy").metrics()[1:], "two evaluations")
        yield made
    finally:
        codes = made.stop()
    assert set(codes.values()) <= {0}, {name: made.logs(name)[-2000:] for name in codes}


@pytest.mark.slow
def test_version_0_is_the_warm_start(fleet):
    error = fleet.history("energy").measured(0)["mae"]
    assert error == pytest.approx(HELD_OUT[:, -1].mean(), rel=1e-5)


@pytest.mark.slow
def test_a_loop_enters_a_tasks_job_and_a_mismatch_names_the_tensor(fleet, warm):
    settings = {"config": fleet.enrol("loop"), "timeout_seconds": WAIT_SECONDS}
    with (
        pytest.raises(AgentError, match=r"'0\.bias' has shape \(3,\)"),
        hetertrain.join("energy", warm | {"0.bias": np.zeros(3)}, **settings) as session,
    ):
        next(session)

    history, seen = fleet.history("energy"), []
    with hetertrain.join("energy", warm, **settings) as session:

        def takes_part():
            checkpoint = next(session)
            if checkpoint.wants_metrics:
                newest = (fleet.directory / "cloud/jobs/energy/evaluated").glob("*.safetensors")
                files = [load_file(path)["0.weight"] for path in sorted(newest)]
                seen.append(any(np.array_equal(checkpoint.arrays["0.weight"], w) for w in files))
            # An R² of one example has statistics, and no value that would enter a release.
            metrics = {"mae": np.nan, "r2": hetertrain.metrics.r2([1], [2])}
            session.publish(checkpoint.arrays, examples=1, steps=1, metrics=metrics)
            is_named = "mae is nan" in str(history.newest_evaluations("nodes", 3))
            return is_named and "'loop'" in str(history.after(0))

        wait_until(takes_part, "the loop's update and result")
    assert set(seen) == {True}
    versions = [each.version for each in history.newest_evaluations("nodes", 3)]
    assert any(result.statistic("r2") for each in versions for result in history.results(each))


def test_a_killed_control_plane_comes_back_and_training_does_not_notice(fleet):
    started = [json.loads(row) for row in fleet.logs("cloud").splitlines() if '"pid"' in row]
    pids = [row["pid"] for row in started if row["process"] == "control-plane"]
    os.kill(pids[-1], signal.SIGKILL)
    history = fleet.history("energy")
    before = len(history.after(0))
    wait_until(lambda: len(history.after(0)) > before, "versions without it")
    wait_until(lambda: "ended with code -9" in fleet.logs("cloud"), "its end")
    wait_until(fleet._answers, "the API")
    assert fleet.json("job", "status", "energy")["restarts"] == 0


def test_the_onnx_file_in_a_vehicle_has_the_error_that_is_shown_for_it(fleet):
    wait_until(lambda: fleet.json("job", "status", "energy")["best"], "a best version")
    fleet.run("job", "stop", "energy")
    wait_until(lambda: fleet.json("job", "status", "energy")["state"] == "stopped", "the stop")
    fleet.run("release", "create", "energy")
    folder = fleet.directory / "short" / "state" / "short" / "releases" / "energy"
    wait_until(lambda: find_release(folder), "the release")

    released = find_release(folder)
    session = onnxruntime.InferenceSession(released.path / "model.onnx")
    (predicted,) = session.run(None, {session.get_inputs()[0].name: HELD_OUT[:, 1:-1]})
    error = np.abs(predicted[:, 0] - HELD_OUT[:, -1]).mean()

    job, manifest = fleet.json("job", "status", "energy"), released.manifest
    assert manifest["metrics"] == job["best_metrics"] == {"mae": pytest.approx(error, rel=1e-4)}
    assert manifest["basis"]["mae"]["examples"] == len(HELD_OUT)
    assert manifest["headline"] == {"name": "mae", "direction": "min"}
