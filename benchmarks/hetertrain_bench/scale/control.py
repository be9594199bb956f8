"""How fast is the control plane's API on a large fleet? Its pages, with 100,000 nodes.

The application runs in process, so the figures are its own: database, checks and JSON, without a
network. ``HETERTRAIN_CLOUD_DATABASE_URL`` names another database than SQLite; it must be empty.
"""

from __future__ import annotations

import os
import time
from statistics import median

from fastapi.testclient import TestClient

from hetertrain_bench.harness import Bench, Results
from hetertrain_bench.scale.plane import PASSWORD, REGIONS, USER, full_plane, node_name
from hetertrain_cloud.control.api.app import build_app
from hetertrain_core.base.url_paths import url_path

NODES, NODES_QUICK = 100_000, 10_000
REPEATS = 30


def run(bench: Bench) -> Results:
    """Ask for each page many times."""
    num_nodes = bench.choose(NODES, NODES_QUICK)
    url = os.environ.get("HETERTRAIN_CLOUD_DATABASE_URL")
    plane = full_plane(bench.new_directory(), num_nodes, url)
    client = TestClient(build_app(plane), base_url="https://testserver")
    credentials = {"name": USER, "password": PASSWORD}
    client.post("/api/v1/sessions", json=credentials).raise_for_status()
    paths = {
        "first page of nodes": "/api/v1/nodes?limit=100",
        "page in the middle": f"/api/v1/nodes?limit=100&cursor={node_name(num_nodes // 2)}",
        "last page": f"/api/v1/nodes?limit=100&cursor={node_name(num_nodes - 100)}",
        "by state": "/api/v1/nodes?limit=100&state=revoked",
        "by label": "/api/v1/nodes?limit=100&label=region%3Dwest",
        "by name": f"/api/v1/nodes?limit=100&prefix={node_name(num_nodes - 40)[:-2]}",
        "by what they do": "/api/v1/nodes?limit=100&doing=training&tier=t2&state=active",
        "offline": f"/api/v1/nodes?is_online=false&cursor={node_name(num_nodes // 2)}",
        "the fleet in numbers": "/api/v1/fleet",
        "a job's fleet in numbers": f"/api/v1/fleet?job={REGIONS[1]}",
        "why a node does not train": "/api/v1" + url_path("nodes", node_name(1), "explanation"),
        "a node's timeline": "/api/v1" + url_path("nodes", node_name(1), "events"),
        "gateways": "/api/v1/gateways",
        "jobs": "/api/v1/jobs",
        "a job": "/api/v1" + url_path("jobs", REGIONS[1]),
        "audit trail": "/api/v1/audit?limit=100",
        "figures for Prometheus": "/metrics",
    }
    pages: list[Results] = []
    for name, path in paths.items():
        times = []
        for _ in range(REPEATS):
            began = time.perf_counter()
            client.get(path).raise_for_status()
            times.append(1000 * (time.perf_counter() - began))
        figures = {"median_ms": round(median(times), 1), "slowest_ms": round(max(times), 1)}
        pages.append({"name": name, "path": path, **figures})
        bench.on_progress(len(pages) / len(paths))
    plane.database.close()
    return {
        "nodes": num_nodes,
        "database": plane.database.url.get_backend_name(),
        "slowest_median_ms": max(page["median_ms"] for page in pages),
        "pages": pages,
    }
