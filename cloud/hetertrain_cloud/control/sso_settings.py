"""The settings of single sign-on, and the role that they give to a user's groups."""

from collections.abc import Set
from pathlib import Path
from typing import Annotated, Self
from urllib.parse import urlsplit

from pydantic import AfterValidator, Field, StringConstraints, model_validator

from hetertrain_core.base.config import Settings
from hetertrain_core.identity.control import is_secure_url

DISCOVERY_PATH = "/.well-known/openid-configuration"
Text = Annotated[str, StringConstraints(strip_whitespace=True, min_length=1, max_length=255)]


def _check_issuer(text: str) -> str:
    url = urlsplit(text)
    if not is_secure_url(text) or "@" in url.netloc or url.query or url.fragment:
        raise ValueError("write it as https://HOST or https://HOST/PATH")
    if text.endswith(DISCOVERY_PATH):
        raise ValueError(f"write it without {DISCOVERY_PATH}")
    return text


class SsoSettings(Settings):
    """Which OpenID Connect provider signs users in, and which of its groups get which role."""

    sso_issuer: Annotated[Text, AfterValidator(_check_issuer)] | None = Field(
        None,
        description="issuer URL of an OpenID Connect provider, for single sign-on; unset: there "
        "are only local accounts",
    )
    sso_client_id: Text | None = Field(None, description="the client ID at that provider")
    sso_client_secret_file: Path | None = Field(
        None,
        description="file with the client secret, which is read for each use; unset: the client "
        "is public",
    )
    sso_ca_file: Path | None = Field(
        None, description="PEM file of the CA of the provider's certificate; unset: public CAs"
    )
    sso_scopes: Text | None = Field(
        None,
        description="scopes to request besides openid, separated by spaces; unset: those of "
        "profile, email, groups and offline_access that the provider advertises",
    )
    sso_groups_claim: Text = Field(
        "groups",
        description="the claim that lists a user's groups; dots lead into a nested claim, as in "
        "realm_access.roles",
    )
    sso_admin_groups: tuple[Text, ...] = Field((), description="groups that get the role admin")
    sso_releaser_groups: tuple[Text, ...] = Field(
        (), description="groups that get the role releaser"
    )
    sso_operator_groups: tuple[Text, ...] = Field(
        (), description="groups that get the role operator"
    )
    sso_viewer_groups: tuple[Text, ...] = Field((), description="groups that get the role viewer")

    @model_validator(mode="after")
    def _check_sso(self) -> Self:
        if self.sso_issuer is None:
            for name, field in SsoSettings.model_fields.items():
                if getattr(self, name) != field.default:
                    raise ValueError(f"{name} has no effect without sso_issuer")
            return self
        if self.sso_client_id is None:
            raise ValueError("sso_issuer needs sso_client_id")
        mapped = [group for groups in self._groups_by_role().values() for group in set(groups)]
        if not mapped:
            raise ValueError(
                "nobody could use single sign-on: set sso_admin_groups, sso_releaser_groups, "
                "sso_operator_groups or sso_viewer_groups"
            )
        for group in mapped:
            if mapped.count(group) > 1:
                raise ValueError(f"the group {group!r} has two roles, but a user can have only one")
        return self

    def role_of(self, groups: Set[str]) -> str | None:
        """Return the first of admin, releaser, operator and viewer that one of the groups maps to,
        or None if no group is mapped.
        """
        roles = self._groups_by_role().items()
        return next((role for role, mapped in roles if not groups.isdisjoint(mapped)), None)

    def _groups_by_role(self) -> dict[str, tuple[str, ...]]:
        return {
            "admin": self.sso_admin_groups,
            "releaser": self.sso_releaser_groups,
            "operator": self.sso_operator_groups,
            "viewer": self.sso_viewer_groups,
        }
