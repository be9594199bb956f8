"""Keeps ``tests/costs.tsv``, which has the CPU seconds of each file's quick and slow tests.

As a program, it updates the rows of the files that ``script/test`` has last run, and drops those of
deleted files. Run whole files with ``--slow`` before, or their rows become too low.
"""

import json
from collections import Counter, defaultdict

from tests.support.paths import ROOT

RECORD, LAST_RUN = ROOT / "tests/costs.tsv", ROOT / "build/test-costs.jsonl"
RUNS = ("quick", "slow")


def read_record(path=RECORD):
    """Return the CPU seconds by file, and within that by run."""
    rows = (line.split("\t") for line in path.read_text(encoding="utf-8").splitlines()[1:])
    return {file: dict(zip(RUNS, map(float, seconds), strict=True)) for file, *seconds in rows}


def update_record(path=RECORD, last_run=LAST_RUN):
    measured = defaultdict(Counter)
    for test in map(json.loads, last_run.read_text(encoding="utf-8").splitlines()):
        if test["run"] in RUNS:
            seconds = test["own_cpu_seconds"] + test["children_cpu_seconds"]
            measured[test["file"]][test["run"]] += seconds
    rows = [
        (file, *(f"{seconds[run]:.1f}" for run in RUNS))
        for file, seconds in sorted((read_record(path) | measured).items())
        if (ROOT / file).exists()
    ]
    lines = map("\t".join, [("file", *RUNS), *rows])
    path.write_text("\n".join(lines) + "\n", encoding="utf-8")


if __name__ == "__main__":
    update_record()
