"""A ``tmp_path`` in memory, for tests in virtual time: they sync thousands of files."""

import pytest

from hetertrain_lab.sim.simulator import memory_directory


@pytest.fixture
def tmp_path():
    """A new folder. Not for tests of what the sandbox hides: tasks may use all of /dev/shm."""
    with memory_directory() as directory:
        yield directory
