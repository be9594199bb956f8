"""Calls of the API in the name of whoever looks at a page: the same application, in process."""

from collections.abc import Awaitable, Callable

import httpx2
from fastapi import FastAPI

from hetertrain_cloud.client.request import Request
from hetertrain_cloud.console import words
from hetertrain_cloud.control.api.convention import SESSION_COOKIE
from hetertrain_cloud.schemas.pages import Page
from hetertrain_core.base.errors import ControlError
from hetertrain_core.base.url_paths import check_path
from hetertrain_core.identity.control import json_request

TIMEOUT_SECONDS = 10.0
type Reader[T] = Callable[..., Awaitable[Page[T]]]
"""Reads one page of a list. Its keywords are the query: limit, cursor, filters and order."""


class ProblemAnswer(Exception):  # noqa: N818  # what the API calls it
    """The API refused."""

    def __init__(
        self, status: int, code: str, detail: str, errors: tuple[tuple[str, str], ...] = ()
    ) -> None:
        """``detail`` is for people; ``errors`` are (where, message) of what is wrong in a malformed
        request.
        """
        super().__init__(detail)
        self.status = status
        self.code = code
        self.detail = detail
        self.errors = errors


class ApiClient:
    """Sends the typed client's requests with one session."""

    def __init__(self, app: FastAPI, session: str, address: str) -> None:
        """``address`` is the browser's, for limits on how often it may call."""
        transport = httpx2.ASGITransport(app=app, client=(address, 0), raise_app_exceptions=False)
        self._http = httpx2.AsyncClient(
            transport=transport,
            base_url="https://console/api/v1",
            cookies={SESSION_COOKIE: session},
            headers={"Accept-Encoding": "identity"},  # The answer never leaves the process.
            timeout=TIMEOUT_SECONDS,
        )

    async def send[T](self, request: Request[T], *, if_match: int | None = None) -> T:
        """Send a request, and return its response. ``if_match`` is the revision that was read.

        What is None or empty in its query is left out.

        Raises:
            ProblemAnswer: the API refused.
        """
        return request.parse(_answer(await self._ask(request, if_match)))

    def reader[T](self, request: Request[Page[T]]) -> Reader[T]:
        """Return a function that sends a list's request with further query parameters."""
        return lambda **query: self.send(request.with_query(**query))

    async def has(self, request: Request[None]) -> bool:
        """Tell whether there is a file, and have it made ready, without its content.

        Raises:
            ProblemAnswer: the API refused.
        """
        response = await self._ask(request)
        if response.status_code != httpx2.codes.NOT_FOUND:
            _answer(response)
        return response.is_success

    async def _ask(self, request: Request[object], if_match: int | None = None) -> httpx2.Response:
        headers = {} if if_match is None else {"If-Match": f'"{if_match}"'}
        query = {key: _text(each) for key, each in request.query.items() if each not in (None, "")}
        return await self._http.request(
            request.route.method,
            _checked(request.path),
            params=query,
            **json_request(request.body, headers),
        )


def _checked(path: str) -> str:
    try:
        check_path(path)
    except ControlError as error:
        detail = str(error).removeprefix(f"{error.problem}: ")
        raise ProblemAnswer(422, error.problem, detail, (("path.name", detail),)) from error
    return path


def _text(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


def _answer(response: httpx2.Response) -> object:
    if response.is_success:
        return response.json() if response.content else None
    try:
        problem = response.json()
        code, detail = str(problem["code"]), str(problem["detail"])
        errors = tuple((str(e["where"]), str(e["message"])) for e in problem.get("errors", ()))
        detail = words.malformed(errors) or detail
        if response.status_code == httpx2.codes.UNAUTHORIZED:  # The API tells programs how.
            detail = "your session has expired: log in again"
    except ValueError, KeyError, TypeError, AttributeError:
        text = f"the control plane failed ({response.status_code})"
        raise ProblemAnswer(response.status_code, "unexpected", text) from None
    raise ProblemAnswer(response.status_code, code, detail, errors)
