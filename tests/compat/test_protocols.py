"""Between peers of different wire protocols, a message says which side to upgrade."""

from __future__ import annotations

from dataclasses import replace

import pytest

from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import PROTOCOL_VERSION, pack
from tests.support.nodes.conversation import STATE


@pytest.mark.parametrize(("cell", "name"), [("cloud", "the cloud"), ("edge-1", "gateway edge-1")])
@pytest.mark.parametrize("ahead", [-1, 1])
def test_both_ends_name_the_side_with_the_older_protocol(cell: str, name: str, ahead: int) -> None:
    state = replace(STATE, cell=cell)
    frame = b"HT" + bytes([PROTOCOL_VERSION + ahead]) + pack(state)[3:]

    (above,) = Downlink("job", cell).received(topics.state("n0", "job", cell), frame, 0.0).events
    (below,) = Uplink(state, TIERS["t1"]).received(topics.inbox("n0"), frame, 0.0).events

    assert (above.reason, above.node) == ("frame_version", "n0")
    assert above.detail.endswith(f"upgrade {name if ahead > 0 else 'the node'}")
    assert below.detail.endswith(f"upgrade {'this node' if ahead > 0 else name}")
