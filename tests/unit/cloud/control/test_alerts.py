"""What needs a human is said with its severity and what to do; what is well is not."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from hetertrain_cloud.control import alerts
from hetertrain_cloud.control.alerts.catalogue import CATALOGUE, SEVERITIES
from hetertrain_cloud.control.alerts.credentials import certificate_alerts, is_ending
from hetertrain_cloud.control.alerts.jobs import refusal_alerts
from hetertrain_cloud.control.alerts.server import disk_alerts
from hetertrain_cloud.control.db.tables import EnrolmentToken
from hetertrain_core.base.errors import FrameError
from hetertrain_core.protocol.frames import unpack
from tests.support.cloud.alerts import NOW, ago, of_job
from tests.support.cloud.control import Bench, control_plane, enrol, say

TABLE: dict[str, tuple[dict[str, Any], list[str]]] = {
    "all is well": ({}, []),
    "failed": ({"state": "failed", "reason": "boom"}, ["critical job_failed"]),
    "failed lately": (
        {"restarts": 2, "state_at": NOW - timedelta(minutes=1)},
        ["warning job_restarted"],
    ),
    "failed long ago": ({"restarts": 2}, []),
    "disk of a job": ({"waiting": "store"}, ["critical store_failed"]),
    "silent": ({"waiting": "aggregator_starting"}, ["critical aggregator_silent"]),
    "heard a moment ago": ({"waiting": "aggregator_starting", "heard_seconds_ago": 9.0}, []),
    "we have just come": ({"waiting": "aggregator_starting", "listens_seconds": 9.0}, []),
    "stalled, or we heard nobody": ({"times": ago(90), "listens_seconds": 9.0}, []),
    "starting": ({"waiting": "aggregator_starting", "state_at": NOW}, []),
    "no nodes": ({"waiting": "no_active_nodes", "times": ()}, ["warning job_without_nodes"]),
    "its nodes work elsewhere": (
        {"waiting": "nodes_elsewhere", "times": ()},
        ["warning job_without_nodes"],
    ),
    "its nodes may not train now": (
        {"waiting": "nodes_held", "times": ago(9000)},
        ["info nodes_held"],
    ),
    "slower than usual": ({"times": ago(50)}, []),
    "stalled": ({"times": ago(90)}, ["warning job_stalled"]),
    "stalled, but just started": ({"times": ago(90), "state_at": NOW}, []),
    "seldom by nature": (
        {"times": tuple(500.0 * n for n in range(20)), "state_at": NOW},
        [],
    ),
    "no version yet": ({"times": ()}, ["warning job_stalled"]),
    "paused": ({"wanted": "paused", "state": "paused", "times": ago(9000)}, []),
    "without the broker": ({"broker_error": "x", "times": ago(90)}, []),
    "not rolled back": ({"rollback_failure": "to version 7: no disk"}, ["warning rollback_failed"]),
}


@pytest.mark.parametrize("name", TABLE)
def test_what_a_job_needs_is_said(name: str) -> None:
    changes, expected = TABLE[name]
    found = of_job(**changes)
    assert [f"{alert.severity} {alert.code}" for alert in found] == expected
    assert {alert.name for alert in found} <= {"driving"}


def test_a_job_whose_nodes_work_elsewhere_is_advised_a_priority() -> None:
    (alert,) = of_job(waiting="nodes_elsewhere", times=())
    assert "--priority" in alert.advice


@pytest.mark.parametrize(
    ("authority_days", "server_days", "expected"),
    [
        (3000, 60, []),
        (80, 60, ["warning authority_expiring"]),
        (10, 60, ["critical authority_expiring"]),
        (3000, 10, ["warning server_certificate_expiring"]),
        (3000, 0, ["critical server_certificate_expiring"]),
    ],
)
def test_certificates_that_expire_are_named_in_time(
    authority_days: int, server_days: int, expected: list[str]
) -> None:
    servers = {"the API": NOW + timedelta(days=server_days), "control": None}
    found = certificate_alerts(NOW + timedelta(days=authority_days), servers, NOW)
    assert [f"{alert.severity} {alert.code}" for alert in found] == expected


@pytest.mark.parametrize(
    ("free_share", "expected"),
    [(None, []), (0.5, []), (0.09, ["warning"]), (0.01, ["critical"])],
)
def test_a_full_disk_is_named_in_time(free_share: float | None, expected: list[str]) -> None:
    assert [alert.severity for alert in disk_alerts(free_share, 10**9)] == expected


@pytest.mark.parametrize(
    ("life_hours", "left_hours", "expected"),
    [(1, 0.9, False), (1, 0.2, True), (24, 7, False), (24, 6, True), (720, 25, False)],
)
def test_a_claim_is_ending_when_little_is_left_of_its_life(
    life_hours: float, left_hours: float, expected: bool
) -> None:
    expires_at = NOW + timedelta(hours=left_hours)
    claim = EnrolmentToken(
        created_at=expires_at - timedelta(hours=life_hours), expires_at=expires_at
    )
    assert is_ending(claim, NOW) is expected


@pytest.fixture
def bench(tmp_path: Path) -> Iterator[Bench]:
    with control_plane(tmp_path) as made:
        yield made


def test_the_most_severe_comes_first(bench: Bench) -> None:
    bench.plane.live.broker_error = "refused"
    bench.plane.access_error = "no plugin"
    bench.plane.bootstrap_file.write_text("the token")
    found = [alert for alert in alerts.alerts(bench.plane) if alert.code != "disk_low"]
    assert [f"{alert.severity} {alert.code}" for alert in found] == [
        "critical access_outdated",
        "critical broker_unreachable",
        "warning no_admin",
        "info no_job",
    ]


def test_a_claim_is_named_by_what_it_lets_join(bench: Bench) -> None:
    client = bench.client()
    bench.claim(client, role="edge", labels={"region": "north"}, hours=2)
    bench.claim(client, node="rsu-7", hours=2)
    bench.clock.move(hours=1.9)
    text = " ".join(alert.text for alert in alerts.alerts(bench.plane))
    assert "for gateways with region=north expires at 2026-01-01T02:00:00Z" in text
    assert "for rsu-7 expires" in text


@pytest.mark.parametrize(
    ("num", "texts"),
    [
        (
            1,
            {
                "1 active node has a certificate that expires within 7 days: a0.",
                "1 active vehicle has not been seen for 7 days: a0.",
                "1 node is waiting for approval: b0.",
            },
        ),
        (
            7,
            {
                "7 active nodes have certificates that expire within 7 days: "
                "a0, a1, a2, a3, a4 and 2 more.",
                "7 active vehicles have not been seen for 7 days: a0, a1, a2, a3, a4 and 2 more.",
                "7 nodes are waiting for approval: b0, b1, b2, b3, b4 and 2 more.",
            },
        ),
    ],
)
def test_nodes_are_counted_and_the_first_are_named(bench: Bench, num: int, texts: set[str]) -> None:
    client = bench.client()
    enrol(bench, client, [f"a{number}" for number in range(num)])
    enrol(bench, client, [f"b{number}" for number in range(num)], needs_approval=True)
    bench.clock.move(days=25)
    found = [alert for alert in alerts.alerts(bench.plane) if alert.kind == "node"]
    assert {alert.text for alert in found} == texts
    assert {alert.name for alert in found} == ({"a0", "b0"} if num == 1 else {""})


def test_every_alert_says_when_it_is_raised_and_what_to_do() -> None:
    by_reason = {"updates_refused"}
    for code, entry in CATALOGUE.items():
        assert entry.severity in SEVERITIES
        assert entry.condition
        assert entry.advice or code in by_reason


@pytest.mark.parametrize(("frame", "count"), [(b"", 0), (b"hello", 1)])
def test_a_doctors_empty_message_raises_no_alert(frame, count):
    with pytest.raises(FrameError) as refused:
        unpack(frame)
    row = {"reason": f"frame_{refused.value.reason}", "detail": str(refused.value), "count": 2}
    history = Mock(refusals=lambda _: [row | {"node": "car-1", "at": NOW.timestamp()}])
    assert len([*refusal_alerts("fleet", history, NOW)]) == count


def test_a_gateway_that_vehicles_need_may_restart_but_not_stay_away(bench: Bench) -> None:
    def raised() -> list[tuple[str, str]]:
        return [(a.code, a.name) for a in alerts.alerts(bench.plane) if "gateway" in a.code]

    client = bench.client()
    enrol(bench, client, ["needed", "spare"], role="edge")
    enrol(bench, client, ["car"])
    say(bench, "car", cell="needed")
    assert raised() == []
    bench.clock.move(days=2)
    assert raised() == [("gateway_offline", "needed"), ("gateways_unseen", "spare")]
    say(bench, "needed", role="edge")
    assert raised() == [("gateways_unseen", "spare")]
