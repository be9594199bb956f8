"""The dry run and ``try`` compare the files of a task's own export with its model on the sample."""

import copy
import re
import sys
from itertools import count

import pytest
import torch
from safetensors.torch import save_file
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from hetertrain import Task, try_task
from hetertrain._export import GRAPH, WEIGHTS
from hetertrain_core.base.errors import FindingsError
from hetertrain_vehicle.dry_run.inspection import files
from tests.support.tasks.dry_runs import dry_run, findings_of
from tests.support.tasks.exported.detectors import Listed
from tests.support.tasks.exported.own_exports import Wrapped, quantise, write_graph

pytestmark = [pytest.mark.filterwarnings("ignore"), pytest.mark.usefixtures("blank_plots")]

X = 2 * torch.rand(600, 3, 8, 8, generator=torch.Generator().manual_seed(1)) - 1
Y = X.argmax(1)
OTHER_FILE = f"{files.OTHER_FILE}: "


class Segments(Task):
    headline_metric, headline_direction = "accuracy", "max"

    def model(self):
        return nn.Sequential(nn.Conv2d(3, 8, 1), nn.BatchNorm2d(8), nn.ReLU(), nn.Conv2d(8, 3, 1))

    def train_batches(self, _node):
        return DataLoader(TensorDataset(X[:560], Y[:560]), 40, shuffle=True)

    def examples(self, _node):
        return 560

    def loss(self, model, batch):
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    def optimizer(self, model):
        return torch.optim.AdamW(model.parameters(), 0.05)

    def evaluate(self, model, _node):
        classes = torch.cat([self.predict(model, x).argmax(1) for x in X[560:].split(16)])
        return {"accuracy": (classes == Y[560:]).float().mean(), "examples": 40}

    def predict(self, model, x):
        return model(x)

    def inputs(self):
        return torch.zeros(1, 3, 8, 8)


def exporting(write, base=Segments, **members):
    def export(_self, model, directory):
        write(model, directory / GRAPH)

    return type("Mine", (base,), {"export": export, **members})


def float32(model, path, **options):
    write_graph(model, path, X[:2], **options)


def int8(calibration):
    def write(model, path):
        float32(model, path)
        quantise(path, [calibration])

    return write


def figures_in(text):
    found = re.search(r" is (\S+) with the model, and (\S+) with the file", text)
    return float(found[1]), float(found[2])


@pytest.fixture
def warned(tmp_path):
    folders = (tmp_path / str(each) for each in count())
    return lambda task, **options: dry_run(task, next(folders), exports=True, **options)


@pytest.mark.parametrize(
    "members",
    [{}, {"inputs": Task.inputs}, {"predict": lambda _, model, x: model.forward(input=x)}],
    ids=["plain", "no example", "forward by keyword"],
)
def test_calibration_on_zeros_is_named_with_both_figures_and_its_cause(warned, members):
    (text,) = warned(exporting(int8(torch.zeros(1, 3, 8, 8)), **members))
    assert text.startswith(f"{OTHER_FILE}for model.onnx on the sample, accuracy is")
    stated, released = figures_in(text)
    assert released < stated - 0.05
    assert "The likely cause is its quantisation. Calibrate" in text


def test_a_sound_int8_file_gets_its_figures_and_no_warning(warned, capsys):
    assert warned(exporting(int8(X[:64]))) == []
    said = capsys.readouterr().err
    stated, released = figures_in(said)
    assert released == pytest.approx(stated, abs=0.01)
    assert "model.onnx is not verified (it is quant" in said


def test_without_a_sample_the_dry_run_announces_the_measurement(warned, capsys):
    assert warned(exporting(int8(X[:64])), node=None) == []
    assert "release create will measure it on held-out data" in capsys.readouterr().err


@pytest.mark.parametrize("options", [{}, {"is_free": False}], ids=["free", "fixed batch size"])
def test_an_equal_graph_of_the_task_s_own_gets_no_word(warned, capsys, options):
    assert warned(exporting(lambda model, path: float32(model, path, **options))) == []
    assert GRAPH not in capsys.readouterr().err


@pytest.mark.slow
def test_a_branch_that_only_real_inputs_take_is_named(warned):
    class Branching(nn.Sequential):
        def forward(self, x):
            return super().forward(x.flip(1) if len(x) > 9 and x.abs().max() <= 1 else x)

    model = lambda self: Branching(*Segments.model(self))  # noqa: E731
    (text,) = warned(exporting(float32, model=model))
    assert figures_in(text)[1] < figures_in(text)[0]


def test_a_wrapper_is_named_even_at_a_fixed_batch_size(warned):
    def write(model, path):
        float32(Wrapped(model, before=lambda x: x / 255), path, is_free=False)

    (text,) = warned(exporting(write))
    assert figures_in(text)[1] < 0.6
    assert "The likely cause is that export wraps, changes or traces" in text


class Outer(nn.Module):
    def __init__(self, net):
        super().__init__()
        self.net = net

    def forward(self, x):
        return self.net(x)


def nested(kind=Outer):
    return {
        "model": lambda self: kind(Segments.model(self)),
        "loss": lambda self, model, batch: Segments.loss(self, model.net, batch),
        "predict": lambda _, model, x: model.net(x),
    }


def test_an_evaluation_that_calls_the_inner_network_gives_both_figures(warned):
    (text,) = warned(exporting(int8(X[:1] / 99), **nested()))
    assert figures_in(text)[1] < figures_in(text)[0]


def test_a_forward_that_does_more_than_the_evaluated_part_gets_no_warning(warned):
    class Probabilities(Outer):
        def forward(self, x):
            return self.net(x).softmax(1)

    assert warned(exporting(int8(X[:64]), **nested(Probabilities))) == []


def test_the_export_of_the_evaluated_average_gets_no_warning(warned):
    class Averaging(Outer):
        def __init__(self, net):
            super().__init__(net)
            self.fast = copy.deepcopy(net).requires_grad_(False)

        def forward(self, x):
            return self.fast(x)

    task = exporting(lambda model, path: float32(model.net, path), **nested(Averaging))
    assert not [each for each in warned(task) if each.startswith("a release")]


@pytest.mark.parametrize(
    ("write", "why"),
    [
        (lambda _, path: path.write_bytes(b"\xff"), "onnxruntime"),
        (
            lambda model, path: write_graph(
                Wrapped(model, lambda x: x.view(-1, 3, 8, 8)), path, X[:2].flatten(1)
            ),
            "shape",
        ),
    ],
)
def test_a_file_that_cannot_be_compared_is_never_taken_to_be_good(warned, write, why):
    (text,) = warned(exporting(write))
    assert re.match(f"{OTHER_FILE}{GRAPH}.*{why}", text)


def test_a_part_of_the_model_beside_the_whole_gets_no_warning(warned):
    def write(model, path):
        float32(model, path)
        float32(model[:3], path.with_name("encoder.onnx"))

    assert warned(exporting(write)) == []


def test_a_part_of_the_model_alone_is_named(warned):
    (text,) = warned(exporting(lambda model, path: float32(model[:3], path.with_name("a.onnx"))))
    assert "has shape" in text


def test_a_subfolder_is_named_before_the_cloud_refuses_it(warned):
    def write(model, path):
        (folder := path.with_name("onnx")).mkdir()
        float32(model, folder / GRAPH)

    (text,) = warned(exporting(write), node=None)
    assert re.match(rf"{OTHER_FILE}.* onnx\b", text)


def test_changed_weights_are_named_with_both_figures(warned):
    def write(model, path):
        model[3].weight.data[0] *= -1
        save_file(model.state_dict(), path.with_name(WEIGHTS))

    (text,) = warned(exporting(write))
    assert text.startswith(f"{OTHER_FILE}for {WEIGHTS} on the sample")
    assert figures_in(text)[1] < figures_in(text)[0]


@pytest.mark.slow
def test_a_graph_that_does_a_transfer_hook_s_work_gets_no_warning(warned, tmp_path):
    import lightning.pytorch as pl

    from hetertrain import LightningTask

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = nn.Conv2d(3, 3, 1)

        def forward(self, x):
            return self.net(x)

        def on_after_batch_transfer(self, batch, _index):
            return batch[0] / 255, batch[1]

        def training_step(self, batch, _index):
            return nn.functional.cross_entropy(self(batch[0]), batch[1])

        def validation_step(self, batch, index):
            self.log("loss", self.training_step(batch, index))

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), 0.05)

    class Hooked(LightningTask):
        headline_metric, headline_direction, inputs = "loss", "min", Segments.inputs

        def model(self):
            return Module()

        def data(self, _node):
            return [DataLoader(TensorDataset(255 * X[:80], Y[:80]), 40)] * 2

    with_hook = exporting(lambda m, path: float32(Wrapped(m.net, lambda x: x / 255), path), Hooked)
    assert warned(with_hook) == []
    assert [each.severity for each in findings_of(with_hook, tmp_path / "unchecked")] == ["warning"]
    (text,) = warned(exporting(lambda model, path: float32(model.net, path), Hooked))
    assert "on_after_batch_transfer changes the model's inputs" in text


def tried(task, tmp_path, steps=60):
    return try_task(
        task, vehicles=2, steps=steps, step_seconds=0.1, equal_hardware=True, output=tmp_path
    )


@pytest.mark.slow
def test_try_gives_the_whole_fleet_s_figures_for_its_best_model_once(tmp_path):
    def evaluate(self, model, node):
        found = Segments.evaluate(self, model, node)
        return found | {"accuracy": found["accuracy"] - 0.1 * int(node.labels["index"])}

    result = tried(exporting(int8(torch.zeros(1, 3, 8, 8)), evaluate=evaluate), tmp_path)
    (text,) = (each for each in result.warnings if each.startswith("a release"))
    stated, released = figures_in(text)
    assert stated == pytest.approx(result.metrics["accuracy"], abs=1e-3)
    assert released < 0.75 < 0.85 < stated


@pytest.mark.soak
def test_try_lets_the_trained_model_s_metrics_clear_a_softmax(tmp_path, capsys):
    def write(model, path):
        float32(Wrapped(model, after=lambda logits: logits.softmax(1)), path)

    short = tried(exporting(write), tmp_path / "short", steps=4)
    assert [each for each in short.warnings if each.startswith(OTHER_FILE)]
    result = tried(exporting(write), tmp_path / "long", steps=200)
    assert not result.is_too_short
    assert OTHER_FILE in capsys.readouterr().err
    assert not [each for each in result.warnings if each.startswith("a release")]
    stated, released = figures_in(" ".join(result.details["advice"]))
    assert stated == released


@pytest.mark.slow
def test_try_names_an_attribute_that_only_a_late_epoch_sets(tmp_path, capsys):
    class Late(Segments):
        def model(self):
            (model := super().model()).offset = 0.0
            return model

        def local_step(self, model, optimizer, batches, step):
            # A small offset can move as many pixels to the right class as away from it.
            model.offset = 100.0 * (step.total > 40)
            return super().local_step(model, optimizer, batches, step)

        def predict(self, model, x):
            return model(x) + torch.tensor([100 - model.offset, 0, 0]).view(3, 1, 1)

        inputs = Task.inputs

    with pytest.raises(FindingsError, match=r"(?s)the attribute offset,.*--accept release_differs"):
        tried(Late, tmp_path)
    assert "a release" not in capsys.readouterr().err


class Detects(Segments):
    headline_metric, headline_direction = "score", "max"

    def model(self):
        return Listed(prior=0)

    def loss(self, model, batch):
        bright = nn.functional.avg_pool2d(batch[0][:, :2], 4) > 0
        return nn.functional.binary_cross_entropy_with_logits(
            model.logits(batch[0]), bright.float()
        )

    def evaluate(self, model, _node):
        found = [each for images in X[560:].split(8) for each in model(list(images))]
        return {"score": sum(each["scores"].sum() for each in found) / 160, "examples": 40}

    def inputs(self):
        return ([X[0]],)


@pytest.mark.slow
@pytest.mark.parametrize("is_sound", [True, False])
def test_a_detector_s_file_is_scored_image_by_image(warned, capsys, is_sound):
    def export(self, model, directory):
        Task.export(self, model, directory)
        calibration = list(X[:64] if is_sound else X[:1] / 99)
        quantise(directory / GRAPH, calibration, name="images_0", op_types_to_quantize=["Conv"])

    warnings = warned(type("Mine", (Detects,), {"export": export}))
    stated, released = figures_in(" ".join([*warnings, capsys.readouterr().err]))
    assert (len(warnings), released == pytest.approx(stated, abs=0.01)) == (not is_sound, is_sound)


@pytest.mark.slow
def test_a_detector_that_finds_nothing_yet_gets_no_warning_about_its_int8_file(warned, capsys):
    def export(self, model, directory):
        Task.export(self, model, directory)
        quantise(directory / GRAPH, list(X[:8]), name="images_0", op_types_to_quantize=["Conv"])

    members = {"export": export, "model": lambda _: Listed(prior=-30)}
    assert not [each for each in warned(type("Mine", (Detects,), members)) if "release" in each]
    said = capsys.readouterr().err
    assert "only a longer try can tell" in said
    assert "model.onnx is not verified (it is quantised), so" in said


@pytest.mark.slow
def test_a_comparison_that_fails_is_reported_by_the_dry_run_and_by_try(capsys):
    class Fragile(Segments):
        def model(self):
            (model := super().model()).eval = refuse
            return model

    def refuse():
        if sys._getframe(1).f_code.co_name == "rebuild":
            raise RuntimeError("no eval mode")

    result = try_task(Fragile, vehicles=2, steps=4, step_seconds=0.1, skip_export=True)
    said = "could not be compared with the vehicle's: RuntimeError: no eval mode"
    assert said in capsys.readouterr().err
    assert said in " ".join(result.details["advice"])
