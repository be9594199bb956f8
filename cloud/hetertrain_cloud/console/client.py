"""Calls of the API in the name of whoever looks at a page: the same application, in process."""

from __future__ import annotations

from typing import Any

import httpx2
from fastapi import FastAPI

from hetertrain.errors import ControlError
from hetertrain.identity.control import json_request
from hetertrain.url_paths import check_path
from hetertrain_cloud.console import words
from hetertrain_cloud.control.api.convention import SESSION_COOKIE

TIMEOUT_SECONDS = 10.0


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
    """Calls the API with one session. A path that contains a name comes from ``url_path``."""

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

    async def get(self, path: str, **query: object) -> Any:
        """Ask for something; what is None or empty in ``query`` is left out.

        Raises:
            ProblemAnswer: the API refused.
        """
        given = {name: _text(value) for name, value in query.items() if value not in (None, "")}
        return _answer(await self._http.get(_checked(path), params=given))

    async def has(self, path: str) -> bool:
        """Tell whether there is a file, and have it made ready, without its content.

        Raises:
            ProblemAnswer: the API refused.
        """
        response = await self._http.head(_checked(path))
        if response.status_code != httpx2.codes.NOT_FOUND:
            _answer(response)
        return response.is_success

    async def send(
        self, method: str, path: str, body: object = None, *, if_match: str | int | None = None
    ) -> Any:
        """Change something; ``if_match`` is the revision that was read.

        Raises:
            ProblemAnswer: the API refused.
        """
        headers = {} if if_match is None else {"If-Match": f'"{if_match}"'}
        return _answer(
            await self._http.request(method, _checked(path), **json_request(body, headers))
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


def _answer(response: httpx2.Response) -> Any:
    if response.is_success:
        return response.json() if response.content else None
    try:
        problem = response.json()
        code, detail = str(problem["code"]), str(problem["detail"])
        errors = tuple((str(e["where"]), str(e["message"])) for e in problem.get("errors", ()))
        detail = words.malformed(errors) or detail
        if response.status_code == httpx2.codes.UNAUTHORIZED:  # The API tells programs how.
            detail = "your session has expired: log in again"
    except (ValueError, KeyError, TypeError, AttributeError):
        text = f"the control plane failed ({response.status_code})"
        raise ProblemAnswer(response.status_code, "unexpected", text) from None
    raise ProblemAnswer(response.status_code, code, detail, errors)
