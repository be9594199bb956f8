"""The cloud side: the aggregator of a job, its journal and its checkpoints."""

import hetertrain.moved  # noqa: F401  # old module names
