"""Runs a case with and without rules, and compares the figures."""

import hashlib
import json
from contextlib import ExitStack
from math import inf, isfinite
from pathlib import Path
from statistics import median

from tests.support.paths import ROOT
from tests.support.simulation.rules.cases import CASES, COSTLY

GAIN_MIN = 1.02
"""A rule pays if its figure is at least this many times as high without it."""
_SOURCES = (
    "shared/hetertrain_core",
    "cloud/hetertrain_cloud/aggregator",
    "cloud/hetertrain_cloud/decisions",
    "edge/hetertrain_edge/updates",
    "vehicle/hetertrain_vehicle/trainer",
    "vehicle/hetertrain_vehicle/worker",
    Path(__file__).parent,
)


class Runs:
    """Finished runs, which are kept in a ``folder`` until the learning code or a case changes."""

    def __init__(self, folder):
        files = sorted(file for each in _SOURCES for file in (ROOT / each).rglob("*.py"))
        digest = hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()
        self._folder = folder / digest[:16]
        self._folder.mkdir(parents=True, exist_ok=True)

    def figures(self, case, off, seed):
        """Return the figures of a case in which the rules ``off`` are switched off."""
        key = json.dumps([case, [rule.name for rule in off], seed])
        file = self._folder / f"{hashlib.sha256(key.encode()).hexdigest()[:16]}.json"
        if not file.exists():
            with ExitStack() as stack:
                for switch in (switch for rule in off for switch in rule.switches):
                    stack.enter_context(switch())
                (unfinished := file.with_suffix(".part")).write_text(json.dumps(CASES[case](seed)))
            unfinished.replace(file)
        return json.loads(file.read_text())

    def ratios(self, case, off, seeds):
        """Return, for each figure and seed, its value without the rules over that with them."""
        seeds = COSTLY.get(case, seeds)
        pairs = [(self.figures(case, (), seed), self.figures(case, off, seed)) for seed in seeds]
        return {name: [_ratio(on[name], no[name]) for on, no in pairs] for name in pairs[0][0]}


def _ratio(with_rules, without):
    return without / with_rules if isfinite(with_rules) else 0.0


def pays(ratios):
    return median(ratios) >= GAIN_MIN


def change(ratio):
    """Describe a ratio of ``Runs.ratios`` in a word or two."""
    if ratio == inf:
        return "diverges"
    if ratio >= 2:
        return f"× {ratio:,.{ratio < 10:d}f}"
    return f"{100 * (ratio - 1):+.{abs(ratio - 1) < 0.0995:d}f} %"
