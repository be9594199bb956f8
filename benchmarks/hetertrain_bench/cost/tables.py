"""What do ten times the rows, or ten times the vehicles, cost to read and to deal?

The table has semicolons and decimal commas, the slowest form. Time is the least processor time of
three runs; memory is the peak of Python's allocations in a fourth.
"""

from __future__ import annotations

import tempfile
import time
import timeit
import tracemalloc
from collections.abc import Callable
from pathlib import Path

from hetertrain._data.tables import read_table
from hetertrain_bench.harness import Bench, Results
from hetertrain_lab.sim.learning.dealing import deal_table

ROWS, QUICK_ROWS = 20_000, 2_000
VEHICLES = 100
REPEATS = 3

Action = Callable[[Path, int], object]


def run(bench: Bench) -> Results:
    """Compare a table with larger ones."""
    rows = bench.choose(ROWS, QUICK_ROWS)
    cases: dict[str, tuple[Action, int, int]] = {
        "read, 10 × rows": (lambda table, _: read_table(table), 10 * rows, VEHICLES),
        "deal, 10 × rows": (_deal, 10 * rows, VEHICLES),
        "deal, 10 × vehicles": (_deal, rows, 10 * VEHICLES),
        "deal, 10 × both": (_deal, 10 * rows, 10 * VEHICLES),
    }
    results: Results = {"rows": rows, "vehicles": VEHICLES}
    for done, (name, larger) in enumerate(cases.items(), 1):
        seconds, peak_bytes = _cost(larger[0], rows, VEHICLES)
        larger_seconds, larger_bytes = _cost(*larger)
        results[name] = {
            "seconds": round(larger_seconds, 2),
            "memory_mib": round(larger_bytes / 2**20, 1),
            "time_ratio": round(larger_seconds / seconds, 1),
            "memory_ratio": round(larger_bytes / peak_bytes, 1),
        }
        bench.on_progress(done / len(cases))
    return results


def _deal(table: Path, num_vehicles: int) -> None:
    deal_table(table, "vehicle", num_vehicles, table.with_name("data"))


def _cost(action: Action, num_rows: int, num_vehicles: int) -> tuple[float, int]:
    with tempfile.TemporaryDirectory(prefix="hetertrain-tables-") as folder:
        table = Path(folder) / "rows.csv"
        lines = (f"{i % num_vehicles:04};{i:07};{i % 90},5;town\n" for i in range(num_rows))
        table.write_text("vehicle;time;speed;road\n" + "".join(lines), encoding="utf-8")
        timer = timeit.Timer(lambda: action(table, num_vehicles), "gc.enable()", time.process_time)
        seconds = min(timer.repeat(REPEATS, 1))
        tracemalloc.start()
        try:
            action(table, num_vehicles)
            return seconds, tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
