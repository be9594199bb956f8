"""Weights are loaded or converted only if the task gives them the meaning they were trained for."""

import json
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import save_file
from torch import nn

from hetertrain import SignalTask, load_model
from hetertrain._sandbox.built_model import Built
from hetertrain._sandbox.task_process import export
from hetertrain._task.names import NAMES_KEY, names_metadata
from hetertrain_core.base.errors import TaskError
from hetertrain_core.releases.release import Manifest, ReleaseFile


class Pooled(nn.Linear):
    def forward(self, x):
        return super().forward(x.mean(1))


class First(SignalTask):
    signals, rate, window = {"Oil": "°C", "Yaw": "deg/s", "Gear": ""}, 10, 4
    target, target_unit, horizon_seconds = "Lateral", "m/s^2", 1.0

    def model(self):
        return Pooled(3, 1)

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.1)


CHANGES = {
    "target_unit": {"target_unit": "g"},
    "target": {"target": "Forward"},
    "horizon_seconds": {"horizon_seconds": 2.0},
    "no horizon": {"horizon_seconds": 0.0},
    "rate": {"rate": 20},
    "window": {"window": 8},
    "offsets": {"offsets": {"Oil": 90.0}},
    "the target's offset": {"offsets": {"Lateral": 1.0}},
    "unit": {"signals": First.signals | {"Oil": "K"}},
    "a unit in place of the log's": {"signals": First.signals | {"Gear": "%"}},
    "the log's unit": {"target_unit": ""},
}
SAME = {
    "spelling": {"signals": {"Oil": "degC", "Yaw": "°/s", "Gear": ""}, "target_unit": "m/s²"},
    "numbers": {"rate": 10.0, "horizon_seconds": 1, "offsets": {"Oil": 0}},
    "reading": {"hold_seconds": 9.0, "window_step": 2, "batch_size": 8},
}


def changed(**attributes):
    return type("Changed", (First,), attributes)


def save(folder, metadata):
    save_file(Pooled(3, 1).state_dict(), file := folder / "model.safetensors", metadata)
    return file


@pytest.fixture
def file(tmp_path):
    return save(tmp_path, names_metadata(First()))


@pytest.fixture(params=["load", "convert"])
def use(request):
    if request.param == "load":
        return lambda task, file: load_model(task(), file)
    return lambda task, file: Built.of(task, {}).convert(file)


@pytest.mark.parametrize("change", CHANGES)
def test_a_changed_meaning_is_refused(use, file, change):
    with pytest.raises(TaskError):
        use(changed(**CHANGES[change]), file)


@pytest.mark.parametrize("change", SAME)
def test_another_way_to_say_the_same_refuses_nothing(use, file, change):
    use(changed(**SAME[change]), file)


def test_another_signal_in_the_same_place_is_not_loaded(file):
    with pytest.raises(TaskError, match="Pedal"):
        load_model(changed(signals={"Oil": "°C", "Yaw": "deg/s", "Pedal": ""})(), file)


@pytest.mark.parametrize("change", CHANGES)
def test_the_line_in_a_refusal_settles_it_and_no_other_conversion_does(file, change):
    lines = ["pass"]
    task = changed(**CHANGES[change], convert_weights=lambda _, old: exec(lines[0], {"old": old}))
    with pytest.raises(TaskError) as refusal:
        Built.of(task, {}).convert(file)
    lines[0] = str(refusal.value).rpartition(" with: ")[2]
    Built.of(task, {}).convert(file)


def test_a_file_of_an_earlier_release_opens_and_is_not_converted_twice(use, tmp_path):
    names = {"signals": [*First.signals], "units": [*First.signals.values()], "classes": []}
    file = save(tmp_path, {NAMES_KEY: json.dumps(names), "hetertrain-converts": "true"})
    use(changed(convert_weights=lambda *_: pytest.fail("it has run again")), file)


def test_a_release_s_manifest_gives_its_weights_their_meaning(use, tmp_path):
    file, files = save(tmp_path, None), {"model.safetensors": ReleaseFile(sha256="0" * 64, bytes=1)}
    manifest = Manifest(job="yaw", number=1, version=1, files=files, input=First().signal_input)
    file.with_name("manifest.json").write_text(manifest.text())
    use(First, file)
    with pytest.raises(TaskError):
        use(changed(target_unit="g"), file)


def test_exported_weights_keep_their_meaning_without_a_manifest(use, tmp_path):
    stages = SimpleNamespace(asked={"scratch": tmp_path}, preload=lambda *_: None)
    folder = export(stages, changed(inputs=lambda _: None)(), Pooled(3, 1))
    with pytest.raises(TaskError):
        use(changed(target_unit="g"), folder / "model.safetensors")


def test_an_untrained_initial_model_serves_any_horizon(tmp_path):
    Built.of(First, {}).write(file := tmp_path / "initial.safetensors")
    Built.of(changed(horizon_seconds=2.0), {}).convert(file)


@pytest.mark.parametrize("damage", [{"rate": "fast"}, {"offsets": [1]}, {"target_unit": 3}])
def test_a_malformed_record_is_refused(use, tmp_path, damage):
    names = json.loads(names_metadata(First())[NAMES_KEY]) | damage
    with pytest.raises(TaskError):
        use(First, save(tmp_path, {NAMES_KEY: json.dumps(names)}))
