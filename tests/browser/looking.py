"""How tests look at the console: as somebody, at a size, in a theme; and what must not happen on
any page is noticed.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from playwright.sync_api import Browser, BrowserContext, ConsoleMessage, Page, expect

from hetertrain_cloud.console import screens
from hetertrain_cloud.console.view import Screen
from tests.support.programs import as_root, leave_out
from tests.support.waiting import WAIT_SECONDS, wait_until

DESKTOP = (1360, 900)
PHONE = (390, 844)
WAIT_MS = 1000 * WAIT_SECONDS
_WATCH = """
window.violations = [];
document.addEventListener("securitypolicyviolation",
  (event) => window.violations.push(`${event.violatedDirective} ${event.blockedURI}`));
"""
_IS_READY = "window.socket.connected && document.fonts.status === 'loaded'"
_PARK = """() => {
  if (document.readyState === "complete" && !document.getElementById("app")) return true;
  if (!window.socket?.connected || document.querySelector(".loading")) return false;
  socket.emit("leave", clientId).off().disconnect();
  return true;
}"""
"""Disconnects a page for its tab's reuse. One that is still loading could disturb the next test."""
expect.set_options(timeout=WAIT_MS)


def chromium() -> str:
    """Return the browser's program."""
    installed = shutil.which("chromium-headless-shell") or shutil.which("chromium")
    remedy = f"{as_root('script/chromium')}. CHROMIUM can also name a browser's path"
    return os.environ.get("CHROMIUM") or installed or leave_out("Chromium", remedy)


@dataclass
class Looker:
    """Opens pages of one console."""

    browser: Browser
    url: str
    password: str
    sessions: dict[str, BrowserContext] = field(default_factory=dict)
    """One context for each logged-in user. It only stores cookies, and opens no pages."""
    idle_contexts: list[BrowserContext] = field(default_factory=list)
    """Contexts are reused, because each new one loads and compiles all scripts again."""

    def ask(self, method: str, path: str, body: object = None) -> Any:
        """Ask the API something in anna's name, past the page that a test looks at."""
        request = self._session("anna").request
        headers = {"If-Match": "*"}
        address = f"{self.url}/api/v1{path}"
        answer = request.fetch(address, method=method, headers=headers, data=body)
        assert answer.ok, answer.text()
        return answer.json() if answer.body() else None

    def add_admin(self, name: str) -> None:
        """Make another admin, with the same password."""
        body = {"name": name, "password": self.password, "own_password": self.password}
        self.ask("POST", "/users", body | {"role": "admin"})

    @contextmanager
    def page(
        self,
        user: str | None,
        *,
        size: tuple[int, int] = DESKTOP,
        own_tab: bool = False,
        may_reload: bool = False,
    ) -> Iterator[Page]:
        """Open a page as a user, or without a session for None. Fail if anything goes wrong in it.

        Tabs are reused, so a test that adds an init script or needs a blank page sets ``own_tab``.
        A page that reloads itself is closed, which ends the test's current wait with the reason.
        """
        context = self.idle_contexts.pop() if self.idle_contexts else self._new_context()
        context.clear_cookies()
        if user is not None:
            context.add_cookies(self._session(user).cookies())
        page = context.pages[0] if context.pages and not own_tab else context.new_page()
        is_parked = False
        page.set_viewport_size({"width": size[0], "height": size[1]})
        wrong: list[str] = []
        reloads: list[str] = []

        def on_console(said: ConsoleMessage) -> None:
            note(wrong, said.type, said.text)
            if said.text.startswith("reloading because") and not may_reload:
                reloads.append(said.text)
                page.close(reason=said.text)

        def on_error(error: Exception) -> None:
            wrong.append(str(error))

        page.on("console", on_console)
        page.on("pageerror", on_error)
        try:
            yield page
            wrong += page.evaluate("window.violations")
            assert not wrong, f"{page.url}: {wrong}"
            is_parked = not own_tab and page.evaluate(_PARK)
        finally:
            page.remove_listener("console", on_console)
            page.remove_listener("pageerror", on_error)
            if not is_parked:
                page.close()
            self.idle_contexts.append(context)
            assert not reloads, f"{page.url}: {reloads[0]}"

    def close(self) -> None:
        """Close all pages."""
        for context in (*self.sessions.values(), *self.idle_contexts):
            context.close()

    def _session(self, user: str) -> BrowserContext:
        if user not in self.sessions:
            context, credentials = self._new_context(), {"name": user, "password": self.password}
            answer = context.request.post(f"{self.url}/api/v1/sessions", data=credentials)
            assert answer.ok, answer.text()
            self.sessions[user] = context
        return self.sessions[user]

    def _new_context(self) -> BrowserContext:
        context = self.browser.new_context(
            ignore_https_errors=True,
            timezone_id="Asia/Kolkata",  # Another than the server's, and not by whole hours.
            reduced_motion="reduce",
            base_url=f"{self.url}/console/",
        )
        context.set_default_timeout(WAIT_MS)
        context.add_init_script(_WATCH)
        return context


def note(wrong: list[str], kind: str, text: str) -> None:
    """Note what a page complains of; a refusal of the API is one of the things it may show."""
    if kind in ("error", "warning") and "responded with a status of 4" not in text:
        wrong.append(f"{kind}: {text}")


def address(screen: Screen) -> str:
    """Return where a screen is seen in this fleet, from the console's own address on."""
    names = {"/nodes": "car-0", "/gateways": "car-0", "/releases": "fleet-1"}
    name = next((name for path, name in names.items() if screen.path.startswith(path)), "fleet")
    query = "?jobs=fleet&jobs=fleet" if screen.path.startswith("/compare") else ""
    return screen.path.lstrip("/").replace("{name}", name).replace("{version}", "1") + query


ALL = [(screen.title, address(screen)) for screen in screens.ALL]


def go(page: Page, path: str) -> None:
    """Open a page, and wait until it is there and connected."""
    page.goto(path)
    wait_until_built(page)


def wait_until_built(page: Page) -> None:
    """Wait until a page is connected, and has all of its content and its fonts."""
    page.get_by_role("main").wait_for()
    page.locator(".loading").wait_for(state="detached")
    until(page, lambda: page.evaluate(_IS_READY), "the page's connection and fonts")
    heading = page.get_by_role("heading", level=1)
    expect(heading).to_be_visible()
    expect(heading).not_to_have_text("This page cannot be shown")


def until(page: Page, condition: Callable[[], bool], what: str) -> None:
    """Wait for something that the page will show."""
    wait_until(condition, what, meanwhile=lambda: page.wait_for_timeout(100))


def reads(page: Page, pattern: str) -> str | None:
    """Return what the content's text has in the first group of a pattern; None: it has it not."""
    found = re.search(pattern, page.get_by_role("main").inner_text())
    return found[1] if found else None
