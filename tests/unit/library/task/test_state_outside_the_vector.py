"""State that does not travel is either the same everywhere, or named before a release."""

import json
import warnings

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from torch import nn

import hetertrain
from hetertrain import Node, Task
from hetertrain._task import FROZEN_KEY, build_model, evaluate, frozen_of, layout_of, personal_of
from hetertrain_core.base.errors import TaskError
from hetertrain_core.protocol.description import differing

CAR = Node(id="car")


class Scaled(nn.Module):
    def __init__(self, mean):
        super().__init__()
        self.mean, self.head = mean, nn.Linear(3, 1)


class Given(Task):
    """Builds a model around the mean of a node's data, which the cloud does not have."""

    def __init__(self, wrap=torch.as_tensor, local=()):
        self.wrap, self.local = wrap, local

    def model(self, node):
        return nn.Sequential(Scaled(self.wrap(np.full(3, 0.0 if node is None else 40.0))))

    def evaluate(self, model, _node):
        return {"mae": model[0].head(torch.ones(3)).abs().mean()}

    train_batches = examples = loss = optimizer = None


def fixed(array):
    return nn.Parameter(torch.as_tensor(array), requires_grad=False)


def names_that_differ(task):
    return differing(*(frozen_of(task, build_model(task, node)) for node in (CAR, None)))


@pytest.mark.parametrize(
    "task",
    [Given(), Given(np.asarray), Given(fixed, ("*.mean",))],
    ids=["tensor attribute", "array attribute", "local parameter that is never trained"],
)
def test_a_nodes_own_scaling_is_named(task):
    assert names_that_differ(task) == ("0.mean",)


def test_an_attribute_that_is_declared_local_may_differ():
    task = Given(local=("*.mean",))
    assert layout_of(task, build_model(task, CAR)).size == 4
    assert names_that_differ(task) == ()


def test_a_model_is_not_loaded_around_another_attribute(tmp_path):
    task, file = Given(), tmp_path / "model.safetensors"
    trained = build_model(task, CAR)
    save_file(trained.state_dict(), file, {FROZEN_KEY: json.dumps(frozen_of(task, trained))})
    with pytest.raises(TaskError, match=r"frozen tensors .*0\.mean"):
        hetertrain.load_model(task, file)


def test_attributes_that_follow_from_weights_are_not_frozen():
    model = nn.Sequential(nn.utils.spectral_norm(nn.Linear(3, 3)), nn.Linear(3, 3), nn.GRU(3, 3))
    model[1].view, model[1].twice = model[1].weight.detach()[1:], 2 * model[1].weight
    model[1].labels = np.array(["a", "b"])
    assert frozen_of(Given(), model) == {}


def test_a_frozen_local_base_is_compared_and_is_not_personal():
    base = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3)).requires_grad_(False)
    model = nn.Sequential(base, nn.BatchNorm1d(3), nn.Linear(3, 1))
    task = Given(local=("0.*", "1.running_*"))
    assert personal_of(task, model) == ["1.running_mean", "1.running_var"]
    assert set(frozen_of(task, model)) == {
        name for name, each in base.state_dict(prefix="0.").items() if each.is_floating_point()
    }


def test_a_metric_may_be_a_tensor_with_a_gradient():
    task, was_always = Given(), torch.is_warn_always_enabled()
    torch.set_warn_always(True)  # Otherwise torch warns once in a process.
    try:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            metrics, _ = evaluate(task, build_model(task, CAR), CAR)
    finally:
        torch.set_warn_always(was_always)
    assert metrics["mae"] > 0
    assert not caught
