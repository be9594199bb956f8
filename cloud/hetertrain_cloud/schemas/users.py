"""The API's responses about users, sessions, API tokens and saved filters."""

from datetime import datetime
from typing import Literal

from pydantic import Field

from hetertrain_cloud.schemas.fields import Body

UserRole = Literal["viewer", "operator", "releaser", "admin"]
FILTERS_MAX = 50
"""Most filters that a user keeps."""


class UserShown(Body):
    """A user."""

    name: str
    role: UserRole
    is_active: bool
    locked_until: datetime | None = Field(
        description="until when an address that sent too many wrong passwords cannot log in as "
        "this user; null: none is locked out"
    )
    created_at: datetime
    revision: int
    issuer: str | None = Field(None, description="the identity provider; null: a local account")
    subject: str | None = Field(None, description="the user's identifier at that provider")
    is_confirmed: bool | None = Field(
        None,
        description="whether that provider currently confirms the user's access; it is asked only "
        "about users with a session or an API token; null: a local account",
    )


class SessionShown(Body):
    """A session; its secret is in the cookie."""

    csrf_token: str = Field(description="may be sent as X-CSRF-Token; a wrong one is refused")
    expires_at: datetime


class Me(Body):
    """The caller."""

    name: str
    rights: list[str]
    csrf_token: str | None = Field(description="of the session; null with an API token")
    issuer: str | None = Field(None, description="the identity provider; null: a local account")
    has_recent_login: bool = Field(
        False, description="whether that provider asked for credentials in the last five minutes"
    )


class TokenShown(Body):
    """An API token."""

    id: str
    user: str
    label: str
    scopes: list[str]
    created_at: datetime
    expires_at: datetime
    revoked_at: datetime | None


class TokenMade(Body):
    """A new API token."""

    token: TokenShown
    secret: str = Field(description="shown only now")


class FilterShown(Body):
    """A saved filter of the fleet."""

    name: str
    query: str
    changed_at: datetime


class Filters(Body):
    """The caller's saved filters, by name."""

    items: list[FilterShown] = Field(description=f"at most {FILTERS_MAX}")


class SsoShown(Body):
    """The identity provider of single sign-on."""

    issuer: str = Field(examples=["https://login.example.org"])
