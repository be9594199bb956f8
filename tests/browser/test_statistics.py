"""Fleet statistics in the console."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, Page, expect

from hetertrain_core.identity.security import load_or_make_key, make_request
from tests.browser.conftest import MARKUP
from tests.browser.looking import Looker, go
from tests.support.cloud.control import PASSWORD
from tests.support.processes.production import Production

pytestmark = [pytest.mark.broker, pytest.mark.slow]


@pytest.fixture
def parked(browser: Browser, tmp_path) -> Iterator[Looker]:
    """The console of a fleet of 20 parked vehicles."""
    cloud = Production(tmp_path)
    try:
        cloud.start()
        looker = Looker(browser, cloud.url, PASSWORD)
        claim = looker.ask("POST", "/claims", {"role": "vehicle", "uses": 20})["secret"]
        for number in range(20):
            key = load_or_make_key(tmp_path / f"{number}.key")
            body = {"claim": claim, "request": make_request(key, f"car-{number}")}
            looker.ask("POST", "/enrolments", body)
        yield looker
        looker.close()
    finally:
        cloud.stop()


def test_a_result_has_error_bars_and_says_what_the_noise_hides(page: Page) -> None:
    go(page, "questions/fleet")
    expect(page.locator(".histogram-whisker")).to_have_count(10)
    expect(page.get_by_role("heading", name=f"{MARKUP}, clamped to 0 to 1")).to_be_visible()
    for text in ("The noise hides whether", "Vehicles weigh equally", "the cloud is trusted"):
        expect(page.get_by_text(text)).to_be_visible()


def test_the_expected_errors_come_before_a_question_is_asked(parked: Looker) -> None:
    with parked.page("anna") as page:
        go(page, "questions")
        page.get_by_role("button", name="New query").click()
        page.get_by_label("File", exact=True).fill("trips.csv")
        page.get_by_label("Columns, one per line").fill("metres")
        page.get_by_role("button", name="Show the expected errors").click()
        expect(page.get_by_text("with LOW below HIGH")).to_be_visible()
        page.get_by_label("Columns, one per line").fill("metres=0:2000")
        # The button moves when the error goes, and a click in that moment would miss it.
        expect(page.get_by_text("with LOW below HIGH")).to_be_hidden()
        page.get_by_role("button", name="Show the expected errors").click()
        expect(page.get_by_text("Noise will swamp all but the counts.")).to_be_visible()
        assert parked.ask("GET", "/questions")["items"] == []

        page.get_by_role("button", name="Run anyway, and spend ε").click()

        expect(page.get_by_text("have not replied")).to_be_visible()
        page.get_by_role("button", name="Close", exact=True).click()
        page.get_by_role("button", name="Close the query").click()
        expect(page.get_by_text("a result needs 20")).to_be_visible()
