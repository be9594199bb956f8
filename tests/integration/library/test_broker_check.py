"""``hetertrain broker check`` at brokers that lack one thing or another."""

from __future__ import annotations

import json
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from hetertrain import _cli
from hetertrain._cli.broker_check.broker_properties import PROPERTIES
from hetertrain._cli.broker_check.stepwise_client import StepwiseClient
from hetertrain_core.base.errors import SettingsError, TransportError
from hetertrain_core.transport import mqtt
from tests.support.paths import ROOT
from tests.support.servers.mosquitto import Mosquitto
from tests.support.servers.ports import reserve_port
from tests.support.waiting import WAIT_SECONDS

pytestmark = pytest.mark.broker

CELL_ACL = ROOT / "broker_cfg" / "edge-acl"
Start = Callable[[str], int]
Capture = pytest.CaptureFixture[str]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    with ExitStack() as ends:

        def start(configuration: str) -> int:
            broker = Mosquitto(tmp_path, f"allow_anonymous true\n{configuration}\n")
            broker.start()
            ends.callback(broker.stop)
            return broker.port

        yield start


def check(capsys: Capture, port: int, *flags: str, seconds: float = WAIT_SECONDS) -> dict[str, Any]:
    """Return the report, with each property's outcome and evidence by its name."""
    words = ["--broker-port", str(port), "--timeout-seconds", str(seconds), "--json", *flags]
    code = _cli.main(["broker", "check", *words])
    report = json.loads(capsys.readouterr().out)
    assert code == (TransportError.exit_code if report["missing"] else 0)
    assert [row["name"] for row in report["properties"]] == list(PROPERTIES)
    return {
        "missing": report["missing"],
        "outcomes": {row["name"]: row["outcome"] for row in report["properties"]},
        "found": {row["name"]: row["found"] for row in report["properties"]},
    }


def with_outcome(report: dict[str, Any], outcome: str) -> set[str]:
    return {name for name, found in report["outcomes"].items() if found == outcome}


def test_an_open_mosquitto_has_what_is_needed_and_keeps_nothing(
    start: Start, capsys: Capture
) -> None:
    port = start("")

    report = check(capsys, port)

    assert report["missing"] == []
    # Whether it names the reason of a takeover depends on its version.
    lacking = with_outcome(report, "lacking") - {"takeover_reason"}
    assert lacking == {"tls", "no_anonymous", "access_rules"}
    assert with_outcome(report, "untested") == {"publish_refusal", "subscribe_refusal"}
    endpoint = mqtt.Endpoint(host="127.0.0.1", port=port, client_id="later")
    with StepwiseClient(endpoint, ("#",), lambda: WAIT_SECONDS) as later:
        later.send("last", b"last")
        assert later.hear(b"last")
        assert len(later.received) == 1


@pytest.mark.parametrize(
    ("setting", "missing"),
    [
        ("retain_available false", ["retained"]),
        ("max_packet_size 2000", ["large_frames"]),
        ("max_packet_size 20000", []),
        ("message_size_limit 20000", ["large_frames"]),
        ("max_packet_size 149504\nmessage_size_limit 131072", []),  # The sizes of AWS IoT Core.
    ],
)
def test_it_names_what_a_broker_lacks(
    start: Start, capsys: Capture, setting: str, missing: list[str]
) -> None:
    report = check(capsys, start(setting))

    assert report["missing"] == missing
    assert set(missing) <= with_outcome(report, "lacking")


def test_a_broker_without_qos_1_lacks_that_and_no_right(start: Start, capsys: Capture) -> None:
    assert check(capsys, start("max_qos 0"))["outcomes"]["qos1"] == "lacking"


def test_it_works_with_a_vehicles_rights_in_a_cell_or_says_which_it_needs(
    start: Start, capsys: Capture
) -> None:
    port = start(f"acl_file {CELL_ACL}")

    report = check(capsys, port, "--broker-username", "car.2", "--cell", "edge-1")
    assert report["missing"] == []
    assert {"access_rules", "publish_refusal"} <= with_outcome(report, "present")

    report = check(capsys, port, "--broker-username", "car.2")
    assert "publish on and subscribe to ht/1/node/car.2/state/_probe/+" in report["found"]["qos1"]
    assert with_outcome(report, "present") == {"mqtt5"}
    assert "retained" in report["missing"]


def test_it_takes_an_enrolled_nodes_settings(start: Start, capsys: Capture, tmp_path: Path) -> None:
    file = tmp_path / "hetertrain.toml"
    file.write_text('[common]\nnode = "car-1"\njob = "fleet"\n[vehicle]\ntier = "t1"\n')

    assert check(capsys, start(""), "--config", str(file))["missing"] == []


def test_nothing_counts_as_present_where_no_broker_answers(capsys: Capture) -> None:
    assert with_outcome(check(capsys, reserve_port()), "untested") == set(PROPERTIES)


def test_it_ends_at_a_server_that_stays_silent(capsys: Capture) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        report = check(capsys, silent.getsockname()[1], seconds=3)

    assert with_outcome(report, "untested") == set(PROPERTIES)


@pytest.mark.slow
def test_the_table_says_what_follows_from_a_lack(
    start: Start, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "400")
    words = ["--broker-port", str(start("retain_available false")), "--timeout-seconds", "300"]

    assert _cli.main(["broker", "check", *words]) == TransportError.exit_code

    printed = capsys.readouterr().out
    assert PROPERTIES["retained"].if_lacking in printed
    assert printed.endswith("Required, but missing or untested: retained.\n")


@pytest.mark.parametrize(
    "flags", [("--timeout-seconds", "nan"), ("--timeout-seconds", "0"), ("--node", "a/#")]
)
def test_bad_flags_are_refused(flags: tuple[str, str], capsys: Capture) -> None:
    words = ["broker", "check", "--broker-port", str(reserve_port()), *flags]

    assert _cli.main(words) == SettingsError.exit_code
    assert flags[0] in capsys.readouterr().err
