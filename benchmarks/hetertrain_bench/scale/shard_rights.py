"""How long does a shard's broker take to reload the rights of a large fleet with a labelled job?

The control plane renders the files from a real database, and a real Mosquitto reloads them. The
reference is one broker that lists a shard's share of that fleet.
"""

from __future__ import annotations

import signal
import socket
import time
from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path
from statistics import median

import psutil
from sqlalchemy import insert

from hetertrain_bench.harness import Bench, Results
from hetertrain_bench.scale.plane import REGIONS, full_plane
from hetertrain_cloud.control.db.tables import Node, Shard
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_core.base.errors import TransportError
from hetertrain_core.identity.acl_folder import ACL_FILE, RELOAD_SECONDS_MAX, AclFiles
from hetertrain_core.protocol.exchanges.shards import gateway_name
from hetertrain_core.protocol.messages import GATEWAY_ROLE
from hetertrain_core.transport.brokers.mosquitto import Mosquitto
from hetertrain_lab.demo.machine import processor_seconds

VEHICLES_PER_SHARD, VEHICLES_PER_SHARD_QUICK, NUM_SHARDS = 5_000, 600, 20
NUM_RELOADS, NUM_CHECK_INS = 3, 100
JOB, HOST = REGIONS[0], "127.0.0.1"
SETTLE_SECONDS = 0.5
"""Mosquitto notices a signal within a tenth of a second."""


def measure_shard_rights(bench: Bench) -> Results:
    """Return the CPU times of both reloads and their ratio, and what a shard costs the cloud."""
    share = bench.choose(VEHICLES_PER_SHARD, VEHICLES_PER_SHARD_QUICK)
    alone = _fleet(bench.new_directory(), share, 0).acl.files()
    source = _fleet(bench.new_directory(), share * NUM_SHARDS, NUM_SHARDS).acl

    def check_in(number: int, known: str = "") -> AclFiles | None:
        shard = f"shard-{number}"
        return source.files(known, (shard, gateway_name(shard, JOB)), shard)

    began = time.process_time()
    first = [files for number in range(NUM_SHARDS) if (files := check_in(number))]
    rendered = time.process_time()
    for turn in range(NUM_CHECK_INS):
        check_in(turn % NUM_SHARDS, first[turn % NUM_SHARDS].digest)
    check_in_seconds = (time.process_time() - rendered) / NUM_CHECK_INS
    largest = max(first, key=lambda files: len(files.acl))
    assert alone is not None, "no digest is empty"
    one_seconds = _reload_seconds(bench.new_directory(), alone.acl)
    shard_seconds = _reload_seconds(bench.new_directory(), largest.acl)
    return {
        "vehicles": share * NUM_SHARDS,
        "shards": NUM_SHARDS,
        "listed_vehicles": largest.acl.count("\nuser car-"),
        "one_broker_reload_cpu_seconds": round(one_seconds, 3),
        "shard_reload_cpu_seconds": round(shard_seconds, 3),
        "shard_reload_estimate_seconds": round(largest.reload_seconds, 3),
        "reload_ratio": round(shard_seconds / one_seconds, 2),
        "all_shards_first_files_cpu_seconds": round(rendered - began, 2),
        "unchanged_rights_cpu_seconds": round(check_in_seconds, 6),
    }


def _fleet(directory: Path, num_vehicles: int, num_shards: int) -> ControlPlane:
    """Return a control plane whose vehicles are all members of one labelled job."""
    plane, now = full_plane(directory, 0), datetime.now(UTC)
    shards = [f"shard-{number}" for number in range(num_shards)]
    roles = {f"car-{number}": "vehicle" for number in range(num_vehicles)}
    roles |= dict.fromkeys((*shards, *(gateway_name(each, JOB) for each in shards)), GATEWAY_ROLE)
    usual = {"state": "active", "labels": {"region": JOB}, "claim": "bench", "enrolled_at": now}
    nodes = [
        usual | {"name": name, "role": role, "public_key": name, "request": ""}
        for name, role in roles.items()
    ]
    with plane.database.begin() as transaction:
        transaction.execute(insert(Node), nodes)
        transaction.add_all(
            Shard(name=each, host=each, port=8883, state="serving", is_listed=True, seen_at=now)
            for each in shards
        )
    return plane


def _reload_seconds(folder: Path, acl: str) -> float:
    """Return the median CPU time in which a running Mosquitto reloads an ACL."""
    (folder / ACL_FILE).write_text(acl)
    with socket.create_server((HOST, 0)) as free:
        port = free.getsockname()[1]
    broker = Mosquitto(folder, HOST, port, lambda _: f"acl_file {ACL_FILE}\n", "a free port")
    broker.start(time.monotonic())
    try:
        assert broker.process is not None, "it has started"
        times = [_settled_cpu_seconds(broker.process.pid)]
        for _ in range(NUM_RELOADS):
            broker.process.send_signal(signal.SIGHUP)
            times.append(_settled_cpu_seconds(broker.process.pid))
    finally:
        broker.stop()
    return median(after - before for before, after in pairwise(times))


def _settled_cpu_seconds(pid: int) -> float:
    """Return a broker's CPU time once it sleeps, which it never does during a reload."""
    process, deadline = psutil.Process(pid), time.monotonic() + RELOAD_SECONDS_MAX
    while time.monotonic() < deadline:
        time.sleep(SETTLE_SECONDS)
        if process.status() == psutil.STATUS_SLEEPING:
            return processor_seconds(pid)[0]
    raise TransportError(f"Mosquitto has not reloaded in {RELOAD_SECONDS_MAX:g} s")
