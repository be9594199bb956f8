"""The permissions that ``hetertrain broker definitions`` gives RabbitMQ, and misplaced topics."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest

from hetertrain import _cli
from hetertrain_cloud.control.broker import access
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.link.service import first_state
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.link_events import FrameRefused
from hetertrain_core.protocol.messages import GATEWAY_ROLE, Begin
from tests.support.paths import ROOT

SHIPPED = ROOT / "broker_cfg" / "rabbitmq-definitions.json"
Capture = pytest.CaptureFixture[str]


def printed(capsys: Capture, flags: str) -> Any:
    assert _cli.main(["broker", "definitions", *flags.split()]) == 0
    return json.loads(capsys.readouterr().out)


def test_the_shipped_example_is_what_the_command_prints(capsys: Capture) -> None:
    flags = "--cloud --vehicles car.2 --gateways edge-1 --jobs fleet --confine-gateways"

    assert json.loads(SHIPPED.read_text()) == printed(capsys, flags), f"print it again: {flags}"


@pytest.mark.parametrize(
    ("user", "right", "key", "is_allowed"),
    [
        ("car.2", "write", "ht.1.a~b.cloud.up.t1.car~2", True),
        ("car.2", "write", "ht.1.a~b.cloud.up.t1.car.2", False),
        ("car.2", "write", "ht.1.a~b.cloud.up.t1.car-2", False),
        ("car", "write", "ht.1.a~b.cloud.up.t1.car~2", False),
        ("car", "write", "ht.1.other.cloud.up.t1.car", False),
        ("car", "read", "ht.1.node.car.state.*.*", True),
        ("car", "read", "ht.1.node.*.in", False),
        ("car", "read", "ht.1.a~b.#.sync", False),
        ("car.state.j", "write", "ht.1.node.car.state.j.log", False),
    ],
)
def test_a_node_has_its_own_topics_only(
    capsys: Capture, user: str, right: str, key: str, *, is_allowed: bool
) -> None:
    (rules,) = printed(capsys, f"--vehicles {user} --jobs a.b")["topic_permissions"]

    assert bool(re.search(rules[right], key)) is is_allowed


@pytest.mark.parametrize(
    "flags",
    ["", "--cloud --jobs a", "--vehicles control", "--vehicles a --gateways a", "--vehicles a|b"],
)
def test_bad_names_are_refused(flags: str) -> None:
    assert _cli.main(["broker", "definitions", *flags.split()]) == SettingsError.exit_code


def test_both_ends_report_a_frame_on_a_misplaced_topic() -> None:
    frame = pack(Begin(node="car.2", seq=1, size_bytes=9, chunk_bytes=256, digest="x"))
    state = first_state(node="car.2", job="job", cell="cloud", tier="t1", role="vehicle")
    uplink = Uplink(state, TIERS["t1"])

    for end, topic in (
        (uplink, "ht/1/node/car/2/in"),
        (Downlink("job", "cloud"), "ht/1/job/cloud/up/t1/car/2"),
    ):
        (event,) = end.received(topic, frame, 0.0).events
        assert isinstance(event, FrameRefused)
        assert f"misplaced topic {topic!r}" in event.detail
    assert not uplink.received(topics.down("job", "cloud", "t2"), frame, 0.0).events


def test_the_manual_lists_each_roles_topics() -> None:
    page = (SHIPPED.parents[1] / "docs/reference/brokers.md").read_text()
    table = page.partition("### Topics by role")[2].partition("\n## ")[0]
    rows = {
        cells[1].strip(" `"): [set(re.findall(r"`(.+?)`", cell)) for cell in cells[2:4]]
        for cells in (line.split("|") for line in table.splitlines() if line.startswith("|"))
    }
    control = access.Rights(frozenset(access.ORDERS), frozenset(access.WATCHED))

    for rights, names in (
        (access.node_rights("NODE", "vehicle", ["JOB"]), ("every node", "a vehicle, also")),
        (access.node_rights("NODE", GATEWAY_ROLE, ["JOB"]), ("every node", "a gateway, also")),
        (access.aggregator_rights(), ("aggregator",)),
        (control, ("control",)),
    ):
        for column, granted in enumerate((rights.publish, rights.subscribe)):
            assert {f"ht/1/{topic}" for name in names for topic in rows[name][column]} == granted
