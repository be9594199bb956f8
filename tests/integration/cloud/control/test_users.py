"""Who may log in at the control plane, with what rights, and for how long."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from fastapi.testclient import TestClient
from httpx2 import Response
from sqlalchemy import select

from hetertrain_cloud.control.access import users
from hetertrain_cloud.control.access.pki.authority import write_server
from hetertrain_cloud.control.api.users import LOGINS_PER_MINUTE
from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.control.db.tables import AuditHead, LoginSession, Token, User
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.server.service import configure_server, now
from tests.support.cloud.control import JOB, PASSWORD, Bench, code, control_plane
from tests.support.servers.postgres import Postgres, num_waiting
from tests.support.waiting import wait_until

NEW_ADMIN = {"name": "eve", "password": "a password of eve", "role": "admin"}


def test_the_first_admin_needs_the_one_time_token_and_there_is_no_second(bench: Bench) -> None:
    client = bench.client(None)
    bench.plane.bootstrap_file.write_text("the token")
    body = {"name": "anna", "password": PASSWORD}

    assert code(client.post("/api/v1/bootstrap", json=body | {"token": "guess"})) == (
        "bootstrap_refused"
    )
    assert client.post("/api/v1/bootstrap", json=body | {"token": "the token"}).status_code == 201
    again = client.post("/api/v1/bootstrap", json=body | {"token": "the token"})
    assert code(again) == "bootstrap_done"
    assert not bench.plane.bootstrap_file.exists()


def guess(client: TestClient, name: str, password: str = "a guess of eve") -> str:
    """Try to log in; return what came of it."""
    answer = client.post("/api/v1/sessions", json={"name": name, "password": password})
    return "in" if answer.is_success else code(answer)


def test_who_guesses_passwords_learns_no_name_and_shuts_nobody_out(bench: Bench) -> None:
    bench.client("viewer")
    bench.limit_calls()
    eve, user = bench.client(None, "203.0.113.7"), bench.client(None, "203.0.113.8")

    guesses = {name: [guess(eve, name) for _ in range(6)] for name in ("a-viewer", "nobody")}

    assert guesses["a-viewer"] == guesses["nobody"]
    assert guesses["nobody"] == ["credential_invalid"] * 5 + ["guesses_used_up"]
    assert guess(eve, "a-viewer", PASSWORD) == "guesses_used_up"
    assert guess(user, "a-viewer", PASSWORD) == "in"


def test_who_mistyped_a_password_and_keeps_trying_gets_in(bench: Bench) -> None:
    bench.client("viewer")
    bench.limit_calls()
    client = bench.client(None)
    for _ in range(5):
        guess(client, "a-viewer")

    outcomes = []
    for _ in range(4):
        outcomes.append(guess(client, "a-viewer", PASSWORD))
        bench.clock.move(minutes=1)

    assert outcomes == ["guesses_used_up"] * 3 + ["in"]


def test_a_guessed_password_holds_up_nobody_who_changes_something(any_bench: Bench) -> None:
    any_bench.client("viewer")
    client = any_bench.client(None)
    with any_bench.plane.database.begin() as transaction:
        transaction.get(User, "a-viewer", with_for_update=True)
        assert guess(client, "a-viewer") == "credential_invalid"


def test_who_logs_out_is_out(bench: Bench) -> None:
    client = bench.log_in("operator")
    assert client.get("/api/v1/claims").status_code == 200
    assert client.delete("/api/v1/sessions/current").status_code == 204
    assert code(client.get("/api/v1/claims")) == "credential_missing"


@pytest.mark.parametrize(
    ("headers", "is_let_in"),
    [
        ({}, True),  # A program.
        ({"Sec-Fetch-Site": "same-origin"}, True),
        ({"Sec-Fetch-Site": "same-site"}, False),
        ({"Sec-Fetch-Site": "cross-site", "Origin": "https://testserver"}, False),
        ({"Origin": "https://testserver"}, True),  # A browser that says no more.
        ({"Origin": "https://evil.test"}, False),
        ({"Origin": "null"}, False),
    ],
)
def test_a_page_of_another_site_changes_nothing_by_whoever_is_logged_in(
    bench: Bench, headers: dict[str, str], is_let_in: bool
) -> None:
    admin = bench.log_in("admin")
    refused = [
        "cross_site" in admin.request(method, path, headers=headers).text
        for method, path in writes(bench)
    ]
    assert len(refused) >= 20
    assert set(refused) == {not is_let_in}


_WRITES: list[tuple[str, str]] = []


def writes(bench: Bench) -> list[tuple[str, str]]:
    """Return the method and path of each call of the API that may change something."""
    if not _WRITES:  # The description takes a second to make, and is the same for every bench.
        paths = bench.app.openapi()["paths"]
        _WRITES.extend((m, path) for path in paths for m in paths[path] if m not in ("get", "head"))
    return _WRITES


def test_a_link_from_elsewhere_finds_who_is_logged_in(bench: Bench) -> None:
    bench.client("viewer")
    credentials = {"name": "a-viewer", "password": PASSWORD}
    login = bench.client(None).post("/api/v1/sessions", json=credentials)
    assert "samesite=lax" in login.headers["set-cookie"].lower()


@pytest.mark.slow
def test_who_changes_the_own_password_stays_and_whatever_knew_the_old_one_is_out(
    bench: Bench,
) -> None:
    token = bench.client("viewer")
    mine, other = bench.client(None), bench.client(None)
    credentials = {"name": "a-viewer", "password": PASSWORD}
    for client in (mine, other):
        client.post("/api/v1/sessions", json=credentials)
    change = {"old": PASSWORD, "new": "another horse battery"}

    def put(client: TestClient, **changes: str) -> Response:
        return client.put("/api/v1/me/password", json=change | changes)

    assert code(put(token)) == "session_needed"
    assert code(put(mine, old="a guess of somebody")) == "password_wrong"
    assert put(mine, new="short").status_code == 422
    assert put(mine).status_code == 204
    assert mine.get("/api/v1/me").status_code == 200
    assert code(other.get("/api/v1/me")) == "credential_invalid"
    assert code(token.get("/api/v1/me")) == "credential_invalid"
    fresh = bench.client(None)
    assert code(fresh.post("/api/v1/sessions", json=credentials)) == "credential_invalid"
    renewed = credentials | {"password": change["new"]}
    assert fresh.post("/api/v1/sessions", json=renewed).status_code == 201


def test_guesses_of_a_present_password_are_limited_too(bench: Bench) -> None:
    client = bench.log_in("viewer")
    bench.limit_calls()
    change = {"old": "a guess of somebody", "new": "another horse battery"}
    codes = [code(client.put("/api/v1/me/password", json=change)) for _ in range(6)]
    assert codes == ["password_wrong"] * 5 + ["guesses_used_up"]


def test_a_session_is_over_after_its_time(bench: Bench) -> None:
    bench.client("viewer")
    client = bench.client(None)
    client.post("/api/v1/sessions", json={"name": "a-viewer", "password": PASSWORD})
    bench.clock.move(hours=9)
    # The cookie is the browser's to keep; the server has the last word.
    assert code(client.get("/api/v1/me")) == "credential_invalid"


def test_a_viewer_can_change_nothing(bench: Bench) -> None:
    viewer = bench.client("viewer")
    of_ones_own = {
        "/api/v1/tokens",
        "/api/v1/tokens/{identifier}",
        "/api/v1/sessions/current",
        "/api/v1/me/filters/{name}",
        "/api/v1/me/password",
    }
    public = {
        "/api/v1/bootstrap",
        "/api/v1/sessions",
        "/api/v1/enrolments",
        "/api/v1/renewals",
        "/api/v1/broker-renewals",
        "/api/v1/broker-rights",
        "/api/v1/cell-check-ins",
        "/api/v1/sso/sessions",
    }
    bodies: dict[str, Any] = {
        "/api/v1/users": NEW_ADMIN | {"own_password": PASSWORD},
        "/api/v1/users/{name}": {"role": "admin", "own_password": PASSWORD},
        "/api/v1/claims": {"role": "vehicle"},
        "/api/v1/nodes/{name}": {"labels": {}},
        "/api/v1/nodes/actions": {"action": "revoke", "nodes": ["x"]},
        "/api/v1/jobs": JOB,
        "/api/v1/jobs/{name}": JOB["specification"],
    }
    changes = [each for each in writes(bench) if each[1] not in public | of_ones_own]
    assert len(changes) >= 15
    for method, path in changes:
        url = path.format(name="x", identifier="x", version=1, digest="0" * 64)
        response = viewer.request(method, url, json=bodies.get(path), headers={"If-Match": "*"})
        assert (path, code(response)) == (path, "right_missing")


def test_a_token_has_no_more_rights_than_its_owner_and_ends_when_revoked(bench: Bench) -> None:
    viewer = bench.client("viewer")
    body = {"label": "mine", "scopes": ["nodes:read"]}

    assert code(viewer.post("/api/v1/tokens", json=body | {"scopes": ["jobs:write"]})) == (
        "right_missing"
    )
    made = viewer.post("/api/v1/tokens", json=body).json()
    narrow = bench.client(None)
    narrow.headers["Authorization"] = f"Bearer {made['secret']}"
    assert narrow.get("/api/v1/nodes").status_code == 200
    assert code(narrow.get("/api/v1/jobs")) == "right_missing"
    assert viewer.delete(f"/api/v1/tokens/{made['token']['id']}").status_code == 204
    assert code(narrow.get("/api/v1/nodes")) == "credential_invalid"


def test_a_token_outlives_what_it_was_made_with_in_no_way(bench: Bench) -> None:
    admin = bench.client("admin")
    body = {"label": "prometheus", "scopes": ["metrics:read"], "days": 366}

    def client(made: dict[str, Any]) -> TestClient:
        child = bench.client(None)
        child.headers["Authorization"] = f"Bearer {made['secret']}"
        return child

    first = admin.post("/api/v1/tokens", json=body | {"days": 1}).json()
    thief = client(first)
    second = thief.post("/api/v1/tokens", json=body).json()
    listed = admin.get("/api/v1/tokens").json()["items"]
    (others,) = [token["id"] for token in listed if token["label"] == "test"]

    assert second["token"]["expires_at"] == first["token"]["expires_at"]
    assert code(thief.delete(f"/api/v1/tokens/{others}")) == "token_unknown"
    admin.delete(f"/api/v1/tokens/{first['token']['id']}")
    assert code(client(second).get("/metrics")) == "credential_invalid"


@pytest.mark.slow
def test_no_token_is_made_with_what_ended_while_its_request_was_under_way(
    any_bench: Bench,
) -> None:
    admin = any_bench.client("admin")
    body = {"label": "x", "scopes": ["nodes:read"]}
    made = admin.post("/api/v1/tokens", json=body).json()
    with any_bench.plane.change("a-admin") as begun:
        login = users.log_in(begun, begun.find(User, "a-admin"))
        assert login is not None
        callers = (
            users.by_token(begun.transaction, made["secret"], begun.now),
            users.by_session(begun.transaction, login[1], begun.now),
        )
    change = {"password": "another long one", "own_password": PASSWORD}
    admin.patch("/api/v1/users/a-admin", json=change, headers={"If-Match": "*"})

    for caller in callers:
        assert caller is not None
        with pytest.raises(ProblemError, match="ended"), any_bench.plane.change("x") as late:
            users.create_token(late, caller, users.NewToken(label="x", scopes=["nodes:read"]))


@pytest.mark.slow
@pytest.mark.parametrize("change", ["login", "token"])
def test_changes_of_accounts_wait_for_each_other_before_they_lock_anything_of_a_users(
    tmp_path: Path, postgres: Postgres, change: str
) -> None:
    with control_plane(tmp_path, postgres.database(change)) as bench:
        admin, client = bench.client("admin"), bench.client(None)
        credentials = {"name": "a-admin", "password": PASSWORD}
        client.post("/api/v1/sessions", json=credentials)
        bench.clock.move(hours=9)  # That session has expired; the next login deletes it.
        made = admin.post("/api/v1/tokens", json={"label": "x", "scopes": ["nodes:read"]}).json()
        calls: dict[str, tuple[str, str, object]] = {
            "login": ("POST", "/api/v1/sessions", credentials),
            "token": ("DELETE", f"/api/v1/tokens/{made['token']['id']}", None),
        }
        with ThreadPoolExecutor(1) as pool, bench.plane.database.begin() as others:
            others.execute(select(AuditHead.id).with_for_update())
            method, path, body = calls[change]
            answer = pool.submit(admin.request, method, path, json=body)
            wait_until(lambda: num_waiting(bench.plane.database) == 1, "the change to wait")
            for column in (Token.id, LoginSession.digest):
                others.execute(select(column).with_for_update(nowait=True))
            others.commit()
            assert answer.result(30).is_success


@pytest.mark.slow
def test_there_is_one_first_admin_though_two_ask_at_once(any_bench: Bench) -> None:
    any_bench.plane.bootstrap_file.write_text("the token")

    def ask(name: str) -> int:
        body = {"name": name, "password": PASSWORD, "token": "the token"}
        return any_bench.client(None).post("/api/v1/bootstrap", json=body).status_code

    with ThreadPoolExecutor(4) as pool:
        answers = list(pool.map(ask, ("anna", "berta", "carla", "dora")))
    assert sorted(answers) == [201, 409, 409, 409]


@pytest.mark.parametrize(
    ("method", "path", "change"),
    [
        ("POST", "/api/v1/users", NEW_ADMIN),
        ("PATCH", "/api/v1/users/a-admin", {"password": "a password of eve"}),
        ("PATCH", "/api/v1/users/a-viewer", {"role": "admin"}),
        ("PATCH", "/api/v1/users/a-viewer", {"is_active": False}),
    ],
)
def test_a_stolen_token_of_an_admin_makes_no_user_and_changes_none(
    bench: Bench, method: str, path: str, change: dict[str, Any]
) -> None:
    bench.client("viewer")
    thief = bench.client("admin")

    def ask(**more: str) -> Response:
        return thief.request(method, path, json=change | more, headers={"If-Match": "*"})

    before = thief.get("/api/v1/users").json()
    assert ask().status_code == 422
    assert code(ask(own_password="a guess of eve")) == "password_wrong"
    assert thief.get("/api/v1/users").json() == before
    assert ask(own_password=PASSWORD).is_success


def test_a_new_password_ends_sessions_and_tokens(bench: Bench) -> None:
    viewer, admin = bench.client("viewer"), bench.client("admin")
    change = {"password": "another long password", "own_password": PASSWORD}
    admin.patch("/api/v1/users/a-viewer", json=change, headers={"If-Match": "*"})
    assert code(viewer.get("/api/v1/nodes")) == "credential_invalid"


def test_the_last_admin_cannot_be_taken_away(bench: Bench) -> None:
    admin = bench.client("admin")
    change = {"role": "viewer", "own_password": PASSWORD}
    last = admin.patch("/api/v1/users/a-admin", json=change, headers={"If-Match": "*"})
    assert code(last) == "last_admin"
    assert "users:write" in admin.get("/api/v1/me").json()["rights"]


@pytest.mark.parametrize(
    ("one", "other", "is_same"),
    [
        ("10.0.0.1", "10.0.0.2", False),
        ("10.0.0.1", "::ffff:10.0.0.1", True),
        ("2001:db8:0:1::1", "2001:db8:0:1:ffff::2", True),
        ("2001:db8:0:1::1", "2001:db8:0:2::1", False),
    ],
)
def test_calls_without_a_credential_are_limited_by_network(
    bench: Bench, one: str, other: str, is_same: bool
) -> None:
    bench.limit_calls()
    outcomes = [claim_to_be_first(bench.client(None, one)) for _ in range(LOGINS_PER_MINUTE + 1)]
    assert outcomes.count("too_often") == 1
    assert (claim_to_be_first(bench.client(None, other)) == "too_often") is is_same


def claim_to_be_first(client: TestClient) -> str:
    """Ask for what takes no credential and is limited; return why it was refused."""
    body = {"name": "eve", "password": PASSWORD, "token": "a guess"}
    return code(client.post("/api/v1/bootstrap", json=body))


@pytest.mark.slow
def test_a_forwarded_address_counts_where_its_proxy_is_trusted_only(
    bench: Bench, tmp_path: Path
) -> None:
    settings = CloudSettings(state_directory=tmp_path, trusted_proxies="10.0.0.0/8")
    write_server(bench.plane.authority, tmp_path, "api", ("localhost",), now())
    served = configure_server(bench.app, settings, tmp_path / "api").loaded_app
    bench.limit_calls()

    def num_refused(peer: str) -> int:
        client = TestClient(served, base_url="https://testserver", client=(peer, 50_000))
        outcomes = []
        for number in range(LOGINS_PER_MINUTE + 1):
            client.headers["X-Forwarded-For"] = f"203.0.113.{number}"
            outcomes.append(claim_to_be_first(client))
        return outcomes.count("too_often")

    assert num_refused("10.1.2.3") == 0
    assert num_refused("198.51.100.1") == 1


def test_a_token_stops_working_when_it_expires(bench: Bench) -> None:
    viewer = bench.client("viewer")
    bench.clock.move(days=365)
    assert viewer.get("/api/v1/me").is_success
    bench.clock.move(days=1)
    assert viewer.get("/api/v1/me").status_code == 401


def test_a_token_loses_the_rights_that_its_owner_loses(bench: Bench) -> None:
    operator, admin = bench.client("operator"), bench.client("admin")
    change = {"role": "viewer", "own_password": PASSWORD}
    admin.patch("/api/v1/users/a-operator", json=change, headers={"If-Match": "*"})
    assert set(operator.get("/api/v1/me").json()["rights"]) == users.ROLES["viewer"]


def test_disabling_a_user_ends_their_tokens_for_good(bench: Bench) -> None:
    viewer, admin = bench.client("viewer"), bench.client("admin")
    for is_active in (False, True):
        change = {"is_active": is_active, "own_password": PASSWORD}
        answer = admin.patch("/api/v1/users/a-viewer", json=change, headers={"If-Match": "*"})
        assert answer.is_success
        assert viewer.get("/api/v1/me").status_code == 401


def test_a_token_with_a_known_identifier_and_a_wrong_secret_is_refused(bench: Bench) -> None:
    viewer = bench.client("viewer")
    viewer.headers["Authorization"] += "x"
    assert viewer.get("/api/v1/me").status_code == 401


def test_a_password_is_hashed_with_argon2id() -> None:
    assert users.hash_password(PASSWORD).startswith("$argon2id$")


def test_an_unknown_name_costs_a_hash_like_a_known_one(monkeypatch: pytest.MonkeyPatch) -> None:
    hashed: list[str] = []
    monkeypatch.setattr(users, "hash_password", hashed.append)
    assert not users.is_password(None, PASSWORD)
    assert hashed == [PASSWORD]


def test_a_sessions_secret_is_not_in_the_database(bench: Bench) -> None:
    secret = bench.log_in("viewer").cookies["hetertrain_session"]
    dump = b"".join(path.read_bytes() for path in bench.directory.glob("control.db*"))
    assert b"a-viewer" in dump
    assert secret.encode() not in dump
