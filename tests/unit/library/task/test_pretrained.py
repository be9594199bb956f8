"""Which initial models count as trained, whether they come from a task or from a file."""

import pytest
import torch
from torch import nn

from hetertrain._sandbox.built_model import Built
from hetertrain._task import build_model
from hetertrain._task.pretrained import start_of
from hetertrain_cloud.aggregator.initial_model import from_file, from_task
from hetertrain_core.aggregation.bound import Start
from tests.support.tasks.faulty.faulty_cars import FaultyCars

REFERENCE = "tests.support.tasks.faulty.faulty_cars:FaultyCars"


def layer(weights=None, *, is_frozen=False):
    made = nn.Linear(4, 4)
    if weights is not None:
        made.load_state_dict({"weight": weights}, strict=False)
    return made.requires_grad_(not is_frozen)


def seeded():
    torch.manual_seed(0)
    return [layer()]


LOADED, ZEROS = torch.arange(16.0).reshape(4, 4), torch.zeros(4, 4)
MODELS = {
    "random": (lambda: [layer(), nn.LayerNorm(4), nn.Embedding(4, 4)], Start.RANDOM),
    "a head of zeros": (lambda: [layer(), layer(ZEROS)], Start.RANDOM),
    "a frozen backbone": (lambda: [layer(LOADED, is_frozen=True), layer()], Start.RANDOM),
    "loaded": (lambda: [layer(LOADED), nn.LayerNorm(4)], Start.TRAINED),
    "a seed of its own": (seeded, Start.PARTLY_TRAINED),
    "a new head": (lambda: [layer(LOADED), layer()], Start.PARTLY_TRAINED),
    "an adapter": (
        lambda: [layer(LOADED, is_frozen=True), layer(), layer(ZEROS)],
        Start.PARTLY_TRAINED,
    ),
}


@pytest.mark.parametrize(("layers", "wanted"), MODELS.values(), ids=MODELS)
def test_a_model_is_pretrained_if_training_can_spoil_loaded_weights(layers, wanted):
    class Layers(FaultyCars):
        def model(self):
            return nn.Sequential(*layers())

    model = build_model(task := Layers(), None)
    before = torch.random.get_rng_state()

    assert start_of(task, model) is wanted
    assert torch.equal(torch.random.get_rng_state(), before)


@pytest.mark.parametrize(("is_loaded", "is_warm"), [(False, False), (True, False), (False, True)])
def test_the_cloud_learns_it_from_a_task_and_from_a_packages_file(tmp_path, is_loaded, is_warm):
    parameters, file = {"is_pretrained": is_loaded}, tmp_path / "initial.safetensors"
    Built.of(FaultyCars, parameters).write(file, start=Start.TRAINED if is_warm else None)
    built = from_task(REFERENCE, 7, print, parameters, file if is_warm else None)

    assert built.start is from_file(file).start
    assert built.start is (Start.TRAINED if is_loaded or is_warm else Start.RANDOM)
