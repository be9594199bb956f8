"""Our components of FLARE's job. They run in the processes that FLARE starts for it, which have
working directories of their own.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch
from nvflare.apis.dxo import DXO, DataKind, MetaKey, from_shareable
from nvflare.apis.executor import Executor
from nvflare.app_common.app_constant import AppConstants
from nvflare.app_common.app_event_type import AppEventType
from nvflare.widgets.widget import Widget

from hetertrain_bench.rivals.learner import Floats, tensors
from hetertrain_bench.rivals.runner import NodeArguments, PacedLearner, hand_in


class Model(torch.nn.ModuleList):
    """Holds the learner's weights for the server's optimiser."""

    def __init__(self, folder: str) -> None:
        super().__init__([torch.nn.Module(), torch.nn.Module()])
        self.folder = folder
        for name, array in tensors(np.load(Path(folder, "initial.npy"))).items():
            layer, kind = name.split(".")
            self[int(layer)].register_parameter(kind, torch.nn.Parameter(torch.tensor(array)))


class Trainer(Executor):  # type: ignore[misc]  # FLARE is not installed beside us
    """Trains for a round. FLARE's runner of scripts would add two fixed polls of 0.5 s."""

    def __init__(self, folder: str, by_steps: bool) -> None:
        """With ``by_steps``, an update weighs as its steps, and else as its node's examples."""
        super().__init__()
        self._folder, self._by_steps = Path(folder), by_steps
        self._paced: PacedLearner | None = None

    def execute(self, _task: str, shareable: Any, context: Any, _abort: object) -> Any:
        """Return the change that the node's steps make to the model."""
        path = self._folder / f"{context.get_identity_name()}.json"
        order = NodeArguments(**json.loads(path.read_bytes()))
        self._paced = paced = self._paced or PacedLearner(order, self._folder)
        received = _vector(from_shareable(shareable).data)
        weights = received.copy()
        steps = paced.train(weights, order.round_steps)
        weight = steps if self._by_steps else len(paced.learner.labels)
        meta = {MetaKey.NUM_STEPS_CURRENT_ROUND: weight}
        return DXO(DataKind.WEIGHT_DIFF, tensors(weights - received), meta).to_shareable()


class Watcher(Widget):  # type: ignore[misc]  # as above
    """Hands each global model to the referee, before a filter rounds it."""

    def __init__(self, folder: str) -> None:
        super().__init__()
        self._folder = Path(folder)

    def handle_event(self, event: str, context: Any) -> None:
        """Hear each event of the server."""
        if event == AppEventType.AFTER_SHAREABLE_TO_LEARNABLE:
            hand_in(_vector(context.get_prop(AppConstants.GLOBAL_MODEL)["weights"]), self._folder)


def _vector(arrays: Mapping[str, Floats]) -> Floats:
    names = ("0.kernel", "0.offset", "1.kernel", "1.offset")
    return np.concatenate([arrays[name].ravel() for name in names], dtype=np.float32)
