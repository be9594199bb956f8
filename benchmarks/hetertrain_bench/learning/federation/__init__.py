"""What does federation cost? Pooled training, FedAvg or FedAdam, and our fleet, on the same cars.

``tasks`` has the data and the models, ``sides`` runs each side, ``tuning`` finds their settings,
and ``standings`` makes the table. Each finished run is kept (``records``), so a command that is
repeated computes only what is missing. The method is in ``docs/experiments/learning.md``.

It may import what ``learning`` may.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from fnmatch import fnmatchcase

from hetertrain_bench.harness import Bench, Results
from hetertrain_bench.learning.federation import standings
from hetertrain_bench.learning.federation.cases import CASES, Case
from hetertrain_bench.learning.federation.records import Records
from hetertrain_bench.learning.federation.sides import VARIANTS, Sides
from hetertrain_bench.learning.federation.tasks import SOURCES, find_data, load_data
from hetertrain_bench.learning.federation.tuned import TUNED
from hetertrain_bench.learning.federation.tuning import Tuned, tune_case
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.base.text import printable

SEEDS = (101, 102, 103)
EARLY_DAY, LAST_DAY = 3, 14
QUICK_DAYS, QUICK_POOLED_STEPS = 1, 2000


def run(bench: Bench) -> Results:
    """Run what is missing of the chosen cases and seeds, and return the table.

    A case whose data is not given is listed in ``not_measured``, unless the user has asked for it.

    Raises:
        SettingsError: no case has a chosen name, or a chosen case lacks its data.
        TableError, TaskError: the data or the pretrained weights are unusable.
        StoreError: a run cannot be kept.
    """
    records = Records(bench.directory / "runs", is_read_only=bench.is_report_only)
    cases, lacking = _with_data(bench, _chosen(bench))
    seeds, last = bench.choose_seeds(SEEDS), bench.days or bench.choose(LAST_DAY, QUICK_DAYS)
    days = sorted({min(EARLY_DAY, last), last})
    untuned = [case for case in cases if bench.is_tuning or case.name not in TUNED]
    share = len(untuned) / (len(untuned) + len(cases) * len(seeds) or 1)
    found = bench.part(0, share).run_jobs(tune_case, [(case,) for case in untuned], records)
    tuned = {case: found.get((case,), TUNED.get(case.name)) for case in cases}
    jobs = [(case, own, seed) for case, own in tuned.items() if own for seed in seeds]
    runs = bench.part(share, 1).run_jobs(measure, jobs, records, last)
    measured = {case: [runs[case, own, s] for s in seeds if own] for case, own in tuned.items()}
    results = standings.summarise(measured, days)
    if bench.is_explaining:
        missing = {(row["task"], row["cars"]) for row in results["failures"]}
        jobs = [job for job in jobs if (job[0].task, job[0].cars) in missing]
        for job, more in bench.run_jobs(measure_variants, jobs, records, last).items():
            runs[job] |= more
        results = standings.summarise(measured, days)
    results["settings"] = [case.columns | own.columns for case, own in tuned.items() if own]
    results["not_measured"] += lacking
    return results | standings.write_files(bench.directory, results, measured)


def measure(case: Case, tuned: Tuned, seed: int, records: Records, days: int) -> Results:
    """Return the ``seed``, the baseline's ``method``, and the curves ``pooled``, ``fleet`` and
    ``server``. A curve is empty if ``records`` may only be read, and lack it.
    """
    sides = Sides(case, seed, records)
    pooled, fleet = sides.pooled(tuned.pooled_factor), sides.fleet(tuned.fleet_factor, days)
    steps = fleet[-1]["steps"] if fleet else 0
    server = sides.server(tuned.method, tuned.server, tuned.turn_steps, steps) if steps else []
    run = {"seed": seed, "method": tuned.method}
    return run | {"pooled": pooled, "fleet": fleet, "server": server}


def measure_variants(case: Case, tuned: Tuned, seed: int, records: Records, days: int) -> Results:
    """Return the curve of each of ``VARIANTS``, in which one possible cause of a gap is removed."""
    sides = Sides(case, seed, records)
    return {name: sides.fleet(tuned.fleet_factor, days, name) for name in VARIANTS}


def _chosen(bench: Bench) -> list[Case]:
    chosen = set[Case]()
    for pattern in bench.cases:
        found = {c for c in CASES if fnmatchcase(c.name, pattern) or fnmatchcase(c.task, pattern)}
        if not found:
            names = ", ".join(case.name for case in CASES)
            raise SettingsError(f"--only {printable(pattern)} matches no case: use one of {names}")
        chosen |= found
    cases = [case for case in CASES if case in chosen] or list(bench.choose(CASES, CASES[:1]))
    return bench.choose(cases, [replace(case, pooled_steps=QUICK_POOLED_STEPS) for case in cases])


def _with_data(bench: Bench, cases: Iterable[Case]) -> tuple[list[Case], list[Results]]:
    """Return the cases that have their data, which is checked now, and why the others have none."""
    if bench.data is not None and not bench.data.is_dir():
        raise SettingsError(f"--data {bench.data} is no folder")
    ready, lacking = [], []
    for case in cases:
        path = find_data(case.task, bench.data)
        if path is None:
            reason = f"needs --data with {SOURCES[case.task].description}"
            if bench.cases:
                raise SettingsError(f"{case.name} {reason}")
            lacking.append(case.columns | {"missing": reason})
            continue
        if (owners := len(load_data(case.task, path).owners)) < case.cars:
            raise SettingsError(f"{path} has enough data for {owners} cars, not for {case.name}")
        ready.append(replace(case, path=path))
    return ready, lacking
