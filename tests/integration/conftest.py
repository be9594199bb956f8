"""What tests with real processes share: a broker and who watches it; control planes and their
database.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from hetertrain_lab.demo.monitor import Monitor
from tests.support.cloud.control import Bench, control_plane
from tests.support.cloud.depot import route
from tests.support.fixtures import bench, broker
from tests.support.servers.mosquitto import Mosquitto
from tests.support.servers.postgres import Postgres

__all__ = ["bench", "broker", "route"]


@pytest.fixture
def monitor(broker: Mosquitto) -> Iterator[Monitor]:
    """What the broker's nodes and aggregators of one job say."""
    monitor = Monitor(broker.host, broker.port, "job")
    yield monitor
    monitor.stop()


@pytest.fixture(scope="module")
def postgres() -> Iterator[Postgres]:
    """A server of our own."""
    server = Postgres()
    yield server
    server.stop()


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.slow)])
def any_bench(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Bench]:
    """For what a database decides."""
    url = None
    if request.param == "postgresql":
        server: Postgres = request.getfixturevalue("postgres")
        url = server.migrated_database(f"test_{abs(hash(request.node.name)) % 10**9}")
    with control_plane(tmp_path, url) as bench:
        yield bench
