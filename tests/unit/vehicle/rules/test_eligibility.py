"""When may a vehicle train and use its link: rules, signals and budgets."""

from __future__ import annotations

import json
import math
from datetime import timedelta
from pathlib import Path

import pytest

from hetertrain._data.live.table import SignalsHeard, SignalTable, read_signals
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import JobOrder
from hetertrain_core.protocol.rules.eligibility import (
    RULE_CHARACTERS_MAX,
    RULES_MAX,
    Rule,
    Signals,
    check_rules,
    first_unmet,
    parse_rules,
)
from hetertrain_core.storage.counts import CLOCK_SET, PERIODS_MAX, SAVE_SECONDS
from hetertrain_core.storage.outbox import Outbox
from hetertrain_core.storage.store import Store
from hetertrain_vehicle.rules.budgets import FILE
from hetertrain_vehicle.rules.network_type import network_type
from hetertrain_vehicle.rules.permission import Permission, Permissions
from tests.support.nodes.ledgers import NOON, ledger

CHARGING = "Vehicle.Powertrain.TractionBattery.Charging.IsCharging"


@pytest.mark.parametrize(
    ("rule", "signals", "holds"),
    [
        ("Vehicle.Speed < 1", {"Vehicle.Speed": 0.0}, True),
        ("Vehicle.Speed < 1", {"Vehicle.Speed": 52.0}, False),
        ("Vehicle.Speed < 1", {}, False),
        ("Vehicle.Speed < 1", {"Vehicle.Speed": "fast"}, False),
        ("Vehicle.Speed < 1", {"Vehicle.Speed": False}, False),
        (f"{CHARGING} == true", {CHARGING: True}, True),
        (f"{CHARGING} == true", {CHARGING: 1.0}, False),
        ("Vehicle.IsMoving != true", {}, False),
        (f"{CHARGING} == true or Vehicle.Speed < 1", {CHARGING: False, "Vehicle.Speed": 0.0}, True),
        ("network in wifi, ethernet", {"network": "ethernet"}, True),
        ("network in wifi, ethernet", {"network": "cellular"}, False),
        ("time in 22:00-06:00", {"time": 23 * 60.0}, True),
        ("time in 22:00-06:00", {"time": 5 * 60 + 59.0}, True),
        ("time in 22:00-06:00", {"time": 6 * 60.0}, False),
        ("time in 08:00-08:00", {"time": 3.0}, True),
    ],
)
def test_a_rule_holds_only_where_a_known_value_of_the_right_kind_satisfies_it(
    rule: str, signals: Signals, *, holds: bool
) -> None:
    assert Rule.parse(rule).holds(signals) is holds


@pytest.mark.parametrize(
    "text",
    [
        "",
        "speed",
        "speed = 1",
        "speed > fast",
        "speed == 1, 2",
        "time == 3",
        "a < nan",
        "x" * 300,
        "country == Österreich",
    ],
)
def test_a_rule_that_cannot_be_read_is_refused_and_says_how_to_write_it(text: str) -> None:
    with pytest.raises(ValueError, match=r"write|only|compares|characters"):
        Rule.parse(text)
    with pytest.raises(ValueError, match="there may be"):
        parse_rules(["a < 1"] * (RULES_MAX + 1))


def test_the_first_rule_that_does_not_hold_says_what_is_the_case() -> None:
    rules = parse_rules(["Vehicle.Speed < 1", f"{CHARGING} == true"])
    assert first_unmet(rules, {"Vehicle.Speed": 52.0}) == "Vehicle.Speed < 1: it is 52"
    assert first_unmet(rules, {"Vehicle.Speed": 0.0}).endswith("it is not known")
    assert first_unmet(rules, {"Vehicle.Speed": 0.0, CHARGING: True}) == ""


def test_signals_are_read_nested_or_with_dots_and_what_is_none_is_not_known() -> None:
    text = {"Vehicle": {"Speed": 3, "IsMoving": True}, "network": "wifi", "odd": [1], "no": None}
    expected = {"Vehicle.Speed": 3.0, "Vehicle.IsMoving": True, "network": "wifi"}
    unknown = {"odd": None, "no": None}
    assert read_signals(json.dumps(text).encode()) == expected | unknown
    assert read_signals(b'{"a": NaN, "b": -1e999}') == {"a": None, "b": None}


@pytest.mark.parametrize(
    "damaged",
    [
        b"",
        b"[1]",
        b"{",
        b"x" * (1 << 20),
        b'{"Vehicle.Speed": 1' + b"0" * 400 + b"}",
        b'{"Vehicle.Speed": ' + b"[" * 100_000 + b"]" * 100_000 + b"}",
        b'{"a":' * 40_000 + b"1" + b"}" * 40_000,
        b'{"cell": "\\ud800"}',
        b'{"cell": "\xff"}',
        b'{"' + b"a" * 100_000 + b'": {"b": 1}}',
    ],
)
def test_signals_that_cannot_be_are_refused_whatever_they_are(damaged: bytes) -> None:
    with pytest.raises(ValueError, match=r".+"):
        read_signals(damaged)


def test_a_signal_is_unknown_when_its_source_is_lost_or_falls_silent() -> None:
    table = SignalTable(seconds_max=10.0)
    table.take(SignalsHeard({"a": 1.0, "b": 2.0}, is_whole=True), 0.0)
    table.take(SignalsHeard({"a": 3.0}, is_whole=False), 8.0)
    assert table.known(9.0) == {"a": 3.0, "b": 2.0}
    assert table.known(11.0) == {"a": 3.0}
    table.take(SignalsHeard({}, is_whole=True), 12.0)
    assert table.known(12.0) == {}


def test_what_a_topic_said_is_unknown_when_its_newest_message_cannot_be_read() -> None:
    table = SignalTable(seconds_max=None)
    table.take(SignalsHeard({"a": 1.0, "b": 2.0}, is_whole=False, topic="one"), 0.0)
    table.take(SignalsHeard({"c": 3.0}, is_whole=False, topic="another"), 0.0)
    table.take(SignalsHeard({"b": None}, is_whole=False, topic="one"), 1.0)
    assert table.known(1.0) == {"a": 1.0, "c": 3.0}
    table.take(SignalsHeard({}, is_whole=True, topic="one"), 2.0)
    assert table.known(2.0) == {"c": 3.0}


V6_ANY = "0" * 32
V6_DEFAULT = f"{V6_ANY} 00 {V6_ANY} 00 fe80{'0' * 27}1 {{}} 00000001 00000000 00000003 {{}}"
NO_V6 = V6_DEFAULT.format("ffffffff", "lo")


@pytest.mark.parametrize(
    ("routes", "v6_routes", "network"),
    [
        ("eth0 00000000 010011AC 0003 0 0 0 00000000", "", "ethernet"),
        ("wlan0 00000000 010011AC 0003 0 0 600 00000000", NO_V6, "wifi"),
        (
            "wlan0 00000000 010011AC 0003 0 0 600 00000000\n"
            "wwan0 00000000 010011AC 0003 0 0 50 00000000",
            NO_V6,
            "cellular",
        ),
        ("wwp0s20f0u6 00000000 010011AC 0003 0 0 700 00000000", "", "cellular"),
        ("wwx028037ec0200 00000000 010011AC 0003 0 0 700 00000000", "", "cellular"),
        ("modem 00000000 010011AC 0003 0 0 700 00000000", "", "cellular"),
        ("eth0 000011AC 00000000 0001 0 0 0 0000FFFF", NO_V6, "none"),
        ("", V6_DEFAULT.format("000002bc", "wwan0"), "cellular"),
        (
            "wlan0 00000000 010011AC 0003 0 0 600 00000000",
            V6_DEFAULT.format("00000064", "wwan0"),
            "cellular",
        ),
    ],
)
def test_the_type_of_the_link_is_that_of_the_best_default_route(
    routes: str, v6_routes: str, network: str, tmp_path: Path
) -> None:
    (tmp_path / "proc/net").mkdir(parents=True)
    (tmp_path / "sys/class/net/wlan0/wireless").mkdir(parents=True)
    (tmp_path / "sys/class/net/modem").mkdir()
    (tmp_path / "sys/class/net/modem/uevent").write_text("DEVTYPE=wwan\nINTERFACE=modem\n")
    assert network_type(tmp_path) == "other"
    header = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT"
    (tmp_path / "proc/net/route").write_text(f"{header}\n{routes}\n")
    (tmp_path / "proc/net/ipv6_route").write_text(f"{v6_routes}\n")
    assert network_type(tmp_path) == network


def test_a_months_bytes_are_counted_by_type_of_link_and_begin_anew_with_the_month(
    tmp_path: Path,
) -> None:
    budget = ledger(tmp_path, megabytes_per_month={"cellular": 1, "any": 3})
    budget.count_bytes("cellular", 999_999, NOON)
    assert budget.send_refusal("cellular", NOON) == ""
    budget.count_bytes("cellular", 1, NOON)
    assert "1 MB over cellular" in budget.send_refusal("cellular", NOON)
    assert budget.send_refusal("wifi", NOON) == ""
    budget.count_bytes("wifi", 2_000_000, NOON)
    assert "3 MB over all links" in budget.send_refusal("wifi", NOON)
    assert budget.send_refusal("cellular", NOON + timedelta(days=31)) == ""


def test_the_count_survives_a_restart_and_a_clock_that_is_not_set(tmp_path: Path) -> None:
    budget = ledger(tmp_path, processor_seconds_per_day=60)
    budget.count_processor(60.0, NOON)
    budget.save(0.0)
    again = ledger(tmp_path, processor_seconds_per_day=60)
    unset = CLOCK_SET.replace(year=1970)
    assert "60 s of processor time" in again.train_refusal(0.0, unset)
    assert "60 s of processor time" in again.train_refusal(0.0, NOON)
    assert again.train_refusal(0.0, NOON + timedelta(days=1)) == ""


def test_a_clock_that_jumps_back_and_forth_gives_no_budget_back(tmp_path: Path) -> None:
    """A board without a battery starts with its image's date until the network tells the time."""
    limits = {"processor_seconds_per_day": 60, "megabytes_per_month": {"any": 1}}
    for boot in range(2 * PERIODS_MAX):
        budget = ledger(tmp_path, **limits)
        for wall in (CLOCK_SET + timedelta(days=40), NOON):
            if boot == 0:
                budget.count_bytes("cellular", 1_000_000, wall)
                budget.count_processor(60.0, wall)
            assert "1 MB over all links" in budget.send_refusal("cellular", wall)
            assert "60 s of processor time" in budget.train_refusal(0.0, wall)
        budget.save(0.0)
    for day in range(1, 2 * PERIODS_MAX):
        budget.count_processor(60.0, NOON + timedelta(days=day))
    budget.save(math.inf)
    assert len(json.loads((tmp_path / FILE).read_text())["days"]) == PERIODS_MAX


def test_the_count_of_the_first_release_goes_on(tmp_path: Path) -> None:
    plain = {"month": "2026-12", "day": "2026-12-02", "bytes": {"wifi": 7}, "processor_seconds": 60}
    (tmp_path / FILE).write_text(json.dumps(plain))
    budget = ledger(tmp_path, processor_seconds_per_day=60)
    assert "60 s of processor time" in budget.train_refusal(0.0, NOON)
    assert budget.month_bytes == 7


def test_a_damaged_count_begins_anew_and_is_written_seldom(tmp_path: Path) -> None:
    (tmp_path / FILE).write_text('{"month": 3}')
    budget = ledger(tmp_path, processor_seconds_per_day=60)
    budget.count_processor(1.0, NOON)
    budget.save(0.0)
    written = (tmp_path / FILE).read_text()
    budget.count_processor(1.0, NOON)
    budget.save(SAVE_SECONDS - 1)
    assert (tmp_path / FILE).read_text() == written
    budget.save(SAVE_SECONDS)
    assert json.loads((tmp_path / FILE).read_text())["days"] == {f"{NOON:%Y-%m-%d}": 2.0}


def test_state_over_its_room_stops_training_and_the_nodes_own_data_do_not_count(
    tmp_path: Path,
) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "recorded").write_bytes(bytes(4 << 20))
    budget = ledger(tmp_path, disk_mib=1)
    assert budget.train_refusal(0.0, NOON) == ""
    (tmp_path / "state.db").write_bytes(bytes(2 << 20))
    assert "2 MiB of state are over" in budget.train_refusal(60.0, NOON)


def test_an_update_that_has_its_verdict_takes_no_room_though_its_file_stays_long(
    tmp_path: Path,
) -> None:
    budget, store = ledger(tmp_path, disk_mib=2), Store(tmp_path / "state.db")
    outbox = Outbox(store, first_seq=1)
    outbox.put(1, bytes(10 << 20))
    store.commit(0.0)
    assert "10 MiB of state are over" in budget.train_refusal(0.0, NOON)
    outbox.settle()
    store.note("what", "comes next")
    store.commit(1.0)
    assert budget.train_refusal(60.0, NOON) == ""
    store.close(2.0)


def test_the_jobs_rules_and_the_owners_must_both_hold(tmp_path: Path) -> None:
    table = SignalTable(seconds_max=None)
    rules = ("Vehicle.Speed < 1", "time in 06:00-18:00")
    permissions = Permissions(rules, (), table, ledger(tmp_path))
    parked = SignalsHeard({"Vehicle.Speed": 0.0, "time": 3.0, "other": 1.0}, is_whole=True)
    permissions.hear(parked, 0.0)
    assert permissions.judge("cellular", 0.0, NOON) == Permission("", "")
    permissions.take_job_rules((f"{CHARGING} == true",), ("network == wifi",))
    refused = permissions.judge("cellular", 0.0, NOON)
    assert refused.train.startswith(CHARGING)
    assert refused.send == "network == wifi: it is cellular"
    with pytest.raises(ValueError, match="malformed"):
        permissions.take_job_rules(("nonsense",), ())
    assert permissions.judge("cellular", 0.0, NOON) == refused
    midnight = NOON.replace(hour=0)
    assert permissions.judge("wifi", 0.0, midnight).train == "time in 06:00-18:00"


def test_only_a_change_of_a_decision_is_worth_a_look(tmp_path: Path) -> None:
    table = SignalTable(seconds_max=None)
    seen: list[str] = []

    def link_type() -> str:
        seen.append("looked")
        return "wifi"

    permissions = Permissions(("Vehicle.Speed < 1",), (), table, ledger(tmp_path), link_type)
    assert permissions.hear(SignalsHeard({"Vehicle.Speed": 0.0}, is_whole=False), 0.0)
    assert permissions.hear(SignalsHeard({"Vehicle.Speed": 2.0}, is_whole=False), 0.0)
    assert not permissions.hear(SignalsHeard({"Vehicle.Speed": 3.0}, is_whole=False), 1.0)
    assert not permissions.hear(SignalsHeard({"Vehicle.Cabin.Lights": True}, is_whole=False), 2.0)
    assert permissions.hear(SignalsHeard({"cell": "edge-2"}, is_whole=False), 3.0)
    assert (permissions.network(3.0), seen) == ("wifi", ["looked"])
    assert permissions.hear(SignalsHeard({"network": "cellular"}, is_whole=False), 4.0)
    assert (permissions.network(4.0), seen) == ("cellular", ["looked"])
    assert permissions.hear(SignalsHeard({}, is_whole=True), 5.0)


def test_no_rule_holds_by_the_signals_of_a_late_source(tmp_path: Path) -> None:
    parked, wifi = ("Vehicle.Speed < 1",), ("network == wifi", "time in 06:00-18:00")
    permissions = Permissions(
        parked, wifi, SignalTable(None), ledger(tmp_path), install_when=parked
    )
    permissions.hear(SignalsHeard({"Vehicle.Speed": 0.0}, is_whole=False), 0.0)
    unknown = "Vehicle.Speed < 1: it is not known"
    assert permissions.judge("wifi", 0.0, NOON, is_late=True) == Permission(unknown, "", unknown)
    permissions.hear(SignalsHeard({"network": "wifi"}, is_whole=False), 0.0)
    assert permissions.judge("wifi", 0.0, NOON) == Permission("", "")
    late = permissions.judge("wifi", 0.0, NOON, is_late=True)
    assert late.send == "network == wifi: it is not known"


def test_a_late_value_ages_from_its_arrival_and_a_late_bus_may_have_lost_any() -> None:
    table = SignalTable(seconds_max=10.0)
    table.take(SignalsHeard({"a": 1.0}, is_whole=False, late_seconds=8.0), 100.0)
    assert (table.known(101.0), table.known(103.0)) == ({"a": 1.0}, {})
    table.take(SignalsHeard({"a": 1.0}, is_whole=False, until=5.0), 200.0)
    table.take(SignalsHeard({"b": 1.0}, is_whole=False, until=6.0, late_seconds=3.0), 204.0)
    assert table.known(204.0) == {}


def test_the_longest_rules_of_a_job_fit_a_retained_message() -> None:
    rule = "A == " + "x" * (RULE_CHARACTERS_MAX - 5)
    rules = check_rules((rule,) * RULES_MAX)
    order = JobOrder(
        number=1 << 60,
        state="running",
        train_when=rules,
        send_when=rules,
        signature=bytes(128),
        certificate=bytes(2048),
    )
    assert len(pack(order)) <= 8192
