"""A dry run keeps few copies of a large model."""

import weakref

import pytest
from torch import nn

from hetertrain._sandbox.task_process import INITIAL_MODEL
from hetertrain_bench.speed.perceptrons import Tiny, write_initial
from hetertrain_core.storage import spill
from hetertrain_vehicle.dry_run import stages
from tests.support.tasks.dry_runs import dry_run


@pytest.mark.soak
def test_only_the_trainers_model_lives_and_the_initial_model_is_the_built_one(
    tmp_path, monkeypatch
):
    for module in (spill, stages):
        monkeypatch.setattr(module, "SPILL_BYTES_MIN", 1024)
    models, seen = weakref.WeakSet[nn.Module](), []

    class Counted(Tiny):
        def model(self, node=None):
            models.add(model := super().model(node))
            return model

        def evaluate(self, model, node):
            seen.append((len(models), any(each.grad is not None for each in model.parameters())))
            return super().evaluate(model, node)

    assert dry_run(Counted, tmp_path) == []
    write_initial(Tiny, built := tmp_path / "built.safetensors")

    assert set(seen) == {(1, False)}
    assert (tmp_path / INITIAL_MODEL).read_bytes() == built.read_bytes()
