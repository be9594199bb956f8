"""Large vectors wait on the disk, and stay in memory where the disk cannot take them."""

import errno
import shutil
import tempfile
from pathlib import Path

import numpy as np
import pytest

from hetertrain_core.storage import spill
from hetertrain_core.storage.spill import Spill

VECTOR = np.arange(1 << 16, dtype=np.float32)


@pytest.fixture(autouse=True)
def _small_vectors_spill(monkeypatch):
    monkeypatch.setattr(spill, "SPILL_BYTES_MIN", VECTOR.nbytes)


def test_a_spilled_vector_is_equal_read_only_and_has_no_name(tmp_path):
    spilled = (disk := Spill(tmp_path)).put(VECTOR)
    disk.release()

    assert spilled.tobytes() == VECTOR.tobytes()
    assert not spilled.flags.writeable
    assert disk.put(spilled) is spilled
    assert not list(tmp_path.iterdir())


def test_its_file_ends_with_its_last_view(tmp_path):
    view, maps = (disk := Spill(tmp_path)).put(VECTOR)[5:], Path("/proc/self/maps")
    assert str(tmp_path) in maps.read_text()
    del view
    disk.release()
    assert str(tmp_path) not in maps.read_text()


def test_a_small_vector_stays_in_memory(tmp_path):
    assert Spill(tmp_path).put(small := VECTOR[1:]) is small


def test_no_vector_takes_the_last_room_of_a_disk(tmp_path, monkeypatch):
    usage = shutil.disk_usage(tmp_path)._replace(free=7 * VECTOR.nbytes)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    assert Spill(tmp_path).put(VECTOR) is VECTOR


def test_a_failing_disk_leaves_the_vector_in_memory(tmp_path, monkeypatch):
    def fail(**_):
        raise OSError(errno.EIO, "the disk is broken")

    monkeypatch.setattr(tempfile, "TemporaryFile", fail)
    assert Spill(tmp_path).put(VECTOR) is VECTOR
