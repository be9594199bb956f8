"""A model is rebuilt exactly from any other, and cheaply from a similar one."""

import numpy as np
import pytest

from hetertrain_core.base.errors import PayloadError
from hetertrain_core.codec import Tensor
from hetertrain_core.codec.planes import DONE, INDEX, PlaneReplica, PlaneSource, near

SIZE = 100_003
HELD, NOISE = np.random.default_rng(0).standard_normal((2, SIZE), np.float32)
MOVED = HELD + NOISE / 100
ROUNDED = near(MOVED, HELD, [Tensor(SIZE)])


def cost(wanted, base):
    """Rebuild a model, and return the bytes in model sizes."""
    source, replica, num_bytes = PlaneSource(wanted), PlaneReplica(base.copy()), 0
    for stage in range(DONE):
        segments = np.flatnonzero(replica.stages == stage)
        num_bytes += len(content := source.read(stage, segments))
        replica.write(stage, segments, content)
        assert not replica.write(stage, segments, content), "a repeated answer changes nothing"
    assert replica.is_done
    assert replica.vector.tobytes() == wanted.tobytes()
    return num_bytes / wanted.nbytes


def test_the_cost_follows_the_distance():
    assert cost(HELD, HELD) < 0.005
    assert cost(ROUNDED, HELD) < 0.13
    assert cost(ROUNDED, HELD + NOISE[::-1] / 10) < 0.25
    assert cost(ROUNDED, np.zeros_like(HELD)) < 0.35
    assert cost(MOVED, HELD) < 1.01


def test_a_new_head_costs_only_itself():
    assert cost(np.concatenate((HELD[:-1000], NOISE[:1000])), HELD) < 0.02


@pytest.mark.parametrize("odd", [0.0, -0.0, 1e-45, 1.0, 2.0**-110, 2.0**120, -3e38])
@pytest.mark.parametrize("base", [0.0, 1e30, np.nan])
def test_any_values_arrive_exactly(odd, base):
    wanted = ROUNDED[:1000].copy()
    wanted[:300] = odd
    assert cost(wanted, np.full(1000, base, np.float32)) < 1.7


def test_rounding_is_slight_and_spares_statistics_small_and_frozen_tensors():
    tensors = [Tensor(2000, is_statistic=True), Tensor(600), Tensor(3000), Tensor(SIZE - 5600)]
    model = MOVED.copy()
    model[2600:5600] = HELD[2600:5600]
    rounded = near(model, HELD, tensors)
    assert np.array_equal(rounded[:5600], model[:5600])
    assert 0 < np.square(rounded - model).sum() < 0.1 * np.square(HELD - model).sum()


@pytest.mark.parametrize(("segment", "num_bytes"), [(0, 4), (400, 5)])
def test_a_malformed_answer_is_refused(segment, num_bytes):
    with pytest.raises(PayloadError, match="not stage 0"):
        PlaneReplica(HELD.copy()).write(INDEX, np.array([segment]), bytes(num_bytes))
