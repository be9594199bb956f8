"""Usage: score.py VEHICLE_FOLDER TEST.npz. Scores the ONNX model that a vehicle has installed."""

import os
import sys
import time
from pathlib import Path

import numpy as np

import hetertrain

WAIT_SECONDS = 300


def accuracy(model_file, test_file):
    os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")
    import onnxruntime

    session, test = onnxruntime.InferenceSession(model_file), np.load(test_file)
    pixels = (test["images"][:, None] / np.float32(255)).repeat(3, axis=1)
    name = session.get_inputs()[0].name
    logits = [session.run(None, {name: part})[0] for part in np.array_split(pixels, 50)]
    return (np.concatenate(logits).argmax(1) == test["labels"]).mean()


def main(vehicle, test_file):
    give_up_at = time.monotonic() + WAIT_SECONDS
    while (model := hetertrain.release("perception", config=vehicle / "hetertrain.toml")) is None:
        if time.monotonic() > give_up_at:
            sys.exit("no release has arrived: see hetertrain release list")
        time.sleep(1)
    share = accuracy(model.path / "model.onnx", test_file)
    sys.stdout.write(f"version {model.version}: {share:.1%} of the test images are right\n")


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    try:
        main(Path(sys.argv[1]), sys.argv[2])
    except (hetertrain.HetertrainError, OSError) as error:
        sys.exit(str(error))
