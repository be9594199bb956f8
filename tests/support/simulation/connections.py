"""Counts the traffic of each connection of a simulated fleet.

``python -m tests.support.simulation.connections`` takes about five minutes, and prints these rates
a second. The computed rates, which docs/reference/brokers.md relies on, are in brackets::

    10 vehicles, 0.1 MB
      vehicle
        sends 2.5 messages, 5.8 kB (2.6 messages, 17 kB)
        receives 4.1 messages, 6.6 kB (11 messages, 69 kB)
      aggregator
        sends 22 messages, 9.1 kB (31 messages, 90 kB)
        receives 25 messages, 54 kB (26 messages, 170 kB)
      control plane
        receives 5 messages, 3.6 kB (7 messages, 7.2 kB)
    100 vehicles, 0.1 MB
      vehicle
        sends 2 messages, 3.7 kB (2.7 messages, 17 kB)
        receives 3.9 messages, 8.4 kB (11 messages, 72 kB)
      aggregator
        sends 120 messages, 93 kB (150 messages, 410 kB)
        receives 150 messages, 320 kB (170 messages, 1.1 MB)
      control plane
        receives 35 messages, 25 kB (38 messages, 39 kB)
    24 vehicles, 3 gateways, 0.1 MB
      vehicle
        sends 2.3 messages, 5.3 kB (2.6 messages, 17 kB)
        receives 3.7 messages, 5.8 kB (11 messages, 69 kB)
      gateway, to its vehicles
        sends 17 messages, 7.6 kB (25 messages, 84 kB)
        receives 19 messages, 42 kB (21 messages, 140 kB)
      gateway, to the cloud
        sends 4 messages, 38 kB (9.9 messages, 140 kB)
        receives 5.5 messages, 15 kB (17 messages, 75 kB)
      aggregator
        sends 13 messages, 16 kB (36 messages, 94 kB)
        receives 12 messages, 110 kB (27 messages, 430 kB)
      control plane
        receives 14 messages, 9.7 kB (18 messages, 19 kB)
    3 vehicles, 45 MB, a second for a step and for a round trip
      vehicle
        sends 1.2 messages, 61 kB (5.2 messages, 320 kB)
        receives 1.8 messages, 110 kB (5.7 messages, 360 kB)
      aggregator
        sends 2 messages, 110 kB (7.4 messages, 320 kB)
        receives 3.2 messages, 160 kB (15 messages, 950 kB)
      control plane
        receives 0.62 messages, 0.44 kB (2.6 messages, 2.7 kB)

The simulator sends no signatures, status messages or releases. The rates of a fleet that takes
turns, and those that the control plane publishes, are not measured.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from fnmatch import fnmatch
from unittest.mock import patch

from hetertrain._cli.broker_check.demand import GATEWAY_TIER, Demand, FleetLoad, Rate, demands
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.transport import mqtt
from hetertrain_lab.sim.network import VirtualLink, matches
from hetertrain_lab.sim.processes.gateway import SOUTH
from hetertrain_lab.sim.scenario import Scenario, parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory

KINDS = {
    "vehicle-*": "vehicle",
    "cloud": "aggregator",
    "control": "control plane",
    f"*{SOUTH}": "gateway, to its vehicles",
    "*": "gateway, to the cloud",
}
"""The kind of a connection, by the first pattern that matches its client id."""


def scenario_of(fleet: FleetLoad, seconds: float, round_trip_seconds: float) -> Scenario:
    vehicles = {
        "count": fleet.online,
        "step_seconds": (0.8 * fleet.step_seconds, 1.25 * fleet.step_seconds),
        "rate_bits_per_second": (fleet.tier.rate_bits_per_second,) * 2,
        "latency_seconds": round_trip_seconds / 2,
    }
    north = (TIERS[GATEWAY_TIER].rate_bits_per_second,) * 2
    return parse_scenario(
        {
            "name": "demand",
            "installed": True,
            "seconds": seconds,
            "evaluation_seconds": seconds,
            "pacing": "adaptive",
            "pace_seconds": fleet.pace_seconds,
            "learning": {"parameters": fleet.num_values},
            "vehicles": [vehicles],
            "gateways": {"count": fleet.gateways, "rate_bits_per_second": north},
        }
    )


def measure(
    fleet: FleetLoad, start: float, end: float, round_trip_seconds: float = 0.04
) -> dict[str, Demand]:
    """Return the mean rates of each kind's busiest connection between two virtual times."""
    sent: defaultdict[str, Rate] = defaultdict(Rate)
    received: defaultdict[str, Rate] = defaultdict(Rate)
    publish, receive = VirtualLink.publish, VirtualLink.receive

    def share(message: Outgoing | mqtt.Received) -> Rate:
        size = len(message.frame) + len(message.topic) + mqtt.PACKET_HEAD_BYTES
        return Rate(1, size) * ((world.clock.now >= start) / (end - start))

    def counting_publish(link: VirtualLink, outgoing: tuple[Outgoing, ...]) -> None:
        for item in outgoing:
            sent[link.client_id] += share(item)
            if matches(topics.state(topics.ANY), item.topic):
                received["control"] += share(item)
        publish(link, outgoing)

    def counting_receive(link: VirtualLink, event: mqtt.Event) -> None:
        if isinstance(event, mqtt.Received):
            received[link.client_id] += share(event)
        receive(link, event)

    with (
        memory_directory() as directory,
        patch.multiple(VirtualLink, publish=counting_publish, receive=counting_receive),
        # The simulator's own tiers have other chunk sizes than the product's.
        patch.object(Scenario, "tiers", return_value=TIERS),
    ):
        scenario = scenario_of(fleet, end, round_trip_seconds)
        world = SimulatedFleet(scenario, 0, directory, is_checked=False)
        world.run()
    found = {}
    for client in sorted(received, key=lambda name: (sent[name] + received[name]).bytes):
        kind = next(kind for pattern, kind in KINDS.items() if fnmatch(client, pattern))
        found[kind] = Demand(sent[client], received[client])
    return found


RUNS = (
    (FleetLoad(vehicles=10, online=10, model_bytes=100_000), 5, 45, 0.04),
    (FleetLoad(vehicles=100, online=100, model_bytes=100_000), 5, 65, 0.04),
    (FleetLoad(vehicles=24, online=24, model_bytes=100_000, gateways=3), 5, 45, 0.04),
    (FleetLoad(vehicles=3, online=3, model_bytes=45_000_000, step_seconds=1), 120, 240, 1.0),
)

if __name__ == "__main__":
    for fleet, *times in RUNS:
        sys.stdout.write(f"{fleet}\n")
        for kind, found in measure(fleet, *times).items():
            computed = demands(fleet)[kind]
            sys.stdout.write(
                f"  {kind}: sends {found.sends} (computed: {computed.sends}),"
                f" receives {found.receives} (computed: {computed.receives})\n"
            )
