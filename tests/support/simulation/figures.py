"""Seeded fleets whose final error and traffic are stored in ``tests/golden/learning.json``.

Unlike those of ``pinned``, they train real networks, which each processor rounds in its own way. So
a figure is a mean over seeds, and is compared within a tolerance.

After a deliberate change, ``python -m tests.support.simulation.figures`` stores the new figures.
"""

import json
from dataclasses import replace
from statistics import geometric_mean

from hetertrain_bench.learning.month.run import TASKS
from hetertrain_bench.learning.stability.fleets import FLEETS, Fleet
from hetertrain_bench.learning.stability.run import run_one
from hetertrain_cloud.forecast.schedule import DAY_SECONDS
from hetertrain_core.learning.recipe import RECIPE
from tests.support.paths import ROOT

FILE = ROOT / "tests" / "golden" / "learning.json"
SEEDS, TOLERANCE = (1, 2, 3), 0.05
MORE_SEEDS = {"404 kB": range(1, 21)}
"""Other kernels on one processor move the error of a single such run by up to a fifth."""
TURNS = replace(FLEETS["turns_10"], seconds=DAY_SECONDS)
WIDE = {"learning": {"task": TASKS["404kb"], "averages": True}}
"""The varied tasks are so small that the codec leaves out little of them. This one has 404 kB."""


def ordinary(task):
    learning = {"task": f"tests.support.tasks.ordinary_models:{task}", "averages": True}
    return {"learning": learning, "pacing": "fixed"}


def generated(task):
    return {"learning": {"task": f"tests.support.tasks.{task}", "averages": True}}


CASES = {
    "deep": (FLEETS["short"], "deep", {}),
    "attention": (FLEETS["short"], "attention", {}),
    "batch_norm": (FLEETS["short"], "batch_norm", {}),
    "lora, slow steps": (FLEETS["slow"], "lora", {}),
    "embeddings, unlike data": (FLEETS["slow_mixed"], "embeddings", {}),
    "climates, unlike data": (replace(FLEETS["long"], seconds=45), "climates", {}),
    "gru, gateways": (FLEETS["gateways"], "gru", {}),
    "prices, gateways": (FLEETS["gateways"], "prices", {}),
    "wide, long round trip": (Fleet(3, (0.2, 0.4), 100, round_trip_seconds=10), "wide", {}),
    "deep, slow links": (Fleet(4, (0.15, 0.6), 40), "deep", {"message_bytes": 10e6}),
    "deep, turns": (TURNS, "deep", {}),
    "404 kB": (Fleet(5, (0.1, 0.1), 12), "", WIDE),
    "404 kB, turns": (TURNS, "", WIDE),
    "BatchNorm, unlike cars": (Fleet(4, (0.1, 0.1), 40), "", ordinary("Loads")),
    "few examples": (Fleet(4, (0.1, 0.1), 60), "", ordinary("FewExamples")),
    "skewed cars, turns": (TURNS, "", generated("faulty.skewed_cars:SkewedCars")),
    "few frames, turns": (TURNS, "", generated("exported.few_frames:FewFrames")),
}
"""Each is a fleet, one of the varied tasks, and changes to the scenario."""


def measure(name, recipe=RECIPE):
    """Return a case's figures, in both of which less is better."""
    fleet, task, changes = CASES[name]
    runs = [
        run_one(fleet.scenario(task, seed, changes), seed, early_versions=0, recipe=recipe)
        for seed in MORE_SEEDS.get(name, SEEDS)
    ]
    errors = [1 - run.final if changes is WIDE else run.final for run in runs]  # It has an R².
    figures = {"error": errors, "megabytes": [run.megabytes for run in runs]}
    return {key: float(f"{geometric_mean(each):.4g}") for key, each in figures.items()}


def deviations(found, stored):
    """Describe each figure that is beyond the tolerance, or has no value. A better one counts too:
    unless it is stored, a later change could lose the gain unnoticed.
    """
    return [
        f"{key} is {found[key]:g} instead of {value:g}"
        for key, value in stored.items()
        if not abs(found[key] / value - 1) <= TOLERANCE
    ]


if __name__ == "__main__":
    measured = {name: measure(name) for name in CASES}
    FILE.write_text(json.dumps(measured, indent=2, allow_nan=False) + "\n")
