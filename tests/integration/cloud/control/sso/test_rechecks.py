"""Sessions and API tokens follow the identity provider. The control plane's clock is virtual."""

import logging
from concurrent.futures import ThreadPoolExecutor

import pytest

from hetertrain_cloud.control.access import users
from hetertrain_cloud.control.access.sso.provider import Provider
from hetertrain_cloud.control.api.convention import SESSION_COOKIE
from hetertrain_cloud.control.db.tables import User
from tests.support.cloud.control import code, control_plane
from tests.support.cloud.sso import Company, me, refusal
from tests.support.servers.oidc import SECRET

pytestmark = pytest.mark.slow


@pytest.mark.variations
@pytest.mark.parametrize("removal", ["remove_account", "set_account", "omit_groups"])
def test_removal_at_the_provider_ends_sessions_and_tokens_for_good(any_bench, provider, removal):
    company = Company(any_bench, provider)
    session = company.session("kim")
    token = company.token(session)
    child = company.token(token)
    getattr(provider, removal)("kim")
    company.recheck(4.9)
    assert not provider.requests(grant_type="refresh_token")
    company.recheck(0.2)
    assert not any(map(me, (session, token, child)))
    assert "sso_recheck_failed" not in company.listed("alerts", "code")
    provider.set_account("kim", "operators")
    assert me(company.session("kim"))["name"] == "kim.sso"
    assert not any(map(me, (session, token, child)))


@pytest.mark.parametrize("omits_id_token", [False, True])
def test_a_token_lasts_for_weeks_and_follows_the_role(company, provider, omits_id_token):
    token = company.token(company.session("kim"))
    provider.behave(omits_id_token=omits_id_token)
    for role in ("operator", "viewer", "operator"):
        provider.set_account("kim", f"{role}s")
        company.recheck(7 * 24 * 60)
        assert set(me(token)["rights"]) == users.ROLES[role]


@pytest.mark.parametrize(
    "body",
    [
        {"error": "interaction_required"},
        {"error": "invalid_request", "error_description": "Refresh token expired."},
    ],
)
def test_other_providers_words_for_an_ended_grant_revoke_too(company, provider, body):
    token = company.token(company.session("kim"))
    provider.behave(answers={"/token": {"status": 400, "body": body}})
    company.recheck()
    assert code(token.get("/api/v1/me")) == "credential_invalid"


def test_a_user_must_sign_in_every_30_days_whatever_the_provider_refreshes(company):
    token = company.token(company.session("kim"))
    company.recheck(29 * 24 * 60)
    assert me(token)
    company.recheck(24 * 60)
    assert code(token.get("/api/v1/me")) == "sso_unconfirmed"
    company.session("kim")
    assert me(token)


def test_a_misspelt_groups_claim_suspends_at_once_but_revokes_nothing(company):
    token = company.token(company.session("kim"))
    company.configure(sso_groups_claim="group")
    company.recheck()
    assert me(token) is None
    assert "kim.sso: the identity provider sent no groups" in str(company.listed("alerts", "text"))
    refusal(company.attempt("kim"))
    company.configure()
    company.recheck(1.1)
    assert me(token)


def is_revoked(token):
    answer = token.get("/api/v1/me")
    return answer.is_error and code(answer) == "credential_invalid"


@pytest.mark.parametrize("days", [0, 31])
def test_a_sign_in_without_the_last_group_revokes_at_once(company, provider, days):
    token = company.token(company.session("kim"))
    company.recheck(days * 24 * 60)  # After 30 days, no refresh token is left to check.
    provider.omit_groups("kim")
    refusal(company.attempt("kim"))
    assert is_revoked(token)


def test_the_last_group_is_missed_after_a_restart_with_other_roles(provider, tmp_path):
    with control_plane(tmp_path) as bench:
        company = Company(bench, provider)
        headers = company.token(company.session("kim")).headers
    provider.omit_groups("kim")
    with control_plane(tmp_path) as bench:
        company, token = Company(bench, provider), bench.client(None)
        token.headers = headers
        company.configure(sso_viewer_groups=("everyone",))
        assert me(token)
        company.recheck()
        assert is_revoked(token)


@pytest.mark.parametrize("proof", ["colleague", "recheck", "sign-in", "earlier setting"])
def test_a_removal_under_an_untried_setting_revokes_once_that_is_proven(company, provider, proof):
    token = company.token(company.session("kim"))
    company.configure(sso_groups_claim="realm_access.roles")
    provider.omit_groups("kim")
    company.recheck()
    assert code(token.get("/api/v1/me")) == "sso_unconfirmed"
    subject = "lee" if proof == "colleague" else "kim"
    if proof == "earlier setting":
        company.configure()
    else:
        provider.set_account(subject, realm_access={"roles": ["operators"]})
    if proof in ("colleague", "sign-in"):
        session = company.session(subject)
        company.recheck(20)
        assert me(session)
    company.recheck()
    assert is_revoked(token)
    assert "sso_recheck_failed" not in company.listed("alerts", "code")


def test_wrong_scopes_revoke_nothing_though_older_grants_still_have_the_claim(company):
    token = company.token(company.session("kim"))
    company.configure(sso_scopes="profile")
    company.recheck()
    assert "no claim 'groups'" in refusal(company.attempt("kim"))
    company.configure()
    company.recheck()
    assert me(token)


def test_too_many_groups_for_a_token_suspend_but_revoke_nothing(company, provider):
    provider.configure(has_userinfo=False)
    token = company.token(company.session("kim"))
    provider.behave(claims={"groups": None, "_claim_names": {"groups": "src1"}})
    company.recheck()
    assert me(token) is None
    assert "too many groups" in str(company.listed("alerts", "text"))
    assert "too many groups" in refusal(company.attempt("kim"))
    provider.behave(claims=None)
    company.recheck()
    assert me(token)
    provider.behave(claims={"groups": None, "_claim_names": {"address": "src1"}})
    company.recheck()
    assert is_revoked(token)


def test_a_refresh_without_any_claims_revokes_nothing(company, provider):
    provider.configure(has_userinfo=False)
    token = company.token(company.session("kim"))
    provider.behave(omits_id_token=True)
    company.recheck(20)
    assert "no ID token" in str(company.listed("alerts", "text"))
    provider.behave(omits_id_token=False)
    company.recheck()
    assert me(token)


@pytest.mark.parametrize("minutes", [15, -15])
def test_access_lapses_after_15_minutes_even_if_no_recheck_runs(company, minutes):
    session, plane = company.session("kim"), company.bench.plane
    token = company.token(session)
    with plane.database.read() as transaction:
        streaming = users.by_session(transaction, session.cookies[SESSION_COOKIE], plane.now())
        plane.sso = None
        company.bench.clock.move(minutes=minutes)
        assert not users.is_still_in(transaction, streaming, plane.now())
    assert me(session) is None
    assert code(token.get("/api/v1/me")) == "sso_unconfirmed"


@pytest.mark.parametrize(
    "trouble",
    [
        {"is_down": True},
        {"answers": {"/token": {"status": 429, "body": {"message": "slow down"}}}},
        {"answers": {"/token": {"status": 401, "body": {"error": "invalid_client"}}}},
        # These fail after the provider has rotated the refresh token.
        {"answers": {"/me": {"status": 502, "body": "bad gateway"}}},
        {"claims": {"sub": "another"}},
    ],
)
def test_an_outage_suspends_only_the_providers_users_and_loses_nothing(company, provider, trouble):
    token = company.token(company.session("kim"))
    provider.behave(**trouble)
    company.recheck()
    assert me(token)
    assert "sso_recheck_failed" in company.listed("alerts", "code")
    company.recheck(10)
    assert me(token) is None
    refusal(company.attempt("kim"))
    assert me(company.bench.log_in("operator"))
    provider.behave(is_down=False, answers={}, claims=None)
    company.recheck(1.1)
    assert me(token)
    assert "sso_recheck_failed" not in company.listed("alerts", "code")


def test_a_sign_in_during_a_recheck_is_not_undone_by_it(company, monkeypatch):
    sessions = [company.session("kim")]
    # Appending returns None, which says that the old refresh token has expired.
    monkeypatch.setattr(Provider, "refresh", lambda *_: sessions.append(company.session("kim")))
    company.recheck()
    assert me(sessions[1])


def test_replicas_share_a_sign_in_and_use_each_refresh_token_once(postgres, provider, tmp_path):
    url = postgres.database("replicas")
    with control_plane(tmp_path, url) as first, control_plane(tmp_path, url) as second:
        one, other = Company(first, provider), Company(second, provider)
        second.clock.at = first.clock.at
        redirect = one.browser().get("/sso/login")
        browser, session = other.browser(), first.client(None)
        browser.cookies = redirect.cookies
        session.cookies = browser.get(one.authorize(redirect, "kim")).cookies
        with ThreadPoolExecutor(2) as pool:
            for _ in range(5):
                list(pool.map(Company.recheck, (one, other)))
        assert len(provider.requests(grant_type="refresh_token")) == 5
        assert me(session)["name"] == "kim.sso"


def test_secrets_are_not_readable_and_an_unneeded_grant_is_deleted(
    company, provider, caplog, capfd, tmp_path
):
    caplog.set_level(logging.DEBUG)
    session = company.session("kim")
    kept = b"".join(file.read_bytes() for file in tmp_path.glob("control.db*"))
    company.recheck()
    kept += (caplog.text + "".join(capfd.readouterr())).encode()
    redeemed, refreshed = provider.requests(path="/token")
    assert b"kim.sso" in kept
    for secret in (SECRET, redeemed["code_verifier"], refreshed["refresh_token"]):
        assert secret.encode() not in kept
    session.delete("/api/v1/sessions/current")
    company.recheck()
    assert len(provider.requests(path="/token")) == 2
    with company.bench.plane.database.read() as transaction:
        assert transaction.get(User, "kim.sso").sso_grant is None
