"""What a model is asked at work in a vehicle, for people to look at."""

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray

CASE_EXAMPLES = 6


@dataclass(frozen=True, slots=True)
class Case:
    """Examples that a vehicle has kept from training."""

    question: str
    """What the model tells, with its unit."""
    inputs: torch.Tensor
    truths: tuple[str, ...]
    read: Callable[[NDArray[np.float32]], list[str]]
    """Writes the model's outputs as the truths are written."""
