"""The whole command ``try``, with all its processes, beside a plain loop with the same steps."""

from __future__ import annotations

import sys
from functools import partial
from pathlib import Path

from hetertrain_bench.harness import Bench
from hetertrain_bench.speed.case import Case, Cost
from hetertrain_bench.speed.meter import HETERTRAIN, cost_of_command
from hetertrain_core.base.errors import SettingsError

DETECTOR = Path(__file__).resolve().parents[4] / "examples" / "detector"
PLAIN = Path(__file__).parents[1] / "plain_training.py"
STEPS, QUICK_STEPS = 300, 30


def template(bench: Bench, *, copies: int = 1, steps: int = STEPS) -> tuple[Cost, Cost]:
    """Try the task of ``hetertrain new``, with so many ``copies`` of each car's 400 rows."""
    cost_of_command(HETERTRAIN, "new", "fuel", directory=bench.directory)
    for file in bench.directory.glob("fuel/data/*/trips.csv"):
        head, *rows = file.read_text(encoding="utf-8").splitlines(keepends=True)
        file.write_text(head + "".join(rows) * copies, encoding="utf-8")
    return _compare(bench, "fuel/task.py", "fuel/data", steps)


def detector(bench: Bench) -> tuple[Cost, Cost]:
    """Try ``examples/detector`` on its generated scenes."""
    if not DETECTOR.is_dir():
        raise SettingsError("the detector is measured from a checkout, which has examples/detector")
    cost_of_command(sys.executable, DETECTOR / "scenes.py", "data", directory=bench.directory)
    return _compare(bench, DETECTOR, "data", STEPS, DETECTOR)


def _compare(
    bench: Bench, task: Path | str, data: str, steps: int, *example: Path
) -> tuple[Cost, Cost]:
    steps, run = (
        bench.choose(steps, QUICK_STEPS),
        partial(cost_of_command, directory=bench.directory),
    )
    return (
        run(HETERTRAIN, "try", task, "--data", data, "--steps", steps),
        run(sys.executable, "-P", PLAIN, steps, data, *example),
    )


CASES = (
    Case(name="template", measure=template, cpu_ratio_max=2),
    Case(name="template-40000-rows", measure=partial(template, copies=100), cpu_ratio_max=3),
    Case(name="template-3000-steps", measure=partial(template, steps=10 * STEPS), cpu_ratio_max=2),
    Case(name="detector", measure=detector, cpu_ratio_max=2),
)
