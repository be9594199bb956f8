"""The README's chart shows what the experiment's page has measured."""

import pytest

from hetertrain_tools.race_chart import SAFER_RATIO, Result, chart, read_results, without_overhead
from tests.support.paths import ROOT

PAGE = ROOT / "docs/experiments/rivals.md"
TABLES = """
| fleet | side | setting | seconds | MB |
|---|---|---|---:|---:|
| `mixed` | `slow` | rate 1 | 1,200 (900 to 1,300) | 5 (all seeds) |
| | Heter-Train | rate 2 | **1.5** (1 to 2) | **7** (6 to 8) |
| `far` | Heter-Train | rate 2 | 3 | 4 |
| | `slow` | rate 1 | 5 | 6 |

| `mixed` | another table |
"""


def test_the_chart_is_up_to_date() -> None:
    drawn = PAGE.with_suffix(".svg").read_text("utf-8")
    assert drawn == chart(PAGE.read_text("utf-8")), "run script/docs"


def test_the_chart_has_the_medians_of_one_fleet_with_the_fastest_first() -> None:
    assert read_results(TABLES) == [Result("Heter-Train", "1.5", "7"), Result("slow", "1,200", "5")]


def test_a_page_without_the_table_is_refused() -> None:
    with pytest.raises(ValueError, match="no table"):
        read_results(TABLES.replace("seconds", "time"))


def test_flare_is_also_drawn_without_its_overhead() -> None:
    results = [Result("Heter-Train, defaults", "10", "7"), Result("FLARE, FedOpt", "50", "28")]
    row = "| the same, if FLARE's rounds took less | 2.5 | | |"

    drawn = without_overhead(results, row)

    assert (drawn.seconds, drawn.megabytes) == ("25", "28")
    with pytest.raises(ValueError, match="no table"):
        without_overhead(results, TABLES)


def test_the_readme_leads_with_the_ratio_that_the_chart_draws() -> None:
    results = (ROOT / "README.md").read_text("utf-8").partition("## Results")[2]
    ratio = SAFER_RATIO.search(PAGE.read_text("utf-8"))[1]
    assert results.split("**")[1].startswith(f"{ratio} times sooner")
