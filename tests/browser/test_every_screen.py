"""What holds on each screen of the console, whatever it shows."""

from __future__ import annotations

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Page

from tests.browser.looking import ALL, PHONE, WAIT_MS, Looker, go, until
from tests.support.processes.production import Production

pytestmark = [pytest.mark.broker, pytest.mark.slow]
SEVERE = ("serious", "critical")
AXE = {"resultTypes": ["violations"], "preload": {"assets": ["media"], "timeout": WAIT_MS}}
"""By default axe also parses all style sheets again, for an experimental rule that does not run."""
VIOLATIONS = "async (options) => (await axe.run(options)).violations"
TABS_MAX = 400
IS_DARK = "document.body.classList.contains('body--dark')"

# Texts without numbers, not elements: what is live may be made anew meanwhile, and lists move on.
NAME = """(element) => {
  const label = element.labels?.length ? element.labels[0].innerText : "";
  // An icon and a title; the badge after them comes and goes with the alerts.
  const text = element.ariaLabel || label || element.innerText.split("\\n", 2).join(" ");
  return `${element.tagName} ${text}`.replace(/[0-9]+/g, "#").trim();
}"""
REACHABLE = f"""() => {{
  const name = {NAME};
  const all = [...document.querySelectorAll("a[href], button, input, select, textarea, summary")];
  const open = all.filter((one) => !one.disabled && one.tabIndex >= 0 && one.checkVisibility({{
    visibilityProperty: true }}));
  return open.map(name);
}}"""
NOTE_FOCUS = f"""() => {{
  const name = {NAME};
  window.reached = [];
  addEventListener("keyup", () => reached.push(name(document.activeElement)), true);
}}"""
VALUES = """(row) => [...row.querySelectorAll("td[data-label]:not(.is-first, .is-state)")]
  .filter((cell) => cell.checkVisibility())
  .map((cell) => [cell, cell.firstChild].map((each) => each.getBoundingClientRect()))
  .map(([cell, value]) => [Math.round(value.left), value.top > cell.top + 12])"""
"""Where each labelled value of a table's row begins, and whether it is below its label."""


def tabs_through(page: Page, num_max: int) -> list[str]:
    """Return what Tab reaches, in order."""
    page.evaluate(NOTE_FOCUS)
    for _ in range(num_max):
        page.keyboard.press("Tab")
    return page.evaluate("window.reached")


def severe_violations(page: Page) -> list[tuple[str, list[str]]]:
    """Return what axe finds that keeps somebody from using a page: its rules, and where."""
    if not page.evaluate("'axe' in window"):
        # Playwright's own evaluation would wrap and serialise the large script first.
        session = page.context.new_cdp_session(page)
        session.send("Runtime.evaluate", {"expression": Axe().axe_script})
        session.detach()
    return [
        (each["id"], [node["html"][:200] for node in each["nodes"]][:3])
        for each in page.evaluate(VIOLATIONS, AXE)
        if each["impact"] in SEVERE
    ]


@pytest.mark.parametrize("path", [path for _, path in ALL])
def test_a_screen_is_for_keyboards_and_screen_readers_in_both_colours_and_fits_a_phone(
    page: Page, path: str
) -> None:
    go(page, path)
    wanted = page.evaluate(REACHABLE)
    assert len(wanted) < TABS_MAX, "a page is bounded"
    reached = tabs_through(page, len(wanted) + 5)
    assert reached[0].endswith("Skip to the content")
    assert not set(wanted) - set(reached)

    assert not severe_violations(page)
    page.get_by_role("button", name="Dark colours").click()
    until(page, lambda: page.evaluate(IS_DARK), "the dark colours")
    assert not severe_violations(page)

    page.set_viewport_size({"width": PHONE[0], "height": PHONE[1]})
    assert page.evaluate("document.documentElement.scrollWidth") <= PHONE[0]


def test_a_chart_that_has_not_been_resized_yet_does_not_widen_the_page(looker: Looker) -> None:
    with looker.page("anna", own_tab=True) as page:
        # It observes until the chart is visible: one that is drawn before its layout has no width.
        page.add_init_script(
            """window.ResizeObserver = class extends ResizeObserver {
                constructor(notify) { super((...all) => window.isFrozen || notify(...all)); }
            }"""
        )
        go(page, "jobs/fleet")
        page.locator("canvas").first.wait_for()
        page.evaluate("window.isFrozen = true")
        page.set_viewport_size({"width": PHONE[0], "height": PHONE[1]})
        assert page.evaluate("document.documentElement.scrollWidth") <= PHONE[0]


def test_who_skips_is_past_the_menu(page: Page) -> None:
    go(page, "nodes")
    page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    page.keyboard.press("Tab")
    is_inside = "document.querySelector('main').contains(document.activeElement)"
    assert page.evaluate(is_inside)


def test_the_menu_of_a_phone_opens_and_closes(looker: Looker) -> None:
    with looker.page("anna", size=PHONE) as page:
        go(page, "")
        menu = page.get_by_role("navigation", name="Screens")
        page.get_by_role("button", name="Menu").click()
        menu.get_by_role("link", name="Fleet").click()
        page.get_by_role("heading", name="Fleet", level=1).wait_for()


def test_dark_colours_are_kept_while_a_page_changes_and_from_page_to_page(
    looker: Looker, fleet: Production
) -> None:
    with looker.page("operator") as page:
        go(page, "jobs/fleet")
        page.get_by_role("button", name="Dark colours").click()
        page.get_by_role("button", name="Light colours").wait_for()
        # What changes on the page meanwhile does not undo it.
        main = page.get_by_role("main")
        shown = main.inner_text()
        fleet.steps.until(lambda: main.inner_text() != shown, "a change on the page")
        assert page.evaluate(IS_DARK)
        go(page, "nodes")
        page.get_by_role("button", name="Light colours").click()
        until(page, lambda: not page.evaluate(IS_DARK), "the light colours")


@pytest.mark.parametrize("path", ["audit", "releases", "nodes"])
def test_on_a_phone_a_tables_values_stand_in_two_columns_below_their_labels(
    looker: Looker, path: str
) -> None:
    with looker.page("anna", size=PHONE) as page:
        go(page, path)
        row = page.locator("tbody tr").first
        row.wait_for()
        values = row.evaluate(VALUES)
    assert len({left for left, _ in values}) == 2
    assert all(is_below for _, is_below in values)
