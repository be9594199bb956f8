"""A click counts exactly once, whatever happens to the page's connection meanwhile."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from playwright.sync_api import Page, expect

from hetertrain_cloud.console.mount import RECONNECT_SECONDS
from tests.browser.looking import Looker, go, until

pytestmark = [pytest.mark.broker, pytest.mark.slow]
LINK = """
window.link = { sends: true, receives: true, delays: false, hangs: false, attempts: 0, held: [] };
window.WebSocket = class extends WebSocket {
  constructor(...given) {
    if (link.hangs) {
      link.attempts += 1;
      return { close() {} };
    }
    super(...given);
    link.sends = link.receives = true;
    link.cut = () => this.close();
    link.release = (count) => {
      for (const data of link.held.splice(0, count)) super.send(data);
    };
    this.addEventListener("message", (event) => {
      if (link.receives) return;
      link.missed += event.data;
      event.stopImmediatePropagation();
    });
  }
  send(data) {
    if (link.delays && data.includes("listener_id")) link.held.push(data);
    else if (link.sends && this.readyState === this.OPEN) super.send(data);
  }
};
window.XMLHttpRequest = class extends XMLHttpRequest {
  send(data) {
    if (link.hangs) link.attempts += 1;
    else super.send(data);
  }
};
"""
"""A network that can lose either direction of a socket, delay events, or hang new connections."""


@pytest.fixture
def page(looker: Looker) -> Iterator[Page]:
    """An admin's page on a network that the test controls."""
    with looker.page("anna", own_tab=True) as made:
        made.add_init_script(LINK)
        yield made


def expect_one_dialog(page: Page) -> None:
    """Check that exactly one dialog has opened, and that it works."""
    page.get_by_role("dialog").get_by_role("button", name="Cancel").click()
    expect(page.get_by_role("dialog")).to_have_count(0)


def test_a_page_keeps_its_form_and_its_click_through_a_long_outage(page: Page) -> None:
    go(page, "new-job")
    name = page.get_by_role("textbox", name="Name of the job")
    name.fill("not a name")
    page.evaluate("socket.io.reconnection(false); link.cut()")
    page.get_by_role("button", name="Create", exact=True).click()
    page.wait_for_timeout(1000 * (RECONNECT_SECONDS + 2))
    page.evaluate("socket.io.reconnection(true); void socket.connect()")
    expect(page.get_by_role("main").get_by_role("alert").first).to_be_visible()
    expect(name).to_have_value("not a name")


def test_a_page_keeps_trying_while_its_connections_time_out(page: Page) -> None:
    go(page, "users")
    page.evaluate("socket.io.timeout(50).reconnectionDelayMax(50); link.hangs = true; link.cut()")
    page.get_by_role("button", name="New user").click()
    until(page, lambda: page.evaluate("link.attempts") > 3, "three attempts that time out")
    page.evaluate("socket.io.timeout(false); link.hangs = false")
    expect_one_dialog(page)


def test_a_click_that_a_dead_connection_swallowed_is_sent_again(page: Page) -> None:
    go(page, "users")
    page.evaluate("link.sends = false")
    page.get_by_role("button", name="New user").click()
    page.evaluate("link.cut()")
    expect_one_dialog(page)


def test_a_click_whose_answer_was_lost_counts_once(page: Page) -> None:
    go(page, "users")
    page.evaluate("link.receives = false; link.missed = ''")
    page.get_by_role("button", name="New user").click()
    until(page, lambda: "Create the user" in page.evaluate("link.missed"), "the lost answer")
    page.evaluate("link.cut()")
    expect_one_dialog(page)


def test_a_click_counts_although_a_refresh_has_replaced_its_button(page: Page) -> None:
    go(page, "nodes?contains=car")
    save = page.get_by_role("button", name="Save this filter")
    clicked = save.get_attribute("id")
    page.evaluate("link.delays = true")
    page.get_by_label("Name contains").fill("car-0")
    save.click()
    # The server gets the new filter, rebuilds the button, and only then gets the click.
    page.evaluate("link.release(1)")
    expect(save).not_to_have_attribute("id", clicked)
    page.evaluate("link.delays = false; link.release(Infinity)")
    expect_one_dialog(page)


def test_a_page_that_the_server_has_lost_reloads_and_warns_of_the_click(looker: Looker) -> None:
    with looker.page("anna", own_tab=True, may_reload=True) as page:
        page.add_init_script(LINK)
        go(page, "users")
        page.evaluate("link.sends = false")
        page.get_by_role("button", name="New user").click()
        page.evaluate("socket.io.opts.query.client_id = 'from before a restart'; link.cut()")
        expect(page.get_by_text("may not have been carried out")).to_be_visible()


def test_an_unexpected_reload_fails_a_test_with_its_reason(looker: Looker) -> None:
    def wait_in_a_lost_page() -> None:
        with looker.page("anna") as page:
            go(page, "users")
            page.evaluate("socket.io.opts.query.client_id = 'lost'; void socket.io.engine.close()")
            page.get_by_role("dialog").wait_for()

    with pytest.raises(AssertionError, match="reloading because"):
        wait_in_a_lost_page()
