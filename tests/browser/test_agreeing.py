"""The console's pages agree with each other, name causes, and keep evidence and input."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, Locator, Page, expect

from tests.browser.looking import PHONE, Looker, go
from tests.support.cloud.control import PASSWORD
from tests.support.paths import ROOT
from tests.support.processes.commands import Forked

pytestmark = [pytest.mark.broker, pytest.mark.slow]
WATCH_TEXTS = """
window.texts = "";
const note = () => { window.texts += `\\n${document.querySelector("main")?.textContent}`; };
new MutationObserver(note).observe(document, { childList: true, subtree: true });
"""
COLOUR = "(element) => getComputedStyle(element).backgroundColor"


@pytest.fixture(scope="module")
def staged(browser: Browser, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Looker]:
    """Whoever opens pages of the console that ``staged.py`` describes."""
    command = [sys.executable, "-m", "tests.browser.staged", tmp_path_factory.mktemp("staged")]
    with Forked(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as server:
        try:
            looker = Looker(browser, f"https://localhost:{int(server.stdout.readline())}", PASSWORD)
            yield looker
            looker.close()
        finally:
            server.kill()


@pytest.fixture
def page(staged: Looker) -> Iterator[Page]:
    with staged.page("anna") as made:
        yield made


def main_of(page: Page, path: str) -> Locator:
    go(page, path)
    return page.get_by_role("main")


def row(page: Page, table: str, name: str) -> Locator:
    rows = page.get_by_role("table", name=table, exact=True).get_by_role("row")
    return rows.filter(has=page.locator("td.is-first").get_by_text(name, exact=True))


def test_a_dead_gateway_is_named_on_its_vehicles_page_and_in_an_alert(page: Page) -> None:
    expect(main_of(page, "nodes/behind")).to_contain_text("The node's gateway dead is offline")
    alerts = main_of(page, "alerts")
    expect(alerts).to_contain_text("The gateway dead is offline, and 1 vehicle depends on it.")
    expect(alerts.get_by_role("link", name="Check the gateway")).to_have_attribute(
        "href", "/console/nodes/dead"
    )


def test_a_depot_counts_once_whatever_its_jobs(page: Page) -> None:
    overview = main_of(page, "")
    expect(overview).to_contain_text("of 12 enrolled: 9 vehicles and 3 gateways")
    overview.get_by_role("link", name=re.compile(r"^1\s*is offline")).click()
    expect(page.locator("td.is-first")).to_have_text(["dead"])
    go(page, "gateways")
    expect(row(page, "Gateways", "depot_spare")).to_contain_text("idle")


def test_each_figure_of_the_overview_says_what_it_counts(page: Page) -> None:
    overview = main_of(page, "")
    in_use = row(page, "Models in use", "slope-1")
    expect(in_use).to_contain_text("7 of 9 vehicles")
    expect(overview).to_contain_text("slope-2 was rolled back, and 2 vehicles have returned to")
    expect(in_use.locator("[data-label=Held-out] .value")).to_have_text("no mae")
    expect(overview).to_contain_text(re.compile("2 of 5eligible.*counted earlier, and 9 are"))


@pytest.mark.parametrize("path", ["", "jobs/fleet"])
def test_a_page_that_is_loading_denies_no_measurement(staged: Looker, path: str) -> None:
    with staged.page("anna", own_tab=True) as page:
        page.add_init_script(WATCH_TEXTS)
        expect(main_of(page, path).get_by_role("img", name="mae of fleet")).to_be_visible()
        assert not re.search("fleet(?:(?!rival).)*No measurement", page.evaluate("texts"))


def test_a_jobs_chart_marks_its_rollback(page: Page) -> None:
    go(page, "jobs/fleet")
    expect(page.locator("li:has(.key-rollback)")).to_have_text(
        "Rollback: version 12 continues from version 7"
    )


def test_a_release_keeps_its_evidence_after_a_rollback_and_without_its_job(page: Page) -> None:
    release = main_of(page, "releases/slope-3")
    expect(release).to_contain_text("late brakes")
    expect(row(page, "As a canary, by label", "region=north")).to_contain_text("0.900")
    expect(release).to_contain_text("slope, version 1; the job is deleted")
    expect(page.locator("main a[href*='/jobs/']")).to_have_count(0)
    expect(main_of(page, "releases").locator("a[href*='/jobs/']")).to_have_count(0)


def test_a_rollback_needs_a_reason(page: Page) -> None:
    main_of(page, "releases/slope-1").get_by_role("button", name="Roll back").click()
    dialog = page.get_by_role("dialog", name="Roll back slope-1?")
    dialog.get_by_label("Reason").fill("   ")
    dialog.get_by_role("button", name="Roll back").click()
    expect(dialog.get_by_role("alert")).to_contain_text("Give a reason")


def test_a_job_without_uploaded_code_is_copied_from_its_page(page: Page, staged: Looker) -> None:
    main_of(page, "jobs/spare").get_by_role("link", name="Copy").click()
    expect(page.get_by_label("Job to copy")).to_have_value("spare")
    page.get_by_label("Name of the job").fill("twin")
    page.get_by_role("button", name="Create", exact=True).click()
    expect(page.get_by_role("heading", name="twin", level=1)).to_be_visible()
    twin, spare = (staged.ask("GET", f"/jobs/{name}") for name in ("twin", "spare"))
    assert twin["specification"] == spare["specification"]


@pytest.mark.parametrize("theirs", [{}, {"priority": 3}])
def test_an_edit_outlasts_a_stop_and_a_colleagues_change(
    page: Page, staged: Looker, theirs: dict[str, int]
) -> None:
    before = staged.ask("GET", "/jobs/unused")["specification"]
    own = {"max_versions": before["max_versions"] + 1}
    go(page, "jobs/unused/edit")
    page.get_by_label("Max versions").fill(str(own["max_versions"]))
    staged.ask("POST", "/jobs/unused/stop")
    if theirs:
        staged.ask("PUT", "/jobs/unused", before | theirs)
        page.get_by_role("button", name="Save").click()
        expect(page.get_by_text("Somebody else has changed priority.")).to_be_visible()
        expect(page.locator(".button[aria-busy=true]")).to_have_count(0)
    page.get_by_role("button", name="Save").click()
    expect(page.get_by_role("heading", name="unused", exact=True)).to_be_visible()
    assert staged.ask("GET", "/jobs/unused")["specification"] == before | theirs | own


@pytest.mark.parametrize(
    ("path", "heading"),
    [("jobs/fleet/versions/abc", "cannot be shown"), ("no/such/page", "does not exist")],
)
def test_a_wrong_address_is_explained(page: Page, path: str, heading: str) -> None:
    assert page.goto(path).status < 500
    expect(page.get_by_role("heading", level=1)).to_contain_text(heading)
    expect(page.get_by_role("link", name="Go to the overview")).to_be_visible()


def test_states_are_whole_phrases_and_idle_differs_from_offline(page: Page) -> None:
    go(page, "nodes")
    expect(row(page, "Nodes", "jobless")).to_contain_text("waiting for an eligible job")
    dots = (
        page.locator(".legend li", has_text=word).locator(".dot") for word in ("idle", "offline")
    )
    assert len({dot.evaluate(COLOUR) for dot in dots}) == 2
    go(page, "gateways")
    expect(row(page, "Gateways", "alone")).to_contain_text("collectingno active node is connected")
    expect(main_of(page, "nodes/alone")).not_to_contain_text("still trains")


def test_a_comparison_begins_with_its_winner(page: Page) -> None:
    compared = main_of(page, "compare?jobs=rival&jobs=fleet")
    expect(compared.get_by_role("heading", level=2).first).to_have_text("Best versions")
    expect(row(page, "The best of each job", "fleet")).to_contain_text("winner")
    expect(row(page, "The best of each job", "rival")).not_to_contain_text("winner")


def test_a_query_is_explained_in_the_words_of_its_form(page: Page) -> None:
    main_of(page, "questions").get_by_role("button", name="New query").click()
    page.get_by_label("File", exact=True).fill("trips.csv")
    page.get_by_label("Columns, one per line").fill("metres=0:2000")
    page.get_by_label("Close after this many answers").fill("5")
    page.get_by_role("button", name="Show the expected errors").click()
    expect(
        page.get_by_text("close after 5 answers, but a result needs at least 20")
    ).to_be_visible()
    expect(main_of(page, "questions/noisy")).to_contain_text(re.compile(r"add up to 1\d\d %"))


def test_a_label_is_not_broken_and_the_account_is_easy_to_touch(page: Page) -> None:
    page.set_viewport_size({"width": 1280, "height": 800})
    go(page, "nodes")
    assert page.locator("table .label").first.bounding_box()["height"] < 30
    assert page.locator(".table-frame").evaluate("frame => frame.scrollWidth <= frame.clientWidth")
    page.set_viewport_size({"width": PHONE[0], "height": PHONE[1]})
    assert page.get_by_title("Your account").bounding_box()["width"] >= 44
