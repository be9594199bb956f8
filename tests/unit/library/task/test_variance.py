"""Vector arithmetic that knows no layout never gives a node's model a negative variance."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn

from hetertrain._task import read_tensors, write_tensors
from hetertrain_core.aggregation.queue import LocalStep
from hetertrain_core.learning.layout import ParameterLayout, Vector
from hetertrain_core.protocol.model import Checkpoint, Model
from hetertrain_edge.updates.local_merge import LocalMerge
from hetertrain_vehicle.worker.local_model import LocalModel
from tests.support.builders import make_config, make_update

LAYOUT = ParameterLayout.of({"running_mean": np.zeros(1), "running_var": np.ones(1)}, ())
NO_INTEGERS = np.empty(0, np.int64)


def both(value: float) -> Vector:
    return np.full(LAYOUT.size, value, np.float32)


def loaded(vector: Vector) -> nn.BatchNorm1d:
    model = nn.BatchNorm1d(1, momentum=1.0)
    write_tensors(model, LAYOUT.unflatten(vector, NO_INTEGERS))
    return model.eval()


def merged(vector: Vector, *deltas: Vector) -> Vector:
    merge = LocalMerge(Model(Checkpoint(0, vector, NO_INTEGERS), make_config()))
    for index, delta in enumerate(deltas):
        merge.add(make_update(f"n{index}", 1, delta), LocalStep(len(deltas)))
    return merge.checkpoint.vector


def test_a_node_clamps_the_negative_variance_of_a_gateway_local_model() -> None:
    model = loaded(merged(both(0.2), both(-0.8)))
    assert model(torch.ones(2, 1)).isfinite().all()
    assert model.running_mean < 0


def test_a_node_clamps_a_variance_that_rebasing_made_negative() -> None:
    local = LocalModel()
    local.rebase(both(1.0))
    local.vector[:] = both(0.1)
    local.rebase(both(0.2))
    assert loaded(local.vector[:]).running_var == 0


def test_clamping_leaves_the_vector_and_exact_tensors_unchanged() -> None:
    vector = both(-0.5)
    loaded(vector)
    assert LAYOUT.unflatten(vector, NO_INTEGERS, is_exact=True)["running_var"] == -0.5


@pytest.mark.parametrize("num_nodes", [1, 20])
def test_the_next_updates_repair_a_negative_variance_without_overshoot(num_nodes: int) -> None:
    vector, batch = both(-0.5), torch.tensor([[0.0], [0.2]])
    model = loaded(vector).train()
    model(batch)
    delta = LAYOUT.flatten(read_tensors(model))[0] - vector
    assert merged(vector, *[delta] * num_nodes)[1] == pytest.approx(batch.var().item(), abs=1e-3)
