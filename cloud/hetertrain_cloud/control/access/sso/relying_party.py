"""What the control plane needs to act as a client of the identity provider."""

import base64
import importlib.util
import ssl
from typing import TYPE_CHECKING

from cryptography.fernet import Fernet, InvalidToken
from pydantic import BaseModel

from hetertrain_cloud.control.access.pki.authority import Authority
from hetertrain_cloud.control.sso_settings import SsoSettings
from hetertrain_core.base.config import read_text
from hetertrain_core.base.errors import SettingsError, install_advice
from hetertrain_core.transport.endpoint import client_context

if TYPE_CHECKING:
    from hetertrain_cloud.control.access.sso.provider import Provider


class RelyingParty:
    """Connects to the provider, and encrypts what is stored in cookies and in the database.

    The keys derive from the fleet CA's key, which all replicas share and the database lacks.
    """

    def __init__(self, settings: SsoSettings, authority: Authority) -> None:
        self.settings = settings
        self._authority = authority
        self._tls = _tls_context(settings)

    def connect(self) -> Provider:
        """Fetch the provider's current metadata, for one sign-in or one round of rechecks.

        Raises:
            ProblemError: the provider is unreachable, or is not the configured issuer.
            SettingsError: the client secret cannot be read.
        """
        from hetertrain_cloud.control.access.sso.provider import Provider

        return Provider(self.settings, _client_secret(self.settings), self._tls)

    def encrypt(self, purpose: str, value: BaseModel) -> str:
        """Return a value as authenticated ciphertext, which only the same purpose decrypts."""
        return self._cipher(purpose).encrypt(value.model_dump_json().encode()).decode()

    def decrypt[M: BaseModel](self, purpose: str, kind: type[M], text: str) -> M | None:
        """Return an encrypted value, or None if the text was altered or has another key."""
        try:
            return kind.model_validate_json(self._cipher(purpose).decrypt(text))
        except InvalidToken, ValueError:
            return None

    def _cipher(self, purpose: str) -> Fernet:
        return Fernet(base64.urlsafe_b64encode(self._authority.derive_key(f"sso {purpose}")))


def check_installation(settings: SsoSettings) -> None:
    """Check what single sign-on needs on this machine. The provider itself may be down.

    Raises:
        SettingsError: the extra is missing, or a file is unusable.
    """
    if settings.sso_issuer is None:
        return
    if importlib.util.find_spec("authlib") is None:
        raise SettingsError(f"sso_issuer needs Authlib: {install_advice('sso')}")
    _client_secret(settings)
    _tls_context(settings)


def _client_secret(settings: SsoSettings) -> str | None:
    if (file := settings.sso_client_secret_file) is None:
        return None
    if not (secret := read_text(file, "sso_client_secret_file").strip()):
        raise SettingsError(f"sso_client_secret_file {file} is empty")
    return secret


def _tls_context(settings: SsoSettings) -> ssl.SSLContext:
    try:
        return client_context(settings.sso_ca_file)
    except OSError as error:
        raise SettingsError(f"cannot use sso_ca_file {settings.sso_ca_file}: {error}") from error
