"""Fixtures that these tests share with the integration tests."""

from tests.integration.conftest import bench, broker

__all__ = ["bench", "broker"]
