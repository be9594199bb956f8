"""Decides which cases of a test belong to which run."""

import re
from collections import defaultdict

import pytest

SLOW_FILE = re.compile(r"^pytestmark = (\[\n    )?.*mark\.slow", re.MULTILINE)
"""Matches the source of a file whose tests are all slow."""


def with_soak(cases, *further):
    """Return the values of one parameter, of which only script/soak runs the ``further`` ones."""
    assert all(each in cases for each in further)
    return [pytest.param(c, marks=pytest.mark.soak) if c in further else c for c in cases]


def further_combinations(items):
    """Yield the slow cases that tests with the mark ``combinations`` leave to script/soak.

    The cases that stay have each value of each ``parametrize``, and of each fixture's parameter.
    """
    tests = defaultdict(dict)
    for item in items:
        if item.get_closest_marker("combinations") and not item.get_closest_marker("soak"):
            tests[item.path, item.originalname][item] = set(enumerate(item.callspec._idlist))
    for cases in tests.values():
        slow = [item for item in cases if item.get_closest_marker("slow")]
        missing = set().union(*cases.values()).difference(*map(cases.get, cases.keys() - slow))
        while missing:
            slow.remove(kept := max(slow, key=lambda item: len(cases[item] & missing)))
            missing -= cases[kept]
        yield from slow
