"""Generates one car's signals with their driving style: ``python drives.py FOLDER``."""

import json
import random
import sys
from pathlib import Path

STYLES = {"calm": (50, 0.4, 0.3), "normal": (70, 1.0, 0.8), "aggressive": (90, 2.2, 1.8)}
"""The typical speed, acceleration and jerk of each style."""

folder, chance = Path(sys.argv[1]), random.Random(1)
folder.mkdir(parents=True, exist_ok=True)
for name in ("train", "held_out", "drive"):
    with (folder / f"{name}.jsonl").open("w") as file:
        for style in chance.choices(list(STYLES), k=1000):
            speed, acceleration, jerk = (v * chance.lognormvariate(0, 0.3) for v in STYLES[style])
            row = {"speed": speed, "acceleration": acceleration, "jerk": jerk, "style": style}
            file.write(json.dumps(row) + "\n")
