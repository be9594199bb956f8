"""The edge gateway: collects its cell's updates, merges them and passes versions down."""

import hetertrain.moved  # noqa: F401  # old module names
