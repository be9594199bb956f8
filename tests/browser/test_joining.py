"""How a node joins by the console: a claim, shown once, and an approval where one is asked for."""

from __future__ import annotations

import re

import pytest
from playwright.sync_api import Page, expect

from tests.browser.looking import Looker, go, until, wait_until_built
from tests.support.processes.production import Production

pytestmark = [pytest.mark.broker, pytest.mark.slow]


def test_a_node_joins_with_a_claim_made_here_and_both_sides_see_it(
    looker: Looker, fleet: Production
) -> None:
    with looker.page("anna") as page, looker.page("viewer") as watcher:
        go(watcher, "nodes?contains=car-new")
        expect(watcher.get_by_text("Nothing matches")).to_be_visible()
        go(page, "claims")
        page.get_by_role("button", name="Add a node").click()
        form = page.get_by_role("dialog", name="Add a node")
        form.get_by_label("Name").fill("car-new")
        form.get_by_label("Labels, one per line").fill("site=yard")
        form.get_by_label("It takes no code or releases").check()
        form.get_by_role("button", name="Create the token").click()
        dialog = page.get_by_role("dialog", name="Add car-new")
        expect(dialog).to_contain_text("--no-fleet-key")
        dialog.get_by_text("The token alone").click()
        expect(dialog.get_by_role("img", name="The enrolment token as a QR code")).to_be_visible()
        expect(dialog.get_by_text("Waiting for car-new")).to_be_visible()
        found = re.search(r"htc\.\S+", dialog.inner_text())
        assert found is not None
        secret = found[0]
        fleet.run(
            *("vehicle", "enroll", "--url", fleet.url, "--token", secret, "--node", "car-new"),
            *("--directory", str(fleet.directory / "car-new"), "--no-fleet-key"),
        )
        expect(dialog.get_by_text("car-new has joined")).to_be_visible()
        dialog.get_by_role("button", name="Done").click()
        expect(dialog).to_have_count(0)
        assert secret not in page.content(), "shown once"
        expect(watcher.get_by_role("link", name="car-new")).to_be_visible()
        expect(watcher.get_by_role("main").get_by_text("site=yard").last).to_be_visible()


def test_who_waits_for_approval_is_let_in(page: Page, fleet: Production) -> None:
    secret = fleet.run("enrolment-token", "create", "--approval").strip()
    join = (
        *("vehicle", "enroll", "--url", fleet.url, "--token", secret, "--node", "waits"),
        *("--directory", str(fleet.directory / "waits"), "--wait-seconds", "0"),
    )
    fleet.run(*join, code=11)
    go(page, "alerts")
    page.get_by_role("button", name="Details: Nodes pending").click()
    expect(page.get_by_role("dialog")).to_contain_text("Approve the nodes that you know")
    page.keyboard.press("Escape")
    page.get_by_role("link", name="Review the nodes").click()
    page.wait_for_url("**/claims")
    wait_until_built(page)
    since = page.get_by_role("row").filter(has_text="waits").get_by_role("time")
    seen = since.inner_text()
    until(page, lambda: since.inner_text() != seen, "the time that goes by")
    approve = page.get_by_role("button", name="Approve: waits")
    approve.dblclick()
    expect(approve).to_have_count(0)
    fleet.run(*join)
    expect(page.get_by_text("not pending")).to_have_count(0)


def test_a_double_click_does_not_approve_the_node_that_moves_up(
    page: Page, fleet: Production
) -> None:
    secret = fleet.run("enrolment-token", "create", "--approval", "--uses", "2").strip()
    for node in ("known", "stranger"):
        fleet.run(
            *("vehicle", "enroll", "--url", fleet.url, "--token", secret, "--node", node),
            *("--directory", str(fleet.directory / node), "--wait-seconds", "0"),
            code=11,
        )
    go(page, "claims")
    approve = page.get_by_role("button", name="Approve: known")
    approve.click()
    expect(approve).to_have_count(0)
    page.get_by_role("button", name="Approve: stranger").dispatch_event("click", {"detail": 2})

    page.get_by_role("button", name="Refuse: stranger").click()
    dialog = page.get_by_role("dialog", name="Refuse stranger?")
    expect(dialog).to_contain_text("enrolment token with the name stranger")
    assert fleet.json("node", "show", "stranger")["state"] == "pending"
    dialog.get_by_role("button", name="Refuse").click()
    expect(page.get_by_text("stranger is refused")).to_be_visible()
    fleet.enrol("stranger", "vehicle", "--node", "stranger")
