"""The applications in the demo's vehicles, which run the released model and report its error."""

import itertools
import random
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from importlib import import_module

from hetertrain._inference.model_runner import runner
from hetertrain._inference.released import FOLDER
from hetertrain_vehicle.settings import VehicleSettings
from hetertrain_vehicle.trainer.process.trainer_process import node_of

PREDICTION_SECONDS = 0.4


def run_applications(model: str, task: str, vehicles: Sequence[VehicleSettings]) -> None:
    """Let each vehicle predict examples that it has kept from training, until SIGTERM."""
    for number in (signal.SIGTERM, signal.SIGINT):  # The runners end their shadows' processes.
        signal.signal(number, lambda *_: sys.exit(0))
    held_out = import_module(task.partition(":")[0]).held_out
    examples = [held_out(node_of(vehicle)) for vehicle in vehicles]
    chance = random.Random(vehicles[0].seed)  # noqa: S311  # It only picks examples.
    with ExitStack() as ends:
        runners = [ends.enter_context(runner(model, folder=v.directory / FOLDER)) for v in vehicles]
        for key in itertools.count():
            for each, (inputs, truths) in zip(runners, examples, strict=True):
                row = chance.randrange(len(truths))
                if each.predict(inputs[row].numpy(), key=key).release is not None:
                    each.observe(key, truths[row].numpy())
            time.sleep(PREDICTION_SECONDS)
