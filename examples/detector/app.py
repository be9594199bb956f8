"""A car's application: ``python app.py SETTINGS_FILE SCENES`` replays frames without labels."""

import itertools
import sys
import time
from pathlib import Path

import numpy as np

import hetertrain

SCORE_MIN = 0.3  # The application acts on boxes from this score on.


def overlaps(ours, theirs):
    """Return the IoU of each of our boxes with each of theirs."""
    a, b = ours[:, None], theirs[None]
    sides = np.minimum(a[..., 2:], b[..., 2:]) - np.maximum(a[..., :2], b[..., :2])
    shared = sides.clip(0).prod(-1)
    areas = (a[..., 2:] - a[..., :2]).prod(-1) + (b[..., 2:] - b[..., :2]).prod(-1)
    return shared / np.maximum(areas - shared, 1e-9)


def disagreement(one, other):
    """Return the share of both models' scores that the other one does not confirm, from 0 to 1."""
    lacking = total = 0.0
    for ours, theirs in ((one, other), (other, one)):
        is_same = overlaps(ours["boxes"], theirs["boxes"]) >= 0.5
        is_same &= ours["labels"][:, None] == theirs["labels"]
        confirmed = (is_same * theirs["scores"]).max(1, initial=0)
        # A box that is clipped to the image's edge has no area, and overlaps not even itself.
        has_area = (ours["boxes"][:, 2:] > ours["boxes"][:, :2]).all(1)
        is_used = has_area & (ours["scores"] >= SCORE_MIN)
        lacking += (ours["scores"] - confirmed)[is_used].clip(0).sum()
        total += ours["scores"][is_used].sum()
    return lacking / total if total else 0.0


if __name__ == "__main__":
    settings, folder = sys.argv[1:]
    shown = None
    with hetertrain.runner("detector", config=settings, disagreement=disagreement) as model:
        for image in itertools.cycle(np.load(Path(folder, "held_out.npz"))["images"]):
            found = model.predict(image)
            if found.outputs and found.release.digest != shown:
                shown, count = found.release.digest, (found.outputs["scores"] >= SCORE_MIN).sum()
                print(f"release {found.release.manifest['number']}: {count} objects", flush=True)
            time.sleep(0.2)
