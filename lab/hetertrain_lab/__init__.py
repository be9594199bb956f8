"""A whole fleet on one machine: the demo, its example tasks and its report."""

import hetertrain.moved  # noqa: F401  # old module names
