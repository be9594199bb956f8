"""Seeded scenarios give the stored model and the stored sequence of frames, on every processor."""

import json

import pytest

from tests.support.simulation.pinned import FILE, SCENARIOS, run

STORED = json.loads(FILE.read_text())
QUICK = ("fedavg", "ssp")


@pytest.mark.parametrize(
    "name", [pytest.param(n, marks=() if n in QUICK else pytest.mark.slow) for n in SCENARIOS]
)
def test_a_scenario_gives_its_stored_digests(name: str) -> None:
    assert run(name) == STORED[name]


def test_each_stored_digest_is_of_its_own_scenario() -> None:
    assert STORED.keys() == SCENARIOS.keys()
    for kind in ("model", "events"):
        assert len({each[kind] for each in STORED.values()}) == len(SCENARIOS)
