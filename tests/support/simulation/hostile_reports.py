"""Makes a vehicle of a private job hostile."""

import numpy as np

from hetertrain_core.privacy.masking import make_report
from hetertrain_core.privacy.plan import LEVELS
from hetertrain_core.privacy.reports import WORD


def make_hostile(car, monkeypatch, clips=100):
    """Have a vehicle add so many clipping norms to each value of its reports."""

    def report(plan, node, number, values):
        honest = make_report(plan, node, number, values)
        masked = np.frombuffer(honest.masked, WORD) + np.uint32(clips * LEVELS * (node == car.name))
        return honest.model_copy(update={"masked": masked.tobytes()})

    monkeypatch.setattr("hetertrain_vehicle.rules.privacy.make_report", report)
