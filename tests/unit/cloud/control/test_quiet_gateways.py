"""The control plane's view of a gateway that sends only news."""

from hetertrain_cloud.control.nodes.live import LiveFleet
from tests.support.builders import make_state, make_status


def test_a_gateways_status_holds_while_it_is_online_but_not_an_aggregators():
    now = [0.0]
    live = LiveFleet(lambda: now[0])
    live.see(make_state("edge", role="edge", heartbeat_seconds=240))
    for cell in ("edge", "cloud"):
        live.on_status(make_status(cell=cell))
    now[0] = 500.0
    assert live.is_online("edge")
    assert live.status("fleet", "edge") is not None
    assert live.status("fleet") is None
    live.see(make_state("edge", role="edge", is_online=False))
    assert live.status("fleet", "edge") is None
