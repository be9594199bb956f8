"""What holds for every request before a route sees it: its origin, and the limits of its body."""

import asyncio
import json

from starlette.datastructures import Headers, MutableHeaders
from starlette.exceptions import HTTPException
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from hetertrain_cloud.control.api import files
from hetertrain_cloud.control.api.convention import Invalid, is_same_origin, problem_response
from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.schemas.json_values import TOO_DEEP, first_unfit

BODY_BYTES_MAX = 64 << 10
BODY_SECONDS = 60.0
"""For a whole body; for an uploaded file, between two of its parts."""
SAFE_METHODS = ("GET", "HEAD", "OPTIONS")
HEADERS = {
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Strict-Transport-Security": "max-age=31536000",
}


class UnfitValue(HTTPException):
    """A body has what cannot be stored. FastAPI passes on only this class from reading a body."""

    def __init__(self, path: tuple[str, ...], reason: str) -> None:
        super().__init__(422, f"{'.'.join(path) or 'the body'}: {reason}")
        self.invalid = Invalid(where=".".join(("body", *path)), message=reason)


class RequestGuard:
    """Refuses what another site's page wants to change, limits bodies, and adds the headers of
    every answer.

    A browser sends the session's cookie even with requests of other sites' pages. But it says where
    each request comes from, and pages cannot change that, so forms need no tokens. Programs say
    nothing, and have no cookie but their own.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle a request, or pass on a socket."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return

        async def answer(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                headers.setdefault("Cache-Control", "no-store")
                headers.update(HEADERS)
            await send(message)

        if (refusal := _refusal(scope)) is not None:
            await problem_response(refusal)(scope, receive, answer)
        else:
            await self._app(scope, _Body(scope, receive).receive, answer)


def _refusal(scope: Scope) -> ProblemError | None:
    if scope["method"] not in SAFE_METHODS and not _may_change(Headers(scope=scope)):
        text = "a page of another site sent this request: only the console's pages are allowed"
        return ProblemError(403, "cross_site", text)
    if "\0" in scope["path"] or b"%00" in scope["query_string"]:  # PostgreSQL takes none.
        return ProblemError(422, "request_invalid", "the address has a NUL character")
    if b"%2f" in (scope.get("raw_path") or b"").lower():  # Routing would take it for a separator.
        return ProblemError(422, "request_invalid", "a name in the address has a slash")
    return None


def _may_change(headers: Headers) -> bool:
    """Tell whether a request may change something, by where it comes from."""
    site = headers.get("sec-fetch-site")
    if site is None:  # A program, or a browser from before 2023.
        return is_same_origin(headers)
    return site in ("same-origin", "none")


class _Body:
    """Checks one request's body while a route reads it."""

    def __init__(self, scope: Scope, receive: Receive) -> None:
        self._receive, self._is_file = receive, scope["path"].startswith(files.PATH)
        self._bytes_max = files.BYTES_MAX if self._is_file else BODY_BYTES_MAX
        self._declared = Headers(scope=scope).get("content-length", "")
        self._content: bytearray | None = bytearray() if scope["path"].startswith("/api/") else None
        self._num_bytes, self._is_complete = 0, False
        self._deadline: float | None = None

    async def receive(self) -> Message:
        if self._is_complete:  # A stream waits here for its caller to leave.
            return await self._receive()
        if self._declared.isdecimal():
            self._check_size(int(self._declared[:20]))
        if self._deadline is None or self._is_file:
            self._deadline = asyncio.get_running_loop().time() + BODY_SECONDS
        try:
            async with asyncio.timeout_at(self._deadline):
                message = await self._receive()
        except TimeoutError:
            raise HTTPException(408, f"the body did not arrive in {BODY_SECONDS:g} s") from None
        self._num_bytes += len(message.get("body", b""))
        self._check_size(self._num_bytes)
        self._is_complete = not message.get("more_body")
        if self._content is not None and not self._is_file:
            self._content += message.get("body", b"")
            if self._is_complete:
                _check_values(self._content)
        return message

    def _check_size(self, num_bytes: int) -> None:
        if num_bytes > self._bytes_max:
            raise HTTPException(413, f"a request may have at most {self._bytes_max} bytes")


def _check_values(content: bytearray) -> None:
    try:
        found = first_unfit(json.loads(content))
    except RecursionError:
        found = (), TOO_DEEP
    except ValueError:
        return  # The route says what it expected.
    if found is not None:
        raise UnfitValue(*found)
