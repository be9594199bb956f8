"""Buses that never meet their depot's uplink keep their certificates, and trust it with nothing."""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest
from sqlalchemy import select

from hetertrain_cloud.control.access.pki.authority import Authority
from hetertrain_cloud.control.db.tables import Certificate, Node
from hetertrain_cloud.server.leader import relayed_renewals
from hetertrain_core.identity.issued import to_pem
from hetertrain_core.identity.security import (
    Verifier,
    load_or_make_key,
    make_request,
    read_certificate,
    write_private,
)
from hetertrain_core.identity.signing import check_signature
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.renewal import RenewalAnswer, RenewalRequest
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.tpm.key import create_key
from tests.support.servers.tpm import tpm_in_use
from tests.support.simulation.renewals import DEPOT, Bus, Depot
from tests.support.simulation.years import Years

MONTH = timedelta(days=30)


@pytest.fixture
def years(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Years]:
    made = Years(tmp_path, monkeypatch)
    yield made
    made.plane.database.close()


@pytest.fixture
def depot(years: Years, monkeypatch: pytest.MonkeyPatch) -> Depot:
    made = Depot(years, monkeypatch)
    made.connect()
    return made


def num_issued(years: Years, node: str) -> int:
    """Count a node's certificates that have not expired."""
    with years.plane.database.read() as transaction:
        return len(transaction.scalars(select(Certificate).where(Certificate.node == node)).all())


def ask_cloud(depot: Depot, frame: bytes) -> RenewalAnswer:
    answers = map(unpack, depot.exchange([Outgoing(topics.log(DEPOT), frame)]))
    (answer,) = (each for each in answers if isinstance(each, RenewalAnswer))
    return answer


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(n, marks=pytest.mark.soak) for n in range(2, 9))]
)
def test_buses_that_never_meet_the_uplink_keep_their_identity_for_100_days(years, depot, seed):
    chance = random.Random(seed)
    buses = {name: Bus(years, name) for name in ("daily", "weekly", "revoked")}
    serials = {name: set() for name in buses}

    def maybe_cut_power() -> None:
        if chance.random() < 0.3:
            depot.sync(chance.randint(0, len(depot.unwritten)))
            depot.start()
        depot.sync()

    for day in range(1, 101):
        years.pass_days(1)
        for name, bus in buses.items():
            if name == "weekly" and day % 7 > 1:  # It comes on two days of each week.
                continue
            assert depot.visit(bus) == (name != "revoked" or day <= 40), (name, day)
            serials[name].add(bus.certificate.serial_number)
            maybe_cut_power()
            if day > 8 and name != "revoked":  # The signer's own certificate changes on day 61.
                check = Verifier(bus.folder / "authority.crt", years.clock.now).check
                check_signature(depot.orders[name], "", "", check)
        if day == 40:
            years.admin.post("/api/v1/nodes/revoked/revoke")
            last = buses["revoked"].certificate
        if not 55 <= day < 60:
            depot.connect()
            maybe_cut_power()

    assert all(5 <= len(serials[name]) <= 7 for name in ("daily", "weekly")), serials
    assert (buses["revoked"].certificate, num_issued(years, "revoked")) == (last, 0)


@pytest.mark.slow
def test_an_outage_of_twelve_days_at_the_worst_moment_locks_no_bus_out(years, depot):
    bus = Bus(years, "bus")
    first = bus.certificate
    for day in range(1, 32):
        years.pass_days(1)
        assert depot.visit(bus), day
        if day in (15, 28):
            depot.connect()
        depot.sync()
        depot.start()
        assert (bus.certificate == first) == (day <= 28)


def test_a_bus_that_is_revoked_while_its_request_waits_gets_nothing(years, depot):
    bus = Bus(years, "bus")
    years.pass_days(16)
    depot.visit(bus)
    (request,) = bus.arrive()
    years.admin.post("/api/v1/nodes/bus/revoke")
    depot.connect()
    depot.sync()
    assert not [path for path in depot.folder.rglob("*") if path.is_file()]
    assert ask_cloud(depot, request.frame) == RenewalAnswer(node="bus", refusal="node_refused")
    assert (num_issued(years, "bus"), depot.admits(bus)) == (1, False)


def test_a_certificate_that_waits_at_the_depot_is_revoked_with_its_bus(years, depot):
    bus = Bus(years, "bus")
    years.pass_days(16)
    depot.visit(bus)
    depot.connect()
    (waiting,) = depot.south
    assert depot.admits(bus), "the old certificate serves until the new one arrives"
    years.admin.post("/api/v1/nodes/bus/revoke")
    depot.connect()
    old = bus.certificate
    bus.receive(waiting.frame)
    assert (bus.certificate != old, depot.admits(bus)) == (True, False)


def test_a_replayed_request_yields_one_certificate_and_changes_nothing_else(years, depot):
    bus = Bus(years, "bus")
    years.pass_days(16)
    (request,) = bus.arrive()
    first = ask_cloud(depot, request.frame)
    with years.plane.change("test") as change:  # As after the renewal of a downgraded agent.
        change.find(Node, "bus").signed_at = None
    years.pass_days(20)
    body = {"request": unpack(request.frame).request}
    assert ask_cloud(depot, request.frame) == first
    assert (
        years.admin.post("/api/v1/renewals", json=body).json()["certificate"] == first.certificate
    )
    with years.plane.database.read() as transaction:
        assert transaction.get(Node, "bus").signed_at is None


def test_the_depot_gets_no_certificate_for_its_own_key_under_a_buss_name(years, depot):
    bus = Bus(years, "bus")
    years.pass_days(16)
    key = load_or_make_key(depot.settings.directory / "node.key")
    for text, code in (
        (make_request(key, "bus", replaces=bus.certificate), "node_refused"),
        (make_request(key, "new-bus"), "node_refused"),
        ("no request", "request_invalid"),
    ):
        answer = ask_cloud(depot, pack(RenewalRequest(node="bus", request=text)))
        assert answer == RenewalAnswer(node="bus", refusal=code)


@pytest.mark.slow
def test_a_bus_installs_only_a_later_certificate_of_its_ca_for_its_name_role_and_key(years, depot):
    bus = Bus(years, "bus")
    ours, held, at = years.plane.authority, bus.certificate, years.clock.at
    theirs = Authority(years.directory / "theirs", at)
    key, other = held.public_key(), load_or_make_key(years.directory / "other.key").public_key()
    years.pass_days(16)
    (request,) = bus.arrive()
    now = years.clock.at
    for wrong in (
        theirs.issue_node("bus", "vehicle", key, now, MONTH).pem,
        ours.issue_node("bus", "vehicle", other, now, MONTH).pem,
        ours.issue_node("other", "vehicle", key, now, MONTH).pem,
        ours.issue_node("bus", "edge", key, now, MONTH).pem,
        ours.issue_node("bus", "vehicle", key, at - timedelta(days=1), MONTH).pem,
        "no certificate",
    ):
        bus.receive(pack(RenewalAnswer(node="bus", certificate=wrong, authority=theirs.pem)))
        assert bus.certificate == held
    bus.receive(pack(RenewalAnswer(node="bus", refusal="node_refused")))
    bus.receive(request.frame[:3] + pack(RenewalAnswer(node="bus"))[3:-1])
    assert bus.link.request(bus.state, 60.0) == (request,), "it keeps asking"

    right = ask_cloud(depot, request.frame)
    bus.receive(pack(replace(right, authority=theirs.pem)))
    assert to_pem(bus.certificate) == right.certificate
    assert (bus.folder / "authority.crt").read_text() == ours.pem
    assert bus.link.request(bus.state, 7200.0) == ()


def test_an_extended_authority_reaches_a_depot_and_its_bus(years, depot):
    bus = Bus(years, "bus")
    years.pass_days(21)
    years.plane.authority.extend(years.clock.at)
    depot.visit(bus)
    depot.connect()
    depot.visit(bus)
    for folder in (bus.folder, depot.settings.directory):
        trusted = read_certificate(folder / "authority.crt")
        assert trusted.not_valid_after_utc == years.plane.authority.expires_at


@pytest.mark.slow
def test_a_bus_with_its_key_in_a_tpm_is_renewed_through_its_depot(years, depot):
    with tpm_in_use():
        write_private(years.directory / "keys" / "bus.key", create_key())
        bus = Bus(years, "bus")
        first = bus.certificate
        years.pass_days(16)
        depot.visit(bus)
        depot.connect()
        depot.visit(bus)
    assert bus.certificate.not_valid_after_utc > first.not_valid_after_utc


def test_a_bus_asks_only_when_due_in_a_gateways_cell_and_ever_less_often(years):
    bus = Bus(years, "bus")
    years.pass_days(15)
    assert bus.arrive() == ()
    years.pass_days(1)
    assert len(bus.arrive()) == 1
    assert sum(len(bus.link.request(bus.state, float(now))) for now in range(86_400)) < 35
    bus.link.handle(mqtt.Connected(), 86_400.0)
    assert bus.link.request(replace(bus.state, cell=topics.CLOUD_CELL), 86_400.0) == ()
    assert len(bus.link.request(bus.state, 86_400.0)) == 1


def test_a_gateway_that_floods_the_cloud_holds_up_no_other(years):
    renewals = years.service._listener.renewals
    for number in range(1000):
        renewals.hear("flood", RenewalRequest(node=f"bus-{number}", request=""))
    renewals.hear(DEPOT, RenewalRequest(node="bus", request=""))
    rounds = list(iter(renewals.answer, ()))
    assert topics.inbox(DEPOT) in [each.topic for each in rounds[0]]
    assert sum(map(len, rounds)) == relayed_renewals.WAITING_MAX_PER_SENDER + 1
