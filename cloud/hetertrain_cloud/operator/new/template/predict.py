"""A vehicle's own program: runs the released model. Its argument is the folder of the enrolment."""

import os
import sys
import time
from pathlib import Path

import numpy as np

import hetertrain

JOB = "{name}"
WAIT_SECONDS = 300


def main(vehicle: Path) -> None:
    """Wait for the first release, and print one estimate."""
    os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")
    import onnxruntime

    give_up_at = time.monotonic() + WAIT_SECONDS
    while (model := hetertrain.release(JOB, config=vehicle / "hetertrain.toml")) is None:
        if time.monotonic() > give_up_at:
            sys.exit(f"no release of {JOB} has arrived: see hetertrain release list")
        time.sleep(1)
    session = onnxruntime.InferenceSession(model.path / "model.onnx")
    features = np.array([[100, 1, 200]], np.float32)  # km/h, % of slope, kg of load
    (estimate,) = session.run(None, {session.get_inputs()[0].name: features})
    sys.stdout.write(f"version {model.version}: {estimate.item():.1f} litres per 100 km\n")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    try:
        main(Path(sys.argv[1]))
    except hetertrain.HetertrainError as error:
        sys.exit(str(error))
