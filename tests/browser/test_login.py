"""Who gets in, and where to."""

from __future__ import annotations

import re

import pytest
from playwright.sync_api import Page, expect

from tests.browser.looking import Looker, go, wait_until_built
from tests.support.cloud.control import PASSWORD

pytestmark = [pytest.mark.broker, pytest.mark.slow]


LOG_OUT = """() => fetch("/api/v1/sessions/current", { method: "DELETE" })"""
"""As in another tab."""


def log_in(page: Page, password: str, name: str = "anna") -> None:
    form = page.get_by_role("form", name="Log in")
    form.get_by_label("Name").fill(name)
    form.get_by_label("Password").fill(password)
    form.get_by_role("button", name="Log in").click()


def test_who_has_no_session_logs_in_and_gets_the_page_that_was_wanted(looker: Looker) -> None:
    with looker.page(None) as page:
        page.goto("nodes/car-0?from=afar")
        expect(page).to_have_url(re.compile("/console/login"))
        log_in(page, PASSWORD)
        expect(page).to_have_url(re.compile(r"/console/nodes/car-0\?from=afar$"))
        expect(page.get_by_role("heading", name="car-0", level=1)).to_be_visible()


def test_the_login_returns_to_the_name_in_the_address(looker: Looker) -> None:
    with looker.page(None) as page:
        page.goto("jobs/fleet%232")
        log_in(page, PASSWORD)
        expect(page.get_by_role("heading", name="This page cannot be shown")).to_be_visible()
        expect(page).to_have_url(re.compile("/jobs/fleet%232$"))


def test_a_link_in_a_mail_leads_to_its_page(looker: Looker) -> None:
    with looker.page("viewer", own_tab=True) as page:
        page.set_content(f'<a href="{looker.url}/console/nodes/car-0">why does it not train?</a>')
        page.get_by_role("link").click()
        expect(page.get_by_role("heading", name="car-0", level=1)).to_be_visible()


def test_a_wrong_password_lets_nobody_in_and_says_so(looker: Looker) -> None:
    with looker.page(None) as page:
        page.goto("login")
        expect(page.get_by_text("first admin")).to_have_count(0)
        log_in(page, "wrong horse battery")
        expect(page.get_by_role("alert")).to_be_visible()
        page.goto("nodes")
        expect(page).to_have_url(re.compile("/console/login"))


def test_the_login_leads_to_no_other_site(looker: Looker) -> None:
    with looker.page(None) as page:
        page.goto("login?next=//elsewhere.example/console/")
        log_in(page, PASSWORD)
        expect(page.get_by_role("heading", name="Overview", level=1)).to_be_visible()
        assert page.url.startswith(f"{looker.url}/console/")


def test_a_wrong_present_password_changes_nothing_and_is_said_at_its_field(looker: Looker) -> None:
    with looker.page("viewer") as page:
        go(page, "me")
        page.get_by_role("button", name="Change password").click()
        dialog = page.get_by_role("dialog", name="Change password")
        dialog.get_by_label("Current password").fill("a guess of somebody")
        dialog.get_by_label("New password").fill("another horse battery")
        dialog.get_by_role("button", name="Change password").click()
        expect(dialog.get_by_text("That is not your current password")).to_be_visible()


def test_who_sets_their_own_password_logs_in_with_it_and_is_back(looker: Looker) -> None:
    name, new = "renewed", "another horse battery"
    looker.add_admin(name)
    with looker.page(name) as page:
        go(page, "users")
        page.get_by_role("button", name=f"Set password: {name}").click()
        dialog = page.get_by_role("dialog", name=f"Password of {name}")
        dialog.get_by_label("New password").fill(new)
        dialog.get_by_label("Your password").fill(looker.password)
        dialog.get_by_role("button", name="Set password").click()
        expect(page.get_by_text("Your password has changed")).to_be_visible()
        log_in(page, new, name)
        expect(page.get_by_role("heading", name="Settings", level=1)).to_be_visible()


def test_a_session_that_ends_leads_to_the_login_and_back_to_what_was_seen(looker: Looker) -> None:
    with looker.page(None) as page:
        page.goto("nodes")
        log_in(page, PASSWORD)
        page.get_by_label("Name contains").fill("car-1")
        expect(page).to_have_url(re.compile("contains=car-1$"))
        page.evaluate(LOG_OUT)
        expect(page.get_by_text("Your session has expired")).to_be_visible()
        log_in(page, PASSWORD)
        expect(page.get_by_label("Name contains")).to_have_value("car-1")


def test_a_form_says_that_the_session_is_over_and_stays(looker: Looker) -> None:
    with looker.page(None) as page:
        page.goto("new-job")
        log_in(page, PASSWORD)
        name = page.get_by_role("textbox", name="Name of the job")
        name.fill("late")
        wait_until_built(page)
        page.evaluate(LOG_OUT)
        page.get_by_role("button", name="Create", exact=True).click()
        dialog = page.get_by_role("dialog", name="Your session has expired")
        expect(dialog.get_by_role("link", name="Log in")).to_have_attribute(
            "href", re.compile("next=%2Fconsole%2Fnew-job$")
        )
        dialog.get_by_role("button", name="Stay here").click()
        expect(name).to_have_value("late")


def test_who_logs_out_is_out(looker: Looker) -> None:
    with looker.page(None) as page:
        page.goto("login")
        log_in(page, PASSWORD)
        expect(page.get_by_role("heading", name="Overview", level=1)).to_be_visible()
        wait_until_built(page)
        page.get_by_role("button", name="Log out").click()
        expect(page).to_have_url(re.compile("/console/login"))
        page.goto("nodes")
        expect(page).to_have_url(re.compile("/console/login"))
