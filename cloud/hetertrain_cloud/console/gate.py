"""The gate before the console: who has no session gets the login page, and no page may run or load
anything but our own files.

NiceGUI's pages are made for a browser that evaluates what the server sends. Ours need that not, so
the policy of each page (CSP level 3) allows scripts by a nonce that is new each time, and nothing
to be evaluated.
"""

import re
import secrets
from collections.abc import Callable
from http.cookies import CookieError, SimpleCookie
from pathlib import Path
from urllib.parse import quote

from starlette.concurrency import run_in_threadpool
from starlette.datastructures import Headers, MutableHeaders
from starlette.responses import FileResponse, HTMLResponse, PlainTextResponse, RedirectResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from hetertrain_cloud.control.api.convention import SESSION_COOKIE, is_same_origin

MOUNT = "/console"
LOGIN = f"{MOUNT}/login"
STATIC = Path(__file__).parent / "static"
OPEN_FILES = ("console.css", "login.js", "mark.svg")
"""What the login page needs; all else is for those who are in."""
_SCRIPTS = re.compile(rf"{MOUNT}/_nicegui/[^/]+/(components|esm)/")
"""These addresses change with their files. NiceGUI omits their cache header when mounted."""
_POLICY = "; ".join(
    (
        "default-src 'self'",
        # NiceGUI's inputs and tables would need unsafe-eval, so the console has its own.
        "script-src 'self' 'nonce-{nonce}'",
        # Vue sets styles of elements, and NiceGUI's page has style blocks without a nonce.
        "style-src 'self' 'unsafe-inline'",
        "img-src 'self' data:",
        "connect-src 'self'",
        "object-src 'none'",
        "base-uri 'none'",
        "form-action 'self'",
        "frame-ancestors 'none'",
    )
)


class ConsoleGate:
    """Lets into the console who has a session, and guards its pages; passes on all else."""

    def __init__(
        self,
        app: ASGIApp,
        has_session: Callable[[str], bool],
        has_admin: Callable[[], bool],
        *,
        has_sso: bool = False,
    ) -> None:
        """``has_session`` tells whether a cookie's secret is that of a session; ``has_admin``,
        whether the first admin is made, which the API tells whoever tries to make another. With
        ``has_sso``, the login page offers single sign-on.
        """
        self._app = app
        self._has_session = has_session
        self._has_admin = has_admin
        self._has_sso = has_sso

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Take a request or a socket."""
        path = scope.get("path", "")
        if scope["type"] not in ("http", "websocket"):
            await self._app(scope, receive, send)
        elif path == "/" and scope["type"] == "http":
            await RedirectResponse(f"{MOUNT}/")(scope, receive, send)
        elif path != MOUNT and not path.startswith(f"{MOUNT}/"):
            await self._app(scope, receive, send)
        else:
            await self._guard(path, scope, receive, send)

    async def _guard(self, path: str, scope: Scope, receive: Receive, send: Send) -> None:
        headers = Headers(scope=scope)
        if scope["type"] == "http" and path == LOGIN:
            has_admin = await run_in_threadpool(self._has_admin)
            page = login_page(has_admin=has_admin, has_sso=self._has_sso)
            await HTMLResponse(page)(scope, receive, _page_sender(send))
        elif scope["type"] == "http" and (found := _open_file(path)) is not None:
            await FileResponse(found)(scope, receive, _page_sender(send))
        elif not is_same_origin(headers):
            await _refuse(scope, receive, send, 403, "the request comes from another site")
        elif await run_in_threadpool(self._has_session, session_of(headers)):
            sender = _caching_sender(send) if _SCRIPTS.match(path) else send
            await self._app(scope, receive, _page_sender(sender))
        elif scope["type"] == "http" and "text/html" in headers.get("accept", ""):
            query = scope["query_string"].decode("latin-1")
            wanted = quote(quoted_path(scope) + (f"?{query}" if query else ""))
            await RedirectResponse(f"{LOGIN}?next={wanted}", 303)(scope, receive, send)
        else:
            await _refuse(scope, receive, send, 401, f"log in at {LOGIN}")


def quoted_path(scope: Scope) -> str:
    """Return a request's path as the browser wrote it. Decoded, a name's ``#`` would end it."""
    raw: bytes | None = scope.get("raw_path")  # ASGI servers may omit it.
    return quote(raw, safe="/%") if raw else quote(scope["path"])


def session_of(headers: Headers) -> str:
    """Return the session's secret in a request's cookies; empty: none."""
    cookies: SimpleCookie = SimpleCookie()
    try:
        cookies.load(headers.get("cookie", ""))
    except CookieError:
        return ""
    found = cookies.get(SESSION_COOKIE)
    return found.value if found else ""


def login_page(*, has_admin: bool, has_sso: bool = False) -> str:
    """Return the page to log in, with the way to make the first admin while there is none."""
    page = (STATIC / "login.html").read_text(encoding="utf-8")
    if not (has_sso and has_admin):
        page = re.sub(r"<nav.*</nav>", "", page, flags=re.DOTALL)
    return re.sub(r"<details>.*</details>", "", page, flags=re.DOTALL) if has_admin else page


def _open_file(path: str) -> Path | None:
    name = path.removeprefix(f"{MOUNT}/static/")
    return STATIC / name if name in OPEN_FILES and name != path else None


async def _refuse(scope: Scope, receive: Receive, send: Send, status: int, text: str) -> None:
    if scope["type"] == "websocket":
        await receive()
        await send({"type": "websocket.close", "code": 4000 + status, "reason": text})
        return
    await PlainTextResponse(text, status)(scope, receive, send)


def _caching_sender(send: Send) -> Send:
    """Let the browser keep a file for an hour, as it keeps NiceGUI's static files."""

    async def sender(message: Message) -> None:
        if message["type"] == "http.response.start" and message["status"] == 200:
            MutableHeaders(scope=message)["Cache-Control"] = "private, max-age=3600"
        await send(message)

    return sender


def _page_sender(send: Send) -> Send:
    """Send a page with its policy, and its scripts with the nonce that the policy allows."""
    nonce = secrets.token_urlsafe(16)
    start: Message | None = None
    body = bytearray()

    async def sender(message: Message) -> None:
        nonlocal start
        if message["type"] == "http.response.start":
            headers = MutableHeaders(scope=message)
            headers["Content-Security-Policy"] = _POLICY.format(nonce=nonce)
            if headers.get("content-type", "").startswith("text/html"):
                start = message
                return
        elif message["type"] == "http.response.body" and start is not None:
            body.extend(message.get("body", b""))
            if message.get("more_body"):
                return
            # What people named things stands in the page with its brackets escaped.
            page = bytes(body).replace(b"<script", b'<script nonce="%s"' % nonce.encode())
            MutableHeaders(scope=start)["Content-Length"] = str(len(page))
            await send(start)
            message = {"type": "http.response.body", "body": page}
        await send(message)

    return sender
