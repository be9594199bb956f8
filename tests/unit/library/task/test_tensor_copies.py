"""The shortcuts that copy and check a model's tensors give the plain results."""

import numpy as np
import pytest
from torch import nn

from hetertrain._task import write_tensors
from hetertrain_core.learning.layout import ParameterLayout


@pytest.mark.parametrize(
    ("values", "found"),
    [([3e38, 3e38], None), ([np.inf, -np.inf], "w"), ([1, np.nan], "w"), ([1e39, -1e39], "w")],
)
def test_a_tensor_is_finite_by_its_values_and_not_by_their_sum(values, found):
    tensors = {"w": np.array(values)}
    assert ParameterLayout.of(tensors, {"w"}).not_finite(tensors) == found


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("array", [np.ones(2), np.broadcast_to(1.0, 2), np.arange(2.0)[::-1]])
def test_any_array_is_copied_into_a_model(array):
    model = nn.Linear(1, 2).double()
    write_tensors(model, {"bias": array})
    assert model.bias.tolist() == array.tolist()
    assert not np.shares_memory(model.bias.detach().numpy(), array)
