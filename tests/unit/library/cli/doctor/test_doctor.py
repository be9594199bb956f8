"""How a doctor goes from layer to layer, and what it makes of settings."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Sequence
from pathlib import Path

import httpx2
import pytest

from hetertrain import _cli
from hetertrain._cli import INTERRUPTED
from hetertrain._cli.doctor.checks_node import check_clock, check_control
from hetertrain._cli.doctor.run import (
    EXIT_CODES,
    CheckStatus,
    DoctorCheck,
    DoctorFinding,
    examine,
    exit_code,
    failed,
    ok,
)
from hetertrain_core.base import errors
from hetertrain_core.identity.control import TIMEOUT_SECONDS
from hetertrain_core.storage.database import own_directory, owner_of
from hetertrain_edge.checks import gateway_checks
from hetertrain_edge.service import GatewaySettings
from hetertrain_vehicle.commands.checks import vehicle_checks
from hetertrain_vehicle.settings import VehicleSettings

START_SECONDS = 2.0
"""For the interpreter, and what it loads."""


def check(
    run: Callable[[], Sequence[DoctorFinding]], *layers: str, seconds: float = 30.0
) -> DoctorCheck:
    return DoctorCheck(layers=layers, run=run, seconds=seconds, silence="wait no longer")


def well() -> list[DoctorFinding]:
    return [ok("well")]


def test_what_needs_a_failed_layer_is_skipped_and_all_else_is_looked_at() -> None:
    findings = examine(
        [
            check(well, "disk"),
            check(lambda: [failed("no name", "give one")], "dns", "tcp", "tls"),
            check(well, "control"),
        ]
    )
    statuses = {name: finding.status for name, finding in findings.items()}
    assert statuses == {
        "disk": CheckStatus.OK,
        "dns": CheckStatus.FAILED,
        "tcp": CheckStatus.SKIPPED,
        "tls": CheckStatus.SKIPPED,
        "control": CheckStatus.OK,
    }
    assert findings["tls"].found == "requires dns"
    assert exit_code(findings) == EXIT_CODES["dns"]


def test_a_check_that_hangs_fails_at_its_deadline_and_holds_up_nobody() -> None:
    forever = threading.Event()

    def hang() -> list[DoctorFinding]:
        forever.wait()
        return well()

    findings = examine([check(hang, "south dns", seconds=0.05), check(well, "disk")])
    assert findings["south dns"] == failed("no answer in 0.05 s", "wait no longer")
    assert findings["disk"].status is CheckStatus.OK
    assert exit_code(findings) == EXIT_CODES["dns"]
    forever.set()


def test_a_check_that_breaks_is_a_finding() -> None:
    findings = examine([check(lambda: [ok(str(1 / 0))], "disk")])
    assert "ZeroDivisionError" in findings["disk"].found


def test_a_doctor_waits_minutes_for_code_or_a_slow_link_and_half_a_minute_for_the_rest() -> None:
    common = {"job": "job", "node": "n0"}
    vehicle = vehicle_checks(VehicleSettings(task="a:B", **common))
    edge = gateway_checks(GatewaySettings(south_port=9, **common))
    assert "south tls" in edge[-2].layers
    for checks in (vehicle, edge):
        loading = [each for each in checks if each.layers[0] in ("task", "sandbox", "gpu")]
        assert all(600 <= each.seconds < 1800 for each in loading)
        local = [each for each in checks if each.layers[0] in ("disk", "certificate")]
        assert max(each.seconds for each in local) + START_SECONDS < 30.0
        assert all(60 < each.seconds < 180 for each in checks if each not in loading + local)
        assert all(each.seconds > TIMEOUT_SECONDS for each in checks if each not in local)
        assert all("overloaded" in each.silence for each in checks if each not in loading)
        layers = {layer.removeprefix("south ") for each in checks for layer in each.layers}
        assert layers <= EXIT_CODES.keys()


def test_a_control_plane_gets_the_time_of_an_enrolment_and_load_is_named(monkeypatch) -> None:
    waited = []

    def time_out(_transport: object, request: httpx2.Request) -> None:
        waited.append(request.extensions["timeout"]["read"])
        raise httpx2.ReadTimeout("timed out")

    monkeypatch.setattr(httpx2.HTTPTransport, "handle_request", time_out)
    settings = VehicleSettings(job="job", node="n0", control_url="https://127.0.0.1:9")
    check_clock(settings)
    assert "overloaded" in check_control(settings).advice
    assert waited == [TIMEOUT_SECONDS] * 2


def test_no_exit_code_of_a_layer_is_another_errors() -> None:
    kinds = [each for each in vars(errors).values() if isinstance(each, type)]
    codes = {each.exit_code for each in kinds if issubclass(each, errors.HetertrainError)}
    assert not (codes | {INTERRUPTED}) & set(EXIT_CODES.values())
    assert len(set(EXIT_CODES.values())) == len(EXIT_CODES)


@pytest.mark.parametrize(
    "flags",
    [
        ["--job", "job", "--task", "a:B"],
        ["--job", "job", "--node", "n/0", "--task", "a:B"],
        ["--job", "job", "--node", "n0", "--task", "a:B", "--tier", "t9"],
        ["--job", "job", "--node", "n0", "--task", "a:B", "--config", "nowhere.toml"],
    ],
)
def test_settings_that_do_not_go_together_are_the_first_layer(
    flags: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert _cli.main(["vehicle", "doctor", "--json", *flags]) == EXIT_CODES["settings"]
    printed = json.loads(capsys.readouterr().out)
    statuses = [row["status"] for row in printed["findings"]]
    assert printed["exit_code"] == EXIT_CODES["settings"]
    assert statuses == ["failed"] + ["skipped"] * (len(EXIT_CODES) - 1)


def test_who_owns_a_directory_is_known_without_a_try_of_its_lock(tmp_path: Path) -> None:
    assert owner_of(tmp_path) is None
    lock = own_directory(tmp_path)
    assert owner_of(tmp_path) == int((tmp_path / "owner.lock").read_text())
    lock.close()
    assert owner_of(tmp_path) is None
