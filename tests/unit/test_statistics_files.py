"""``statistics_files`` allows what the same pattern would list in a shell."""

import pytest

from hetertrain_vehicle.statistics.reading import is_listed
from tests.questions import vehicle

FILES = ("a.csv", "b.csv", ".a.csv", "logs/a.csv", "logs/old/a.csv", ".cache/a.csv")


@pytest.mark.parametrize(
    ("pattern", "allowed"),
    [
        ("*.csv", ["a.csv", "b.csv"]),
        ("logs/*", ["logs/a.csv"]),
        ("*/a.csv", ["logs/a.csv"]),
        ("logs?a.csv", []),
        ("[^a].csv", ["b.csv"]),
        (".*.csv", [".a.csv"]),
    ],
)
def test_a_pattern_allows_no_more_than_in_a_shell(pattern, allowed):
    assert [name for name in FILES if is_listed(name, [pattern])] == allowed


def test_a_pattern_for_any_depth_is_refused(tmp_path):
    with pytest.raises(ValueError, match="list each depth"):
        vehicle(tmp_path, "car", None, statistics_files=("logs/**/*.csv",))
