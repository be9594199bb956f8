"""How the console calls the API."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse

from hetertrain_cloud.client import routes
from hetertrain_cloud.client.parsing import as_sent
from hetertrain_cloud.console.client import ApiClient, ProblemAnswer


def asked(call: Callable[[ApiClient], Awaitable[Any]], status: int = 200, **problem: object) -> Any:
    """Answer a call with its own path and query, or with a problem."""
    app = FastAPI()

    @app.api_route("/{path:path}", methods=["GET", "PUT"])
    async def answer(path: str, request: Request) -> JSONResponse:
        said = {"path": path, "query": dict(request.query_params)}
        return JSONResponse(problem or said, status)

    async def run() -> Any:
        return await call(ApiClient(app, "secret", "192.0.2.1"))

    return as_sent(asyncio.run(run()))


@pytest.mark.parametrize("name", ["north?x", "a b", "50%", "a#b", "ä"])
def test_a_name_in_a_path_arrives_as_it_is(name: str) -> None:
    assert asked(lambda api: api.send(routes.show_job(name, limit=1, cursor=""))) == {
        "path": f"api/v1/jobs/{name}",
        "query": {"limit": "1"},
    }
    answer = asked(lambda api: api.send(routes.save_filter(name, body={})))
    assert answer["path"] == f"api/v1/me/filters/{name}"


def test_a_refusal_is_said_for_people() -> None:
    for_programs = {"code": "credential_invalid", "detail": "log in at /api/v1/sessions"}
    with pytest.raises(ProblemAnswer, match="your session has expired"):
        asked(lambda api: api.send(routes.list_nodes()), 401, **for_programs)
    errors = [{"where": "query.contains", "message": "up to 128 characters"}]
    malformed = {"code": "request_invalid", "detail": "query.contains: …", "errors": errors}
    with pytest.raises(ProblemAnswer, match="Contains: up to 128 characters") as found:
        asked(lambda api: api.send(routes.list_nodes()), 422, **malformed)
    assert found.value.errors == (("query.contains", "up to 128 characters"),)
