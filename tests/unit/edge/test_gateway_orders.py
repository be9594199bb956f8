"""A gateway passes on only the newest signed orders, and lets a restored cloud learn of them."""

from types import SimpleNamespace

import pytest

from hetertrain_core.base.errors import FrameError, StoreError
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.messages import Assignment, JobOrder, NodeState
from hetertrain_core.transport import mqtt
from hetertrain_edge.assembly import RelayContext, Relays
from hetertrain_edge.driver import GatewayDriver
from hetertrain_edge.relay.cell_assignments import CellAssignments
from hetertrain_edge.relay.cell_queries import CellQueries
from tests.support.builders import write_now


def link():
    def publish(outgoing):
        messages = (unpack(each.frame) for each in outgoing)
        numbers.extend(each.number for each in messages if isinstance(each, Assignment | JobOrder))

    numbers = []
    return SimpleNamespace(
        publish=publish, resubscribe=list, numbers=numbers, bytes_up=0, bytes_down=0
    )


def trusting(key):
    return lambda _signer, _role, _data, signature, _certificate: signature == key


def test_neither_a_forged_assignment_nor_another_fleets_hides_later_ones(tmp_path):
    south, held = link(), []
    story = [(b"a", b"", 99), (b"a", b"a", 5), (b"a", b"a", 4), (b"b", b"b", 1)]
    for trusted, signature, number in story:
        orders = CellAssignments(
            tmp_path, south, silent_logger(), write_now, trusting(trusted), held.append
        )
        order = Assignment(node="car", number=number, signature=signature)
        orders.handle_north(mqtt.Received("inbox", pack(order)), 0.0)
    assert (south.numbers, [each.number for each in held]) == ([5, 1], [5])


def live(directory, check, side, event, before=None, after=None):
    """Start a gateway for one event; return the numbers of the orders that go south and north."""
    north, south = link(), link()
    state = NodeState(node="edge", job="job", cell="cloud", role="edge", tier="t1", is_online=True)
    driver = GatewayDriver(
        uplink=Uplink(state, TIERS["t1"], check=check),
        downlink=Downlink("job", "edge"),
        directory=directory,
        first_seq=0,
        north=north,
        south=south,
        log=silent_logger(),
    )
    relays = Relays(RelayContext(lambda: 0.0), driver)
    relays.recover(0.0, None)
    if before is not None:
        before(driver)
    relays.take(side, event, 0.0)
    if after is not None:
        after(driver)
    driver.close(0.0)
    return set(south.numbers), north.numbers


def job_order(number):
    order = JobOrder(number=number, state="running", signature=b"a")
    return "north", mqtt.Received(topics.order("job"), pack(order))


def test_a_gateway_relays_no_old_job_order_after_a_restart(tmp_path):
    assert live(tmp_path, trusting(b"a"), *job_order(5)) == ({5}, [])
    assert live(tmp_path, trusting(b"a"), *job_order(4)) == ({5}, [5])


def fail(driver):
    driver._fail(StoreError("the disk is full"), -100.0)


def mend(driver):
    driver.tick(0.0)
    assert not driver.stores.failure


@pytest.mark.parametrize(("before", "after"), [(fail, mend), (lambda d: (fail(d), mend(d)), None)])
def test_a_job_order_during_or_after_a_full_disk_outlasts_a_restart(tmp_path, before, after):
    live(tmp_path, trusting(b"a"), *job_order(4))
    live(tmp_path, trusting(b"a"), *job_order(5), before, after)
    assert live(tmp_path, trusting(b"a"), "south", mqtt.Connected()) == ({5}, [])


def test_a_restarted_broker_gets_the_job_order_without_the_cloud_or_the_right_time(tmp_path):
    def by_a_wrong_clock(*_):
        raise FrameError("signature", "the certificate is not valid yet")

    live(tmp_path, trusting(b"a"), *job_order(5))
    assert live(tmp_path, by_a_wrong_clock, "south", mqtt.Connected()) == ({5}, [])
    assert live(tmp_path, trusting(b"b"), "south", mqtt.Connected()) == (set(), [])


def test_an_order_that_a_vehicle_returns_reaches_the_cloud_once_a_minute():
    relay = CellQueries("edge", "job", north := link(), link())
    for now in (0, 1, 61):
        order = Assignment(node="car", number=now)
        relay.handle_south(mqtt.Received(topics.log("car"), pack(order)), now)
    assert north.numbers == [0, 61]
