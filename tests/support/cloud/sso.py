"""A control plane in process whose users sign in at a real provider, without a browser."""

from __future__ import annotations

import html
from dataclasses import dataclass
from functools import cache

import httpx2
from fastapi import FastAPI
from fastapi.testclient import TestClient

from hetertrain_cloud.console import sso
from hetertrain_cloud.control.access.sso.rechecks import RecheckRound
from hetertrain_cloud.control.access.sso.relying_party import RelyingParty
from hetertrain_cloud.control.access.users import ROLES
from hetertrain_cloud.control.api.convention import SESSION_COOKIE
from hetertrain_cloud.control.sso_settings import SsoSettings
from hetertrain_core.identity.security import utc_now
from tests.support.cloud.control import Bench
from tests.support.servers.oidc import IdentityProvider
from tests.support.waiting import WAIT_SECONDS

URL = "https://testserver"


@cache
def _pages() -> FastAPI:
    app = FastAPI()
    app.include_router(sso.router)
    return app


@dataclass
class Company:
    """Each role has the group of its plural, such as ``admins``."""

    bench: Bench
    provider: IdentityProvider

    def __post_init__(self) -> None:
        self.bench.clock.at = utc_now()
        self.admin = self.bench.client()
        self.configure()

    def configure(self, **changes: object) -> None:
        groups = {f"sso_{role}_groups": (f"{role}s",) for role in ROLES}
        settings = SsoSettings(**self.provider.settings | groups | changes)
        self.bench.plane.sso = RelyingParty(settings, self.bench.plane.authority)

    def browser(self) -> TestClient:
        """Return a client of the pages of single sign-on, which follows no redirect."""
        _pages().state = self.bench.app.state
        return TestClient(_pages(), base_url=URL, follow_redirects=False)

    def authorize(self, redirect: httpx2.Response, subject: str) -> str:
        """Follow a redirect to the provider and log in there; return the callback's address."""
        url = redirect.headers["location"]
        with httpx2.Client(verify=self.provider.tls, timeout=WAIT_SECONDS) as http:
            while not url.startswith(URL):
                answer = http.get(f"{url}?account={subject}" if "/interaction/" in url else url)
                assert answer.is_redirect, answer.text
                url = str(answer.url.join(answer.headers["location"]))
        return url

    def attempt(self, subject: str, **query: str) -> httpx2.Response:
        """Sign in with a new browser; return the control plane's last answer."""
        browser = self.browser()
        answer = browser.get(sso.START, params=query)
        while answer.headers.get("location", "").startswith(self.provider.issuer):
            answer = browser.get(self.authorize(answer, subject))
        return answer

    def session(self, subject: str, **query: str) -> TestClient:
        """Sign in; return a client of the API with that session."""
        answer, client = self.attempt(subject, **query), self.bench.client(None)
        assert answer.status_code == 303, answer.text
        client.cookies.set(SESSION_COOKIE, answer.cookies[SESSION_COOKIE])
        return client

    def token(self, session: TestClient) -> TestClient:
        """Return a client with an API token that has all rights of a session."""
        body = {"label": "script", "scopes": me(session)["rights"]}
        secret = session.post("/api/v1/tokens", json=body).json()["secret"]
        client = self.bench.client(None)
        client.headers["Authorization"] = f"Bearer {secret}"
        return client

    def recheck(self, minutes: float = 5.1) -> None:
        """Move the clock, and run the rechecks that are then due."""
        self.bench.clock.move(minutes=minutes)
        plane = self.bench.plane
        RecheckRound(plane.stores, plane.sso, plane.stopping).run()

    def listed(self, path: str, key: str) -> list[str]:
        """Return one field of each item that the local admin finds in a list of the API."""
        return [item[key] for item in self.admin.get(f"/api/v1/{path}").json()["items"]]


def me(client: TestClient) -> dict | None:
    """Return who a client is, or None if its credential is refused."""
    answer = client.get("/api/v1/me")
    assert answer.status_code in (200, 401)
    return answer.json() if answer.is_success else None


def refusal(answer: httpx2.Response) -> str:
    """Return the text of a page that has given no session."""
    assert answer.is_error
    assert SESSION_COOKIE not in answer.cookies
    return html.unescape(answer.text)
