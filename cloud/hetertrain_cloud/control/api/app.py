"""The FastAPI application: its parts, and what holds for every request."""

from functools import cache, partial

from fastapi import FastAPI, Request, Response
from fastapi.exceptions import RequestValidationError
from starlette.exceptions import HTTPException
from starlette.routing import Match, Route

from hetertrain import __version__
from hetertrain_cloud.control.api import (
    brokers,
    enrolment_tokens,
    exclusions,
    files,
    fleet,
    jobs,
    node_work,
    nodes,
    production_error,
    queries,
    release_card,
    releases,
    shards,
    sso,
    supervisors,
    system,
    users,
    versions,
)
from hetertrain_cloud.control.api.convention import REFUSALS, Invalid, problem_response
from hetertrain_cloud.control.api.description import describe
from hetertrain_cloud.control.api.guard import (
    HEADERS,  # noqa: F401
    SAFE_METHODS,  # noqa: F401
    RequestGuard,
    UnfitValue,
)
from hetertrain_cloud.control.db.failures import OUTAGES, RACES, store_unavailable
from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.control.db.readiness import DatabaseProbe
from hetertrain_cloud.control.limiter import Limiter
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.schemas.fields import expected
from hetertrain_core.base.text import first_of
from hetertrain_core.storage.full_disk import is_disk_full

ROUTERS = (
    users.router,
    sso.router,
    enrolment_tokens.router,
    brokers.router,
    shards.router,
    nodes.router,
    node_work.router,
    fleet.router,
    jobs.router,
    exclusions.router,
    supervisors.router,
    files.router,
    versions.router,
    releases.router,
    release_card.router,
    production_error.router,
    queries.router,
    system.router,
    system.root,
)


def build_app(plane: ControlPlane) -> FastAPI:
    """Build the application of a control plane."""
    app = FastAPI(
        title="Heter-Train control plane",
        version=__version__,
        # The framework's own pages load scripts from elsewhere, which a closed network blocks.
        docs_url=None,
        redoc_url=None,
        responses=REFUSALS,
        generate_unique_id_function=lambda route: route.name,
    )
    app.state.plane = plane
    app.state.limiter = Limiter()
    app.state.probe = DatabaseProbe(plane.database)
    for router in ROUTERS:
        app.include_router(router)
    app.add_middleware(RequestGuard)
    app.add_exception_handler(ProblemError, _refused)
    app.add_exception_handler(RequestValidationError, _malformed)
    app.add_exception_handler(HTTPException, _unknown)
    for outage in OUTAGES:
        app.add_exception_handler(outage, _unavailable)
    app.add_exception_handler(OSError, _full_disk)
    for race in RACES:
        app.add_exception_handler(race, _raced)
    app.openapi = cache(partial(describe, app))  # type: ignore[method-assign]  # the framework's way
    return app


def _refused(_request: Request, error: Exception) -> Response:
    assert isinstance(error, ProblemError), "registered for it"
    return problem_response(error)


def _malformed(_request: Request, error: Exception) -> Response:
    assert isinstance(error, RequestValidationError), "registered for it"
    found = error.errors()
    errors = [Invalid(where=".".join(map(str, e["loc"])), message=expected(e)) for e in found]
    fields = [".".join(map(str, each["loc"][1:])) or f"the {each['loc'][0]}" for each in found]
    text = first_of([f"{f}: {e.message}" for f, e in zip(fields, errors, strict=True)], 3, "; ")
    return problem_response(ProblemError(422, "request_invalid", text), errors[:20])


def _unknown(request: Request, error: Exception) -> Response:
    assert isinstance(error, HTTPException), "registered for it"
    if isinstance(error, UnfitValue):
        return problem_response(ProblemError(422, "request_invalid", error.detail), [error.invalid])
    codes = {404: "path_unknown", 405: "method_unknown", 408: "body_late", 413: "body_too_large"}
    status, code = error.status_code, codes.get(error.status_code, "request_refused")
    if status == 400:  # The framework could not even decode the body.
        status, code = 422, "request_invalid"
    response = problem_response(ProblemError(status, code, str(error.detail)))
    if status == 405:
        response.headers["Allow"] = ", ".join(sorted(_methods(request)))
    return response


def _methods(request: Request) -> set[str]:
    """Return what a path can be asked for; the framework names the first handler's only."""
    routes = [route for router in ROUTERS for route in router.routes if isinstance(route, Route)]
    found = [route for route in routes if route.matches(request.scope)[0] is not Match.NONE]
    return {method for route in found for method in route.methods or ()}


def _unavailable(_request: Request, error: Exception) -> Response:
    return problem_response(store_unavailable(error))


def _full_disk(request: Request, error: Exception) -> Response:
    if not is_disk_full(error):
        raise error
    return _unavailable(request, error)


def _raced(_request: Request, _error: Exception) -> Response:
    text = "a concurrent request did the same: read the resource, and retry if necessary"
    return problem_response(ProblemError(409, "changed_meanwhile", text))
