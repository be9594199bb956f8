"""OpenID Connect through Authlib: discovery, the code flow with PKCE, and refresh tokens."""

import hashlib
import json
import logging
import re
import ssl
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any

import httpx2
from authlib.common.errors import AuthlibBaseError
from authlib.integrations.base_client import BaseApp, FrameworkIntegration, OAuth2Mixin, OpenIDMixin
from authlib.integrations.httpx_client import OAuth2Client
from joserfc.errors import JoseError

from hetertrain_cloud.control.access.sso.identity import Grant, PersonIdentity
from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.control.sso_settings import DISCOVERY_PATH, SsoSettings
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.base.text import printable
from hetertrain_core.identity.control import http_client, is_secure_url

TIMEOUT_SECONDS = 10.0
CLOCK_SKEW_SECONDS = 60
USEFUL_SCOPES = ("profile", "email", "groups", "offline_access")
AUTHENTICATION_METHODS = ("client_secret_basic", "client_secret_post")
REASON_CHARACTERS_MAX = 300
GOOGLE_ISSUER = "https://accounts.google.com"
_GRANT_ENDED = ("invalid_grant", "interaction_required", "login_required", "consent_required")
_SUBJECT = re.compile(r"[ -~]{1,255}")
"""A subject has at most 255 ASCII characters (OpenID Connect Core, 2)."""

# At the level DEBUG, Authlib logs each PKCE verifier.
logging.getLogger("authlib").setLevel(logging.INFO)


class _Client(OAuth2Mixin[httpx2.Response], OpenIDMixin, BaseApp[httpx2.Response]):
    """Authlib's synchronous client, without the session store of a web framework."""

    client_cls = OAuth2Client


class _Transport(httpx2.BaseTransport):
    """Chooses the proxy for each request, because a provider's endpoints can be on many hosts."""

    def __init__(self, tls: ssl.SSLContext) -> None:
        self._tls = tls

    def handle_request(self, request: httpx2.Request) -> httpx2.Response:
        with http_client(str(request.url.join("/")), self._tls) as http:
            return http.send(request)


class Provider:
    """A short conversation with the identity provider.

    Each instance fetches the metadata and the signing keys again, so a rotated key is accepted at
    once, and a withdrawn one is refused. Every method raises ``ProblemError``: ``sso_unavailable``
    if the provider gives no usable answer, and ``sso_refused`` if either side refuses the other.
    """

    def __init__(self, settings: SsoSettings, secret: str | None, tls: ssl.SSLContext) -> None:
        assert settings.sso_issuer is not None, "single sign-on is configured"
        self._settings = settings
        self._client = _Client(
            FrameworkIntegration("sso"),
            client_id=settings.sso_client_id,
            client_secret=secret,
            issuer=settings.sso_issuer,
            server_metadata_url=settings.sso_issuer.rstrip("/") + DISCOVERY_PATH,
            client_kwargs={
                "code_challenge_method": "S256",
                "transport": _Transport(tls),
                "timeout": TIMEOUT_SECONDS,
                "leeway": 0,  # An access token is used at once, however short its life.
            },
        )
        with _problems("reading the metadata of sso_issuer"):
            self._metadata = self._client.load_server_metadata()
            check_metadata(self._metadata)
            methods = self._metadata.get("token_endpoint_auth_methods_supported") or ()
            usable = [each for each in AUTHENTICATION_METHODS if each in methods]
            if secret and usable:
                self._client.client_kwargs["token_endpoint_auth_method"] = usable[0]

    @property
    def scopes(self) -> Collection[str]:
        """The scopes that the provider advertises, or else those that most providers know."""
        return self._metadata.get("scopes_supported") or ("profile", "offline_access")

    @property
    def names_issuer(self) -> bool:
        """Whether the provider promises an ``iss`` in each redirect back to us (RFC 9207)."""
        return self._metadata.get("authorization_response_iss_parameter_supported") is True

    def authorization_url(self, redirect_uri: str, parameters: Mapping[str, str]) -> str:
        """Return where to send the browser. ``parameters`` has state, nonce and code_verifier."""
        with _problems("preparing the sign-in"):
            # Providers refuse scopes that they do not know.
            known = (each for each in USEFUL_SCOPES if each in self.scopes)
            scopes = ["openid", *((self._settings.sso_scopes or "").split() or known)]
            scope = " ".join(dict.fromkeys(scopes))
            request = self._client.create_authorization_url(redirect_uri, scope=scope, **parameters)
            return str(request["url"])

    def redeem(
        self, code: str, *, redirect_uri: str, verifier: str, nonce: str, now: datetime
    ) -> tuple[PersonIdentity, Grant | None]:
        """Exchange an authorization code. The grant is None if no refresh token was issued."""
        with _problems("redeeming the authorization code"):
            tokens = self._client.fetch_access_token(
                redirect_uri, grant_type="authorization_code", code=code, code_verifier=verifier
            )
        with _problems("validating the ID token"):
            claims = self._client.parse_id_token(tokens, nonce, leeway=CLOCK_SKEW_SECONDS)
            if claims is None or not _SUBJECT.fullmatch(claims["sub"]):
                raise AuthlibBaseError("invalid_token", "it is missing, or has no valid subject")
            grant, scopes = None, self._settings.sso_scopes
            if refresh_token := tokens.get("refresh_token"):
                original = {name: claims[name] for name in ("iss", "sub", "aud", "nonce")}
                grant = Grant(
                    refresh_token=refresh_token, original=original, signed_in_at=now, scopes=scopes
                )
        return self._identity(tokens, claims, scopes), grant

    def refresh(self, grant: Grant, store: Callable[[Grant], None]) -> PersonIdentity | None:
        """Return a user's current identity, or None if the provider has ended the grant.

        ``store`` receives a rotated refresh token before anything else can fail, because a provider
        treats a second use of the old one as theft.
        """
        with _problems("refreshing the user's tokens"):
            try:
                tokens = self._client.fetch_access_token(
                    grant_type="refresh_token", refresh_token=grant.refresh_token
                )
            except AuthlibBaseError as error:
                if _ends_grant(error):
                    return None
                raise
            if not tokens.get("access_token"):
                raise ValueError("the answer has no access token")
            if rotated := tokens.get("refresh_token"):
                store(Grant(**grant.model_dump() | {"refresh_token": rotated}))
        with _problems("validating the ID token"):
            claims = self._client.parse_refreshed_id_token(
                tokens, grant.original, leeway=CLOCK_SKEW_SECONDS
            )
            if claims is None and not self._metadata.get("userinfo_endpoint"):
                # Such an answer says nothing about groups, so it must not pass for their removal.
                raise ValueError("the answer has no ID token, and there is no UserInfo endpoint")
        return self._identity(tokens, claims or grant.original, grant.scopes)

    def _identity(
        self, tokens: Mapping[str, Any], claims: Mapping[str, Any], scopes: str | None
    ) -> PersonIdentity:
        """Complete an ID token's claims: some providers give groups or names only as UserInfo."""
        claim, merged = self._settings.sso_groups_claim, claims
        request = json.dumps(
            [self._settings.sso_issuer, self._settings.sso_client_id, scopes, claim]
        )
        with _problems("reading the user's groups"):
            is_complete = _groups(claims, claim) is not None and _nickname(claims)
            if not is_complete and self._metadata.get("userinfo_endpoint"):
                # Authlib compares the answer's subject with that of "userinfo".
                access = {name: tokens[name] for name in ("access_token", "token_type")}
                merged = {**self._client.userinfo(token=access | {"userinfo": claims}), **claims}
            auth_time, groups = claims.get("auth_time"), _groups(merged, claim)
            elsewhere = merged.get("_claim_names") or ()  # OpenID Connect Core, 5.6.2
            return PersonIdentity(
                issuer=claims["iss"],
                subject=claims["sub"],
                nickname=_nickname(merged),
                groups=groups,
                groups_request=hashlib.sha256(request.encode()).hexdigest(),
                has_too_many_groups=groups is None and claim in elsewhere,
                authenticated_at=datetime.fromtimestamp(auth_time, UTC) if auth_time else None,
            )


def _ends_grant(error: AuthlibBaseError) -> bool:
    """Tell whether a refused refresh concerns the user, and not the client or the provider."""
    if error.error == "invalid_request":  # This is Dex's answer to a revoked or expired token.
        return "refresh token" in str(error.description).lower()
    return error.error in _GRANT_ENDED


def check_metadata(metadata: Mapping[str, Any]) -> None:
    """Check that a provider's discovery document allows single sign-on.

    Raises:
        ProblemError: 403, the provider is Google, or has no signing key.
        ValueError: an endpoint is missing or insecure.
    """
    if metadata.get("issuer") == GOOGLE_ISSUER:
        text = (
            "Google is not supported, because it sends no groups: ask an admin to put a provider "
            "such as Keycloak in front of it"
        )
        raise ProblemError(403, "sso_refused", text)
    algorithms = metadata.get("id_token_signing_alg_values_supported")
    if algorithms and all(each.startswith("HS") or each == "none" for each in algorithms):
        text = (
            "the identity provider signs ID tokens only with the client secret: ask an admin to "
            "choose a signing key for this application at the provider"
        )
        raise ProblemError(403, "sso_refused", text)
    optional = ("userinfo_endpoint",) if metadata.get("userinfo_endpoint") else ()
    for name in ("authorization_endpoint", "token_endpoint", "jwks_uri", *optional):
        if not is_secure_url(str(metadata.get(name))):
            raise ValueError(f"{name} is not an https URL")


def _groups(claims: Mapping[str, Any], name: str) -> frozenset[str] | None:
    found: Any = claims
    # A claim's own name can contain dots, because some providers require it to be a URL.
    for key in (name,) if name in claims else name.split("."):
        found = found.get(key) if isinstance(found, Mapping) else None
    if found is None:
        return None
    listed = found if isinstance(found, list) else [found]
    return frozenset(group for group in listed if isinstance(group, str))


def _nickname(claims: Mapping[str, Any]) -> str:
    names = (claims.get(name) for name in ("preferred_username", "email", "name"))
    return next((name for name in names if name and isinstance(name, str)), "")


@contextmanager
def _problems(step: str) -> Iterator[None]:
    """Turn the errors of Authlib and HTTP into problems that name the step."""
    try:
        yield
    except (AuthlibBaseError, JoseError) as error:
        # After a mismatch of issuers, Authlib adds advice that is meant for programmers.
        said = str(error).partition(" If the provider uses")[0].rstrip(":. ")
        reason = printable(said[:REASON_CHARACTERS_MAX])
        text = f"single sign-on failed while {step}: {reason}"
        raise ProblemError(403, "sso_refused", text) from error
    # Authlib raises built-in errors for an answer of the wrong shape, such as a proxy's page.
    except (
        httpx2.HTTPError,
        httpx2.InvalidURL,
        SettingsError,
        ValueError,
        TypeError,
        KeyError,
        AttributeError,
        OverflowError,
    ) as error:
        # Later lines can quote the answer, and so a token.
        first_line = str(error).partition("\n")[0][:REASON_CHARACTERS_MAX]
        reason = printable(f"{type(error).__name__}: {first_line}")
        text = f"the identity provider gave no usable answer while {step} ({reason})"
        raise ProblemError(503, "sso_unavailable", text) from error
