"""``hetertrain.runner`` and ``hetertrain.report``, with real graphs and shadow processes."""

import math
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import venv
from contextlib import suppress
from pathlib import Path

import numpy as np
import onnxruntime
import pytest

import hetertrain
from hetertrain import metrics
from hetertrain._cli import main
from hetertrain._inference.background import Warnings
from hetertrain._inference.released import COUNTS
from hetertrain._inference.scoring import pending, pending_file
from hetertrain._inference.scoring.scoring import combined, default_score
from hetertrain._inference.shadow.shadow_process import CPU
from hetertrain_core.base.errors import SettingsError
from hetertrain_vehicle.releases.model_slot import ModelSlot
from tests.support.nodes.model_folder import DOUBLE, ROOT, SAME
from tests.support.waiting import WAIT_SECONDS, has_ended, wait_until


@pytest.mark.slow
def test_late_truths_count_for_the_deleted_models_that_predicted_and_suffice_for_a_verdict(car):
    active, shadow = car.install(), car.install(DOUBLE, "shadow")
    with car.runner() as model:
        for key in range(500):
            model.predict([3], key=key)
        car.install(ROOT)
        model.flush()
        assert model.predict([9]).outputs == {"y": [3]}
    shutil.rmtree(car.folder / active)
    shutil.rmtree(car.folder / shadow)
    with car.runner() as model:
        assert all(model.observe(key, 4) for key in range(500))
        assert not model.observe(0, 4)
    assert (set(car.lines("release")), set(car.lines("shadow"))) == ({active}, {shadow})
    assert car.lines() == car.lines("active") == [{"mae": 1, "mse": 1}] * 40
    assert car.lines("candidate") == [{"mae": 2, "mse": 4}] * 40
    assert not (car.folder / "pending").read_bytes()


@pytest.mark.slow
def test_a_short_script_with_its_own_library_path_reports_a_pair(car, tmp_path):
    car.install(), car.install(DOUBLE, "shadow")
    venv.create(tmp_path / "bare", symlinks=True)
    code = f"""import sys; sys.path += {[*sys.path, str(Path(hetertrain.__file__).parents[1])]}
import hetertrain
model = hetertrain.runner("fuel", folder=sys.argv[1])
model.predict([3], key="a"); model.observe("a", 4); assert "torch" not in sys.modules"""
    command = [tmp_path / "bare/bin/python", "-c", code, car.folder.parent]
    subprocess.run(command, check=True, timeout=WAIT_SECONDS)
    assert car.lines("candidate") == [{"mae": 2, "mse": 4}]


def test_a_shadow_has_no_real_time_priority_may_answer_late_and_ends_with_its_link(car):
    car.install(), car.install(DOUBLE, "shadow")
    model = car.runner()
    with suppress(PermissionError):
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    try:
        model.predict([1], key="first")
    finally:
        os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
    model.flush()
    process = model._shadow.process
    assert os.sched_getscheduler(process.pid) == os.SCHED_OTHER
    process.send_signal(signal.SIGSTOP)
    model.predict(reused := np.float32([3]), key="a").outputs["y"][:] = reused[:] = 0
    model.flush(0)
    process.send_signal(signal.SIGCONT)
    model.flush()
    with car.runner() as other:
        other.observe("a", 4)
    assert [car.lines(side)[0]["mae"] for side in ("active", "candidate")] == [1, 2]
    (car.folder / "shadow").unlink()
    wait_until(lambda: has_ended(process.pid), "the end of the shadow's process")


@pytest.mark.parametrize("other", [SAME, SAME.replace("1] x", "1] x, float[n] z")])
def test_a_missing_library_or_another_input_gives_a_warning_and_no_pair(
    car, other, tmp_path, monkeypatch
):
    car.install(), car.install(other, "shadow")
    if other == SAME:
        (tmp_path / "numpy.py").write_text("raise ImportError('no numpy')")
        monkeypatch.syspath_prepend(tmp_path)
    car.once([3], 4)
    assert (len(car.lines()), car.lines("shadow"), [*car.warned()]) == (1, [], ["shadow_not_run"])


@pytest.mark.parametrize("is_loadable", [True, False])
def test_a_pair_in_which_the_active_model_failed_is_reported(car, is_loadable):
    car.install(ROOT if is_loadable else ROOT.replace("Sqrt", "No")), car.install(SAME, "shadow")
    assert car.once([-1], 0).status == "model_failed"
    assert [math.isnan(each["mae"]) for each in car.lines() + car.lines("active")] == [True] * 2
    assert car.lines("candidate") == [{"mae": 1, "mse": 1}]


def test_rare_failures_wait_for_their_truth_and_a_broken_sensor_is_no_failure(car):
    car.install(ROOT)
    with car.runner() as model:
        for key, value in enumerate([math.nan] * 9 + [1, 1, -1] * 5):
            model.predict([value], key=key)
        assert (model.observe(0, 1), model.observe(9, math.nan)) == (False, False)
    assert (car.lines(), model.lost_truths) == ([], {"no_prediction": 1, "missing_truth": 1})


def test_named_inputs_and_several_outputs_go_to_the_metric_function(car):
    graph = """(uint8[n, 480, 640] frame, string[n] road) => (uint8[n] peak, string[n] name) {
        peak = ReduceMax<axes = [1, 2], keepdims = 0>(frame) name = Identity(road) }"""
    car.install(graph, watch="recall >= current for 1h")
    car.install(graph, "shadow", watch="iou >= current for 1h")
    with car.runner() as model:
        model.predict({"frame": np.full((2, 480, 640), 7), "road": ["wet", "dry"]}, key="a")
        assert "frame, road" in model.predict([1]).reason
        assert "uint8" in model.predict({"frame": np.full((480, 640), 0.5), "road": "a"}).reason

    def score(outputs, truth):
        return {"f1": metrics.f1(outputs["name"] == "wet", truth), "peak": outputs["peak"].max()}

    with car.runner(metrics=score) as model:
        model.observe("a", [1, 1])
    (found,) = car.lines("candidate")
    assert [found[name] for name in (*COUNTS, "recall", "peak")] == [1, 0, 1, 0.5, 7]
    assert "watches iou" in car.warned()["metric_not_reported"]


@pytest.mark.parametrize(
    ("output", "truth", "watched", "expected"),
    [
        ([[1.0], [5.0]], [1, 1], "", {"mae": 2, "mse": 8, "accuracy": None}),
        ([1.0], 3, "rmse", {"rmse": 2}),
        ([0.1, 0.2, 0.7], 2, "", {"accuracy": 1, "true_positives": None}),
        (np.ones((2, 3, 4, 5)), np.zeros((2, 4, 5), int), "", {"accuracy": 1}),
        ([[0.0, 1.0], [0.0, 1.0]], [0, 1], "", {"false_positives": 1, "precision": 0.5}),
        ([0.2], False, "", {**dict.fromkeys(COUNTS, 0), "f1": None}),
        ([0.2], 1, "f1", {"false_negatives": 1, "f1": 0}),
        ([3, 4], [3, 5], "", {"accuracy": 0.5}),
        ([1.0, 2.0, 3.0], [2, math.nan, math.inf], "", {"mae": 1}),
        ([0.0, 0.0], [255, -1], "", {"mae": 128}),
        (np.eye(3, 6), [0, 2, 255, -1, -100, math.nan], "", {"accuracy": 0.5}),
        (np.eye(300)[255], 255, "", {"accuracy": 1}),
        ([1, 2, 2], [1, 2, 255], "", {"accuracy": 1}),
        ([0.9, 0.9], [1, 255], "f1", {"f1": 1}),
        ([1, 1], [1, -1], "", {"accuracy": 0.5}),
        ([0, 0], [0, 255], "", {"accuracy": 0.5}),
        ([-1, 0], [0, -1], "", {"accuracy": 0, "mae": 1}),
        (["wet"], "wet", "", {"accuracy": 1}),
    ],
)
def test_the_default_metrics_fit_the_output(output, truth, watched, expected):
    found = combined([default_score({"y": np.array(output)}, truth, [watched], Warnings("fuel"))])
    assert {name: found.get(name) for name in expected} == expected


@pytest.mark.parametrize("dtype", [np.uint8, np.int64, np.float32])
@pytest.mark.parametrize("axis", [0, 1, 2])
@pytest.mark.parametrize("classes", [3, 300])
def test_a_large_mask_is_scored_by_the_first_of_its_best_classes(classes, axis, dtype):
    rng = np.random.default_rng(0)
    scores = rng.integers(99, size=(classes, 70, 60)).astype(np.float32)  # Many are equal.
    truth = rng.integers(3, size=(70, 60)).astype(dtype)
    truth[:9] = 255
    valid = (truth != 255) | (classes > 255)
    found = default_score({"y": np.moveaxis(scores, 0, axis)}, truth, [], Warnings("fuel"))
    assert found == {"accuracy": (scores.argmax(0) == truth)[valid].mean()}


@pytest.mark.slow
def test_a_fast_application_writes_a_line_a_second_and_loses_no_count(car):
    car.install()
    model = car.runner()
    for key in range(1001):
        model.predict([1], key=key)
        model.observe(key, truth=True)
        model._tick(key / 50)
    assert len(car.lines()) == 40 + 20
    assert sum(each["true_positives"] for each in car.lines()) == 1001
    assert not (car.folder / "pending").read_bytes()


def test_pending_truths_are_no_silence_and_may_come_before_another_process_has_saved(car):
    car.install(watch="mae < 1 for 1h")
    model, other = car.runner(), car.runner()
    model.predict([3], key="a")
    assert not other.observe("a", 4)
    for seconds in range(0, 50, 7):
        model._tick(time.monotonic() + seconds)
    other.flush()
    assert car.lines() == [{}, {}, {}, {"mae": 1, "mse": 1}]


def test_a_damaged_store_begins_again_and_the_owner_can_erase_it(car, tmp_path, capsys):
    car.install()
    (car.folder / "pending").write_bytes(b"damage" * 1000)
    model = car.runner()
    model.predict([3], key="a")
    model.flush(), model.flush()
    assert "not a database" in car.warned()["predictions_not_saved"]
    assert main(["vehicle", "erase", "--node", "car", "--state-directory", str(tmp_path)]) == 0
    assert "pending predictions of 1 model" in capsys.readouterr().out
    assert not model.observe("a", 4)


def test_outputs_stay_in_memory_while_the_disk_is_full(car, monkeypatch):
    monkeypatch.setattr(pending_file, "_OPEN", f"PRAGMA max_page_count = 1; {pending_file._OPEN}")
    car.install()
    (model := car.runner()).predict([3], key="a")
    model.flush()
    assert "full" in car.warned()["predictions_not_saved"]
    assert model.observe("a", 4)


def test_the_file_the_writes_and_the_memory_are_bounded(car, monkeypatch):
    monkeypatch.setattr(pending_file, "FILE_BYTES_MAX", 200_000)
    for name, value in {"BURST_BYTES": 4e5, "BYTES_PER_SECOND": 1, "MEMORY_BYTES_MAX": 2e5}.items():
        monkeypatch.setattr(pending, name, value)
    car.install()
    model, values = car.runner(), np.random.default_rng(0).random((10_000, 1))
    for key in range(20):
        model.predict(values, key=key)
        model.flush()
    assert (car.folder / "pending").stat().st_size < 220_000
    assert [model.observe(key, values) for key in (0, 10, 15, 19)] == [False, True, False, True]
    model.close()
    assert model.lost_truths == {"prediction_dropped": 2}


def test_outputs_too_large_to_save_are_compressed_only_once(car, monkeypatch):
    compressed, to_bytes = [], pending.PendingPrediction.to_bytes
    monkeypatch.setattr(pending, "BURST_BYTES", 20_000)
    monkeypatch.setattr(
        pending.PendingPrediction, "to_bytes", lambda e: compressed.append(e) or to_bytes(e)
    )
    car.install()
    values = np.random.default_rng(0).random((10_000, 1))
    with car.runner() as model:
        for key, rows in enumerate([values, values, values, values[:9]]):
            model.predict(rows, key=key)
            model.flush()
    assert [len(each.outputs["y"]) for each in compressed] == [10_000, 9]
    assert car.runner().observe(3, values[:9])


@pytest.mark.slow
def test_an_application_that_cannot_create_files_recovers_from_a_cut_during_a_write():
    code = """import os, pathlib, sys, fcntl
from hetertrain._inference.scoring.pending_file import PendingFile
os.getuid() or os.setuid(65534)
file = PendingFile(folder := pathlib.Path(sys.argv[1]))
file.write((), {"a": b"kept"}, {})
if not os.fork():
    with file._opened() as database:
        database.execute("UPDATE pending SET content = zeroblob(9000000)")
        os._exit(0)
os.wait()
assert (folder / "pending-journal").read_bytes()[0]
assert file.read("a") == {"a": b"kept"}
file.write("a", {"b": b"new"}, {})
assert file.read("ab") == {"b": b"new"}"""
    with tempfile.TemporaryDirectory() as name:
        ModelSlot(Path(name))._make_programs_files()
        Path(name).chmod(0o555)
        subprocess.run([sys.executable, "-c", code, name], check=True, timeout=WAIT_SECONDS)


def test_wrong_arguments_are_refused_and_lose_no_prediction(car):
    model = car.runner()
    assert model.predict([1], key="a").status == "no_model"
    car.install()
    model.predict([1], key="a")
    for call, text in (
        (lambda: model.predict(None), "takes an array"),
        (lambda: model.predict([1], key=1.5), "a key is"),
        (lambda: car.runner(output=0), "output is the name"),
        (lambda: model.observe("a", None), "does not fit"),
        (lambda: car.runner(metrics="mae"), "a function"),
        (lambda: hetertrain.report("fuel", "fuel-3", {}), "64 hexadecimal"),
    ):
        with pytest.raises(SettingsError, match=text):
            call()
    assert model.observe("a", 1)
    model.close()
    with pytest.raises(SettingsError, match="closed"):
        model.predict([1])


def test_an_application_reports_for_stored_digests_with_the_counts_of_its_f1(car):
    car.install()
    score, failed = {"f1": metrics.f1([1, 1, 1, 0], [1, 0, 0, 0])}, {"f1": math.nan}
    hetertrain.report("fuel", "a" * 64, score, shadow=("b" * 64, failed), folder=car.folder.parent)
    assert (car.lines("release"), car.lines("shadow")) == (["a" * 64] * 2, ["b" * 64])
    assert [car.lines()[0][name] for name in ("f1", *COUNTS)] == [0.5, 1, 2, 0]
    assert all(math.isnan(car.lines("candidate")[0][name]) for name in COUNTS)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"threads": 0}, "threads is"),
        ({"threads": 1.5}, "threads is"),
        ({"providers": []}, "a list"),
        ({"providers": CPU}, "a list"),
        ({"providers": [CPU, CPU]}, "twice"),
        ({"providers": [(CPU, 1)]}, "a pair"),
        ({"providers": [(CPU, {"fast": 1})]}, "ignores"),
        ({"providers": ["Cuda", CPU]}, "has no Cuda"),
        ({"providers": ["CUDAExecutionProvider", CPU]}, "cannot be used"),
    ],
)
@pytest.mark.filterwarnings("ignore:Specified provider")
def test_a_runtime_option_that_would_have_no_effect_is_refused(car, monkeypatch, options, text):
    listed = ["CUDAExecutionProvider", CPU]  # As in a build whose GPU libraries are missing.
    monkeypatch.setattr(onnxruntime, "get_available_providers", lambda: listed)
    with pytest.raises(SettingsError, match=text):
        car.runner(**options)


def test_both_models_get_the_providers_and_the_threads(car):
    car.install(), car.install(DOUBLE, "shadow")
    names = onnxruntime.get_available_providers()
    model = car.runner(providers=[(name, {}) for name in names], threads=9)
    model.predict([3], key="a"), model.observe("a", 4), model.flush()
    session = model._active.model._session
    assert (session.get_providers(), session.get_session_options().intra_op_num_threads) == (
        names,
        9,
    )
    assert len(list(Path(f"/proc/{model._shadow.process.pid}/task").iterdir())) >= 9
    assert car.errors("candidate") == [2]
