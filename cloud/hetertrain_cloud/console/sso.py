"""The browser's part of single sign-on: the redirect to the provider, and the way back."""

import html
import re
from urllib.parse import urlencode

from fastapi import APIRouter, Request, Response
from starlette.responses import RedirectResponse

from hetertrain_cloud.console import words
from hetertrain_cloud.console.gate import LOGIN, MOUNT
from hetertrain_cloud.console.notices import notice
from hetertrain_cloud.control.access.sso import sign_in
from hetertrain_cloud.control.access.sso.accounts import CODE_LIFETIME
from hetertrain_cloud.control.access.sso.sign_in import ATTEMPT_LIFETIME, SignInAttempt
from hetertrain_cloud.control.api.convention import Plane, party_of, set_session_cookie
from hetertrain_cloud.control.api.limits import caller_network, limited
from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_core.base.logging import get_logger
from hetertrain_core.base.text import printable

START, CALLBACK = "/sso/login", "/sso/callback"
COOKIE_PREFIX = "__Host-hetertrain_sso_"
"""Each attempt has its own cookie, so that several tabs can sign in. Browsers let no other host set
a cookie whose name begins with ``__Host-``."""
ATTEMPTS_MAX = 4
REQUESTS_PER_MINUTE = 120
"""A sign-in takes two or three requests, and a whole office can share one address."""
_PURPOSE = "attempt"
_CONSOLE_PAGE = re.compile(rf"{MOUNT}/[^\\\x00-\x1f]*")
_NEXT_BYTES_MAX = 1500
"""A longer address would not fit into a cookie."""
_POLICY = "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
_limit = limited("sso", REQUESTS_PER_MINUTE)
router = APIRouter(include_in_schema=False)


def reauthentication_url(next_page: str) -> str:
    """Return the link at which the provider asks for credentials again, and then opens a page."""
    return f"{START}?{urlencode({'next': next_page, 'again': 1})}"


@router.get(START)
def start(plane: Plane, request: Request) -> Response:
    """Send the browser to the provider. The query can have next, challenge and again."""
    query = request.query_params
    wanted, challenge = query.get("next", ""), query.get("challenge")
    is_page = _CONSOLE_PAGE.fullmatch(wanted) and len(wanted.encode()) <= _NEXT_BYTES_MAX
    try:
        _limit(request)
        if challenge is not None and not re.fullmatch("[0-9a-f]{64}", challenge):
            text = "the link is incomplete: copy all of it from the terminal"
            raise ProblemError(422, "request_invalid", text)
        attempt = SignInAttempt(
            # The provider accepts only registered addresses, so a forged Host leads nowhere.
            redirect_uri=f"https://{request.url.netloc}{CALLBACK}",
            expires_at=plane.now() + ATTEMPT_LIFETIME,
            next_page=wanted if is_page else f"{MOUNT}/",
            challenge=challenge,
            reauthenticates="again" in query,
        )
        response = _to_provider(plane, attempt)
    except ProblemError as problem:
        return _refusal(request, problem)
    # Browsers send the oldest cookie first. Abandoned attempts must not outgrow the header limit.
    for name in _attempt_cookies(request)[: 1 - ATTEMPTS_MAX]:
        response.delete_cookie(name, secure=True)
    return response


@router.get(CALLBACK)
def come_back(plane: Plane, request: Request) -> Response:
    """Finish the attempt that this browser began, with the provider's answer in the query."""
    cookie = COOKIE_PREFIX + request.query_params.get("state", "")
    try:
        _limit(request)
        attempt = _attempt_of(plane, request, cookie)
        code = _code_of(plane, request)
        result = sign_in.finish(
            plane.stores, party_of(plane), attempt, code, names_issuer="iss" in request.query_params
        )
        if isinstance(result, SignInAttempt):
            response = _to_provider(plane, result)
        elif attempt.challenge is not None:
            response = _code_page(result)
        else:
            response = RedirectResponse(attempt.next_page, 303)
            set_session_cookie(response, result)
    except ProblemError as problem:
        response = _refusal(request, problem)
    if cookie in _attempt_cookies(request):
        response.delete_cookie(cookie, secure=True)
    return response


def _attempt_cookies(request: Request) -> list[str]:
    return [name for name in request.cookies if re.fullmatch(f"{COOKIE_PREFIX}[0-9a-f]+", name)]


def _to_provider(plane: ControlPlane, attempt: SignInAttempt) -> Response:
    response = RedirectResponse(sign_in.authorization_url(party_of(plane), attempt), 303)
    response.set_cookie(
        COOKIE_PREFIX + attempt.state,
        party_of(plane).encrypt(_PURPOSE, attempt),
        max_age=ATTEMPT_LIFETIME.seconds,
        secure=True,
        httponly=True,
        samesite="lax",
    )
    return response


def _attempt_of(plane: ControlPlane, request: Request, cookie: str) -> SignInAttempt:
    attempt = party_of(plane).decrypt(_PURPOSE, SignInAttempt, request.cookies.get(cookie, ""))
    state = request.query_params.get("state")
    if attempt is None or attempt.state != state or plane.now() >= attempt.expires_at:
        text = "this sign-in has expired, is finished, or began in another browser: start again"
        raise ProblemError(403, "sso_refused", text)
    return attempt


def _code_of(plane: ControlPlane, request: Request) -> str:
    query, issuer = request.query_params, party_of(plane).settings.sso_issuer
    if query.get("iss", issuer) != issuer:  # RFC 9207
        raise ProblemError(403, "sso_refused", "the answer comes from another issuer")
    if "error" in query or not query.get("code"):
        said = query.get("error_description") or query.get("error") or "it sent no code"
        text = f"the identity provider refused the sign-in: {printable(said[:300])}"
        raise ProblemError(403, "sso_refused", text)
    return query["code"]


def _code_page(code: str) -> Response:
    return _page(
        "Your one-time code",
        f"""<p>Paste this code into the terminal where you ran <code>hetertrain</code>.
        It is valid for {CODE_LIFETIME.seconds // 60} minutes.</p>
        <p><code id="code" class="one-time-code">{code}</code></p>
        <p class="note">Never send the code to anyone: it logs them in as you.
        If someone else gave you the link to this page, close it.</p>""",
    )


def _refusal(request: Request, problem: ProblemError) -> Response:
    if problem.status != 429:
        get_logger().warning("sso_failed", reason=problem.detail, address=caller_network(request))
    return _page(
        "Single sign-on failed",
        f"""<p class="error" role="alert">{html.escape(words.sentence(problem.detail))}</p>
        <a class="button" href="{LOGIN}">Back to the login</a>""",
        problem.status,
    )


def _page(title: str, markup: str, status: int = 200) -> Response:
    page = notice(title, markup, status)
    page.headers["Content-Security-Policy"] = _POLICY
    return page
