"""What does the product cost where a user waits, beside a plain program for the same work?

Each module of ``areas`` lists its cases. A case is named ``AREA/CASE``, and its figures are CPU
time and peak memory over its baseline's in the same run. Only the area ``gpu`` compares wall time.

It may import what ``hetertrain_bench`` may.
"""

from __future__ import annotations

import importlib
import pkgutil
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from pathlib import Path

from hetertrain_bench.harness import Bench, Results, Target, missed
from hetertrain_bench.speed import areas
from hetertrain_bench.speed.case import GROWTH_MAX, Case, Cost
from hetertrain_core.base.errors import SettingsError


def run(bench: Bench) -> Results:
    """Measure the chosen cases; return a list of rows for each area, and the ``failures``."""
    cases = select(bench.cases)
    results: Results = {}
    failures: list[Results] = []
    costs: dict[str, Cost] = {}
    for done, (name, case) in enumerate(cases.items()):
        part = bench.part(done / len(cases), (done + 1) / len(cases))
        with tempfile.TemporaryDirectory(prefix="hetertrain-speed-") as folder:
            costs[name], plain = case.measure(replace(part, directory=Path(folder)))
        area = name.partition("/")[0]
        smaller = costs.get(f"{area}/{case.tenfold_of}")
        row = {"case": name} | case.row(costs[name], plain, smaller)
        results.setdefault(area, []).append(row)
        growth = {"growth": Target(at_most=GROWTH_MAX)} if smaller else {}
        failures += missed(row, case.targets | growth, name)
        part.on_progress(1.0)
    return results | {"failures": failures}


def select(patterns: Sequence[str]) -> dict[str, Case]:
    """Return the cases that match any of the patterns, or all cases, by their full names.

    A pattern is ``AREA`` or ``AREA/CASE``, where ``CASE`` may contain ``*``.

    Raises:
        SettingsError: a pattern matches nothing, or an area's library is not installed.
    """
    known = [module.name for module in pkgutil.iter_modules(areas.__path__)]
    chosen: dict[str, Case] = {}
    for pattern in patterns or known:
        area, _, wanted = pattern.partition("/")
        if area not in known:
            raise SettingsError(f"'{area}' is no area: choose from {', '.join(known)}")
        cases = _cases_of(area)
        found = [case for case in cases if fnmatchcase(case.name, wanted or "*")]
        if not found:
            names = ", ".join(case.name for case in cases)
            raise SettingsError(f"the area {area} has no case '{wanted}': choose from {names}")
        chosen |= {f"{area}/{case.name}": case for case in found}
    return chosen


def _cases_of(area: str) -> Sequence[Case]:
    try:
        cases: Sequence[Case] = importlib.import_module(f"{areas.__name__}.{area}").CASES
    except ModuleNotFoundError as error:
        raise SettingsError(f"the area {area} needs {error.name}: pip install it") from error
    return cases
