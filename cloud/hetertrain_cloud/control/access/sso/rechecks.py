"""Asks the identity provider whether users with a session or an API token still have access.

Requests never wait for a recheck. They only compare the user's last confirmation with
``users.CONFIRMATION_LIFETIME``, so that bound holds even if no recheck runs.

Every replica runs rechecks. A replica first claims a user in the database, because a provider that
sees a refresh token twice revokes it.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta
from typing import TYPE_CHECKING

from sqlalchemy import ColumnElement, and_, exists, select

from hetertrain_cloud.control.access.sso import accounts
from hetertrain_cloud.control.access.sso.identity import GRANT_PURPOSE, Grant
from hetertrain_cloud.control.access.sso.relying_party import RelyingParty
from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.room import Priority
from hetertrain_cloud.control.db.tables import LoginSession, Token, User
from hetertrain_cloud.control.stores import Stores
from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.base.logging import get_logger

if TYPE_CHECKING:
    from hetertrain_cloud.control.access.sso.provider import Provider

INTERVAL = timedelta(minutes=5)
RETRY = timedelta(minutes=1)
"""How long a replica's claim on a user lasts, and so how soon a failed recheck is repeated."""
GRANT_LIFETIME = timedelta(days=30)
"""A user must sign in this often, because some providers refresh even a disabled user's tokens."""
POLL_SECONDS = 5.0


def run(stores: Stores, party: RelyingParty | None, stopping: threading.Event) -> None:
    """Recheck users until the control plane stops. Without single sign-on, return at once."""
    while party is not None and not stopping.is_set():
        try:
            RecheckRound(stores, party, stopping).run()
        except Exception as error:  # The thread must survive an outage of the database.
            get_logger(part="control").error("sso_rechecks_failed", error=type(error).__name__)
        stopping.wait(POLL_SECONDS)


class RecheckRound:
    """One pass over the users who are due for a recheck."""

    def __init__(self, stores: Stores, party: RelyingParty, stopping: threading.Event) -> None:
        self._stores, self._party, self._stopping = stores, party, stopping
        self._provider: Provider | None = None

    def run(self) -> None:
        """Recheck each user who is due, beginning with the oldest confirmation."""
        with self._stores.database.read() as transaction:
            due = select(User.name).where(self._is_due(self._stores.now()))
            names = transaction.scalars(due.order_by(User.confirmed_at)).all()
        for name in names:
            if self._stopping.is_set():
                return
            if (claimed := self._claim(name)) is not None:
                self._recheck(name, *claimed)

    def _is_due(self, now: datetime) -> ColumnElement[bool]:
        # A time far in the future means that a clock was wrong.
        return and_(
            User.issuer == self._party.settings.sso_issuer,
            User.sso_grant.is_not(None),
            ~User.confirmed_at.between(now - INTERVAL, now + INTERVAL),
            User.rechecked_at.is_(None) | ~User.rechecked_at.between(now - RETRY, now + RETRY),
        )

    def _claim(self, name: str) -> tuple[Grant, str] | None:
        """Return a user's grant and its ciphertext, or None if there is nothing to recheck."""
        with self._stores.change(accounts.ACTOR, Priority.URGENT) as change:
            due = select(User).where(User.name == name, self._is_due(change.now))
            if (user := change.transaction.scalar(due.with_for_update())) is None:
                return None
            user.rechecked_at, stored = change.now, str(user.sso_grant)
            grant = self._party.decrypt(GRANT_PURPOSE, Grant, stored)
            if (
                grant is None
                or change.now - grant.signed_in_at >= GRANT_LIFETIME
                or not _has_credentials(change, name)
            ):
                user.sso_grant = user.recheck_error = None
                return None
            return grant, stored

    def _recheck(self, name: str, grant: Grant, stored: str) -> None:
        def store(rotated: Grant) -> None:
            nonlocal stored
            with self._holder(name, stored) as (_, user):
                if user is not None:
                    stored = user.sso_grant = self._party.encrypt(GRANT_PURPOSE, rotated)

        asked_at, identity, failure = self._stores.now(), None, None
        try:
            self._provider = self._provider or self._party.connect()
            identity = self._provider.refresh(grant, store)
        except HetertrainError as error:
            failure = str(error)
        with self._holder(name, stored) as (change, user):
            if user is None:
                return
            if failure is not None:
                accounts.note_failure(user, failure)
            elif identity is None:
                accounts.end_access(change, user, "the user's refresh token is no longer valid")
            elif role := self._party.settings.role_of(identity.groups or frozenset()):
                accounts.confirm(change, user, identity, role, asked_at)
            else:
                accounts.deny(change, user, identity)

    @contextmanager
    def _holder(self, name: str, stored: str) -> Iterator[tuple[Change, User | None]]:
        """Lock a grant's user. The user is None if a later sign-in has replaced the grant."""
        with self._stores.change(accounts.ACTOR, Priority.URGENT) as change:
            user = change.find(User, name)
            yield change, user if user.sso_grant == stored else None


def _has_credentials(change: Change, name: str) -> bool:
    session = exists().where(LoginSession.user == name, LoginSession.expires_at > change.now)
    token = exists().where(
        Token.user == name, Token.expires_at > change.now, Token.revoked_at.is_(None)
    )
    return bool(change.transaction.scalar(select(session | token)))
