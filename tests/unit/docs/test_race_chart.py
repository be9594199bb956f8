"""The README's chart shows what the experiment's page has measured."""

import pytest

from hetertrain_tools.race_chart import Result, chart, read_results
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
