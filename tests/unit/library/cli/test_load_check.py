"""How bursts are planned and judged, and the flags that describe a fleet."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from hetertrain import _cli
from hetertrain._cli.broker_check.broker_properties import PropertyOutcome
from hetertrain._cli.broker_check.burst import BurstRecord, Load
from hetertrain._cli.broker_check.demand import FleetLoad, demands
from hetertrain._cli.broker_check.load_check import RATE_MAX, BurstTest, Path, judge, plan
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.transport import mqtt

LOAD = Load(count=2000, message_bytes=1000, seconds=10)
TRIAL = BurstTest(LOAD, LOAD.rate)
NEAR, FAR = Path(0.02, 64), Path(1.0, 64)
FLEET = "--vehicles 10 --model-mb 1"


@pytest.fixture(autouse=True)
def _no_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mqtt.Connection, "start", lambda _: pytest.fail("it connected"))


def record(per_second: float, delay: float = 0.02, allowance: int = 0) -> BurstRecord:
    """Return the record of ``LOAD`` behind a token bucket."""
    times = {n: delay + max(n / 200, (n - allowance) / per_second) for n in range(LOAD.count)}
    return BurstRecord(LOAD, times, num_sent=LOAD.count, seconds=max(times.values()))


@pytest.mark.parametrize(
    ("path", "single", "spread", "outcome", "found"),
    [
        (FAR, record(200, delay=1), None, "present", "carried 200 messages"),
        (FAR, record(64, delay=1), None, "untested", "round trip of 1,000 ms"),
        (FAR, record(2, delay=1), record(16), "lacking", "throttles"),
        (NEAR, record(100, allowance=500), record(200), "lacking", "carried 100 messages"),
        (NEAR, record(180), record(200), "lacking", "throttles"),
        (NEAR, record(100), record(120), "untested", "this machine, its network"),
        (NEAR, replace(record(180), stalled_seconds=1), None, "untested", "machine stalled"),
        (
            NEAR,
            BurstRecord(LOAD, seconds=15),
            BurstRecord(LOAD, seconds=15),
            "untested",
            "0 messages",
        ),
    ],
)
def test_a_delay_counts_against_the_broker_only_if_nothing_else_explains_it(
    path: Path, single: BurstRecord, spread: BurstRecord | None, outcome: str, found: str
) -> None:
    result = judge(TRIAL, path, single, lambda: spread or pytest.fail("a needless burst"))

    assert result.outcome == outcome
    assert found in result.found


def test_a_huge_fleet_gets_a_bounded_burst_that_cannot_pass_it() -> None:
    fleet = FleetLoad(vehicles=10**7, online=10**6, model_bytes=10**9)

    for trial in plan(fleet, 10).values():
        load = trial.load
        assert load.count <= load.seconds * RATE_MAX.messages + 1
        assert load.num_bytes <= 1.01 * load.seconds * RATE_MAX.bytes
        assert (
            judge(trial, NEAR, record(200), lambda: record(200)).outcome is PropertyOutcome.UNTESTED
        )


@pytest.mark.parametrize(
    "flag",
    [
        "--online 2",
        "--step-seconds 1",
        "--pace-seconds 9",
        "--gateways 2",
        "--vehicle-bandwidth-class t0",
        "--burst-seconds 20",
    ],
)
def test_each_flag_changes_a_dry_run(flag: str, capsys: pytest.CaptureFixture[str]) -> None:
    def bursts(flags: str) -> object:
        assert _cli.main(f"broker check --dry-run --json {FLEET} {flags}".split()) == 0
        return json.loads(capsys.readouterr().out)["bursts"]

    assert bursts(flag) != bursts("")


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--vehicles 10", "--vehicles needs --model-mb"),
        ("--dry-run", "--dry-run needs --vehicles and --model-mb"),
        ("--vehicles 0 --model-mb 1", "--vehicles must be"),
        ("--vehicles 1 --model-mb nan", "--model-mb must be"),
        (f"{FLEET} --online 11", "--online must be from 1 to 10,"),
        (f"{FLEET} --burst-seconds 9999", "--burst-seconds must be"),
        (f"{FLEET} --vehicle-bandwidth-class 5g", "--vehicle-bandwidth-class must be one of t0"),
    ],
)
def test_a_bad_fleet_is_refused(
    flags: str, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert _cli.main(["broker", "check", *flags.split()]) == SettingsError.exit_code
    assert message in capsys.readouterr().err


def test_a_road_fleet_downloads_no_more_models_than_it_begins_turns():
    fleet = FleetLoad(vehicles=100_000, online=10_000, model_bytes=100_000)
    assert demands(fleet)["aggregator"].sends.bytes < 5 * fleet.model_bytes
