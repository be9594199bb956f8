"""The baseline of ``try``: ``python plain_training.py STEPS DATA [DETECTOR]``, in plain PyTorch.

``try`` trains a fleet, a pooled model and each vehicle alone, so this trains three models, each for
all vehicles' steps. It reads the data once, and evaluates and saves each model once.
"""

from __future__ import annotations

import runpy
import sys
from collections.abc import Callable, Iterable
from itertools import chain, count, islice
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

MODELS = 3
type Work = tuple[
    Callable[[], nn.Module], Callable[[], Iterable[Any]], Callable[[Any, Any], Any], Any
]
"""Builds a model; gives an epoch's batches; computes a loss; and a batch to evaluate on."""


def _template(cars: list[Path]) -> Work:
    import pandas as pd

    names = ["speed_kmh", "slope_percent", "load_kg", "litres_per_100_km"]
    table = pd.concat(pd.read_csv(car / "trips.csv") for car in cars)
    rows = torch.tensor(table[names].to_numpy("float32"))
    mean, deviation = torch.tensor([70.0, 0, 250]), torch.tensor([25.0, 3, 150])
    return (
        lambda: nn.Sequential(nn.Linear(3, 32), nn.SiLU(), nn.Linear(32, 1)),
        lambda: torch.split(rows[torch.randperm(len(rows))], 32),
        lambda model, batch: nn.functional.smooth_l1_loss(
            model((batch[:, :3] - mean) / deviation) * 2 + 8, batch[:, 3:]
        ),
        rows[::5],
    )


def _detector(cars: list[Path], example: Path) -> Work:
    files = [np.load(car / "train.npz") for car in cars]
    columns = (np.concatenate([file[name] for file in files]) for name in ("images", "objects"))
    scenes = torch.utils.data.TensorDataset(*map(torch.from_numpy, columns))
    return (
        runpy.run_path(str(example / "network.py"))["Detector"],
        lambda: torch.utils.data.DataLoader(scenes, 16, shuffle=True),
        lambda model, batch: model.loss(*batch),
        scenes[:120],
    )


def main(steps: str, data: str, example: str = "") -> None:
    """Train the template's model, or that of the detector's ``example``."""
    torch.set_num_threads(1)
    cars = sorted(Path(data).iterdir())
    build, epoch, loss, held_out = _detector(cars, Path(example)) if example else _template(cars)
    for _ in range(MODELS):
        model = build()
        optimizer = (torch.optim.AdamW if example else torch.optim.Adam)(model.parameters(), 3e-3)
        for batch in islice(chain.from_iterable(epoch() for _ in count()), int(steps) * len(cars)):
            optimizer.zero_grad()
            (value := loss(model, batch)).backward()
            optimizer.step()
            value.item()
        with torch.no_grad():
            loss(model.eval(), held_out).item()
        torch.save(model.state_dict(), "plain.pt")


if __name__ == "__main__":
    main(*sys.argv[1:])
