"""The second model on a GPU, for which a patch of onnxruntime in its process stands in."""

import mmap
import os

import pytest

from hetertrain._inference import model_runner
from hetertrain._inference.graph.runtime import Runtime
from hetertrain._inference.shadow import shadow_run
from hetertrain._inference.shadow.shadow_process import CPU
from tests.support.nodes.model_folder import DOUBLE

STAND_IN = """
import os, pathlib, time, onnxruntime as ort
loaded, Real = [], ort.InferenceSession

class Session(Real):
    def __init__(self, graph, options, providers, **more):
        super().__init__(graph, options, ["CPUExecutionProvider"], **more)
        self.names, self.shapes = providers * bool({is_found}), set()
        if isinstance(graph, str):
            with pathlib.Path(__file__).with_name("starts").open("a") as file:
                file.write("x")
            time.sleep({load_seconds})
    def get_providers(self):
        return self.names
    def run(self, names, feed):
        time.sleep({build_seconds} * (feed["x"].shape not in self.shapes))
        self.shapes.add(feed["x"].shape)
        return super().run(names, feed)

ort.InferenceSession, ort.preload_dlls = Session, lambda: loaded.append(True)
"""


@pytest.fixture
def on_gpu(car, tmp_path, monkeypatch):
    def start(is_found="True", load_seconds=0, build_seconds=0):
        code = STAND_IN.format(
            is_found=is_found, load_seconds=load_seconds, build_seconds=build_seconds
        )
        (tmp_path / "sitecustomize.py").write_text(code)
        monkeypatch.syspath_prepend(tmp_path)
        gpu = Runtime([("TensorrtExecutionProvider", {}), (CPU, {})])
        real = shadow_run.ShadowRun
        monkeypatch.setattr(model_runner, "ShadowRun", lambda *a: real(*a[:3], gpu, a[4]))
        car.install(), car.install(DOUBLE, "shadow")

    return start


def test_cuda_libraries_from_pip_are_preloaded(car, on_gpu):
    on_gpu("loaded")
    car.once([1], 1)
    assert car.errors("candidate") == [1]


def test_libraries_that_the_application_has_loaded_are_on_the_loaders_path(car, on_gpu, tmp_path):
    (folder := tmp_path / "site-packages" / "tensorrt_libs").mkdir(parents=True)
    (folder / "libnvinfer.so.10").write_bytes(b"library")
    on_gpu(f"{os.fspath(folder)!r} in os.environ.get('LD_LIBRARY_PATH', '')")
    with (folder / "libnvinfer.so.10").open("r+b") as file, mmap.mmap(file.fileno(), 0):
        car.once([1], 1)
    assert car.errors("candidate") == [1]


@pytest.mark.slow
def test_a_build_at_loading_or_for_a_new_shape_may_outlast_an_answer(car, on_gpu, monkeypatch):
    monkeypatch.setattr(shadow_run, "ANSWER_SECONDS", 1)
    on_gpu(load_seconds=1.2, build_seconds=1.2)
    with car.runner() as model:
        for rows in (1, 2):
            model.predict([[1]] * rows, key=rows), model.observe(rows, [1] * rows)
    assert (set(car.errors("candidate")), car.warned()) == ({1}, {})


@pytest.mark.slow
@pytest.mark.parametrize("phase", ["load_seconds", "build_seconds"])
def test_an_endless_build_is_no_failure_and_is_not_repeated(
    car, on_gpu, phase, monkeypatch, tmp_path
):
    monkeypatch.setattr(shadow_run, "BUILD_SECONDS", 3)
    monkeypatch.setattr(shadow_run, "RESTART_SECONDS", 0.001)
    on_gpu(**{phase: 600})
    with car.runner() as model:
        for key in range(2):
            model.predict([1], key=key), model.observe(key, 1), model.flush()
    assert (car.lines("shadow"), [*car.warned()]) == ([], ["shadow_not_run"])
    assert (tmp_path / "starts").read_text() in ("", "x")
