"""What a screen is, and the frame around each: the menu, a search for nodes, and who is logged in.

A screen's builder gets a ``View``: the API in the viewer's name, what the address asks for, and
ways to keep a screen up to date, to change something and to say how that went.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from urllib.parse import urlencode

import fastapi
from nicegui import ui
from nicegui.element import Element
from nicegui.elements.dark_mode import DarkMode
from nicegui.events import GenericEventArguments

from hetertrain_cloud.client import routes
from hetertrain_cloud.client.request import Request
from hetertrain_cloud.console import words
from hetertrain_cloud.console.client import ApiClient, ProblemAnswer
from hetertrain_cloud.console.connection import KEEP_SECONDS, PageConnection
from hetertrain_cloud.console.gate import LOGIN, MOUNT, quoted_path
from hetertrain_cloud.console.widgets.elements import Region, button, empty, icon, link, tag
from hetertrain_cloud.console.widgets.forms import Dialog, FormField
from hetertrain_core.base.url_paths import url_path

LIVE_SECONDS = 2.0
COUNT_SECONDS = 15.0
THEME_COOKIE = "hetertrain_theme"
BUILD_SECONDS = 60.0
"""What a page may take on a busy machine before its reader is shown an error instead."""
MENU = {
    "Overview": "dashboard",
    "Alerts": "notifications",
    "Jobs": "model_training",
    "Releases": "rocket_launch",
    "Fleet": "directions_car",
    "Activity": "history",
    "Settings": "settings",
}
"""The entries of the menu, with their pictures."""


@dataclass(frozen=True, slots=True)
class Screen:
    """One screen."""

    path: str
    """As the API's, where it has such a path."""
    title: str
    build: Callable[[View], Awaitable[None]]
    needs: str = ""
    """The right that a user needs to see it; empty: none."""
    menu: str = ""
    """The entry of the menu that it belongs to."""
    tab: str = ""
    """What leads to it from the other screens of that entry; empty: something else does."""
    count: Callable[[ApiClient], Awaitable[int]] | None = None
    """How many things on it need attention, for the menu."""


class View:
    """One screen, as one viewer sees it."""

    def __init__(
        self,
        screen: Screen,
        api: ApiClient,
        request: fastapi.Request,
        screens: Sequence[Screen] = (),
    ) -> None:
        self.screen = screen
        self.api = api
        self._screens = screens
        self._client = ui.context.client
        self._client.on_exception(self._fail)
        self.path: dict[str, str] = {k: str(v) for k, v in request.path_params.items()}
        self.query = dict(request.query_params)
        self.here = quoted_path(request.scope)
        """The address of the page, without what it asks for."""
        self._query, self._shown = request.query_params, str(request.query_params)
        self.origin = f"{request.url.scheme}://{request.url.netloc}"
        """Where the browser found the control plane."""
        self.name = ""
        self._rights: frozenset[str] = frozenset()
        self._is_dark = request.cookies.get(THEME_COOKIE) == "dark"
        self._state: Element | None = None
        self._is_leaving = False

    def may(self, right: str) -> bool:
        """Tell whether the viewer has a right; everyone has the empty one."""
        return not right or right in self._rights

    def offer(self, right: str, *nothing: str) -> tuple[str, ...]:
        """Return what an empty list says, without the link at its end if the viewer lacks the right
        to use it.
        """
        return nothing if self.may(right) else nothing[:2]

    def asked(self, name: str) -> list[str]:
        """Return everything that the address asks for by a name, in order."""
        return self._query.getlist(name)

    async def open(self) -> None:
        """Make the page."""
        PageConnection(lambda text: self.say(text, is_bad=True))
        mode = ui.dark_mode(self._is_dark)
        try:
            me = await self.api.send(routes.who_am_i())
        except ProblemAnswer as problem:
            if problem.status == 401:
                self.go_to_login("expired")
            else:
                self._explain("The control plane is not responding", words.sentence(problem.detail))
            return
        self.name, self._rights = me.name, frozenset(me.rights)
        self._frame(mode)
        if not self.may(self.screen.needs):
            text = f"It needs the right {self.screen.needs}. Ask an admin for it."
            self._explain("You don't have access to this page", text)
            return
        # The first timer makes NiceGUI send the page, so the rest arrives over the WebSocket.
        progress = tag("span", "", "loading", role="progressbar", aria_label="Loading")
        try:
            await self.screen.build(self)
        except ProblemAnswer as problem:
            self._explain("This page cannot be shown", words.sentence(problem.detail))
        finally:
            if not progress.is_deleted:
                progress.delete()

    def keep_address(self, query: str) -> None:
        """Keep the page's address in step with what it shows, so that it can be shared."""
        self._shown = query
        if self._address.props.get("query") != query:
            self._address.props["query"] = query

    def head(self, title: str = "") -> Element:
        """Write the heading and the tabs of its menu entry; return the place for actions."""
        with tag("div", "", "row"):
            tag("h1", title or self.screen.menu)
            actions = tag("div", "", "row row-end")
        if not title:
            tabs(self.screen.menu, {s.tab: s.path for s in self._tabs(self.screen.menu)}, self)
        return actions

    def _tabs(self, menu: str) -> list[Screen]:
        """Return the screens of an entry of the menu that the viewer may see."""
        return [s for s in self._screens if s.tab and s.menu == menu and self.may(s.needs)]

    async def live(
        self, refresh: Callable[[], Awaitable[None]], seconds: float = LIVE_SECONDS
    ) -> None:
        """Call ``refresh`` now and every few seconds, for as long as the page is open."""
        await refresh()
        if self._state is not None:
            self._state.set_visibility(True)

        async def again() -> None:
            try:
                await refresh()
            except ProblemAnswer as problem:
                self._mark_stale(problem)
            else:
                self._trouble.show("")

        self.poll(seconds, again, immediate=False)

    def poll(
        self, seconds: float, refresh: Callable[[], Awaitable[None]], *, immediate: bool = True
    ) -> None:
        """Call ``refresh`` at an interval, but only while the browser is connected.

        NiceGUI keeps a closed page and its timers for a while, in case the browser reconnects.
        """

        async def if_connected() -> None:
            if self._client.has_socket_connection:
                await refresh()

        ui.timer(seconds, if_connected, immediate=immediate)

    async def attempt[T](self, change: Awaitable[T]) -> T | None:
        """Carry something out, and return its result. None: the API refused, and the page says why.

        Use ``succeeds`` for a request that has no response.
        """
        try:
            return await change
        except ProblemAnswer as problem:
            self.refuse(problem)
            return None

    async def succeeds(self, request: Request[object], done: str = "") -> bool:
        """Send a request, and say ``done`` or why it was refused. Tell whether it was accepted."""
        try:
            await self.api.send(request)
        except ProblemAnswer as problem:
            self.refuse(problem)
            return False
        if done:
            self.say(done)
        return True

    async def order(
        self, request: Request[object], done: str, changed: Callable[[], Awaitable[object]]
    ) -> None:
        """Send a request; if it succeeds, say ``done`` and await ``changed``."""
        if await self.succeeds(request, done):
            await changed()

    def refuse(self, problem: ProblemAnswer) -> None:
        """Say why the API refused; when the session has expired, with the way back in."""
        if problem.status != 401:
            self.say(words.sentence(problem.detail), is_bad=True)
            return
        with Dialog(self, "Your session has expired") as dialog:
            tag("p", "Log in again to return to this page. What you typed here has not been sent.")
            with tag("div", "", "row row-end"):
                button("Stay here", dialog.close)
                link("Log in", self.login(), "button button-primary")

    def login(self, why: str = "") -> str:
        """Return the address to log in at and come back here; ``why`` is one of login.js."""
        here = self.here + (f"?{self._shown}" if self._shown else "")
        return f"{LOGIN}?{urlencode({'next': here} | ({'why': why} if why else {}))}"

    def say(self, text: str, *, is_bad: bool = False) -> None:
        """Say something in passing."""
        # What was clicked may be gone by now, such as a dialog that closes when it is done.
        with self._client:
            ui.notify(
                text,
                type="negative" if is_bad else "positive",
                position="bottom-right",
                timeout=9000 if is_bad else 4000,
                close_button="Dismiss" if is_bad else False,
            )

    def confirm(
        self,
        title: str,
        text: str,
        action: str,
        then: Callable[[], Awaitable[object]],
        *,
        word: str = "",
    ) -> None:
        """Ask before ``then`` is carried out; ``word`` must be typed where it cannot be undone."""
        dialog = Dialog(self, title)
        with dialog:
            tag("p", text)
            typed = FormField(f"Type {word} to confirm") if word else None

        async def go_on() -> None:
            if typed is not None and str(typed.value).strip() != word:
                typed.complain(f"This is not {word}. Nothing has been done.")
                typed.focus()
                return
            dialog.close()
            await then()

        dialog.buttons(action, go_on, "button-bad" if word else "button-primary")

    def _fail(self, error: Exception) -> None:
        """Say what no screen has said."""
        if isinstance(error, ProblemAnswer):
            self.refuse(error)

    def dialogs(self) -> Element:
        """Return where dialogs are put: outside of everything that is built again."""
        return self._client.content

    def go(self, path: str, **query: object) -> None:
        """Go to another screen."""
        self._leave_for(to(path, **query))

    def _leave_for(self, address: str) -> None:
        # The page is there, though what was clicked may be gone by now.
        self._client.open(address.removeprefix(MOUNT))

    def download(self, request: Request[None]) -> None:
        """Let the browser load a file of the API: its session is good for that, too."""
        # An address that begins with a slash is looked for below the console.
        self._client.download(f"/../api/v1{request.path}")

    def _frame(self, mode: DarkMode) -> None:
        client = self._client
        with client.layout:
            skip = tag("a", "Skip to the content", "skip", href="#content")
            rail = tag("aside", "", "rail", popover="auto", id="menu")
            top = tag("header", "", "top")
        for index, part in enumerate((skip, rail, top)):
            part.move(client.layout, target_index=index)
        client.content.props["id"] = "content"
        with rail:
            self._menu()
        with top:
            self._top(mode)
        with client.content:
            self._address = PageAddress()
            self._trouble = Region[str](lambda text: text and tag("p", text), "trouble")
            self._trouble.props["role"] = "status"
            # The browser gets the code of dialogs now: without a session it would not get it.
            Dialog(self, "", is_open=False)

    def _menu(self) -> None:
        with tag("a", "", "brand", href=f"{MOUNT}/"):
            tag("img", src=f"{MOUNT}/static/mark.svg", alt="", width="30", height="30")
            tag("span", "Heter-Train")
        with tag("nav", "", aria_label="Screens"), tag("ul"):
            for name, picture in MENU.items():
                if screens := self._tabs(name):
                    with tag("li"):
                        self._menu_item(name, picture, screens[0])

    def _menu_item(self, name: str, picture: str, screen: Screen) -> None:
        current = {"aria_current": "page"} if name == self.screen.menu else {}
        with tag("a", "", "menu-item", href=to(screen.path), **current):
            icon(picture)
            tag("span", name)
            if screen.count is not None:
                self._counted(screen.count, Region(_badge, "", "span"))

    def _counted(self, count: Callable[[ApiClient], Awaitable[int]], badge: Region[int]) -> None:
        async def again() -> None:
            try:
                badge.show(await count(self.api))
            except ProblemAnswer:
                # The screen itself says that the control plane does not answer.
                return

        self.poll(COUNT_SECONDS, again)

    def _top(self, mode: DarkMode) -> None:
        menu = {"aria_label": "Menu", "popovertarget": "menu"}
        with tag("button", "", "icon-button menu-button", type="button", **menu):
            icon("menu")
        if self.may("nodes:read"):
            find = FormField("Find a node", kind="search", quiet=True, placeholder="Find a node")
            find.classes("find").on("enter", lambda event: self.go("/nodes", contains=event.args))
        with tag("div", "", "row row-end"):
            self._state = tag("span", "Live", "live", title="This page keeps itself up to date")
            self._state.set_visibility(False)
            ThemeSwitch(mode)
            with tag("a", "", "who", href=to("/me"), title="Your account"):
                icon("account_circle")
                tag("span", self.name)
            button("Log out", self._log_out, "button-small")

    async def _log_out(self) -> None:
        try:
            await self.api.send(routes.log_out())
        except ProblemAnswer as problem:
            if problem.status != 401:
                self.refuse(problem)
                return
        self._leave_for(LOGIN)

    def _explain(self, title: str, text: str) -> None:
        tag("h1", title)
        empty(text, "", to("/"), "Go to the overview")

    def go_to_login(self, why: str) -> None:
        """Leave for the login, which says why and leads back; of several reasons, the first."""
        if not self._is_leaving:
            self._is_leaving = True
            self._leave_for(self.login(why))

    def _mark_stale(self, problem: ProblemAnswer) -> None:
        """Say that the page is not up to date, and why."""
        if problem.status == 401:
            self.go_to_login("expired")
        self._trouble.show(f"Not up to date: {words.sentence(problem.detail)} Trying again.")


class PageAddress(Element, component="static/address.js"):
    """Keeps the page's address in step with what it shows."""


class ThemeSwitch(Element, component="static/theme_switch.js"):
    """Turns dark colours on and off."""

    def __init__(self, mode: DarkMode) -> None:
        super().__init__()
        self._mode = mode
        self.props["dark"] = bool(mode.value)
        self.on("turn", self._turn)

    def _turn(self, event: GenericEventArguments) -> None:
        self._mode.value = self.props["dark"] = bool(event.args)


def _badge(num: int) -> None:
    if num:
        with tag("span", "", "count"):
            tag("span", f"{num:,}" if num < 1000 else "999+")
            tag("span", " need attention", "unseen")


def to(path: str, **query: object) -> str:
    """Return the address of a screen; what is None or empty in ``query`` is left out, and a list
    stands there as often as it has items. A path that contains a name comes from ``url_path``.
    """
    given = {name: value for name, value in query.items() if value not in (None, "")}
    return f"{MOUNT}{path}" + (f"?{urlencode(given, doseq=True)}" if given else "")


def link_cell(kind: str, name: str) -> dict[str, str]:
    """Return a table cell that links a name to its page; ``kind`` is ``"jobs"``, for example."""
    return {"text": name, "href": to(url_path(kind, name))}


def crumbs(*above: tuple[str, str], here: str) -> None:
    """Show the way down: (text, path) of each screen above, and where this is."""
    with tag("nav", "", "row muted", aria_label="Breadcrumb"):
        for text, path in above:
            link(text, to(path))
            tag("span", "/", aria_hidden="true")
        tag("span", here)


def tabs(label: str, paths: dict[str, str], view: View) -> None:
    """Show the way between screens that belong together, if there are several."""
    if len(paths) < 2:
        return
    with tag("nav", "", "tabs", aria_label=label):
        for text, path in paths.items():
            current = {"aria_current": "page"} if to(path) == view.here else {}
            tag("a", text, "tab", href=to(path), **current)


def register(
    screen: Screen, client_of: Callable[[fastapi.Request], ApiClient], screens: Sequence[Screen]
) -> None:
    """Make a screen's page known to NiceGUI."""

    async def page(request: fastapi.Request) -> None:
        ui.add_head_html(f'<link rel="stylesheet" href="{MOUNT}/static/console.css">')
        await View(screen, client_of(request), request, screens).open()

    ui.page(
        screen.path,
        title=f"{screen.title} · Heter-Train",
        response_timeout=BUILD_SECONDS,
        reconnect_timeout=KEEP_SECONDS,
    )(page)
