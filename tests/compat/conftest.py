"""The earlier release that a test runs, and fixtures shared with the integration tests."""

import pytest

from tests.support.compat.releases import Release, extract
from tests.support.compat.stored import LAST, PEERS
from tests.support.fixtures import bench, broker

__all__ = ["bench", "broker"]


@pytest.fixture(
    scope="module",
    params=[*(pytest.param(each, marks=pytest.mark.soak) for each in PEERS[:-1]), LAST],
)
def old(request: pytest.FixtureRequest) -> Release:
    """Each release whose nodes take part. CI runs the last one, and the soak runs the others."""
    return extract(request.param)
