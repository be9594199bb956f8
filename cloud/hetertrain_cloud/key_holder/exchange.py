"""What the key holder's service and its client exchange, beside plans and answers."""

import hmac
from pathlib import Path
from typing import Annotated

from pydantic import Field

from hetertrain_core.base.config import read_text
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.privacy.plan import BATCH_MAX
from hetertrain_core.privacy.records import Record
from hetertrain_core.privacy.reports import Envelope, RefusedEnvelope
from hetertrain_core.protocol.messages import Count

MEDIA_TYPE = "application/msgpack"
BODY_BYTES_MAX = 5 << 20
"""Of requests and responses: the largest batch and the largest answer both fit."""
TOKEN_CHARACTERS_MIN, TOKEN_CHARACTERS_MAX = 32, 512
Refusals = Annotated[tuple[RefusedEnvelope, ...], Field(max_length=BATCH_MAX)]


class Identity(Record):
    """Who the service is. Anybody may ask."""

    certificate: Annotated[bytes, Field(max_length=2048)]
    """Of its signing key, in DER. That key also issues its TLS certificate."""
    proof: Annotated[bytes, Field(max_length=32)]
    """``proof_of`` the certificate, for a cloud that knows no fingerprint."""


class BatchRequest(Record):
    """The arguments of ``KeyHolderPort.open``."""

    envelopes: Annotated[tuple[Envelope, ...], Field(max_length=BATCH_MAX)]
    seen: Count = 0
    left_out: Refusals = ()


class Problem(Record):
    """Why a request failed."""

    problem: Annotated[str, Field(pattern=r"^[a-z_]{1,40}$")]
    detail: Annotated[str, Field(max_length=1000)]
    refusals: Refusals = ()


def proof_of(certificate: bytes, token: str) -> bytes:
    """Return what shows that a certificate belongs to a service that knows the token."""
    return hmac.digest(token.encode(), b"hetertrain key holder 1\n" + certificate, "sha256")


def read_token(path: Path) -> str:
    """Return the token in a file.

    Raises:
        SettingsError: it cannot be read, or is too short to withstand guessing.
    """
    token = read_text(path, "the key holder's token").strip()
    is_plain = token.isascii() and token.isprintable()
    if not is_plain or not TOKEN_CHARACTERS_MIN <= len(token) <= TOKEN_CHARACTERS_MAX:
        lengths = f"{TOKEN_CHARACTERS_MIN} to {TOKEN_CHARACTERS_MAX}"
        raise SettingsError(f"{path} must hold one line of {lengths} random ASCII characters")
    return token
