"""The in-vehicle client: the agent that talks and the trainer that learns."""

import hetertrain.moved  # noqa: F401  # old module names
