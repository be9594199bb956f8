"""Creates a P-256 key in the TPM, and signs with it."""

import base64
import hashlib
import tempfile
from functools import cached_property
from pathlib import Path
from typing import NoReturn

from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from hetertrain_core.base.errors import CredentialError, TpmError
from hetertrain_core.transport.tpm.commands import openssl, run

OWNER_HIERARCHY, STORAGE_KEY = 0x40000001, 0x81000001
"""The handles of a key's possible parents. The second is where systems persist a storage key."""
_BOUND = "fixedtpm|fixedparent|sensitivedataorigin|userwithauth|noda"
"""A key that is created inside the TPM, cannot leave it, and is exempt from its lockout.

The TPM counts each power cut after the use of any other key as a wrong password, and stops signing
after as few as three. OpenSSL's provider cannot set ``noda``, so tpm2-tools create the key.
"""
_LOADABLE_KEY = bytes.fromhex("06066781050a0103" + "a0030101ff")
"""The DER of the type 2.23.133.10.1.3, and of "it has no password"."""


def create_key() -> bytes:
    """Create a key, and return its key file, a PEM ``TSS2 PRIVATE KEY``. The TPM stores nothing.

    Raises:
        TpmError: the TPM or a program for it is missing, or fails.
    """
    with tempfile.TemporaryDirectory(prefix="hetertrain-tpm-") as folder:
        public, private, primary = (Path(folder, name) for name in ("public", "private", "parent"))
        if _has_storage_key():
            handle, parent = STORAGE_KEY, hex(STORAGE_KEY)
        else:  # The provider derives the same primary key from the TPM's seed at each use.
            handle, parent = OWNER_HIERARCHY, str(primary)
            template = ("-G", "ecc256:null:aes128cfb", "-a", f"{_BOUND}|restricted|decrypt")
            run("tpm2_createprimary", "-C", "o", "-g", "sha256", *template, "-c", primary)
        template = ("-G", "ecc256", "-a", f"{_BOUND}|sign")
        run("tpm2_create", "-C", parent, *template, "-u", public, "-r", private)
        return _key_file(handle, public.read_bytes(), private.read_bytes())


def _has_storage_key() -> bool:
    """Tell whether there is a persistent parent, which saves the TPM a key derivation each time."""
    if hex(STORAGE_KEY).encode() not in run("tpm2_getcap", "handles-persistent"):
        return False
    described = run("tpm2_readpublic", "-c", hex(STORAGE_KEY))
    return all(name in described for name in (b"userwithauth", b"noda", b"restricted|decrypt"))


def _key_file(parent: int, public: bytes, private: bytes) -> bytes:
    """Encode a wrapped key (Bottomley, "ASN.1 Specification for TPM 2.0 Key Files")."""
    handle = parent.to_bytes(parent.bit_length() // 8 + 1)
    fields = _LOADABLE_KEY + _der(0x02, handle) + _der(0x04, public) + _der(0x04, private)
    text = base64.b64encode(_der(0x30, fields))
    lines = b"\n".join(text[start : start + 64] for start in range(0, len(text), 64))
    return b"-----BEGIN TSS2 PRIVATE KEY-----\n%b\n-----END TSS2 PRIVATE KEY-----\n" % lines


def _der(tag: int, content: bytes) -> bytes:
    size = len(content).to_bytes((len(content).bit_length() + 7) // 8)
    return bytes([tag] if len(content) < 0x80 else [tag, 0x80 | len(size)]) + size + content


class TpmKey(ec.EllipticCurvePrivateKey):
    """The private key in a file from ``create_key``. Each use blocks, and may raise TpmError."""

    def __init__(self, file: Path) -> None:
        self._file = file.absolute()

    @property
    def curve(self) -> ec.EllipticCurve:
        """The key's curve."""
        return ec.SECP256R1()

    @property
    def key_size(self) -> int:
        """The key's size in bits."""
        return self.curve.key_size

    def public_key(self) -> ec.EllipticCurvePublicKey:
        """Return the public half, once the TPM has accepted the key."""
        return self._public

    @cached_property
    def _public(self) -> ec.EllipticCurvePublicKey:
        key = serialization.load_pem_public_key(openssl("pkey", "-in", self._file, "-pubout"))
        if not isinstance(key, ec.EllipticCurvePublicKey) or key.curve.name != self.curve.name:
            raise CredentialError(f"{self._file} holds another kind of key, not ECDSA over P-256")
        return key

    def sign(
        self,
        data: bytes | bytearray | memoryview,
        signature_algorithm: ec.EllipticCurveSignatureAlgorithm,
    ) -> bytes:
        """Return the signature (DER) of ``data``; the algorithm must be ECDSA with SHA-256."""
        assert isinstance(signature_algorithm.algorithm, hashes.SHA256), "nodes use no other hash"
        return sign(self._file, bytes(data))

    def _refuse(self, *_: object, **__: object) -> NoReturn:
        raise TpmError("the key is in a TPM, which only signs with it", "use a key file")

    exchange = private_numbers = private_bytes = __copy__ = __deepcopy__ = _refuse


def sign(key_file: Path, data: bytes) -> bytes:
    """Return the signature (ECDSA with SHA-256, DER) of ``data`` by the key in a file.

    Raises:
        TpmError: the TPM fails, or does not know the key.
    """
    options = ("-sign", "-inkey", key_file, "-pkeyopt", "digest:sha256")
    return openssl("pkeyutl", *options, given=hashlib.sha256(data).digest())
