"""Measures how releases without any option are decided, and prints a table."""

from __future__ import annotations

import argparse

from hetertrain_bench.learning.verdicts import defaults, sources

RELEASES = {3: 300, 12: 100, 30: 100, 300: 20}
"""By the size of the fleet."""
POOL_CARS = 150


def main() -> None:
    """Release models with some multiples of the old one's error to each kind of fleet."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=7301)
    parser.add_argument("--setting", action="append", choices=defaults.SETTINGS)
    parser.add_argument("--factor", action="append", type=float)
    a = parser.parse_args()
    routes = sources.routes_of(sources.Source(sources.TRIPS), a.seed)
    rows = (
        row
        for setting in a.setting or defaults.SETTINGS
        for factor in a.factor or (1.0, 2.0)
        for row in defaults.measure(routes, setting, factor, RELEASES, POOL_CARS, a.seed)
    )
    for index, row in enumerate(rows):
        if not index:
            print(*row, sep="\t")
        cells = (f"{each:.3g}" if isinstance(each, float) else each for each in row.values())
        print(*cells, sep="\t", flush=True)


if __name__ == "__main__":
    main()
