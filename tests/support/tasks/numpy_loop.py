"""A node without PyTorch, for tests of identity and delivery: ``numpy_loop.py SETTINGS CELL``."""

import signal
import sys
import time

import numpy as np

import hetertrain

INITIAL = {"w": np.zeros(5)}
STEP_SECONDS = 0.05

if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    settings = {"config": sys.argv[1], "cell": sys.argv[2], "share_log": True, "log_level": "info"}
    with hetertrain.join("fleet", INITIAL, **settings) as session:
        for checkpoint in session:
            w, steps = checkpoint.arrays["w"], 0
            metrics = {"score": float(w.mean())} if checkpoint.wants_metrics else None
            while steps < checkpoint.steps and not session.is_due:
                time.sleep(STEP_SECONDS)
                w, steps = w + 0.001 * (1 - w), steps + 1
            session.publish({"w": w}, examples=9, steps=steps, metrics=metrics)
