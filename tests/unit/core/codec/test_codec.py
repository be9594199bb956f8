"""What the codec promises about single payloads: limits, errors, hostile bytes, exact sums."""

from __future__ import annotations

import hashlib
import json
import struct
import tracemalloc
from pathlib import Path

import numpy as np
import pytest
import zstandard
from numpy.typing import NDArray

from hetertrain_core import codec
from hetertrain_core.base.errors import PayloadError
from hetertrain_core.codec.indices import decode_gaps, encode_gaps, plan_gaps
from hetertrain_core.codec.levels import LEVEL_MAX, LevelBlock, Reader, write_block
from tests.support.paths import ROOT

HEADER = struct.Struct("<BBHIff")
FLOATS, LEVELS = range(2)
GOLDEN = ROOT / "tests" / "golden"


def random_delta(size: int, seed: int = 0) -> NDArray[np.float32]:
    return np.random.default_rng(seed).standard_normal(size).astype(np.float32)


def levels(body: bytes, size: int = 9, step: float = 1.0, shift: float = 0.0) -> bytes:
    return HEADER.pack(1, LEVELS, 0, size, step, shift) + body


def test_no_budget_is_exact() -> None:
    delta = random_delta(1000)

    encoded = codec.encode(delta, None)

    assert encoded.decoded.dense().tobytes() == delta.tobytes()
    assert codec.decode(encoded.payload, 1000).tobytes() == delta.tobytes()


def test_a_budget_for_no_value_gives_an_empty_payload() -> None:
    encoded = codec.encode(random_delta(1000), codec.MINIMUM_BUDGET_BYTES)

    assert len(encoded.payload) == codec.MINIMUM_BUDGET_BYTES
    assert not encoded.decoded.num_kept


def test_a_budget_below_the_minimum_is_refused() -> None:
    with pytest.raises(ValueError, match="budget"):
        codec.encode(random_delta(10), codec.MINIMUM_BUDGET_BYTES - 1)


@pytest.mark.parametrize("wrong", [np.zeros(4), np.zeros((2, 2), np.float32)])
def test_other_than_a_float32_vector_is_refused(wrong: NDArray[np.float32]) -> None:
    with pytest.raises(ValueError, match="float32 vector"):
        codec.encode(wrong, None)


@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
@pytest.mark.parametrize("budget_bytes", [None, 1100, 40])
def test_a_delta_that_is_not_finite_is_never_encoded(bad: float, budget_bytes: int | None) -> None:
    delta = random_delta(1000)
    delta[17] = bad

    with pytest.raises(PayloadError):
        codec.encode(delta, budget_bytes)


@pytest.mark.parametrize("extreme", [1e37, 1.1754944e-38, 2.5e-43, 1e-45])
@pytest.mark.parametrize("budget_bytes", [400, 50])
def test_extreme_magnitudes_never_decode_further_off_than_zero(
    extreme: float, budget_bytes: int
) -> None:
    delta = np.full(300, extreme, np.float32)
    delta[::2] *= -1

    encoded = codec.encode(delta, budget_bytes)

    wide = delta.astype(np.float64)
    assert np.all(np.abs(encoded.decoded.dense() - wide) <= np.abs(wide))


@pytest.mark.parametrize("bits", [0.1, 0.3, 1, 2, 4])
def test_a_budget_loses_little_more_than_any_code_of_gaussian_values_must(bits: float) -> None:
    """The least that R bits a value can lose of their energy is 2**-2R (Shannon 1959)."""
    delta = random_delta(400_000)

    decoded = codec.encode(delta, int(bits * delta.size / 8)).decoded.dense()

    lost = np.square(delta - decoded, dtype=np.float64).sum() / np.square(delta).sum()
    assert lost < 1.75 * 2 ** (-2 * bits)


def test_one_step_serves_loud_and_quiet_layers() -> None:
    """What is quiet costs next to nothing, and all that is loud is there."""
    delta = random_delta(100_000)
    delta[10_000:] /= 1000

    encoded = codec.encode(delta, 5000)

    lost = np.linalg.norm(encoded.decoded.dense() - delta) / np.linalg.norm(delta)
    assert lost < 0.15


def test_what_is_kept_is_larger_than_what_is_not() -> None:
    delta = random_delta(300_000)
    delta[::7] *= 100
    delta[200_000:] = 0

    is_kept = codec.encode(delta, 4000).decoded.dense() != 0

    assert np.count_nonzero(is_kept) > 1000
    assert np.abs(delta[is_kept]).min() >= np.abs(delta[~is_kept]).max()


def test_zeros_are_never_kept() -> None:
    delta = np.zeros(1000, np.float32)
    delta[[3, 500]] = 1, -1

    np.testing.assert_allclose(codec.encode(delta, 900).decoded.dense(), delta, rtol=1e-6)


@pytest.mark.parametrize("budget_bytes", [100, 4000, 40_000, 90_000])
def test_most_of_the_budget_is_used_where_there_is_enough_to_send(budget_bytes: int) -> None:
    used = len(codec.encode(random_delta(100_000), budget_bytes).payload)

    assert 0.9 * budget_bytes <= used <= budget_bytes


@pytest.mark.parametrize("size", [128, 16_513, 2_113_665])
def test_gaps_of_every_length_survive(size: int) -> None:
    delta = np.zeros(size, np.float32)
    delta[[0, size - 1]] = 127

    np.testing.assert_allclose(codec.encode(delta, 60).decoded.dense(), delta, rtol=1e-6)


@pytest.mark.combinations
@pytest.mark.variations
@pytest.mark.parametrize("size", [1, 2, 255, 1000, 1001])
@pytest.mark.parametrize("largest", [1, 7, 8, 127, 128, LEVEL_MAX])
@pytest.mark.parametrize("share", [0.01, 1.0])
def test_levels_survive_whatever_their_size_and_number(
    size: int, largest: int, share: float
) -> None:
    """Small ones with a few that are larger, and all alike."""
    rng = np.random.default_rng(size)
    for most in (1, largest):
        found = rng.integers(-most, most + 1, size)
        found[rng.random(size) > share] = 0
        found[rng.integers(size)] = -largest
        kept = np.flatnonzero(found).astype(np.int32)
        for block in (
            LevelBlock(size, None, found.astype(np.int16)),
            LevelBlock(size, kept, found[kept]),
        ):
            reader = Reader(np.frombuffer(write_block(block), np.uint8))
            read, again = reader.block(size), np.zeros(size, np.int64)
            again[... if read.places is None else read.places] = read.levels
            assert reader.is_done
            assert np.array_equal(again, found)


@pytest.mark.parametrize(
    ("share", "within"), [(0.0001, 1.02), (0.01, 1.0075), (0.1, 1.02), (0.4, 1.04)]
)
def test_indices_take_little_more_than_their_entropy(share: float, within: float) -> None:
    size = 2_000_000
    indices = np.flatnonzero(np.random.default_rng(1).random(size) < share)

    code = encode_gaps(plan_gaps(indices))

    p = indices.size / size
    entropy_bytes = -size * (p * np.log2(p) + (1 - p) * np.log2(1 - p)) / 8
    assert len(code) <= entropy_bytes * within
    assert np.array_equal(decode_gaps(np.frombuffer(code, np.uint8), indices.size, size), indices)


def test_indices_cost_less_where_density_varies() -> None:
    rng = np.random.default_rng(1)
    density = np.repeat([0.0005, 0.05, 0.001, 0.02], 500_000)
    indices = np.flatnonzero(rng.random(density.size) < density)
    one_for_all = np.flatnonzero(rng.random(density.size) < density.mean())

    assert plan_gaps(indices).num_bytes < 0.9 * plan_gaps(one_for_all).num_bytes


@pytest.mark.parametrize("path", sorted(GOLDEN.glob("codec_*.bin")), ids=lambda path: path.stem)
def test_payloads_of_this_version_are_read(path: Path) -> None:
    expected = json.loads((GOLDEN / "codec.json").read_text())[path.stem]

    decoded = codec.decode(path.read_bytes(), expected["size"])

    digest = hashlib.blake2b(decoded.astype("<f4").tobytes(), digest_size=16).hexdigest()
    assert digest == expected["decoded_blake2b"]


def every_form() -> dict[str, bytes]:
    """Return a short payload of each kind."""
    small, wide = random_delta(40), np.zeros(40_000, np.float32)
    wide[[3, 250, 30_000]] = 1, -20, 3
    tailed = random_delta(200)
    tailed[7] *= 1e4
    return {
        "floats": codec.encode(small, None).payload,
        "sparse": codec.encode(small, 28).payload,
        "halves": codec.encode(small, 60).payload,
        "bytes": codec.encode(small, 80).payload,
        "wide gaps": codec.encode(wide, 60).payload,
        "exceptions": codec.encode(tailed, 200).payload,
        "empty": codec.encode(small, codec.MINIMUM_BUDGET_BYTES).payload,
    }


FORMS = every_form()


@pytest.mark.parametrize("payload", FORMS.values(), ids=FORMS)
def test_every_truncation_and_every_extension_is_refused(payload: bytes) -> None:
    size = HEADER.unpack_from(payload)[3]

    for length in range(len(payload)):
        if length != HEADER.size or payload[1] == FLOATS:  # A header alone is a vector of zeros.
            with pytest.raises(PayloadError):
                codec.parse(payload[:length], size)
    with pytest.raises(PayloadError):
        codec.parse(payload + b"\0", size)


@pytest.mark.variations
@pytest.mark.parametrize("payload", FORMS.values(), ids=FORMS)
def test_every_changed_byte_is_refused_or_still_names_valid_places(payload: bytes) -> None:
    size = HEADER.unpack_from(payload)[3]

    for place in range(len(payload)):
        for mask in (1, 2, 4, 8, 16, 32, 64, 128, 255):
            changed = bytearray(payload)
            changed[place] ^= mask
            try:
                decoded = codec.parse(bytes(changed), size)
            except PayloadError:
                continue
            assert decoded.dense().shape == (size,)
            assert np.isfinite(decoded.dense()).all()


def base(frame: bytes, width: int = 8) -> bytes:
    """Return the body of a block with a base and no exceptions."""
    return bytes([width, len(frame)]) + frame + b"\0"


@pytest.mark.parametrize(
    "payload",
    [
        pytest.param(levels(b"\0\0", step=np.nan), id="NaN step"),
        pytest.param(levels(b"\0\0", step=np.inf), id="infinite step"),
        pytest.param(levels(b"\0\0", step=-1.0), id="negative step"),
        pytest.param(levels(b"\0\0", shift=1.5), id="shifted by more than a step"),
        pytest.param(levels(b"\0\1\2\0\2\0\0", step=9e37), id="places cut off"),
        pytest.param(levels(b"\0\x0a"), id="more places than values"),
        pytest.param(levels(b"\0\1\0"), id="a place in no byte"),
        pytest.param(levels(b"\0\x80\0"), id="a number that is not in its shortest form"),
        pytest.param(levels(b"\0" + b"\xff" * 6), id="a number without end"),
        pytest.param(levels(b"\0\0\0"), id="behind the last block"),
        pytest.param(levels(b"\3\0"), id="width unknown"),
        pytest.param(levels(base(b"no frame")), id="no frame of zstd"),
        pytest.param(levels(base(zstandard.compress(bytes(8)))), id="a level too few"),
        pytest.param(levels(base(zstandard.compress(bytes(9)) + b"\0")), id="behind the frame"),
        pytest.param(levels(base(zstandard.compress(bytes(18)), 4)), id="halves of another size"),
        pytest.param(HEADER.pack(1, FLOATS, 0, 9, 0, 0) + b"\xff" * 36, id="NaN value"),
        pytest.param(HEADER.pack(1, FLOATS, 0, 9, 0, 0) + bytes(32), id="a value too few"),
        pytest.param(HEADER.pack(1, FLOATS, 0, 9, 1, 0) + bytes(36), id="exact, with a step"),
        pytest.param(HEADER.pack(9, LEVELS, 0, 9, 1, 0), id="version unknown"),
        pytest.param(HEADER.pack(1, 2, 0, 9, 1, 0), id="form unknown"),
        pytest.param(HEADER.pack(1, LEVELS, 1, 9, 1, 0), id="reserved bits set"),
        pytest.param(levels(b"", size=8), id="other size"),
    ],
)
def test_a_malformed_payload_is_refused_and_changes_no_sum(payload: bytes) -> None:
    sums = np.zeros(9, np.int64)

    with pytest.raises(PayloadError):
        codec.decode_into(sums, payload, 1.0)

    assert not sums.any()


@pytest.mark.parametrize("body", [b"\0\xff\xff\x3f\1\0", b"\x08\7" + bytes(7), bytes(100)])
def test_a_payload_that_claims_a_huge_vector_takes_little_memory(body: bytes) -> None:
    size = 2**31 - 1

    tracemalloc.start()
    with pytest.raises(PayloadError):
        codec.parse(levels(body, size), size)
    peak_bytes = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()

    assert peak_bytes < 100_000


def test_a_value_that_could_overflow_a_sum_is_refused() -> None:
    sums = np.zeros(2, np.int64)
    payload = codec.encode(np.array([1, 1024.5], np.float32), None).payload

    with pytest.raises(PayloadError, match="overflow"):
        codec.decode_into(sums, payload, 1.0)

    assert not sums.any()


def test_terms_round_half_to_even_on_the_grid() -> None:
    sums = np.zeros(4, np.int64)
    halves = np.array([0.5, 1.5, 2.5, -0.5], np.float32) * np.float32(2.0**-32)

    codec.decode_into(sums, codec.encode(halves, None).payload, 1.0)

    assert sums.tolist() == [0, 2, 2, 0]


@pytest.mark.variations
@pytest.mark.parametrize("offset", range(8))
@pytest.mark.parametrize("budget_bytes", [None, 300_000, 9_000])
def test_a_payload_that_is_taken_over_decodes_to_the_same(
    offset: int, budget_bytes: int | None
) -> None:
    delta = random_delta(300_000)
    payload = codec.encode(delta, budget_bytes).payload
    content = memoryview(bytearray(offset) + payload)[offset:]

    owned = codec.decode_owned(content, delta.size)

    assert owned.tobytes() == codec.decode(payload, delta.size).tobytes()
    assert owned.flags.writeable
    assert (owned.base is None) == (budget_bytes is not None)


def test_a_whole_model_is_the_payload_that_encodes_it_exactly() -> None:
    head, values = codec.whole(delta := random_delta(1000))

    assert head + bytes(values) == codec.encode(delta, None).payload


def test_norm_and_peak_are_those_of_the_dense_vector() -> None:
    delta = random_delta(200_000)

    dense = codec.parse(codec.encode(delta, None).payload, delta.size)
    sparse = codec.parse(codec.encode(delta, 9000).payload, delta.size)

    for decoded in (dense, sparse):
        wide = decoded.dense().astype(np.float64)
        assert decoded.norm() == pytest.approx(np.linalg.norm(wide), rel=1e-7)
        assert decoded.peak() == np.abs(wide).max()


def test_an_empty_vector_has_a_payload_too() -> None:
    payload = codec.encode(np.empty(0, np.float32), None).payload

    decoded = codec.parse(payload, 0)

    assert (decoded.num_kept, decoded.norm(), decoded.peak()) == (0, 0.0, 0.0)
