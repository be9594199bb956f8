"""Single sign-on with a real browser, cloud and terminal, against an independent provider."""

from __future__ import annotations

import re
import sqlite3
from contextlib import closing
from subprocess import PIPE

import pytest
from playwright.sync_api import expect

from tests.browser.looking import PHONE, Looker, go, wait_until_built
from tests.support.cloud.control import PASSWORD
from tests.support.processes.commands import HETERTRAIN, Forked
from tests.support.processes.production import Production
from tests.support.servers.oidc import SECRET, SPOILED, IdentityProvider
from tests.support.waiting import WAIT_SECONDS

pytestmark = [pytest.mark.broker, pytest.mark.slow]
ADMINS = "CN=Fleet Admins,OU=Groups,DC=example"


@pytest.fixture(scope="module")
def running_provider(tmp_path_factory):
    with closing(IdentityProvider(tmp_path_factory.mktemp("provider"))) as provider:
        yield provider


@pytest.fixture(scope="module")
def cloud(running_provider, tmp_path_factory):
    """A cloud that starts, and gets its local admin, while the provider is down."""
    made = Production(tmp_path_factory.mktemp("sso"))
    running_provider.behave(is_down=True)
    settings = running_provider.settings | {"sso_admin_groups": f"it;{ADMINS}"}
    try:
        with pytest.MonkeyPatch.context() as patch:
            for name, value in settings.items():
                patch.setenv(f"HETERTRAIN_CLOUD_{name.upper()}", value)
            made.start()
        yield made
    finally:
        made.stop()
    assert SECRET not in made.logs("cloud")
    crashes = [line for line in made.logs("cloud").splitlines() if "Traceback" in line]
    assert not crashes, crashes[0][-1500:]


@pytest.fixture
def provider(running_provider, cloud):
    running_provider.reset()
    running_provider.configure(redirect_uris=[f"{cloud.url}/sso/callback"])
    running_provider.set_account("kim", ADMINS)
    return running_provider


@pytest.fixture(scope="module")
def visitor(browser, cloud):
    with closing(Looker(browser, cloud.url, PASSWORD)) as made:
        yield made


@pytest.fixture
def page(visitor, provider):
    del provider
    with visitor.page(None) as made:
        yield made


def log_in_at_provider(page, account="kim"):
    page.get_by_label("Account").fill(account)
    page.get_by_role("button", name="Sign in").click()
    page.wait_for_url(re.compile("^https://localhost"))


def sign_in(page, path="me"):
    page.goto(path)
    page.get_by_role("link", name="Continue with single sign-on").click()
    log_in_at_provider(page)


def name_of(page):
    return page.request.get("/api/v1/me").json().get("name")


def run_with_browser(cloud, page, *arguments, account="kim"):
    """Run a command, open the link that it prints, and paste the code; return its last words."""
    page.context.clear_cookies()
    pipes = {"stdin": PIPE, "stdout": PIPE, "stderr": PIPE, "text": True}
    with Forked([HETERTRAIN, *arguments], env=cloud.environment, **pipes) as process:
        page.goto(next(line for line in process.stderr if "/sso/login" in line).strip())
        log_in_at_provider(page, account)
        pasted = f" {page.locator('#code').inner_text()}\r\n"
        _, said = process.communicate(pasted, WAIT_SECONDS)
    assert (process.returncode == 0) == (account == "kim"), said
    return said


@pytest.mark.variations
@pytest.mark.parametrize("fault", SPOILED)
def test_a_spoiled_id_token_is_refused(page, provider, fault):
    behaviour, said = SPOILED[fault]
    provider.behave(**behaviour)
    sign_in(page)
    expect(page.get_by_role("alert")).to_contain_text(said)
    assert name_of(page) is None


def test_a_code_works_once_even_with_its_cookie_and_a_rotated_key_is_accepted(page, provider):
    provider.configure(refresh="always")
    provider.behave(signature="first")  # Signing again, as for spoiled tokens, is harmless itself.
    page.goto("/sso/login")
    cookies = page.context.cookies()
    with page.expect_request(re.compile(r"/sso/callback\?")) as way_back:
        log_in_at_provider(page)
    wait_until_built(page)
    assert name_of(page) == "kim.sso"
    page.goto(way_back.value.url)
    expect(page.get_by_role("alert")).to_contain_text("is finished")
    page.context.clear_cookies()
    page.context.add_cookies(cookies)
    page.goto(way_back.value.url)
    expect(page.get_by_role("alert")).to_contain_text("invalid_grant")
    assert name_of(page) is None

    provider.behave(signature=None)
    provider.configure(key="second", kid="second")
    sign_in(page)
    wait_until_built(page)
    assert name_of(page) == "kim.sso"


def test_an_admin_returns_to_the_page_and_logs_in_again_to_add_a_user(page, provider):
    sign_in(page, "users")
    wait_until_built(page)
    own = page.get_by_role("row").filter(has_text="kim.sso")
    expect(own).to_contain_text("SSO")
    expect(own.get_by_role("button")).to_have_count(0)
    page.get_by_role("button", name="New user").click()
    page.get_by_role("link", name="Log in again").click()
    log_in_at_provider(page)
    wait_until_built(page)
    page.get_by_role("button", name="New user").click()
    page.get_by_label("Name").fill("robot")
    page.get_by_label("Password of the new user").fill(PASSWORD)
    page.get_by_role("button", name="Create the user").click()
    expect(page.get_by_role("row").filter(has_text="robot")).to_be_visible()
    go(page, "me")
    expect(page.get_by_role("main")).to_contain_text(provider.issuer)
    expect(page.get_by_role("button", name="Change password")).to_have_count(0)


def test_a_terminal_signs_in_and_removal_ends_its_token_and_an_open_page(page, provider, cloud):
    state, password = cloud.directory / "cloud", str(cloud.directory / "password")
    login = ("login", "--sso", "--url", cloud.url, "--cloud-state", str(state))
    cloud.run(*login, "--password-file", password, code=2)
    assert "logged in as kim.sso" in run_with_browser(cloud, page, *login, "--as-publisher")
    assert name_of(page) is None
    assert cloud.run("publisher", "list") == "kim.sso\n"
    create = ("user", "create", "timer", "--role", "viewer", "--new-password-file", password)
    provider.set_account("lee", ADMINS)
    assert "but you are kim.sso" in run_with_browser(cloud, page, *create, account="lee")
    run_with_browser(cloud, page, *create)
    assert "timer" in cloud.run("user", "list")

    go(page, "/sso/login")
    provider.remove_account("kim")
    with closing(sqlite3.connect(state / "control" / "control.db", WAIT_SECONDS)) as db, db:
        db.execute("UPDATE user_account SET confirmed_at = datetime(confirmed_at, '-6 minutes')")
    expect(page.get_by_text("Your session has expired")).to_be_visible()
    cloud.run("user", "list", code=11)

    provider.behave(is_down=True)
    assert "no usable answer" in page.request.get("/sso/login").text()
    page.get_by_label("Name").fill("anna")
    page.get_by_label("Password").fill(PASSWORD)
    page.get_by_role("button", name="Log in").click()
    page.wait_for_url(f"{cloud.url}/console/")
    wait_until_built(page)
    go(page, "users")
    expect(page.get_by_role("row").filter(has_text="kim.sso")).to_contain_text("signed out")
    page.set_viewport_size({"width": PHONE[0], "height": PHONE[1]})
    state, role = (pill.bounding_box() for pill in page.locator("td .pill").all()[:2])
    assert state["y"] + state["height"] <= role["y"] or role["x"] + role["width"] <= state["x"]
