"""Certificates that have run out are renewed, and a running Mosquitto presents the new ones."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path

import pytest

from hetertrain_cloud.control.broker.first_files import write_broker_files
from hetertrain_core.base.errors import CredentialError, SettingsError, TransportError
from hetertrain_core.identity.certificate_watch import presented_expiry
from hetertrain_core.identity.security import read_key, rewrite, utc_now
from hetertrain_core.protocol import topics
from hetertrain_core.transport import backoff, mqtt
from tests.support.processes.production import CONFIGURATION, Production, shipped_mosquitto
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = [pytest.mark.broker, pytest.mark.slow]
HOSTS = ("localhost", "127.0.0.1")


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Production]:
    made = Production(tmp_path_factory.mktemp("renewal"), broker="mosquitto")
    try:
        made.start(broker_age_days=87)
        made.enrol("car-1")
        yield made
    finally:
        codes = made.stop()
    assert set(codes.values()) <= {0}, {name: made.logs(name)[-2000:] for name in codes}


def expire_car(fleet: Production) -> None:
    key, parked_at = read_key(fleet.directory / "car-1" / "node.key"), utc_now() - timedelta(183)
    issued = fleet.authority.issue_node(
        "car-1", "vehicle", key.public_key(), parked_at, timedelta(30)
    )
    (fleet.directory / "car-1" / "node.crt").write_text(issued.pem)


def test_a_brokers_alert_lasts_until_it_is_reloaded_and_no_session_ends(fleet: Production) -> None:
    def is_named() -> bool:
        return "broker_certificate_expiring" in fleet.run("alerts", "--json")

    renew = ("broker", "renew", "--url", fleet.url, "--directory", str(fleet.mosquitto.directory))
    fleet.run(*renew, "--reload-command", "false", code=TransportError.exit_code)
    wait_until(is_named, "the alert, although the file is new")
    num_breaks = fleet.logs("cloud").count("broker_disconnected")

    fleet.spawn("renewal", *renew, "--every-seconds", "300")

    wait_until(lambda: not is_named(), "the alert's end")
    assert fleet.logs("cloud").count("broker_disconnected") == num_breaks
    fleet.enrol("car-2")  # The plugin works after the reload.


def test_a_renewal_that_cannot_work_is_refused(fleet: Production, tmp_path: Path) -> None:
    renew = ("broker", "renew", "--url", fleet.url, "--directory", str(tmp_path))
    fleet.run(*renew, code=CredentialError.exit_code)
    fleet.run(*renew, "--every-seconds", "nan", code=SettingsError.exit_code)
    write_broker_files(fleet.authority, tmp_path, HOSTS, utc_now())
    fleet.run(*renew, code=TransportError.exit_code)  # No broker runs there.


def test_the_containers_broker_comes_back_from_an_expired_certificate(
    fleet: Production, tmp_path: Path
) -> None:
    write_broker_files(fleet.authority, tmp_path, HOSTS, utc_now() - timedelta(days=100))
    broker = shipped_mosquitto(tmp_path)
    entrypoint = CONFIGURATION.with_name("mosquitto-reloading")
    broker.command[:1] = [str(entrypoint), str(tmp_path / "broker.crt")]
    endpoint = mqtt.Endpoint(host=broker.host, port=broker.port, client_id="")
    with ExitStack() as ends:
        ends.callback(broker.stop)
        broker.start()
        assert presented_expiry(endpoint) < utc_now()
        fleet.run(
            "broker", "renew", "--url", fleet.url, "--directory", str(tmp_path), "--no-reload"
        )
        wait_until(lambda: presented_expiry(endpoint) > utc_now(), "the new certificate")


def test_a_renewed_certificate_ends_the_wait_for_the_next_connection(
    fleet: Production, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backoff, "seconds_max", lambda *_: 10 * WAIT_SECONDS)
    file = fleet.directory / "car-1" / "node.crt"
    valid = file.read_text()
    expire_car(fleet)
    connection, events = fleet.connect("car-1", topics.inbox("car-1"))
    try:
        assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Disconnected)
        rewrite(file, valid)
        wait_until(lambda: isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Connected), "a link")
    finally:
        connection.stop()


def test_a_parked_car_that_starts_before_the_cloud_is_reachable_comes_back(
    fleet: Production,
) -> None:
    expire_car(fleet)
    fleet.processes["cloud"].terminate()
    fleet.processes["cloud"].wait(WAIT_SECONDS)
    fleet.spawn("car-1", "vehicle", "--config", str(fleet.directory / "car-1" / "hetertrain.toml"))
    wait_until(lambda: "certificate_not_renewed" in fleet.logs("car-1"), "a try in vain")

    fleet.spawn("cloud", "cloud", "--log-json")

    wait_until(lambda: "certificate_renewed" in fleet.logs("car-1"), "the renewal")
    wait_until(lambda: fleet.json("node", "show", "car-1")["live"], "its heartbeat")
