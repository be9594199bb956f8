"""What the identity provider says about a person, once its tokens have been validated."""

from dataclasses import dataclass
from datetime import datetime
from typing import Any

from pydantic import BaseModel, Field

GRANT_PURPOSE = "grant"
"""Selects the key of stored grants, so it must never change."""


class Grant(BaseModel):
    """What the control plane stores to ask the provider about a user again."""

    refresh_token: str = Field(repr=False)
    original: dict[str, Any]
    """The claims of the first ID token that later ones must repeat (OpenID Connect Core, 12.2)."""
    signed_in_at: datetime
    """When the user signed in with a browser. A refresh does not change it."""
    scopes: str | None = None
    """The setting ``sso_scopes`` at that time. A refresh keeps the scopes of the sign-in."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PersonIdentity:
    """A person at the provider. Only ``issuer`` and ``subject`` identify them."""

    issuer: str
    subject: str
    nickname: str
    """A suggestion for the account's name. The person may have chosen it."""
    groups: frozenset[str] | None
    """None if the provider sent no groups claim."""
    groups_request: str
    """A digest of the settings that decide whether the provider sends that claim."""
    has_too_many_groups: bool
    """Whether the provider sent a reference instead of the claim, as Entra ID does."""
    authenticated_at: datetime | None
    """When the person last entered their credentials, if the provider says so."""
