"""``hetertrain broker check --vehicles`` at brokers whose limits the tests set."""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from hetertrain import _cli
from hetertrain._cli.broker_check import burst, load_check
from hetertrain._cli.broker_check.broker_properties import (
    ALL_PROPERTIES,
    RATE_REMEDIES,
    PropertyOutcome,
    PropertyResult,
)
from hetertrain._cli.broker_check.burst import Load
from hetertrain._cli.broker_check.load_check import BurstTest, LoadCheck
from hetertrain._cli.broker_check.stepwise_client import StepwiseClient
from hetertrain_cloud.control.broker.access import WATCHED
from hetertrain_cloud.control.broker.acl import cloud_acl
from hetertrain_core.base.errors import TransportError
from hetertrain_core.transport import mqtt
from hetertrain_lab.sim.network import matches
from tests.support.paths import ROOT
from tests.support.servers.limiting_proxy import Limit, LimitingProxy
from tests.support.servers.mosquitto import Mosquitto
from tests.support.waiting import WAIT_SECONDS

pytestmark = pytest.mark.broker

Start = Callable[..., LimitingProxy]
Capture = pytest.CaptureFixture[str]
LOAD = Load(count=60, message_bytes=1000, seconds=0.5)
TRIAL = BurstTest(LOAD, LOAD.rate)
FLEET = ("--vehicles", "10", "--model-mb", "0.1", "--burst-seconds", "2")
UNLIMITED = Limit()
ATTEMPTS = 5
"""On a busy machine the check may rightly answer ``untested``. It must never answer wrongly."""


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    with ExitStack() as ends:

        def start(limit: Limit = UNLIMITED, settings: str = "", delay: float = 0) -> LimitingProxy:
            broker = Mosquitto(
                tmp_path, f"allow_anonymous true\nset_tcp_nodelay true\n{settings}\n"
            )
            broker.start()
            ends.callback(broker.stop)
            return ends.enter_context(LimitingProxy(broker.port, limit, delay))

        yield start


def run(proxy: LimitingProxy, trial: BurstTest = TRIAL, attempts: int = ATTEMPTS) -> PropertyResult:
    def client(*hears: str) -> StepwiseClient:
        endpoint = mqtt.Endpoint(host="127.0.0.1", port=proxy.port, client_id=secrets.token_hex(8))
        return StepwiseClient(endpoint, hears, lambda: WAIT_SECONDS)

    for _ in range(attempts):
        result = LoadCheck(client, "car", time.monotonic() + WAIT_SECONDS).run(trial)
        if result.outcome is not PropertyOutcome.UNTESTED:
            break
    return result


def command(proxy: LimitingProxy, *flags: str) -> int:
    address = ("--broker-host", "127.0.0.1", "--broker-port", str(proxy.port))
    return _cli.main(["broker", "check", *address, *FLEET, *flags])


def bursts_at(proxy: LimitingProxy) -> list[tuple[str, int]]:
    return [(topic, size) for topic, size in proxy.published if "_burst" in topic and size > 16]


@pytest.mark.slow
def test_a_sound_broker_passes_within_the_announced_cost_and_no_part_hears_the_bursts(
    start: Start, capsys: Capture, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(burst, "LAG_SECONDS_MIN", WAIT_SECONDS)
    monkeypatch.setattr(load_check, "DRAIN_SECONDS", WAIT_SECONDS)
    (tmp_path / "acl").write_text(cloud_acl(None))
    proxy = start(settings=f"max_packet_size 17000\nacl_file {tmp_path / 'acl'}")

    assert command(proxy, "--json", "--model-mb", "1", "--broker-username", "aggregator") == 0

    printed = capsys.readouterr()
    report, sent = json.loads(printed.out), bursts_at(proxy)
    assert [row["name"] for row in report["properties"]] == list(ALL_PROPERTIES)
    assert "does not establish a lasting rate" in report["notes"][0]
    bounds = report["bursts"]
    assert f"at most {bounds['messages_max']:,} messages" in printed.err
    assert bounds["messages_max"] / 2 < len(sent) <= bounds["messages_max"]
    assert sum(size for _, size in sent) <= bounds["bytes_max"]
    assert len(proxy.published) - len(sent) < load_check.OTHER_MESSAGES_MAX
    assert all(matches(bounds["filter"], topic) for topic, _ in sent)
    assert not any(matches(heard, topic) for heard in WATCHED for topic, _ in sent)


@pytest.mark.slow
def test_a_limited_broker_fails_with_remedies(start: Start, capsys: Capture) -> None:
    assert command(start(Limit(0.1, action="refuse"))) == TransportError.exit_code

    printed = capsys.readouterr().out
    assert "missing or untested: send_rate, receive_rate, queue." in printed
    assert all(remedy in printed for remedy in RATE_REMEDIES)


@pytest.mark.parametrize(
    ("settings", "flags", "reason"),
    [
        ("message_size_limit 20000", (), "requires large_frames"),
        ("", ("--timeout-seconds", "300", "--burst-seconds", "300"), "raise --timeout-seconds"),
        (
            f"acl_file {ROOT / 'broker_cfg' / 'edge-acl'}",
            ("--broker-username", "car", "--cell", "edge-1"),
            "must publish on and subscribe to ht/1/_burst/car/+",
        ),
    ],
    ids=["size", "time", "rights"],
)
def test_no_burst_is_sent_that_could_show_nothing(
    start: Start, capsys: Capture, settings: str, flags: tuple[str, ...], reason: str
) -> None:
    proxy = start(settings=settings)

    assert command(proxy, "--json", *flags) == TransportError.exit_code

    rows = {row["name"]: row for row in json.loads(capsys.readouterr().out)["properties"]}
    assert rows["send_rate"]["outcome"] == "untested"
    assert reason in rows["send_rate"]["found"]
    assert not bursts_at(proxy)


def slow(*values: object) -> object:
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.parametrize(
    ("limit", "found"),
    [
        (Limit(1, action="refuse"), "refuses: it answered 'Quota exceeded'"),
        (Limit(1, action="close"), "disconnects"),
        slow(Limit(5, action="drop"), "acknowledged, but not delivered"),
        slow(Limit(5, action="drop", is_on_delivery=True), "acknowledged, but not delivered"),
        slow(Limit(20), "throttles"),
        slow(Limit(20_000, 5000, counts_bytes=True, is_on_delivery=True), "throttles"),
    ],
)
def test_it_tells_how_a_broker_limits_a_connection(start: Start, limit: Limit, found: str) -> None:
    result = run(start(limit))

    assert result.outcome is PropertyOutcome.LACKING, result
    assert found in result.found


@pytest.mark.slow
def test_a_broker_that_discards_without_an_answer_drops(start: Start) -> None:
    trial = replace(TRIAL, load=replace(LOAD, seconds=2))

    found = run(start(Limit(5, action="ignore")), trial).found
    assert (found.startswith("drops:"), "skipped" in found) == (True, True)


def test_an_allowance_that_absorbs_the_burst_is_named_as_not_ruled_out(start: Start) -> None:
    proxy = start(Limit(0.1, allowance=LOAD.count + 1, action="refuse"))

    result = run(proxy)

    assert result.outcome is PropertyOutcome.PRESENT
    assert "Not established" in result.found
    assert "allowance of up to 60 messages, 60 kB" in result.found
    assert run(proxy, replace(TRIAL, load=Load(120, 1000, 1.0))).outcome is PropertyOutcome.LACKING


@pytest.mark.slow
@pytest.mark.parametrize("settings", ["max_queued_messages 10", "max_queued_bytes 10000"])
def test_a_short_queue_is_found(start: Start, settings: str) -> None:
    result = run(start(settings=settings), replace(TRIAL, pauses=True))

    assert result.outcome is PropertyOutcome.LACKING, result
    assert result.found.startswith("drops")


@pytest.mark.slow
def test_a_long_round_trip_is_not_held_against_the_broker(start: Start) -> None:
    result = run(start(settings="max_inflight_messages 10", delay=0.3), attempts=1)

    assert result.outcome is PropertyOutcome.UNTESTED, result


@pytest.mark.slow
def test_a_slow_network_is_not_held_against_the_broker(start: Start) -> None:
    result = run(start(Limit(30, is_shared=True)), attempts=1)

    assert result.outcome is PropertyOutcome.UNTESTED, result
