"""Creates the first admin, and checks passwords before a login or a change to an account."""

import hmac
import math
from dataclasses import dataclass
from functools import partial

from hetertrain_cloud.control.access import users
from hetertrain_cloud.control.access.users import Principal
from hetertrain_cloud.control.db.problems import ProblemError, conflict
from hetertrain_cloud.control.db.tables import LoginSession, User
from hetertrain_cloud.control.limiter import Limiter
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.control.stores import Stores
from hetertrain_core.base.logging import get_logger
from hetertrain_core.base.text import many

GUESSES_MAX, GUESS_SECONDS = 5, 900.0
"""Most wrong passwords for one name, from one address, in this time."""


def create_first_admin(plane: ControlPlane, token: str, name: str, password: str) -> User:
    """Create the first admin, and delete the one-time token.

    Raises:
        ProblemError: 409, there is a user already; 403, the token is wrong.
    """
    expected = plane.bootstrap_token() or ""
    is_token = hmac.compare_digest(expected.encode(), token.encode()) and bool(expected)
    password_hash = users.hash_password(password) if is_token else ""
    with plane.change("bootstrap") as change:
        if users.has_users(change):
            raise conflict("bootstrap_done", "there is an admin already: ask them for an account")
        if not is_token:
            text = "read the token from bootstrap-token in the control plane's state directory"
            raise ProblemError(403, "bootstrap_refused", text)
        user = users.create_user(change, name, password_hash, "admin")
    plane.bootstrap_file.unlink(missing_ok=True)
    return user


def guesses_at(name: str) -> str:
    """Return the kind under which the limiter counts wrong passwords for a name."""
    return f"password {name}"


@dataclass(frozen=True, slots=True)
class Passwords:
    """Checks the passwords that come from one network address, and limits its guesses."""

    stores: Stores
    limiter: Limiter
    address: str

    def log_in(self, name: str, password: str) -> tuple[LoginSession, str]:
        """Begin a session, and return it with its secret.

        Raises:
            ProblemError: 401, name or password is wrong; 429, there were too many guesses.
        """
        user, login = self._prove(name, password), None
        if user is not None:
            login = self.stores.change_urgently(user.name, partial(users.log_in, proven=user))
        if login is None:
            raise ProblemError(401, "credential_invalid", "the name or the password is wrong")
        return login

    def change_own(self, caller: Principal, old: str, new: str) -> None:
        """Change the caller's password.

        Raises:
            ProblemError: 409, ``old`` is wrong, or the caller has no local session; 429.
        """
        if caller.issuer is not None:
            text = "you use single sign-on: change your password at the identity provider"
            raise conflict("user_managed_by_provider", text)
        if caller.session is None:
            raise conflict("session_needed", "log in to change your password: a token cannot")
        user, is_changed = self._prove(caller.name, old), False
        if user is not None:
            password_hash = users.hash_password(new)
            with self.stores.change(caller.name) as change:
                is_changed = users.change_own_password(change, user, password_hash, caller.session)
        if not is_changed:
            raise conflict("password_wrong", "that is not your current password")

    def require(self, caller: Principal, password: str) -> None:
        """Insist on the caller's password.

        A token that is kept in a file, or a session that was left open, must not be enough to take
        the control plane over for good. A single sign-on user has no password here, and needs a
        recent login at the provider instead.
        """
        if caller.issuer is not None:
            if not caller.has_recent_login:
                text = (
                    "changing users needs a login at the identity provider in the last five minutes"
                )
                raise ProblemError(403, "sso_login_needed", text)
        elif self._prove(caller.name, password) is None:
            raise conflict("password_wrong", "that is not your own password: nothing was changed")

    def _prove(self, name: str, password: str) -> User | None:
        """Return the active user with this password; None: it is wrong.

        Guesses are counted by name and address, whether or not there is such a user. So a stranger
        learns no names, and locks nobody out.

        Raises:
            ProblemError: 429, too many were wrong, or too many are compared at this moment.
        """
        limiter, address = self.limiter, self.address
        with users.room_to_compare():
            guess = (guesses_at(name), address)
            wait_seconds = limiter.take(*guess, GUESSES_MAX, GUESS_SECONDS)
            if wait_seconds:
                minutes = many(math.ceil(wait_seconds / 60), "minute")
                text = f"too many wrong passwords from your address: try again in {minutes}"
                raise ProblemError(429, "guesses_used_up", text, wait_seconds)
            with self.stores.database.read() as transaction:
                user = transaction.get(User, name)
            is_right = users.is_password(user, password)
        if user is None or not (is_right and user.is_active):
            get_logger().warning("password_refused", user=user and user.name, address=address)
            return None
        limiter.give_back(*guess)
        return user
