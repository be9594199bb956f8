"""No tensor starves another."""

from contextlib import suppress

import numpy as np
import pytest

from hetertrain_core import codec
from hetertrain_core.base.errors import PayloadError
from hetertrain_core.codec import Tensor


def delta_of(*tensors):
    """Return a delta with a tensor for each (size, scale)."""
    rng = np.random.default_rng(0)
    return np.concatenate([rng.normal(0, s, n) for n, s in tensors]).astype(np.float32)


def sent(delta, budget, tolerance=0.0, **options):
    encoded = codec.encode(delta, budget, tolerance, **options)
    assert len(encoded.payload) <= budget
    decoded = codec.decode(encoded.payload, delta.size)
    assert decoded.tobytes() == encoded.decoded.dense().tobytes()
    return decoded


def lost(delta, decoded):
    return np.square(delta - decoded).sum() / np.square(delta).sum()


@pytest.mark.variations
@pytest.mark.parametrize("large", [50, 1823, 1e9])
@pytest.mark.parametrize("place", [0, 500_001])
@pytest.mark.parametrize("tolerance", [0, 0.4])
def test_one_large_value_leaves_room_for_a_million_small_ones(large, place, tolerance):
    delta = np.random.default_rng(0).uniform(-5e-4, 5e-4, 1_000_001).astype(np.float32)
    delta[place] = large
    decoded = sent(delta, 200_000, tolerance)
    assert decoded[place] == pytest.approx(large, rel=0.01)
    assert lost(np.delete(delta, place), np.delete(decoded, place)) < max(tolerance, 0.15) + 0.02


@pytest.mark.parametrize(
    "tensors",
    [
        [(200_000, 1e-4), (5000, 30), (1, 1e4)],
        [(100_000, 1e-5), (100_000, 1e-2)],
        [(200_000, 1e-2), (500, 1e-5)],
    ],
    ids=["unscaled head", "two learning rates", "slow small layer"],
)
def test_each_tensor_meets_the_tolerance(tensors):
    delta, sizes = delta_of(*tensors), [size for size, _ in tensors]
    decoded = sent(delta, 100_000, 0.4, tensors=[Tensor(size) for size in sizes])
    parts = (np.split(each, np.cumsum(sizes)[:-1]) for each in (delta, decoded))
    assert max(map(lost, *parts, strict=False)) < 0.45


def test_each_statistic_keeps_its_precision_and_no_variance_overshoots():
    delta = delta_of((100_000, 1e-4), (64, 0))
    delta[-64:] = -np.logspace(-6, 4, 64)
    decoded = sent(delta, 20_000, 0.4, tensors=[Tensor(100_000), Tensor(64, is_statistic=True)])
    shares = decoded[-64:] / delta[-64:]
    assert 0.99 < shares.min() <= shares.max() <= 1
    assert lost(delta[:-64], decoded[:-64]) < 0.45


def test_version_1_is_written_for_older_nodes_and_where_one_step_suits_all():
    uneven, even = delta_of((9000, 1e-4), (1, 50)), delta_of((9000, 1), (1000, 2))
    assert codec.encode(uneven, 4000).payload[0] == 3
    assert codec.encode(uneven, 4000, tensors=None).payload[0] == 1
    assert codec.encode(even, 4000, tensors=[Tensor(9000), Tensor(1000)]).payload[0] == 1


MIXED = delta_of((3000, 1e-3), (2000, 0), (2000, 1), (20, 100))
TENSORS = [Tensor(3000), Tensor(2000), Tensor(2000), Tensor(20, is_statistic=True)]


@pytest.mark.parametrize("budget", [16, 255, 256, 300, 1000, 6000])
def test_a_payload_fits_and_is_merged_and_weighed_as_the_values_it_decodes_to(budget):
    payload = codec.encode(MIXED, budget, tensors=TENSORS).payload
    parsed = codec.parse(payload, MIXED.size)
    plain, sums = codec.Decoded(MIXED.size, parsed.dense()), np.zeros((2, MIXED.size), np.int64)
    codec.add_into(sums[0], parsed, 0.3)
    codec.add_into(sums[1], plain, 0.3)
    assert len(payload) <= budget
    assert np.array_equal(*sums)
    assert (parsed.peak(), parsed.norm()) == (plain.peak(), plain.norm())
    assert np.array_equal(parsed.scaled(-0.5).dense(), plain.floats * -0.5)


def test_a_frozen_tensor_is_not_rounded_to_a_grid():
    model = delta_of((MIXED.size, 1))
    difference = codec.encode(MIXED, 2000, tensors=TENSORS, with_grids=True).decoded
    assert difference.has_grids
    assert np.array_equal(difference.applied_to(model)[3000:5000], model[3000:5000])


def test_a_damaged_section_is_refused_or_finite():
    payload = codec.encode(MIXED, 400, tensors=TENSORS, with_grids=True).payload
    for place in range(140):
        with pytest.raises(PayloadError):
            codec.parse(payload[:place], MIXED.size)
        for byte in (0, 0x7F, 0xFF):
            with suppress(PayloadError):
                damaged = payload[:place] + bytes([byte]) + payload[place + 1 :]
                assert np.isfinite(codec.parse(damaged, MIXED.size).applied_to(MIXED)).all()


@pytest.mark.parametrize("tensors", [(), (Tensor(MIXED.size, is_statistic=True),)])
def test_nothing_that_may_be_a_variance_is_rounded_to_a_grid(tensors):
    assert not codec.encode(MIXED, 2000, tensors=tensors, with_grids=True).decoded.has_grids
