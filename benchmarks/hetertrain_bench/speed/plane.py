"""A control plane in this process, for the cases of ``bench speed`` that call the API."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from fastapi.testclient import TestClient

from hetertrain_bench.scale.plane import PASSWORD, USER, full_plane
from hetertrain_cloud.control.api.app import build_app
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.operator.releases.publishers import Keys, Signer


@contextmanager
def admin_of(directory: Path, num_nodes: int) -> Iterator[tuple[TestClient, ControlPlane]]:
    """Yield an admin's client, whose paths begin below ``/api/v1``, and its control plane."""
    plane = full_plane(directory, num_nodes)
    client = TestClient(build_app(plane), base_url="https://testserver/api/v1")
    with closing(plane.database), closing(client):
        credentials = {"name": USER, "password": PASSWORD}
        session = client.post("/sessions", json=credentials).raise_for_status().json()
        client.headers["X-CSRF-Token"] = session["csrf_token"]
        yield client, plane


def new_publisher(directory: Path) -> Signer:
    """Make a fleet's keys, which a command finds with ``directory`` as its ``XDG_CONFIG_HOME``."""
    keys = Keys(directory / "hetertrain" / "publishers")
    keys.add(USER)
    return keys.signer(USER)
