"""A whole fleet on one machine: the demo, its example tasks and its report."""

import hetertrain.moved  # noqa: F401  # old module names

NEEDS = ("torch", "iotcore", "matplotlib")
"""The modules by which the extra ``lab`` is recognised."""
