"""Which model is the best, which is released, and which a vehicle uses."""

import re

import pytest
from playwright.sync_api import Page, expect

from tests.browser.looking import go

pytestmark = [pytest.mark.broker, pytest.mark.slow]


def test_a_node_links_to_its_release_and_the_main_menu_to_those_of_all_jobs(page: Page) -> None:
    go(page, "nodes/car-0")
    expect(page.get_by_role("link", name="fleet-1")).to_be_visible()
    expect(page.get_by_role("main")).to_contain_text(re.compile(r"ε spent\s*not reported"))
    expect(page.get_by_role("img", name="share of each version")).to_be_visible()
    page.get_by_role("navigation", name="Screens").get_by_role("link", name="Releases").click()
    row = page.get_by_role("table", name="Releases").get_by_role("row").nth(1)
    expect(row.get_by_role("link")).to_have_text(["fleet-1", "fleet"])


def test_a_job_shows_its_release_best_version_curves_and_default_parameters(page: Page) -> None:
    go(page, "jobs/fleet")
    expect(page.get_by_role("link", name="fleet-1")).to_be_visible()
    expect(page.get_by_text("Best score, version")).to_be_visible()
    chart = page.get_by_role("img", name=re.compile(" of fleet$"))
    expect(chart).to_have_accessible_name("score of fleet")
    legend = page.locator("li:has(.key)")
    expect(legend).to_contain_text(
        ["score", "Baseline: initial", "Released: version", "Best: version"]
    )
    page.get_by_label("Metric", exact=True).select_option("score_bias")
    expect(chart).to_have_accessible_name("score_bias of fleet")
    expect(page.get_by_role("main")).to_contain_text(re.compile(r"learning_rate\S+ \(default\)"))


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
    bar = "getComputedStyle(document.documentElement, '::after').animationName"
    assert page.evaluate(bar) == "none"
    assert page.evaluate(f"dispatchEvent(new Event('beforeunload')), {bar}") == "progress"


def test_the_scripts_of_charts_and_components_are_downloaded_only_once(page: Page) -> None:
    for _ in range(2):
        go(page, "jobs/fleet")
    loaded = dict(
        page.evaluate("performance.getEntriesByType('resource').map(e => [e.name, e.transferSize])")
    )
    for folder in ("/esm/", "/components/"):
        assert {size for address, size in loaded.items() if folder in address} == {0}
