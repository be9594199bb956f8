"""The earlier release that a test runs, and fixtures shared with the integration tests."""

import pytest

from tests.support.compat.releases import Release, extract
from tests.support.compat.stored import LAST
from tests.support.fixtures import bench, broker

__all__ = ["bench", "broker"]


@pytest.fixture(scope="module")
def old() -> Release:
    """The last release, whose programs and nodes keep working."""
    return extract(LAST)
