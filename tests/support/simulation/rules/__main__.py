"""Switch each learning rule off in its case, and print how much worse the fleet then does.

A run of all rules with the default seeds also rewrites the tables in recipe.md. Finished runs
are kept in build/rules, so an interrupted command resumes. The status is 1 if a rule does not pay.
"""

# ruff: noqa: T201

import argparse
import sys
from statistics import median

import torch

from tests.support.paths import ROOT
from tests.support.simulation.rules.cases import FIGURES
from tests.support.simulation.rules.gains import GAIN_MIN, Runs, change, pays
from tests.support.simulation.rules.table import ALL, RULES

PAGE = ROOT / "shared/hetertrain_core/learning/recipe.md"
SEEDS = [201, 202, 203]
HEAD = """| rule | case | figure | without the rule | range | what the rule costs |
|---|---|---|--:|---|---|"""


def row(rule, ratios):
    """Return a rule's line of the table. Its costs are the figures that are better without it."""
    own, middles = ratios[rule.figure], {name: median(each) for name, each in ratios.items()}
    costs = (
        f"{FIGURES[name]} {change(1 / ratio)}"
        for name, ratio in middles.items()
        if 0 < ratio <= 1 / GAIN_MIN and name != rule.figure
    )
    ends = dict.fromkeys(map(change, (min(own), max(own))))
    span = " to ".join(ends) if len(own) > 1 else "one seed"
    cells = rule.name, rule.case, FIGURES[rule.figure], change(median(own)), span, ", ".join(costs)
    return f"| {' | '.join(cells)} |"


def main():
    parser = argparse.ArgumentParser(prog="script/soak rules", description=__doc__)
    parser.add_argument("words", nargs="*", help="run only the rules whose name has one of these")
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    parser.add_argument(
        "--together",
        action="store_true",
        help="switch all chosen rules off at once, because two rules can hide each other",
    )
    given = parser.parse_args()
    if unknown := [word for word in given.words if not any(word in rule.name for rule in ALL)]:
        parser.error(f"no rule's name has {unknown[0]!r}")
    chosen = [rule for rule in ALL if any(word in rule.name for word in given.words)] or ALL
    torch.set_num_threads(1)
    runs, rows, unpaid = Runs(ROOT / "build" / "rules"), {}, []
    print(HEAD)
    for rule in chosen:
        ratios = runs.ratios(rule.case, chosen if given.together else [rule], given.seeds)
        rows[rule.name] = row(rule, ratios)
        print(rows[rule.name], flush=True)
        if not pays(ratios[rule.figure]):
            unpaid.append(rule.name)
    if not (given.words or given.together) and given.seeds == SEEDS:
        parts = [PAGE.read_text().partition("\n## ")[0].rstrip()]
        for title, rules in RULES.items():
            parts.append("\n".join([f"## {title}\n", HEAD, *(rows[rule.name] for rule in rules)]))
        PAGE.write_text("\n\n".join(parts) + "\n")
    for name in unpaid:
        print(f"This rule does not pay: {name}.")
    return int(bool(unpaid))


if __name__ == "__main__":
    sys.exit(main())
