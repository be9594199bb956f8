"""Starts a task's model from the weights of an older model that has other tensors or names.

``convert.start_from`` is the way in, and needs PyTorch. After ``matching`` tensors, ``growing``
finds the old place of each entry (``axes``, ``widths``), refuses those that it cannot account for
(``doubts``), fills the rest (``filling``), and compares both models (``comparing``). These steps
learn about the model by running it (``probe``, ``watching``).

It may import what ``_task`` may.
"""

from hetertrain._task.conversion.report import Conversion

__all__ = ["Conversion"]
