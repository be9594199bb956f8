"""The export method of a task that is released."""

from __future__ import annotations

from tests.support.processes.over_the_air import TASK

EXPORTS = (
    TASK
    + """
    def inputs(self):
        return torch.zeros(2, 1)
"""
)
