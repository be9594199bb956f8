"""Simulations write their files to memory, and some have less time to settle."""

import pytest

from hetertrain_lab.sim.simulator import SimulatedFleet
from tests.support.machine.memory_files import tmp_path

__all__ = ["tmp_path"]


@pytest.fixture
def settles_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the final checks 15 s after the faults end. The usual minute is most of a short run."""
    monkeypatch.setattr(SimulatedFleet, "calm_seconds", 15.0)
