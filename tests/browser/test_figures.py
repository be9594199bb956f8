"""Which model is the best, which is released, and which a vehicle uses."""

import re

import pytest
from playwright.sync_api import Page, expect

from tests.browser.looking import go

pytestmark = [pytest.mark.broker, pytest.mark.slow]


@pytest.mark.parametrize("path", ["", "jobs/fleet", "nodes/car-0"])
def test_a_page_links_to_the_release(page: Page, path: str) -> None:
    go(page, path)
    expect(page.get_by_role("link", name="fleet-1")).to_be_visible()


def test_a_job_shows_its_best_version_and_default_parameters(page: Page) -> None:
    go(page, "jobs/fleet")
    expect(page.get_by_text("Best r2, version")).to_be_visible()
    expect(page.get_by_role("main")).to_contain_text(re.compile(r"learning_rate\S+ \(default\)"))


def test_the_headlines_direction_can_be_left_unset(page: Page) -> None:
    go(page, "new-job")
    options = page.get_by_label("Headline direction").get_by_role("option")
    expect(options).to_have_text(["not set", "min", "max"])


def test_a_page_says_that_it_is_loading_until_it_is_built(page: Page) -> None:
    before = "getComputedStyle(document.getElementById('app'), '::before').content"
    go(page, "jobs")
    assert page.evaluate(before) == "none"
    assert "Loading" in page.evaluate(
        f"""() => {{
            const app = document.getElementById('app'), parts = [...app.childNodes];
            app.replaceChildren();
            const shown = {before};
            app.replaceChildren(...parts);
            return shown;
        }}"""
    )
