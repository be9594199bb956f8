"""What does an idle gateway's uplink carry in a month?

Two real gateways work for a running job without vehicles. One has a broker of its own, and the
other's cell uses the cloud's, which takes a second connection. Each reaches the cloud's Mosquitto
with TLS, through a relay that counts the bytes and TCP segments of both directions.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from hetertrain_bench.harness import Bench, Results, running
from hetertrain_bench.launcher import START_SECONDS_MAX
from hetertrain_bench.scale.session_cloud import JOB, Cloud, managed_cloud
from hetertrain_core.aggregation.pacing.turns import QUIET_SECONDS
from hetertrain_core.identity.enrolment import enrol
from hetertrain_core.learning.recipe import DAY
from hetertrain_core.protocol.messages import GATEWAY_ROLE
from hetertrain_lab.demo.monitor import await_condition
from hetertrain_lab.demo.proxy import ShapingProxy

HEADER_BYTES = 52
"""Of IPv4 and TCP with timestamps."""
SETTLE_SECONDS, QUICK_SETTLE_SECONDS = 300.0, 10.0
"""The heartbeats have backed off fully by then. A quick run measures them while they do."""
WINDOW_SECONDS, QUICK_WINDOW_SECONDS = 4 * QUIET_SECONDS, 20.0
"""A whole window has four heartbeats, and one repetition of the status."""
MONTH_SECONDS = 30 * DAY
SWITCHES = {"own_broker": ("--south-embedded",), "cloud_broker": ()}


def measure_idle_gateway(bench: Bench) -> Results:
    """Project a window's traffic to 30 days. ``megabytes_per_month`` is the costlier gateway's.

    A whole run takes 22 minutes. The figures of a quick one are several times too high.

    Raises:
        HetertrainError: the cloud or a gateway did not start, as without Mosquitto.
    """
    directory, seconds = bench.new_directory(), bench.choose(WINDOW_SECONDS, QUICK_WINDOW_SECONDS)
    with managed_cloud(directory) as cloud, ExitStack() as stack:
        cloud.create_job(JOB)
        cloud.start_job(JOB)
        relays = {
            kind: stack.enter_context(_gateway(cloud, directory / kind, switches))
            for kind, switches in SWITCHES.items()
        }
        time.sleep(bench.choose(SETTLE_SECONDS, QUICK_SETTLE_SECONDS))
        before = {kind: _carried(relay) for kind, relay in relays.items()}
        time.sleep(seconds)
        megabytes = {
            f"{kind}_megabytes": (_carried(relay) - before[kind]) * MONTH_SECONDS / seconds / 1e6
            for kind, relay in relays.items()
        }
        num_online = sum(each["is_online"] for each in cloud.client.get("/gateways")["items"])
    return {
        "megabytes_per_month": max(megabytes.values()),
        **megabytes,
        "window_seconds": seconds,
        "are_online": num_online == len(relays),
    }


@contextmanager
def _gateway(cloud: Cloud, directory: Path, switches: tuple[str, ...]) -> Iterator[ShapingProxy]:
    """Enrol and run a gateway; yield the relay of its uplink once it holds the job's model."""
    node = directory.name.replace("_", "-")
    enrolled = enrol(
        url=cloud.site.url,
        claim=cloud.client.post("/claims", {"role": GATEWAY_ROLE})["secret"],
        node=node,
        directory=directory,
        job=JOB,
        wait_seconds=START_SECONDS_MAX,
        on_waiting=lambda: None,
        role=GATEWAY_ROLE,
    )

    def has_model() -> bool:
        gateways = cloud.client.get("/gateways")["items"]
        return any(each["name"] == node and each["version"] == 0 for each in gateways)

    with (
        ShapingProxy("127.0.0.1", cloud.site.broker_port) as relay,
        running(directory, "gateway", *switches, config=enrolled.settings, broker_port=relay.port),
    ):
        await_condition(has_model, START_SECONDS_MAX, f"the model of {node}")
        yield relay


def _carried(relay: ShapingProxy) -> int:
    return relay.bytes_up + relay.bytes_down + HEADER_BYTES * relay.num_segments
