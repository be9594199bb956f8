"""One sign-in by the authorization code flow: from the redirect to a session or a one-time code."""

import secrets
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta

from pydantic import BaseModel, Field

from hetertrain_cloud.control.access import users
from hetertrain_cloud.control.access.sso import accounts
from hetertrain_cloud.control.access.sso.identity import GRANT_PURPOSE, PersonIdentity
from hetertrain_cloud.control.access.sso.relying_party import RelyingParty
from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.control.db.room import Priority
from hetertrain_cloud.control.stores import Stores
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.base.logging import get_logger

ATTEMPT_LIFETIME = timedelta(minutes=10)
WAITING_MAX = 8
"""At most this many requests wait for the provider, so a silent one cannot stall local users."""
GROUPS_LOGGED = 50
_waiting = threading.BoundedSemaphore(WAITING_MAX)


class SignInAttempt(BaseModel):
    """A sign-in in progress. The browser holds it in an encrypted cookie."""

    redirect_uri: str
    expires_at: datetime
    next_page: str
    """The page of the console to open afterwards."""
    challenge: str | None = None
    """The SHA-256 of a terminal's verifier, or None if the browser itself signs in."""
    reauthenticates: bool = False
    """Whether the provider must ask for credentials even if the user has a session there."""
    asks_consent: bool = False
    state: str = Field(default_factory=lambda: secrets.token_hex(16))
    nonce: str = Field(default_factory=secrets.token_urlsafe)
    verifier: str = Field(default_factory=secrets.token_urlsafe, repr=False)


def authorization_url(party: RelyingParty, attempt: SignInAttempt) -> str:
    """Return the provider's page for an attempt.

    Raises:
        ProblemError: the provider is unavailable.
    """
    parameters = {"state": attempt.state, "nonce": attempt.nonce, "code_verifier": attempt.verifier}
    if attempt.reauthenticates:
        # With max_age, the provider must say when it authenticated the user.
        parameters |= {"prompt": "login", "max_age": str(users.RECENT_LOGIN.seconds)}
    if attempt.asks_consent:
        parameters["prompt"] = "consent"
    with _calling_provider():
        return party.connect().authorization_url(attempt.redirect_uri, parameters)


def finish(
    stores: Stores, party: RelyingParty, attempt: SignInAttempt, code: str, *, names_issuer: bool
) -> str | SignInAttempt:
    """Redeem the provider's authorization code, and let the user in.

    ``names_issuer`` tells whether the redirect that brought the code named our issuer.

    Returns:
        The secret of a new session, or the one-time code if the attempt is a terminal's. If the
        provider first needs the user's consent, the result is the attempt that asks for it.

    Raises:
        ProblemError: the provider's answer is invalid, or the user has no access.
    """
    asked_at = stores.now()
    with _calling_provider():
        provider = party.connect()
        if provider.names_issuer and not names_issuer:
            raise ProblemError(403, "sso_refused", "the answer does not name its issuer")
        identity, grant = provider.redeem(
            code,
            redirect_uri=attempt.redirect_uri,
            verifier=attempt.verifier,
            nonce=attempt.nonce,
            now=asked_at,
        )
    role = _require_role(stores, party, identity)
    if grant is None:
        return _with_consent(attempt, knows_offline_access="offline_access" in provider.scopes)
    if attempt.reauthenticates and not users.is_recent(identity.authenticated_at, asked_at):
        text = (
            "the identity provider did not confirm a new login: let it send a current auth_time "
            "claim, or change users as a local admin"
        )
        raise ProblemError(403, "sso_refused", text)
    with stores.change(accounts.ACTOR, Priority.URGENT) as change:
        user = accounts.find(change, identity) or accounts.create(change, identity, role)
        if not user.is_active:
            raise ProblemError(403, "user_inactive", f"an admin has deactivated {user.name}")
        accounts.confirm(change, user, identity, role, asked_at)  # It may delete an older grant.
        user.sso_grant = party.encrypt(GRANT_PURPOSE, grant)
        if attempt.challenge is not None:
            return accounts.issue_code(change, user, attempt.challenge, identity)
        return users.begin_session(change, user, identity.authenticated_at)[1]


def _require_role(stores: Stores, party: RelyingParty, identity: PersonIdentity) -> str:
    """Return an identity's role. Without one, end the access that it had, and refuse it."""
    settings, groups = party.settings, identity.groups or frozenset()
    if (role := settings.role_of(groups)) is not None:
        return role
    get_logger().warning(
        "sso_no_role", subject=identity.subject, groups=sorted(groups)[:GROUPS_LOGGED]
    )
    with stores.change(accounts.ACTOR, Priority.URGENT) as change:
        if (user := accounts.find(change, identity)) is not None:
            accounts.deny(change, user, identity)
    name = (identity.nickname or identity.subject)[:100]
    if identity.has_too_many_groups:
        text = (
            "you have too many groups for the identity provider to send, so you have no role: ask "
            "an admin to let it send only this application's groups"
        )
        raise ProblemError(403, "sso_no_role", text)
    if identity.groups is None:
        text = (
            f"the identity provider sent no claim {settings.sso_groups_claim!r}, so you have no "
            "role: ask an admin to check your groups, sso_groups_claim and sso_scopes"
        )
        raise ProblemError(403, "sso_no_role", text)
    text = f"you signed in as {name!r}, but none of your groups has a role here: ask an admin"
    raise ProblemError(403, "sso_no_role", text)


def _with_consent(attempt: SignInAttempt, *, knows_offline_access: bool) -> SignInAttempt:
    # Strict providers issue a refresh token only after prompt=consent (OpenID Connect Core, 11).
    # The first attempt omits it, because companies often forbid their users to give consent.
    if attempt.asks_consent:
        text = (
            "the identity provider issued no refresh token, which is needed to notice a user's "
            "removal: ask an admin to allow the grant refresh_token"
        )
        if knows_offline_access:
            text += " and the scope offline_access"
        else:
            text += (
                ". A provider that needs a parameter of its own, such as Google, is not supported"
            )
        raise ProblemError(403, "sso_refused", text)
    kept = attempt.model_dump(exclude={"state", "nonce", "verifier", "asks_consent"})
    return SignInAttempt(**kept, asks_consent=True)


@contextmanager
def _calling_provider() -> Iterator[None]:
    if not _waiting.acquire(blocking=False):
        text = "many sign-ins are waiting for the identity provider: try again in a few seconds"
        raise ProblemError(429, "too_often", text, 5)
    try:
        yield
    except SettingsError as error:
        get_logger().error("sso_misconfigured", error=str(error))
        text = "the control plane cannot read its client secret: see the server's log"
        raise ProblemError(503, "sso_unavailable", text) from error
    finally:
        _waiting.release()
