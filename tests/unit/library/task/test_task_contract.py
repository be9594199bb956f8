"""Tasks as people write them: what is evaluated, loaded and released is what was trained."""

import json
import random
import re

import numpy as np
import pytest
import torch
from pydantic import BaseModel
from safetensors.torch import save_file
from torch import nn

import hetertrain
from hetertrain import Node, Task
from hetertrain._arrays import layout_of_arrays
from hetertrain._sandbox.task_process import export_task
from hetertrain._task import FROZEN_KEY, PARAMETERS_KEY, make_task, read_tensors
from hetertrain_cloud.aggregator.initial_model import from_task
from hetertrain_core.base.errors import LayoutError, TaskError
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.protocol.description import ModelDescription, are_alike, fingerprint
from hetertrain_core.protocol.messages import TrainCommand
from hetertrain_lab.driving import DrivingTask
from hetertrain_vehicle.trainer.trainer import Trainer

pytestmark = pytest.mark.forks_tasks

ROWS = torch.linspace(-1, 1, 48).reshape(16, 3)
NODE = Node(id="car")


class Knobs(BaseModel):
    slope: float = 0.5


class Plain(Task):
    Parameters = Knobs

    def __init__(self):
        self.slope = self.parameters.slope

    def model(self, _node):
        middle = (nn.BatchNorm1d(4), nn.LeakyReLU(self.slope), nn.Dropout())
        return nn.Sequential(nn.Linear(3, 4), *middle, nn.Linear(4, 1))

    def train_batches(self, _node):
        return ROWS.split(4)

    def examples(self, _node):
        return len(ROWS)

    def loss(self, model, batch):
        return (model(batch) - batch[:, :1]).square().mean()

    def evaluate(self, model, _node):
        return {"mse": self.loss(model, 9 * ROWS).item()}

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.1)


class Personal(Plain):
    local = ("4.*",)


class Unseeded(Plain):
    shared = ("4.*",)

    def model(self, node):
        model = super().model(node)
        model[0].bias.data += torch.tensor(
            np.random.default_rng().normal(size=4), dtype=torch.float32
        )
        return model


def evaluated(trainer, parameters="{}"):
    vector, integers = trainer.vector()
    command = TrainCommand(steps=0, is_fresh=False, parameters=parameters, integers=tuple(integers))
    return trainer.evaluate(command, vector)


def saved(tmp_path, state, metadata=None):
    save_file(state, tmp_path / "model.safetensors", metadata)
    return tmp_path / "model.safetensors"


def test_a_model_is_evaluated_in_eval_mode():
    trainer = Trainer(Plain(), NODE)
    found = trainer.measure()
    assert trainer.model.training
    assert found == Plain().evaluate(trainer.model.eval(), NODE)


def test_evaluating_changes_nothing_even_if_the_task_trains_in_it():
    class Careless(Personal):
        def evaluate(self, model, node):
            self.loss(model.train(), ROWS + random.random()).backward()
            self.optimizer(model).step()
            return super().evaluate(model, node)

    def weights(evaluates):
        trainer = Trainer(Careless(), NODE)
        for _ in range(3):
            trainer.step()
            assert not evaluates or trainer.measure()
        return trainer.model.state_dict()

    torch.testing.assert_close(weights(True), weights(False), rtol=0, atol=0)


def test_a_candidate_is_evaluated_with_the_parameters_that_trained_it():
    trainer, steep = Trainer(Plain(), NODE), Trainer(make_task(Plain, {"slope": 3}), NODE)
    assert steep.task.slope == 3
    assert evaluated(trainer, '{"slope": 3}').metrics == steep.measure() != trainer.measure()


@pytest.mark.slow
def test_an_output_that_is_read_by_attribute_keeps_its_type():
    from transformers.modeling_outputs import SequenceClassifierOutput

    class Wrapped(nn.Linear):
        def forward(self, rows):
            return SequenceClassifierOutput(logits=super().forward(rows))

    class Named(Plain):
        def model(self, _node):
            return Wrapped(3, 1)

        def evaluate(self, model, _node):
            return {"rows": len(model(ROWS).logits)}

    assert evaluated(Trainer(Named(), NODE)).metrics == {"rows": len(ROWS)}


def test_a_subclass_of_a_built_in_task_keeps_the_metrics_of_its_own_evaluate():
    own = type("Own", (DrivingTask,), {"evaluate": Plain.evaluate})
    assert (DrivingTask.headline_metric, own.headline_metric, own.headline_direction) == (
        "r2",
        None,
        None,
    )


def test_an_evaluation_that_raises_is_reported_and_ends_no_training():
    class Empty(Plain):
        def evaluate(self, _model, _node):
            return {"mse": 0 / 0}

    trainer = Trainer(Empty(), NODE)
    assert "ZeroDivisionError" in evaluated(trainer).failure
    assert trainer.step() > 0


def test_a_step_of_ones_own_accumulates_clips_and_keeps_its_schedule():
    numbers = []

    class Own(Plain):
        def local_step(self, model, optimizer, batches, step):
            numbers.append(step.number)
            for _ in range(2):
                with torch.autocast("cpu"):
                    loss = self.loss(model, next(batches))
                loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.01)
            optimizer.step()
            return loss

    trainer = Trainer(Own(), NODE)
    before = nn.utils.parameters_to_vector(trainer.model.parameters())
    trainer.step()
    moved = nn.utils.parameters_to_vector(trainer.model.parameters()) - before
    assert moved.norm().item() == pytest.approx(0.001, rel=0.01)
    assert trainer.model[1].num_batches_tracked == 2
    trainer.reset_optimizer()
    trainer.with_parameters('{"slope": 1}').step()
    assert numbers == [0, 1]


@pytest.mark.parametrize(
    ("patterns", "message"),
    [
        ({"local": ("4",)}, r"'4'.*did you mean '4.\*'"),
        ({"local": "4.*"}, "several patterns"),
        ({"shared": ("0.*", "haed.*")}, "haed"),
    ],
)
def test_a_pattern_that_matches_nothing_is_refused(patterns, message):
    with pytest.raises(LayoutError, match=message):
        Trainer(type("Typo", (Plain,), patterns)(), NODE)


def test_a_model_is_loaded_with_the_parameters_of_its_file_or_manifest(tmp_path):
    state = Plain().model(None).state_dict()
    file = saved(tmp_path, state, {PARAMETERS_KEY: '{"slope": 2}'})
    assert hetertrain.load_model(Plain(), file)[2].negative_slope == 2
    manifest = {"files": {file.name: {}}, "parameters": {"slope": 4}}
    (tmp_path / "manifest.json").write_text(json.dumps(manifest))
    assert hetertrain.load_model(Plain(), saved(tmp_path, state))[2].negative_slope == 4


def test_a_file_of_a_compiled_bfloat16_model_loads_and_one_that_lacks_a_layer_does_not(tmp_path):
    state = {f"_orig_mod.{n}": t for n, t in Plain().model(None).bfloat16().state_dict().items()}
    model = hetertrain.load_model(Plain(), saved(tmp_path, state))
    assert model[4].bias == state.pop("_orig_mod.4.bias")
    with pytest.raises(TaskError, match=r"lacks the tensor '4\.bias'"):
        hetertrain.load_model(Plain(), saved(tmp_path, state))


def test_frozen_tensors_that_are_not_the_jobs_are_named_on_nodes_and_when_loading(tmp_path):
    job = Trainer(Unseeded(), NODE)
    assert evaluated(Trainer(Unseeded(), NODE, job_frozen=job.frozen)).differing == ("0.bias",)
    shared = job.model[4:].state_dict()
    with pytest.raises(TaskError, match=r"frozen tensors .*0\.bias"):
        hetertrain.load_model(
            Unseeded(), saved(tmp_path, shared, {FROZEN_KEY: json.dumps(job.frozen)})
        )


def test_fingerprints_forgive_rounding_and_notice_order_and_fine_tuning():
    rng = np.random.default_rng(0)
    weights, noise = rng.normal(size=(2, 1 << 16)).astype(np.float32)
    others = (
        np.nextafter(weights, np.float32(9)),
        np.roll(weights, 1 << 14),
        weights + noise / 500,
    )
    alike = [are_alike(fingerprint(weights), fingerprint(other)) for other in others]
    assert alike == [True, False, False]


@pytest.mark.slow
def test_personal_layers_are_not_released_untrained(tmp_path, monkeypatch, request):
    monkeypatch.setenv("PYTHONPATH", str(request.config.rootpath))
    file = saved(tmp_path, Plain().model(None)[:4].state_dict())
    with pytest.raises(TaskError, match=r"4\.weight, 4\.bias"):
        export_task(None, tmp_path, f"{__name__}:Personal", {}, file, refuses_personal=True)


def test_a_warm_start_begins_with_the_file_or_names_what_would_not_arrive(tmp_path):
    state = {n: torch.ones_like(t) for n, t in Plain().model(None).state_dict().items()}
    file = saved(tmp_path, state)
    assert (from_task(f"{__name__}:Plain", 3, print, {}, file).initial.vector == 1).all()
    with pytest.raises(TaskError, match=r"'4\.\w+' .* would not reach"):
        from_task(f"{__name__}:Personal", 0, print, {}, file)


@pytest.mark.parametrize(
    ("change", "local", "message"),
    [
        ({}, (), ""),
        ({"0.bias": np.zeros(5)}, (), "'0.bias' has shape (5,) here, and (4,)"),
        ({"extra": np.zeros(1)}, (), "'extra' is not in"),
        ({}, ("4.bias",), "'4.bias' has the role local"),
    ],
)
def test_a_loop_fits_a_tasks_job_by_names_and_shapes(change, local, message):
    trainer = Trainer(Plain(), NODE)
    job = ModelDescription.from_bytes(ModelDescription(trainer.layout).to_bytes())
    own = layout_of_arrays(dict(read_tensors(trainer.model)) | change, local=local)
    found = job.mismatch(own, adapts=True)
    assert message in found
    assert bool(found) == bool(message)


def test_tensors_in_another_order_are_named_with_their_places():
    tensors = {name: np.zeros(1, np.float32) for name in "ab"}
    job, own = (ParameterLayout.of({n: tensors[n] for n in names}, "ab") for names in ("ab", "ba"))
    found = ModelDescription(job).mismatch(own, adapts=False)
    assert re.search("'b'.*before 'a'", found)
    tied = ParameterLayout.of(tensors, "ab", tied={"b": "a"})
    assert "tied to 'a'" in ModelDescription(job).mismatch(tied, adapts=False)


def test_arrays_without_names_are_asked_for_names(tmp_path):
    with pytest.raises(LayoutError, match="need names"):
        hetertrain.save_initial([np.zeros(2), np.zeros(2)], tmp_path / "initial")
