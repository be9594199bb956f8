"""Generates signals with their driving style. The second month adds a signal and a class."""

import numpy as np

SIGNALS = {
    1: {"speed": "km/h", "jerk": "m/s^3"},
    2: {"speed": "km/h", "lane_offset": "m", "jerk": "m/s^3"},
}
CLASSES = {1: ["calm", "hasty"], 2: ["calm", "drowsy", "hasty"]}
TYPICAL = {
    "calm": {"speed": 60, "lane_offset": 0.2, "jerk": 0.4},
    "drowsy": {"speed": 60, "lane_offset": 1.0, "jerk": 0.4},
    "hasty": {"speed": 90, "lane_offset": 0.3, "jerk": 1.5},
}


def drive(month, seed, count=500):
    """Return the signals, with the shape (count, signals), and each row's class."""
    random = np.random.default_rng(seed)
    typical = np.array([[TYPICAL[c][s] for s in SIGNALS[month]] for c in CLASSES[month]])
    styles = random.integers(len(typical), size=count)
    signals = typical[styles] * random.lognormal(0, 0.2, typical[styles].shape)
    return signals.astype(np.float32), styles
