"""Training on a multi-machine node, whose machines act as one through ``torch.distributed``.

Start the same script on every machine with ``torchrun``. Each process is a rank, and all ranks must
make the same calls in the same order. ``pipeline`` splits a model over the ranks, ``data_parallel``
splits the batches, and ``join`` connects the node to a job.
"""

# This package is public, so its docstring is for users.
# It may import ``_inference``, ``_join`` and the layers below.

from hetertrain.site import devices
from hetertrain.site.plan import Placement, Plan
from hetertrain_core.base.systems import require_linux

require_linux("hetertrain.site")  # The imports below would fail less clearly on Windows.

try:
    from hetertrain.site.ranks import init
    from hetertrain.site.replica import Replica, data_parallel
    from hetertrain.site.session import SiteSession, join
    from hetertrain.site.stage import Stage, pipeline
except ImportError:
    devices.check_torch()  # Builds for boards are often old, or lack torch.distributed.
    raise

__all__ = [
    "Placement",
    "Plan",
    "Replica",
    "SiteSession",
    "Stage",
    "data_parallel",
    "init",
    "join",
    "pipeline",
]
