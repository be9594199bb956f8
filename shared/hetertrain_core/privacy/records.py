"""The protocol's records as MessagePack maps, and the key holder's signatures on them."""

import hashlib
from typing import TYPE_CHECKING, Annotated, Self

import msgpack
from pydantic import BaseModel, ConfigDict, Field, ValidationError

from hetertrain_core.base.errors import PrivacyError
from hetertrain_core.base.text import printable

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey

Sha256 = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]


class Record(BaseModel):
    """An immutable record. An unknown field is an error, because it might change the guarantee."""

    model_config = ConfigDict(
        frozen=True,
        extra="forbid",
        allow_inf_nan=False,
        hide_input_in_errors=True,
        defer_build=True,
    )

    def encode(self) -> bytes:
        """Return the record's bytes."""
        encoded: bytes = msgpack.packb(self.model_dump())
        return encoded

    @classmethod
    def decode(cls, encoded: bytes | memoryview) -> Self:
        """Read what ``encode`` wrote.

        Raises:
            PrivacyError: ``malformed``.
        """
        try:
            return cls.model_validate(msgpack.unpackb(encoded, use_list=False))
        except (ValueError, TypeError, msgpack.UnpackException) as error:
            raise PrivacyError("malformed", f"{cls.__name__}: {explain(error)}") from error


def explain(error: Exception) -> str:
    """Return a short, printable cause of a failed validation."""
    text = str(error) or type(error).__name__
    if isinstance(error, ValidationError):
        first = error.errors()[0]
        where, text = ".".join(map(str, first["loc"])), first["msg"].removeprefix("Value error, ")
        text = f"{where}: {text}" if where else text
    return printable(text[:200])


def sha256(content: bytes) -> str:
    """Return the SHA-256 of some bytes, in hexadecimal."""
    return hashlib.sha256(content).hexdigest()


class Signed(Record):
    """A record's bytes, with a signature (ECDSA over P-256) on exactly these bytes."""

    body: bytes
    signature: Annotated[bytes, Field(max_length=128)]

    @classmethod
    def of(cls, label: bytes, record: Record, key: EllipticCurvePrivateKey) -> Signed:
        """Sign a record; ``label`` keeps a signature from passing for another kind's."""
        from cryptography.hazmat.primitives import hashes
        from cryptography.hazmat.primitives.asymmetric import ec

        body = record.encode()
        return cls(body=body, signature=key.sign(label + body, ec.ECDSA(hashes.SHA256())))

    def verify(self, label: bytes, signer: bytes) -> None:
        """Check the signature against a public key in DER.

        Raises:
            PrivacyError: ``signature``.
        """
        from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
        from cryptography.hazmat.primitives import hashes, serialization
        from cryptography.hazmat.primitives.asymmetric import ec

        try:
            key = serialization.load_der_public_key(signer)
            if not isinstance(key, ec.EllipticCurvePublicKey) or key.curve.name != "secp256r1":
                raise ValueError("not a P-256 key")
            key.verify(self.signature, label + self.body, ec.ECDSA(hashes.SHA256()))
        except (ValueError, InvalidSignature, UnsupportedAlgorithm) as error:
            raise PrivacyError(
                "signature", "it was altered, or not signed by its key holder"
            ) from error
