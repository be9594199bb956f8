"""A gateway reports its cell on news, and otherwise ever less often."""

import pytest

from hetertrain_cloud.control.nodes.live import REPORT_SECONDS_MAX, LiveFleet
from hetertrain_core.protocol.exchanges.cell_status import QUIET_SECONDS_MAX, ReportWanted, expanded
from hetertrain_core.protocol.frames import pack
from hetertrain_core.transport import mqtt
from tests.support.builders import make_state
from tests.support.cloud.depot import Depot


def report_times(depot, start, end, *, is_acknowledged=True, allows_quiet=True):
    times = []
    for now in range(start, end, 5):
        for part in depot.told(now)[:1]:
            times.append(now)
            if is_acknowledged:
                depot.acknowledge(part.number, allows_quiet=allows_quiet)
    return times


@pytest.fixture
def depot():
    made = Depot()
    made.hear(make_state("car", active=0), 0.0)
    return made


def test_an_idle_cell_is_reported_ever_less_often_and_at_once_on_news_or_request(depot):
    assert report_times(depot, 0, 10_000) == [0, 120, 600, 2520, 6120, 9720]
    depot.hear(make_state("car", active=0, doing="holding"), 10_000)
    assert report_times(depot, 10_000, 10_100) == [10_000]
    assert depot.report.handle_north(mqtt.Received("", pack(ReportWanted())), 0.0)
    assert report_times(depot, 10_100, 10_200) == [10_100]


@pytest.mark.parametrize("why", ["training", "lost", "older cloud", "data centre"])
def test_a_report_is_repeated_every_half_minute_where_that_is_needed(depot, why):
    depot.hear(make_state("car", active=int(why == "training")), 0.0)
    depot.report.may_be_quiet = why != "data centre"
    answers = {"is_acknowledged": why != "lost", "allows_quiet": why != "older cloud"}
    assert report_times(depot, 0, 100, **answers) == [0, 30, 60, 90]


def test_a_gateway_says_that_it_is_back_until_the_cloud_has_heard_it(depot):
    depot.acknowledge(depot.told(0)[0].number)
    assert not depot.told(30)[0].is_back
    assert depot.reconnect(40)[0].is_back
    (again,) = depot.told(70)
    assert again.is_back
    depot.acknowledge(again.number)
    assert not depot.told(100)[0].is_back


def test_a_vehicle_stays_online_through_the_pause_that_its_gateway_has_announced(depot):
    now = 6120
    report_times(depot, 0, now)
    live, (report,) = LiveFleet(lambda: now), depot.told(now)
    live.on_relayed(report, expanded(report.payload))
    for seconds, is_online in ((QUIET_SECONDS_MAX, True), (REPORT_SECONDS_MAX, False)):
        now += seconds
        live.see(depot.uplink.state)
        assert live.is_online("car") == is_online
