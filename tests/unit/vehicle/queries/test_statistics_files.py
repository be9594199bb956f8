"""``statistics_files`` allows what the same pattern would list in a shell."""

from itertools import product

import pytest

from hetertrain_vehicle.queries.patterns import is_listed, overlaps
from tests.support.cloud.queries import vehicle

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


def test_two_patterns_overlap_exactly_if_some_name_matches_both():
    names = ["".join(each) for size in range(1, 5) for each in product("abc.", repeat=size)]
    tokens = ("", "a", "b", ".", "*", "?", "[ab]", "[^a]", "[b-c]")
    patterns = {"".join(each) for each in product(tokens, repeat=2)} - {""}
    matched = {each: {name for name in names if is_listed(name, [each])} for each in patterns}
    for one, other in product(patterns, repeat=2):
        assert overlaps(one, other) == bool(matched[one] & matched[other]), (one, other)
    assert overlaps("logs/2025-*", "*/*.csv")
    assert not overlaps("logs/*", "*")
