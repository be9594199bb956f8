"""How nodes join and leave the fleet, and what a credential is worth."""

from __future__ import annotations

import datetime
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event, Semaphore

import pytest
from cryptography import x509
from sqlalchemy import select

from hetertrain_cloud.control.access.pki.authority import Authority, hosts_of, write_server
from hetertrain_cloud.control.broker.access import Rights, node_rights
from hetertrain_cloud.control.db.tables import Certificate
from hetertrain_cloud.control.nodes import enrolment
from hetertrain_core.base.errors import CredentialError
from hetertrain_core.identity.enrolment import EARLY_RENEWAL_SHARE, is_renewal_due
from hetertrain_core.identity.signing import RESERVED_NAMES
from tests.support.cloud.centre import Centre
from tests.support.cloud.control import JOB, Bench, code
from tests.support.waiting import WAIT_SECONDS


def test_a_node_enrols_once_with_its_own_key_and_a_repeat_is_harmless(any_bench: Bench) -> None:
    bench = any_bench
    client = bench.client()
    secret = bench.claim(client, labels={"region": "north"})
    body = {"claim": secret, "request": bench.request("car-1")}

    first = client.post("/api/v1/enrolments", json=body)
    again = client.post("/api/v1/enrolments", json=body)
    other = client.post("/api/v1/enrolments", json=body | {"request": bench.request("car-2")})

    certificate = x509.load_pem_x509_certificate(first.json()["certificate"].encode())
    authority = x509.load_pem_x509_certificate(first.json()["authority"].encode())
    certificate.verify_directly_issued_by(authority)
    assert certificate.subject.rfc4514_string() == "OU=vehicle,CN=car-1"
    assert again.json()["certificate"] == first.json()["certificate"]
    assert code(other) == "claim_used_up"
    shown = client.get("/api/v1/nodes/car-1").json()
    assert (shown["state"], shown["labels"]) == ("active", {"region": "north"})


class SlowBroker:
    """Takes no rules until it is let go on."""

    def __init__(self) -> None:
        self.asked = Semaphore(0)
        self.may_go_on = Event()

    def reconcile(self, read: Callable[[], Mapping[str, Rights]]) -> int:
        return len(read())

    def apply(self, user: str, read: Callable[[], Rights | None]) -> None:
        del user, read
        self.asked.release()
        assert self.may_go_on.wait(WAIT_SECONDS)


@pytest.mark.slow
def test_while_many_nodes_enrol_at_once_the_api_answers_others(bench: Bench) -> None:
    claim = bench.claim(bench.client(), uses=60)
    broker = bench.plane.access = SlowBroker()
    bodies = [{"claim": claim, "request": bench.request(f"car-{number}")} for number in range(60)]
    with ThreadPoolExecutor(61) as pool, bench.client() as client:  # One loop for all requests.
        enrolments = [pool.submit(client.post, "/api/v1/enrolments", json=each) for each in bodies]
        try:
            assert broker.asked.acquire(timeout=WAIT_SECONDS)
            assert pool.submit(client.get, "/api/v1/nodes").result(30).is_success
        finally:
            broker.may_go_on.set()
        assert {each.result(60).status_code for each in enrolments} == {200}


def test_a_claim_that_is_over_is_refused_with_the_reason(bench: Bench) -> None:
    client = bench.client()
    expired, revoked = bench.claim(client, hours=1), bench.claim(client, hours=100)
    bench.clock.move(hours=2)
    client.delete(f"/api/v1/claims/{revoked.split('.')[1]}")

    def refusal(claim: str) -> str:
        body = {"claim": claim, "request": bench.request("car-1")}
        return code(client.post("/api/v1/enrolments", json=body))

    assert refusal(expired) == "claim_expired"
    assert refusal(revoked) == "claim_revoked"


def test_a_claim_that_was_guessed_or_is_another_nodes_is_refused(bench: Bench) -> None:
    client = bench.client()
    parts = bench.claim(client, node="car-1").split(".")
    guessed = ".".join([parts[0], parts[1], "x" * len(parts[2]), parts[3]])
    request = bench.request("car-1")
    of_another = {"claim": ".".join(parts), "request": bench.request("car-2")}

    assert code(client.post("/api/v1/enrolments", json={"claim": guessed, "request": request})) == (
        "claim_refused"
    )
    assert code(client.post("/api/v1/enrolments", json=of_another)) == "claim_for_another"


def test_nobody_takes_an_enrolled_nodes_name_without_a_claim_for_it(bench: Bench) -> None:
    client = bench.client()
    bench.enrol(client, "car-1")
    request = bench.request("car-1", key="thief")
    with_any = {"claim": bench.claim(client, uses=5), "request": request}
    with_its_own = {"claim": bench.claim(client, node="car-1"), "request": request}

    assert code(client.post("/api/v1/enrolments", json=with_any)) == "node_exists"
    assert client.post("/api/v1/enrolments", json=with_its_own).status_code == 200


@pytest.mark.parametrize("name", [*sorted(RESERVED_NAMES), "a/b", "+", "#", "..", "a b", "ä"])
@pytest.mark.slow
def test_a_name_that_the_broker_would_misread_is_refused(bench: Bench, name: str) -> None:
    client = bench.client()
    body = {"claim": bench.claim(client), "request": bench.request(name, key="any")}
    assert code(client.post("/api/v1/enrolments", json=body)) == "name_invalid"


def test_a_node_waits_to_be_approved_where_its_claim_says_so(bench: Bench) -> None:
    client = bench.client()
    answer = bench.enrol(client, "car-1", needs_approval=True)
    assert (answer["state"], answer["certificate"]) == ("pending", None)
    assert "car-1" not in bench.plane.rights()

    assert client.post("/api/v1/nodes/car-1/approve").json()["state"] == "active"
    assert "car-1" in bench.plane.rights()
    assert code(client.post("/api/v1/nodes/car-1/approve")) == "node_not_pending"


def test_a_certificate_is_renewed_with_the_enrolled_key_only(bench: Bench) -> None:
    client = bench.client()
    first = bench.enrol(client, "car-1")
    bench.clock.move(days=25)

    renewed = client.post("/api/v1/renewals", json={"request": bench.request("car-1")})
    thief = client.post("/api/v1/renewals", json={"request": bench.request("car-1", key="x")})
    client.post("/api/v1/nodes/car-1/revoke")
    revoked = client.post("/api/v1/renewals", json={"request": bench.request("car-1")})

    assert renewed.json()["expires_at"] > first["expires_at"]
    assert code(thief) == "node_refused"
    assert code(revoked) == "node_refused"


def test_a_node_that_asks_for_a_renewal_again_is_given_the_certificate_that_it_has(
    bench: Bench,
) -> None:
    client = bench.client()
    bench.enrol(client, "car-1")
    bench.clock.move(days=20)

    def renew() -> str:
        answer = client.post("/api/v1/renewals", json={"request": bench.request("car-1")})
        return str(answer.json()["certificate"])

    assert len({renew() for _ in range(5)}) == 1, "also where the first answer was lost"
    assert len(certificates(bench)) == 2


def certificates(bench: Bench) -> list[str]:
    """Return the nodes of all certificates that are remembered."""
    with bench.plane.database.read() as transaction:
        return list(transaction.scalars(select(Certificate.node)))


def test_the_list_of_revocations_is_made_once_for_each_change(bench: Bench) -> None:
    client = bench.client()
    for name in ("car-1", "car-2"):
        bench.enrol(client, name)

    def read() -> bytes:
        return client.get("/api/v1/authority/revocations").content  # Each signature is another.

    client.post("/api/v1/nodes/car-1/revoke")
    first, again = read(), read()
    client.post("/api/v1/nodes/car-2/revoke")
    changed = read()
    bench.clock.move(days=1)

    assert first == again
    assert [len(x509.load_pem_x509_crl(each)) for each in (first, changed)] == [1, 2]
    assert read() != changed, "it is regenerated each day"


def test_certificates_that_expired_are_forgotten(bench: Bench) -> None:
    client = bench.client()
    bench.enrol(client, "car-1")
    bench.clock.move(days=20)
    bench.enrol(client, "car-2")
    bench.clock.move(days=12)
    bench.plane.forget_expired()
    assert certificates(bench) == ["car-2"]


def test_a_revoked_node_has_no_rights_and_its_certificates_are_on_the_list(bench: Bench) -> None:
    client = bench.client()
    pem = bench.enrol(client, "car-1")["certificate"]
    client.post("/api/v1/nodes/car-1/revoke")

    revoked = x509.load_pem_x509_crl(client.get("/api/v1/authority/revocations").content)
    serial = x509.load_pem_x509_certificate(pem.encode()).serial_number
    assert revoked.get_revoked_certificate_by_serial_number(serial) is not None
    assert "car-1" not in bench.plane.rights()
    again = bench.enrol(client, "car-1", node="car-1")
    assert again["state"] == "active"


@pytest.mark.combinations
@pytest.mark.parametrize("order", ["revoke", "decommission"])
def test_a_node_comes_back_only_with_a_new_token_and_keeps_its_labels(
    any_bench: Bench, order: str
) -> None:
    client = any_bench.client()

    def enrol(secret: str, name: str = "car-7") -> str:
        body = {"claim": secret, "request": any_bench.request(name)}
        answer = any_bench.client(None).post("/api/v1/enrolments", json=body)
        return str(answer.json()["state"]) if answer.is_success else code(answer)

    used = any_bench.claim(client, node="car-7", uses=5, labels={"region": "north"})
    spare, shared = any_bench.claim(client, node="car-7"), any_bench.claim(client, uses=5)
    neighbours = any_bench.claim(client, node="car-70")
    assert enrol(used) == "active"

    client.post(f"/api/v1/nodes/car-7/{order}").raise_for_status()

    assert list(map(enrol, (used, spare, shared))) == [*["claim_revoked"] * 2, "node_exists"]
    assert enrol(neighbours, "car-70") == enrol(shared, "car-8") == "active"
    assert enrol(any_bench.claim(client, node="car-7")) == "active"
    assert client.get("/api/v1/nodes/car-7").json()["labels"] == {"region": "north"}


def test_a_revoked_shard_stays_out_with_a_shared_token_even_after_it_is_decommissioned(
    bench: Bench,
) -> None:
    client = bench.client()
    secret = bench.claim(client, role="edge", uses=9, cell_hosts=["{node}.example.org"])
    bodies = [{"claim": secret, "request": bench.request(name)} for name in ("stolen", "removed")]
    for body in bodies:
        client.post("/api/v1/enrolments", json=body).raise_for_status()
    for order in ("stolen/revoke", "stolen/decommission", "removed/decommission"):
        client.post(f"/api/v1/nodes/{order}").raise_for_status()

    stolen, removed = (client.post("/api/v1/enrolments", json=body) for body in bodies)

    assert (code(stolen), removed.status_code) == ("claim_revoked", 200)


def test_a_stolen_key_gets_no_rights_back_with_its_nodes_name(bench: Bench) -> None:
    client = bench.client()
    bench.enrol(client, "car-1")
    client.post("/api/v1/nodes/car-1/revoke")
    claim = bench.claim(client, node="car-1", hours=2000)
    body = {"claim": claim, "request": bench.request("car-1", key="new device")}

    assert code(client.post("/api/v1/enrolments", json=body)) == "old_certificate_valid"
    bench.clock.move(days=31)
    assert client.post("/api/v1/enrolments", json=body).status_code == 200


@pytest.mark.combinations
@pytest.mark.parametrize("orders", [["decommission"], ["revoke", "decommission"]])
def test_no_other_key_gets_the_name_of_a_node_that_left_while_its_old_one_is_valid(
    any_bench: Bench, orders: list[str]
) -> None:
    client = any_bench.client()
    any_bench.enrol(client, "car-1")
    for order in orders:
        client.post(f"/api/v1/nodes/car-1/{order}")

    assert take_name(any_bench, "new device") == "old_certificate_valid"
    # Its own key may come back. While it waits for approval, the name is still not another's.
    assert take_name(any_bench, "car-1", needs_approval=True) == "pending"
    assert take_name(any_bench, "new device") == "old_certificate_valid"
    any_bench.clock.move(days=31)
    assert take_name(any_bench, "new device") == "active"


def test_a_key_that_was_replaced_gets_no_rights_back_after_its_name_was_revoked(
    bench: Bench,
) -> None:
    client = bench.client()
    bench.enrol(client, "car-1")
    assert take_name(bench, "new device") == "active"
    client.post("/api/v1/nodes/car-1/revoke")
    assert take_name(bench, "new device") == "old_certificate_valid"


def take_name(bench: Bench, key: str, **claim: object) -> str:
    """Enrol as car-1 with a key and a claim for that name; return the state, or why not."""
    secret = bench.claim(bench.client(), node="car-1", hours=2000, **claim)
    body = {"claim": secret, "request": bench.request("car-1", key=key)}
    answer = bench.client(None).post("/api/v1/enrolments", json=body)
    return str(answer.json()["state"]) if answer.is_success else code(answer)


def test_the_authoritys_key_is_encrypted_and_survives_a_restart(
    bench: Bench, tmp_path: Path
) -> None:
    key = tmp_path / "authority" / "authority.key"
    assert b"ENCRYPTED" in key.read_bytes()
    assert key.stat().st_mode & 0o077 == 0
    again = Authority(tmp_path / "authority", bench.clock.now())
    assert again.pem == bench.plane.authority.pem
    (tmp_path / "authority" / "authority.passphrase").write_text("another")
    with pytest.raises(CredentialError, match="passphrase"):
        Authority(tmp_path / "authority", bench.clock.now())


def test_a_vehicle_may_speak_in_its_own_name_and_hear_its_jobs_only() -> None:
    rights = node_rights("car-1", "vehicle", ["fleet"])
    assert rights.publish == {
        *(f"ht/1/node/car-1/state/{job}/+" for job in ("fleet", "none", "_probe")),
        "ht/1/node/car-1/log",
        "ht/1/node/car-1/files/+",
        "ht/1/fleet/+/up/+/car-1",
    }
    assert rights.subscribe == {
        "ht/1/node/car-1/in",
        "ht/1/node/car-1/in/+",
        "ht/1/node/car-1/jobs",
        "ht/1/node/car-1/state/+/+",
        "ht/1/fleet/+/down/+",
        "ht/1/fleet/+/sync",
        "ht/1/fleet/order",
        "ht/1/fleet/+/presence",
        "ht/1/none/+/presence",
        "ht/1/cells",
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    "hours_off",
    [
        -14 * 24,
        pytest.param(-72, marks=pytest.mark.soak),
        pytest.param(-1, marks=pytest.mark.soak),
        pytest.param(1, marks=pytest.mark.soak),
        pytest.param(72, marks=pytest.mark.soak),
        14 * 24,
    ],
)
def test_all_that_a_depot_checks_is_valid_by_its_wrong_clock_through_renewals(
    bench: Bench, hours_off: int
) -> None:
    centre, authority = Centre(bench), bench.plane.authority
    centre.enrol("depot")
    centre.admin.post("/api/v1/jobs", json=JOB).raise_for_status()
    file, seen = bench.directory / "car.crt", set()
    file.write_text(bench.enrol(centre.admin, "car")["certificate"])
    for _ in range(35):
        told = centre.check_in("depot", is_depot=True).json()
        gateways = [job["certificate"] for job in told["jobs"]]
        with bench.plane.change("test") as change:
            if is_renewal_due(file, change.now, EARLY_RENEWAL_SHARE):
                renewed = enrolment.renew(change, authority, bench.request("car"))
                assert renewed.is_changed, "a vehicle does not ask before the cloud renews"
                file.write_text(renewed.node.certificate)
        local = bench.clock.now() + datetime.timedelta(hours=hours_off)
        for pem in (authority.pem, told["certificate"], file.read_text(), *gateways):
            found = x509.load_pem_x509_certificate(pem.encode())
            assert found.not_valid_before_utc <= local <= found.not_valid_after_utc
        seen |= {file.read_text(), *gateways}
        bench.clock.move(days=1)
    assert len(seen) == 3 * 3, "the vehicle and both gateways have renewed twice"


def test_access_rights_go_only_to_the_holder_of_a_brokers_key(bench: Bench) -> None:
    keys = bench.directory / "keys"
    requests = [bench.request(name) for name in ("broker", "thief")]
    write_server(bench.plane.authority, keys, "broker", ("localhost",), bench.clock.now())
    certificate, client = (keys / "broker.crt").read_text(), bench.client(None)
    answers = [
        client.post("/api/v1/broker-rights", json={"certificate": certificate, "request": request})
        for request in requests
    ]
    assert [answer.status_code for answer in answers] == [200, 403]


def test_a_brokers_certificate_is_renewed_only_for_the_same_hosts(bench):
    keys, request = bench.directory / "keys", bench.request("other.example.org", key="broker")
    write_server(bench.plane.authority, keys, "broker", ("a", "b"), bench.clock.now())
    bench.clock.move(days=80)
    body = {"certificate": (keys / "broker.crt").read_text(), "request": request}
    pem = bench.client(None).post("/api/v1/broker-renewals", json=body).json()["certificate"]
    assert pem != body["certificate"]
    assert hosts_of(x509.load_pem_x509_certificate(pem.encode())) == ("a", "b")
