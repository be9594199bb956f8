"""A gateway with its own broker relays whole heartbeats, and keeps those that the cloud lacks."""

import random
from dataclasses import fields, replace

import msgpack
import pytest
import zstandard

from hetertrain_cloud.control.nodes import live as live_module
from hetertrain_cloud.control.nodes.job_news import JobPart
from hetertrain_cloud.control.nodes.live import LiveFleet
from hetertrain_core.base.errors import FrameError
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.protocol import frames
from hetertrain_core.protocol.exchanges.cell_status import (
    EXPANDED_BYTES_MAX,
    CellStatus,
    Relayed,
    compressed,
    expanded,
)
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.messages import Count, NodeState, ReleaseState, Text
from hetertrain_core.protocol.private import restate
from hetertrain_edge.relay import cell_report
from hetertrain_edge.relay.cell_report import CHANGED_SECONDS, REPEAT_SECONDS
from hetertrain_edge.relay.saved_statuses import FILE, SavedStatuses
from tests.support.builders import make_state, write_now
from tests.support.cloud.depot import Depot

ON_TRIAL = ReleaseState(release="a" * 64, state="in_use")
FAILED = replace(ON_TRIAL, state="taken_back", is_good=False)
WILL = make_state("car", is_online=False, doing="offline", releases=(ON_TRIAL,))


class Cloud(LiveFleet):
    def __init__(self):
        super().__init__(lambda: self.now)
        self.now, self.broker_error = 0.0, ""

    def fetch(self, depot, seconds=REPEAT_SECONDS, **more):
        self.now += seconds
        depot.deliver(self, **more)

    def releases(self, node="car"):
        return [r for heard in self.release_news.peek()[node] for r in heard.state.releases]


def entries(parts):
    return [e for part in parts if isinstance(part, CellStatus) for e in expanded(part.payload)]


def with_field(state, monkeypatch, **more):
    """Return the frame of an agent that has further fields."""
    header = frames.header_of(state) | more
    with monkeypatch.context() as patch:
        patch.setattr(frames, "header_of", lambda _: header)
        return pack(state)


def test_a_field_that_the_gateway_does_not_know_passes_it(monkeypatch):
    depot, state = Depot(), make_state("car", cell="depot")
    depot.hear(state, 1.0, frame=(frame := with_field(state, monkeypatch, tyres=4)))
    (entry,) = entries(depot.told(4.0))
    assert b"tyres" in frame
    assert (entry.node, entry.frame, entry.seconds_ago) == ("car", frame, 3.0)


@pytest.mark.parametrize("is_private", [False, True])
def test_the_cloud_holds_the_heartbeat_that_the_vehicle_has_sent(is_private):
    counts = {each.name: 7 for each in fields(NodeState) if each.type == Count}
    texts = {each.name: "some words" for each in fields(NodeState) if each.type == Text}
    state = restate(make_state("car", cell="depot", **counts, **texts), is_private=is_private)
    (depot := Depot()).hear(state, 0.0)
    (cloud := Cloud()).fetch(depot)
    assert len(counts) > 10
    assert cloud.node("car").state == state


def test_news_is_reported_within_seconds_and_counters_with_the_next_repetition():
    depot = Depot()
    depot.hear(make_state("car", waiting_for="speed is 5"), 0.0)
    depot.acknowledge(depot.told(0.0)[0].number)
    depot.hear(make_state("car", waiting_for="speed is 61", updates=9), 1.0)
    assert not depot.told(CHANGED_SECONDS)
    depot.hear(make_state("car", doing="holding"), 6.0)
    assert depot.told(6.0)
    assert not depot.told(5.0 + REPEAT_SECONDS)
    assert depot.told(6.0 + REPEAT_SECONDS)


@pytest.mark.parametrize(("tier", "pause"), [("t4", CHANGED_SECONDS), ("t0", REPEAT_SECONDS)])
def test_constant_news_takes_a_bounded_share_of_the_uplink(tier, pause):
    depot, some, numbers = Depot(tier=tier), random.Random(0), set()
    for second in range(60):
        for car in range(20):
            texts = {name: some.randbytes(256).hex() for name in ("doing", "label", "budgets")}
            depot.hear(make_state(f"car-{car}", **texts), second)
        numbers |= {part.number for part in depot.told(second)}
    assert len(numbers) == 60 / pause


@pytest.mark.slow
def test_a_large_cell_with_five_releases_each_is_reported_whole():
    depot, some, cloud = Depot(), random.Random(0), Cloud()
    for car in range(5000):
        own = tuple(replace(FAILED, why=some.randbytes(64).hex()) for _ in range(5))
        depot.hear(make_state(f"car-{car}", releases=own), 0.0)
    assert max(len(pack(part)) for part in depot.told(0.0)) < 60 << 10
    cloud.fetch(depot)
    assert (len(cloud.members()), cloud.omitted()) == (5000, {})


def test_vehicles_beyond_a_limit_are_counted(monkeypatch):
    monkeypatch.setattr(cell_report, "VEHICLES_MAX", 2)
    depot, cloud, huge = Depot(), Cloud(), make_state("huge", cell="depot")
    depot.hear(huge, 0.0, frame=with_field(huge, monkeypatch, more=bytes(60_000)))
    for car in "abc":
        depot.hear(make_state(car), 0.0)
    for _ in range(2):
        cloud.fetch(depot)
        assert (sorted(cloud.members()), cloud.omitted()) == (["a", "b"], {"depot": 2})


@pytest.mark.parametrize(
    "payload",
    [
        b"",
        b"no zstd",
        zstandard.compress(msgpack.packb([["car", 1, 0.0, True, bytes(EXPANDED_BYTES_MAX)]])),
        zstandard.ZstdCompressor(write_content_size=False).compress(msgpack.packb([])),
        zstandard.compress(msgpack.packb([["../car", 1, 0.0, True, b""]])),
        zstandard.compress(msgpack.packb([["car", 1, float("nan"), True, b""]])),
        zstandard.compress(msgpack.packb([["car", 1, 0.0, True, b""]] * 513)),
        zstandard.compress(b"\xc1"),
    ],
    ids=range(8),
)
def test_a_part_that_is_malformed_or_expands_too_far_is_refused(payload):
    with pytest.raises(FrameError):
        expanded(payload)


def test_name_role_and_cell_come_from_the_route():
    sent = {"a": pack(make_state("b")), "c": b"junk", "d": pack(make_state("d", role="edge"))}
    (payload,) = compressed(Relayed(node, 1, 0.0, True, frame) for node, frame in sent.items())
    head = CellStatus(job="fleet", cell="depot", number=2, part=0, parts=1)
    (cloud := Cloud()).on_relayed(head, expanded(payload))
    assert [(s.node, s.role, s.cell) for s in cloud.states()] == [("d", "vehicle", "depot")]
    assert cloud.omitted() == {"depot": 2}


def fails_and_loses_power(depot):
    depot.hear(make_state("car", releases=(replace(FAILED, recent=b"pairs"),)), 1.0)
    depot.hear(make_state("car", releases=(FAILED,), doing="train_failed", failure="x"), 2.0)
    for second in range(3, 50):
        depot.hear(make_state("car", releases=(FAILED,), steps=second, bytes_down=9), second)
    depot.hear(WILL, 60.0)


def saved(depot, folder, wall_seconds):
    return SavedStatuses(depot.report, folder, lambda: wall_seconds, write_now, silent_logger())


def test_a_parked_cars_status_outlasts_an_outage_a_restart_and_a_lost_report(tmp_path):
    fails_and_loses_power(depot := Depot())
    saved(depot, tmp_path, 1000).close(60.0)
    depot, cloud = Depot(first_number=5), Cloud()
    (file := saved(depot, tmp_path, 1000 + 3600)).recover(0.0)
    assert depot.told(0.0)

    cloud.fetch(depot, 10)
    assert replace(FAILED, recent=b"pairs") in cloud.releases()
    assert cloud.job_news.peek()["fleet", "car"].part is JobPart.FAILED
    seen = cloud.node("car")
    assert (seen.state.steps, seen.at, cloud.is_online("car")) == (49, -3600, False)

    file.tick(10.0)
    saved(later := Depot(), tmp_path, 9000).recover(0.0)
    assert not entries(depot.reconnect(11.0) + later.told(0.0))


def test_a_damaged_file_stops_no_gateway_and_changes_no_status(tmp_path):
    fails_and_loses_power(depot := Depot())
    saved(depot, tmp_path, 1000.0).close(60.0)
    data, sent = (tmp_path / FILE).read_bytes(), {e.frame for e in entries(depot.told(60.0))}
    for index in range(len(data)):
        (tmp_path / FILE).write_bytes(
            data[:index] + bytes([data[index] ^ 0xBF]) + data[index + 1 :]
        )
        saved(depot := Depot(), tmp_path, 1000.0).recover(0.0)
        assert {each.frame for each in entries(depot.told(0.0))} <= sent


def test_an_acknowledgement_covers_only_what_its_report_had():
    (report,) = (depot := Depot()).told(0.0)
    fails_and_loses_power(depot)
    for number in (report.number, 1 << 60):
        depot.acknowledge(number)
    assert len(entries(depot.told(61.0))) == 4


def test_a_report_that_lacks_a_part_is_not_acknowledged_and_ends_no_presence():
    (depot := Depot()).hear(make_state("car"), 0.0)
    (cloud := Cloud()).fetch(depot)
    cloud.now += 2
    cloud.on_relayed(CellStatus(job="fleet", cell="depot", number=999, part=1, parts=2), [])
    assert (cloud.is_online("car"), cloud.pop_reports()) == (True, {})


def test_a_backlog_that_exceeds_one_report_follows_in_the_next(monkeypatch):
    monkeypatch.setattr(cell_report, "PAST_BYTES_MAX", 1)
    depot, cloud = Depot(), Cloud()
    for car in "abc":
        depot.hear(replace(WILL, node=car), 0.0)
    for num in (1, 2, 3):
        cloud.fetch(depot)
        assert len(cloud.members()) == num
    assert not depot.report.unacknowledged(cloud.now)


@pytest.mark.parametrize("is_retained", [False, True])
def test_an_overtaken_status_gives_its_verdict_and_leaves_the_vehicle_where_it_is(is_retained):
    depot, cloud = Depot(), Cloud()
    cloud.see(make_state("car", heartbeat_seconds=240))
    depot.hear(replace(WILL, releases=(FAILED,)), 20.0, is_retained=is_retained)
    cloud.fetch(depot)
    assert (cloud.node("car").via, cloud.is_online("car")) == ("", True)
    assert cloud.releases() == [FAILED]


def test_a_repeated_heartbeat_is_read_only_after_an_outage_or_a_restart(monkeypatch):
    read, depot, cloud = [], Depot(), Cloud()
    monkeypatch.setattr(live_module, "unpack_as", lambda _, f: read.append(f) or unpack(f))
    depot.hear(make_state("car"), 0.0)
    cloud.fetch(depot, is_acknowledged=False)
    cloud.fetch(depot)
    assert len(read) == 1
    cloud.now += 100
    cloud.note_silent()
    cloud.fetch(depot)
    assert "car" in cloud.connections({"car"})
    (depot := Depot(first_number=1)).hear(make_state("car", steps=5), cloud.now)
    cloud.fetch(depot)
    assert cloud.node("car").state.steps == 5


def test_a_vehicle_that_falls_silent_goes_offline():
    depot, cloud = Depot(), Cloud()
    depot.hear(make_state("car"), 0.0)
    cloud.fetch(depot, 1)
    for second in range(20):
        depot.downlink.tick(second)
    cloud.fetch(depot)
    assert not cloud.is_online("car")
    assert not entries(depot.reconnect(cloud.now))
