"""Months and years of certificates in virtual time. Control plane, API and renewers are the real
ones; HTTPS is a call in process that checks the API's certificate, and the broker a dictionary.
"""

from __future__ import annotations

import ssl
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import pytest
from cryptography import x509

from hetertrain_cloud.control.access.pki.authority import Authority, write_server
from hetertrain_cloud.control.broker.first_files import write_broker_files
from hetertrain_cloud.control.upkeep.own_certificates import OwnCertificates
from hetertrain_core.base.errors import ControlError, TransportError
from hetertrain_core.identity.broker_renewal import BrokerRenewer
from hetertrain_core.identity.enrolment import LOOK_SECONDS, Renewer, write_enrolment
from hetertrain_core.identity.issued import VerifiedEnrolment
from hetertrain_core.identity.security import Signer, Verifier, read_certificate
from hetertrain_core.identity.signing import check_signature
from hetertrain_core.protocol import topics
from tests.support.builders import make_state
from tests.support.cloud.control import code
from tests.support.cloud.depot import report_of
from tests.support.nodes.conversation import Conversation
from tests.support.simulation.years import Years

URL = "https://testserver"


class Car:
    def __init__(self, years: Years, name: str) -> None:
        self.years, self.name, self.folder = years, name, years.directory / name
        write_enrolment(
            self.folder, URL, VerifiedEnrolment(**years.bench.enrol(years.admin, name)), None
        )
        self.start()

    def start(self) -> None:
        self.uptime = 0.0
        self.renewer = Renewer(
            url=URL,
            key_file=self.years.directory / "keys" / f"{self.name}.key",
            certificate_file=self.folder / "node.crt",
            authority_file=self.folder / "authority.crt",
        )

    def run(self, seconds: float, clock_error_days: int = 0) -> None:
        for _ in range(int(seconds / LOOK_SECONDS)):
            self.renewer.look(self.years.clock.at + timedelta(days=clock_error_days), self.uptime)
            self.uptime += LOOK_SECONDS

    def accepts(self, certificate: x509.Certificate) -> bool:
        return self.years.is_valid(certificate, read_certificate(self.folder / "authority.crt"))

    @property
    def is_certified(self) -> bool:
        return self.accepts(read_certificate(self.folder / "node.crt"))

    def drive(self, broker: Broker) -> None:
        self.start()
        self.run(LOOK_SECONDS)
        assert self.is_certified
        assert self.accepts(broker.presented)
        check = Verifier(self.folder / "authority.crt", self.years.clock.now).check
        check_signature(self.years.retained[topics.jobs(self.name)], "", "", check)
        check_signature(self.years.retained[topics.order("fleet")], "fleet", "cloud", check)


class Broker:
    def __init__(self, years: Years, host: str) -> None:
        self.folder, self.num_reloads, self.is_deaf = years.directory / host, 0, False
        write_broker_files(years.plane.authority, self.folder, (host,), years.clock.at)
        for name in ("acl", "revocations.pem"):  # As with dynamic security: these change daily.
            (self.folder / name).unlink()
        self.presented = read_certificate(self.folder / "broker.crt")
        self.renew = BrokerRenewer(self.folder, URL, self._reload).renew

    def _reload(self) -> None:
        if self.is_deaf:
            raise TransportError("not reloaded")
        self.presented = read_certificate(self.folder / "broker.crt")
        self.num_reloads += 1


@pytest.fixture
def years(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Years]:
    made = Years(tmp_path, monkeypatch)
    yield made
    made.plane.database.close()


@pytest.mark.slow
def test_nothing_expires_unannounced_in_400_days(years: Years) -> None:
    daily, parked = Car(years, "daily"), Car(years, "parked")
    broker, cell = Broker(years, "broker"), Broker(years, "cell")
    first_days: dict[str, int] = {}
    relayed = years.retained[topics.order("fleet")]
    for day in range(1, 401):
        years.pass_days(1)
        broker.renew()
        daily.drive(broker)
        if day in (183, 400):
            cell.renew()
            parked.drive(cell)
        order = years.retained[topics.order("fleet")]
        relayed = order if order.number > relayed.number else relayed
        assert relayed.certificate == order.certificate, "a gateway passes it on"
        first_days = dict.fromkeys(years.alerts(), day) | first_days

    assert first_days == {"certificates_expiring": 24, "token_expiring": 353}
    assert years.alerts() == {}
    assert broker.num_reloads == 1 + 400 // 61


def test_a_fleet_outlives_its_authority_once_that_is_extended(years: Years) -> None:
    car, broker = Car(years, "car"), Broker(years, "broker")
    years.pass_days(3300)
    assert "authority_expiring" in years.alerts()
    years.plane.authority.extend(years.clock.at)
    for _ in range(3):
        years.pass_days(183)
        broker.renew()
        car.drive(broker)
    assert years.alerts() == {}


@pytest.mark.slow
def test_near_the_authoritys_end_certificates_last_to_it_and_are_then_left_alone(
    years: Years,
) -> None:
    car, broker = Car(years, "car"), Broker(years, "broker")
    years.pass_days(3610)
    order = years.retained[topics.order("fleet")]
    for _ in range(39):
        years.pass_days(1)
        broker.renew()
        car.drive(broker)
    assert (broker.num_reloads, years.retained[topics.order("fleet")]) == (1, order)


@pytest.mark.parametrize(
    ("failure", "clock_error_days"),
    [
        (OSError("no route"), 0),
        (ssl.SSLError("a captive portal"), 0),
        (None, -183),
        (ssl.SSLError("not yet valid"), -158),
    ],
)
def test_a_car_parked_for_six_months_renews_within_30_seconds_of_network_and_time(
    years: Years, failure: Exception | None, clock_error_days: int
) -> None:
    car = Car(years, "car")
    years.pass_days(183)
    years.failure = failure
    car.run(900, clock_error_days)
    assert not car.is_certified
    years.failure = None
    car.run(30)
    assert car.is_certified


@pytest.mark.slow
def test_a_car_that_is_revoked_or_whose_clock_is_ahead_does_not_keep_asking(years: Years) -> None:
    revoked, ahead = Car(years, "revoked"), Car(years, "ahead")
    years.admin.post("/api/v1/nodes/revoked/revoke")
    years.pass_days(40)
    revoked.run(2400)
    ahead.run(2400, clock_error_days=100)
    assert years.num_requests == 2


def test_a_repeated_enrolment_hands_out_no_expired_certificate(years: Years) -> None:
    body = {"claim": years.bench.claim(years.admin), "request": years.bench.request("car")}
    years.admin.post("/api/v1/enrolments", json=body)
    years.pass_days(40)
    again = years.admin.post("/api/v1/enrolments", json=body).json()
    assert again["expires_at"] > years.clock.at.isoformat()


def test_a_parked_node_is_given_no_version_that_an_expired_certificate_signed(years: Years) -> None:
    sign = Signer(years.credentials / "aggregator.key", years.credentials / "aggregator.crt").sign
    check = Verifier(years.settings.authority / "authority.crt", years.clock.now).check
    talk = Conversation(0, 0.0, sign=sign, check=check)
    talk.run(30)
    talk.loss = 1.0
    talk.move()
    talk.run(30)
    years.pass_days(183)
    talk.now += 183 * 86_400
    talk.loss = 0.0
    talk.run(30)
    assert talk.node.state.version == 1


def test_a_reload_that_failed_is_made_up_for_even_without_the_cloud(years: Years) -> None:
    broker = Broker(years, "broker")
    years.pass_days(100)
    broker.is_deaf = True
    with pytest.raises(TransportError):
        broker.renew()
    broker.is_deaf, years.failure = False, OSError("no route")
    with pytest.raises(ControlError):
        broker.renew()
    assert broker.presented.not_valid_after_utc > years.clock.at


def test_only_a_broker_in_service_is_renewed_and_only_with_its_own_key(years: Years) -> None:
    broker, car = Broker(years, "cell"), Car(years, "car")
    other = Authority(years.directory / "other", years.clock.at)
    write_server(other, years.directory / "keys", "car", ("cell",), years.clock.at)
    for file in (
        car.folder / "node.crt",
        broker.folder / "broker.crt",
        years.directory / "keys" / "car.crt",
    ):
        body = {"certificate": file.read_text(), "request": years.bench.request("car")}
        assert code(years.admin.post("/api/v1/broker-renewals", json=body)) == "broker_refused"
    years.plane.retired_broker_hosts = ("CELL",)
    with pytest.raises(ControlError, match="retired_broker_hosts"):
        broker.renew()


def test_a_gateway_that_returns_gets_its_cells_orders_and_its_error_is_named(years: Years) -> None:
    Car(years, "car")
    years.bench.enrol(years.admin, "edge-1", role="edge")
    years.plane.live.clock = lambda: years.clock.now().timestamp()
    for number in (1, 2):
        years.retained.clear()
        said = {"number": number, "certificate_error": "connection refused"}
        years.service._listener.hear_members(report_of("edge-1", make_state("car"), **said))
        assert "connection refused" in years.alerts()["certificate_unchecked"]
        years.pass_days(1)
        assert topics.inbox("edge-1") in years.retained


def test_the_api_serves_a_replaced_certificate_and_says_why_if_it_cannot(years: Years) -> None:
    served, new = years.directory / "tls", years.directory / "new"
    own = OwnCertificates(years.settings.model_copy(update={"tls_directory": served}), years.plane)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    write_server(years.plane.authority, served, "tls", ("cloud",), years.clock.at)
    own.renew(context)
    years.clock.move(days=80)
    write_server(years.plane.authority, new, "tls", ("cloud",), years.clock.at)

    (new / "tls.crt").rename(served / "tls.crt")
    own.renew(context)
    assert years.alerts().keys() == {"server_certificate_expiring", "renewal_failed"}
    (new / "tls.key").rename(served / "tls.key")
    own.renew(context)
    assert years.alerts() == {}


def test_tokens_and_claims_in_use_are_named_until_they_have_a_successor(years: Years) -> None:
    token = {"label": "prometheus", "scopes": ["metrics:read"], "days": 90}
    years.admin.post("/api/v1/tokens", json=token)
    years.bench.enrol(years.admin, "car", uses=10, hours=90 * 24)
    years.pass_days(80)
    assert years.alerts().keys() >= {"token_expiring", "claim_expiring"}
    years.admin.post("/api/v1/tokens", json=token)
    years.bench.claim(years.admin, uses=10, hours=90 * 24)
    assert not years.alerts().keys() & {"token_expiring", "claim_expiring"}
