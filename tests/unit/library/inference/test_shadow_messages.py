"""The messages between an application and its shadow's process."""

import io
import socket
import tracemalloc
from concurrent.futures import ThreadPoolExecutor

import msgpack
import numpy as np
import pytest

from hetertrain._inference.shadow import shadow_run, shared_inputs
from hetertrain._inference.shadow.shadow_process import HEAD_BYTES_MAX, LENGTH_BYTES, receive, send
from tests.support.nodes.model_folder import DOUBLE


def carried(message):
    near, far = socket.socketpair()
    near.settimeout(60), far.settimeout(60)
    with near, far, far.makefile("rb") as stream, ThreadPoolExecutor(1) as pool:
        pool.submit(send, near, message)
        return receive(stream)


def announcing(*arrays):
    head = msgpack.packb([msgpack.ExtType(0, msgpack.packb(each)) for each in arrays])
    return len(head).to_bytes(LENGTH_BYTES) + head


@pytest.mark.parametrize(
    "array",
    [
        np.array(1.5, np.float16),
        np.zeros((0, 4), np.int64),
        np.array([True, False]),
        np.array(["left", "Straße", ""]),
        np.arange(24, dtype=">i4").reshape(2, 3, 4).T,
        np.arange(60_000.0)[::2],
        np.broadcast_to(np.float32(7), (3, 5)),
    ],
    ids=["scalar", "empty", "bool", "text", "transposed", "strided", "broadcast"],
)
def test_arrays_arrive_unchanged_and_writable_among_plain_values(array):
    first, plain, second = carried([array, {1: [0.5]}, {"x": array}])
    np.testing.assert_array_equal(first, array, strict=True)
    np.testing.assert_array_equal(second["x"], array, strict=True)
    assert (plain, first.flags.writeable) == ({1: [0.5]}, True)


def test_a_frame_takes_no_memory_on_its_way_but_that_of_its_destination():
    frame = np.ones((3, 720, 1280), np.float32)
    tracemalloc.start()
    try:
        carried({"x": frame})
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak_bytes < 1.5 * frame.nbytes


@pytest.mark.parametrize(
    "content",
    [
        (HEAD_BYTES_MAX + 1).to_bytes(LENGTH_BYTES),
        announcing(("|O8", [1])),
        announcing(("(99,)f4", [1])),
        announcing(("<U0", [1 << 40])),
        announcing(("<f4", [1 << 40, 1 << 40])),
        announcing(("<f4", [200]), ("<f4", [200])),
        announcing(("<f4", [-200]), ("<f4", [400])),
        announcing(("<f4", ["rows", 1 << 40])),
        announcing(("<f3", [1])),
        announcing(7),
    ],
)
def test_a_damaged_or_oversized_message_is_refused_before_its_values_are_read(content):
    with pytest.raises((ValueError, TypeError)):
        receive(io.BytesIO(content), 1000)


def test_a_message_that_is_cut_anywhere_gives_no_array():
    content = announcing(("<f4", [2])) + bytes(8)
    for length in range(len(content)):
        with pytest.raises(EOFError):
            receive(io.BytesIO(content[:length]))


@pytest.mark.parametrize("can_share", [True, False])
def test_a_shadow_gets_each_large_input_as_it_was_at_its_prediction(car, monkeypatch, can_share):
    monkeypatch.setattr(shared_inputs, "CAN_SHARE_MEMORY", can_share)
    monkeypatch.setattr(shared_inputs, "SHARED_BYTES", 200_000)  # Each third input does not fit.
    car.install(), car.install(DOUBLE, "shadow")
    rows = np.zeros((20_001, 1), np.float32)
    with car.runner() as model:
        for key in range(1, 7):
            rows[:] = key
            model.predict(rows, key=key), model.observe(key, rows)
            if key == 3:
                model.flush()
    assert sorted(car.errors("candidate")) == [1, 2, 3, 4, 5, 6]


def test_a_shadow_with_too_large_outputs_fails_and_the_active_model_goes_on(car, monkeypatch):
    monkeypatch.setattr(shadow_run, "ANSWER_BYTES_MAX", 3)
    car.install(), car.install(DOUBLE, "shadow")
    with car.runner() as model:
        assert model.predict([1], key=1).outputs
        assert model.observe(1, 1)
    assert "too large" in str(car.warned()["shadow_failed"])
