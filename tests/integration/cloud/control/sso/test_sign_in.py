"""Which answers of an identity provider begin a session. tests/browser has the main refusals."""

import re
import threading
from concurrent.futures import ThreadPoolExecutor

import httpx2
import pytest

from hetertrain_cloud.console.sso import ATTEMPTS_MAX, START
from hetertrain_cloud.control.access.sso.provider import check_metadata
from hetertrain_cloud.control.access.sso.relying_party import RelyingParty
from hetertrain_cloud.control.access.sso.sign_in import WAITING_MAX
from hetertrain_cloud.control.access.users import ROLES, digest_of
from hetertrain_cloud.control.api.convention import SESSION_COOKIE
from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.control.sso_settings import DISCOVERY_PATH
from tests.support.cloud.control import code
from tests.support.cloud.sso import me, refusal
from tests.support.waiting import WAIT_SECONDS

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("configuration", "settings"),
    [
        ({"has_userinfo": False}, {}),
        ({"method": "client_secret_post"}, {}),
        ({"method": "none"}, {"sso_client_secret_file": None}),
        ({}, {"sso_scopes": "groups profile"}),
    ],
)
def test_providers_of_each_kind_sign_in_and_confirm(company, provider, configuration, settings):
    provider.configure(**configuration)
    company.configure(**settings)
    session = company.session("kim")
    company.recheck(20)
    assert (me(session)["name"], set(me(session)["rights"])) == ("kim.sso", ROLES["operator"])
    (request,) = provider.requests(path="/auth")
    assert request["code_challenge_method"] == "S256"
    assert ("email" in request["scope"]) != ("sso_scopes" in settings)


def test_consent_is_requested_only_for_a_missing_refresh_token(company, provider):
    provider.configure(refresh="with consent")
    assert me(company.session("kim"))
    assert [each.get("prompt") for each in provider.requests(path="/auth")] == [None, "consent"]
    provider.configure(refresh="never")
    assert "no refresh token" in refusal(company.attempt("kim"))


def answers(path, status, body):
    return {"answers": {path: {"status": status, "body": body}}}


@pytest.mark.parametrize(
    ("behaviour", "said"),
    [
        ({"signature": "none"}, "algorithm"),
        ({"signature": "hmac"}, "algorithm"),
        ({"omits_id_token": True}, "missing"),
        ({"claims": {"nonce": None}}, "'nonce'"),
        ({"claims": {"exp": None}}, "'exp'"),
        ({"claims": {"iss": None}}, "'iss'"),
        ({"claims": {"sub": "a\0b"}}, "subject"),
        ({"claims": {"aud": ["hetertrain", "other"], "azp": "other"}}, "'azp'"),
        (answers("/me", 200, {"sub": "other", "groups": ["admins"]}), "does not match"),
        (answers("/token", 200, "<html>A proxy's page"), "no usable answer"),
        (answers("/jwks", 200, {}), "validating the ID token"),
        (answers(DISCOVERY_PATH, 200, []), "metadata"),
        (answers(DISCOVERY_PATH, 404, "gone"), "404"),
    ],
)
def test_an_invalid_answer_is_named_and_creates_no_account(company, provider, behaviour, said):
    provider.behave(**behaviour)
    assert said in refusal(company.attempt("kim"))
    assert company.listed("users", "name") == ["a-admin"]


def metadata_of(provider):
    return httpx2.get(
        provider.issuer + DISCOVERY_PATH, verify=provider.tls, timeout=WAIT_SECONDS
    ).json()


def test_a_provider_without_a_signing_key_is_told_to_choose_one(company, provider):
    metadata = metadata_of(provider) | {"id_token_signing_alg_values_supported": ["HS256"]}
    provider.behave(**answers(DISCOVERY_PATH, 200, metadata))
    assert "choose a signing key" in refusal(company.attempt("kim"))
    metadata["id_token_signing_alg_values_supported"].append("RS256")
    provider.behave(**answers(DISCOVERY_PATH, 200, metadata))
    assert me(company.session("kim"))


def test_no_scope_is_advised_that_the_provider_lacks(company, provider):
    provider.configure(refresh="never")
    assert "offline_access" in refusal(company.attempt("kim"))
    metadata = metadata_of(provider) | {"scopes_supported": ["openid", "groups"]}
    provider.behave(**answers(DISCOVERY_PATH, 200, metadata))
    said = refusal(company.attempt("kim"))
    assert ("refresh_token" in said, "offline_access" in said) == (True, False)


def test_google_is_named_as_unsupported(provider):
    with pytest.raises(ProblemError, match="Google") as raised:
        check_metadata(metadata_of(provider) | {"issuer": "https://accounts.google.com"})
    assert raised.value.problem == "sso_refused"


def test_a_wrong_configuration_is_named(company, provider):
    company.configure(sso_issuer=f"{provider.issuer}/")
    assert f"'{provider.issuer}' of the server" in refusal(company.attempt("kim"))
    company.configure(sso_ca_file=None)
    assert "CERTIFICATE_VERIFY_FAILED" in refusal(company.attempt("kim"))
    company.configure(sso_groups_claim="teams")
    assert "no claim 'teams'" in refusal(company.attempt("kim"))
    company.configure()
    provider.configure(secret="rotated")
    assert "invalid_client" in refusal(company.attempt("kim"))
    (provider.directory / "secret").unlink()
    assert "cannot read its client secret" in refusal(company.attempt("kim"))
    (provider.directory / "secret").write_text("rotated")
    assert me(company.session("kim"))
    plain = {"issuer": provider.issuer, "authorization_endpoint": "http://login.example.org"}
    provider.behave(**answers(DISCOVERY_PATH, 200, plain))
    assert "not an https URL" in refusal(company.attempt("kim"))


def test_a_key_that_is_rotated_under_its_old_id_is_accepted_and_the_old_one_not(company, provider):
    session = company.session("kim")
    provider.configure(key="second")
    company.recheck(20)
    assert me(session)
    assert me(company.session("kim"))
    provider.behave(signature="first")
    assert "bad_signature" in refusal(company.attempt("kim"))


def test_an_answer_counts_only_for_the_attempt_that_asked(company):
    own, other = company.browser(), company.browser()
    back, others_back = (company.authorize(each.get(START), "kim") for each in (own, other))
    assert "another browser" in refusal(other.get(back))
    stolen = re.sub("code=[^&]+", re.search("code=[^&]+", back)[0], others_back)
    assert "invalid_grant" in refusal(other.get(stolen))
    assert "another issuer" in refusal(own.get(back.replace("iss=https", "iss=other")))
    unnamed = company.authorize(own.get(START), "kim").replace("iss=", "other=")
    assert "does not name its issuer" in refusal(own.get(unnamed))
    late = company.authorize(own.get(START), "kim")
    company.bench.clock.move(minutes=10)
    assert "expired" in refusal(own.get(late))


def test_several_tabs_sign_in_and_abandoned_attempts_do_not_pile_up(company):
    browser = company.browser()
    tabs = [browser.get(START, params={"next": f"/console/{n}"}) for n in range(ATTEMPTS_MAX + 2)]
    assert len(browser.cookies) == ATTEMPTS_MAX
    for n in (ATTEMPTS_MAX, ATTEMPTS_MAX + 1):
        assert browser.get(company.authorize(tabs[n], "kim")).headers["location"] == f"/console/{n}"


def test_a_sign_in_leads_only_to_the_console_and_shows_text_as_text(company):
    for wanted in ("//example.org/console/", "/console/\r\nA: b", "/console/" + "x" * 4000):
        assert company.attempt("kim", next=wanted).headers["location"] == "/console/"
    assert "unknown account &lt;b&gt;" in company.attempt("<b>").text


def test_a_terminals_code_works_once_briefly_and_only_with_its_verifier(company):
    def new_code():
        page = company.attempt("kim", challenge=digest_of("verifier"))
        assert SESSION_COOKIE not in page.cookies
        return re.search("[0-9a-f]{32}", page.text)[0]

    def redeem(text, verifier="verifier"):
        return terminal.post("/api/v1/sso/sessions", json={"code": text, "verifier": verifier})

    terminal, first, second = company.bench.client(None), new_code(), new_code()
    cookie = {"Cookie": f'{SESSION_COOKIE}="{first} {digest_of("verifier")}"'}
    assert terminal.get("/api/v1/me", headers=cookie).status_code == 401
    assert code(redeem(first, "another")) == "credential_invalid"
    assert redeem(first).status_code == 201
    assert me(terminal)["name"] == "kim.sso"
    assert code(redeem(first)) == "credential_invalid"
    company.bench.clock.move(minutes=5)
    assert code(redeem(second)) == "credential_invalid"
    assert "incomplete" in refusal(company.attempt("kim", challenge="abc"))


def test_a_silent_provider_holds_only_a_few_requests(company, monkeypatch):
    connect = RelyingParty.connect
    all_waiting, answering = threading.Barrier(WAITING_MAX + 1), threading.Event()

    def connect_late(party):
        all_waiting.wait(WAIT_SECONDS)
        answering.wait(WAIT_SECONDS)
        return connect(party)

    monkeypatch.setattr(RelyingParty, "connect", connect_late)
    with ThreadPoolExecutor(WAITING_MAX) as pool:
        held = [pool.submit(company.browser().get, START) for _ in range(WAITING_MAX)]
        all_waiting.wait(WAIT_SECONDS)
        refused, local = company.browser().get(START), company.bench.log_in("viewer")
        answering.set()
    assert (refused.status_code, me(local)["name"]) == (429, "a-viewer")
    assert {each.result().status_code for each in held} == {303}


def test_without_a_provider_nothing_offers_single_sign_on(company):
    company.bench.plane.sso = None
    assert code(company.bench.client(None).get("/api/v1/sso")) == "sso_not_configured"
    assert "no single sign-on" in refusal(company.attempt("kim"))
