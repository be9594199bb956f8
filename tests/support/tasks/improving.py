"""A task for fleets that must keep training through many tests, with the default pacing."""

import os
import time

from hetertrain_lab.driving import DrivingTask

HALF_LIFE_SECONDS = 240


class Improving(DrivingTask):
    """Never reaches a plateau: its loss has a term without a gradient, which decays with time."""

    def examples(self, node):
        return 1000 * super().examples(node)  # Worn data would need ten times the improvement.

    def loss(self, model, batch):
        age_seconds = time.time() - float(os.environ["FLEET_STARTED_AT"])
        return super().loss(model, batch) + 100 * 0.5 ** (age_seconds / HALF_LIFE_SECONDS)
