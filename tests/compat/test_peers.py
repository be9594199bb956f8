"""The heartbeat of each release shows what its nodes can do.

``fixtures/heartbeats.json`` has the frames that a vehicle and a gateway sent in each release's own
simulator. Nodes of 0.1.0 never join a cell (``test_protocols.py``).
"""

from __future__ import annotations

import json
from dataclasses import asdict, fields, replace

import pytest

from hetertrain.core.frames import pack, unpack_as
from hetertrain.core.messages import GATEWAY_ROLE, NodeState
from hetertrain.core.peer import Peer
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet
from tests.support.builders import make_state
from tests.support.compat.stored import FIXTURES

HEARTBEATS = json.loads((FIXTURES / "heartbeats.json").read_text())
GAINED = {
    "0.2.0": set(),
    "0.3.0": {"fetches_candidates", "gets_invitations", "takes_turns", "schedules_cell"},
    "0.4.0": {"gets_receipts", "gives_reasons"},
    "0.5.0": {"reads_scales", "rebuilds_models"},
}
NEVER = {"vehicle": {"schedules_cell", "relays_logs"}, GATEWAY_ROLE: {"takes_turns"}}


def abilities(state: NodeState) -> set[str]:
    return {name for name, has in asdict(state.peer).items() if has}


@pytest.mark.parametrize("role", NEVER)
@pytest.mark.parametrize("release", GAINED)
def test_a_node_has_the_abilities_of_its_release_and_of_earlier_ones(release, role):
    state = unpack_as(NodeState, bytes.fromhex(HEARTBEATS[release][role]))

    releases = list(GAINED)
    gained = [GAINED[each] for each in releases[: releases.index(release) + 1]]
    assert abilities(state) == set().union(*gained) - NEVER[role]


def test_nodes_of_today_have_every_ability_of_their_role(tmp_path):
    plain = {"name": "today", "seconds": 6, "vehicles": [{"count": 1}], "gateways": {"count": 1}}
    fleet = SimulatedFleet(parse_scenario(plain), 1, tmp_path, is_checked=False)
    fleet.run()

    cells = [each.driver.cell for each in (fleet.cloud, *fleet.gateways)]
    heard = {state.role: abilities(state) for c in cells for state in c.downlink.nodes.values()}
    every = {each.name for each in fields(Peer)}
    assert heard == {role: every - never for role, never in NEVER.items()}


def test_the_record_neither_travels_nor_passes_to_a_changed_heartbeat():
    state = make_state("car")
    frame = pack(state)

    assert not state.peer.gets_receipts
    assert pack(state) == frame
    assert replace(state, awaits=3).peer.gets_receipts
