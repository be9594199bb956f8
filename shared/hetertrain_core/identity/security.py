"""Keys, certificate requests and signatures, as nodes and cloud use them: ECDSA over P-256.

A private key is made where it is used and never leaves that machine. A node is known by the common
name of its certificate, its role by the organizational unit, and its key by the SHA-256 of its
public half.
"""

import datetime
import hashlib
import re
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import AttributeOID, ExtendedKeyUsageOID, NameOID

from hetertrain_core.base.errors import CredentialError, FrameError, StoreError
from hetertrain_core.identity.key_store import KeyStore
from hetertrain_core.storage.files import reserved_temporary, write_whole
from hetertrain_core.transport.endpoint import is_in_tpm

REQUEST_CHARACTERS_MAX = 8192
CERTIFICATES_MAX = 4096
"""A verifier remembers this many. Checking one costs more than checking a signature."""
_ECDSA = ec.ECDSA(hashes.SHA256())
_IN_TPM = b"key in a TPM"
"""The unstructured name in the certificate request for such a key."""
_SIGNS_VERDICTS = b"signs its verdicts"
"""The unstructured name in the renewal of an agent that signs the states of its releases."""
_REPLACES = b"replaces "
"""Begins the challenge password of a relayed renewal. The held certificate's expiry follows, in
seconds since 1970."""


def utc_now() -> datetime.datetime:
    """Return the time by which certificates are judged."""
    return datetime.datetime.now(datetime.UTC)


def load_or_make_key(path: Path, passphrase: bytes | None = None) -> ec.EllipticCurvePrivateKey:
    """Return the private key in a PEM file of mode 0600, made where there is none.

    If a TPM has wrapped the key, each use of it blocks and may raise ``TpmError``.

    Raises:
        CredentialError: the file holds no P-256 key, or the passphrase is wrong.
        StoreError: it cannot be read or written.
    """
    if is_in_tpm(path):
        from hetertrain_core.transport.tpm.key import TpmKey

        return TpmKey(path)
    try:
        if path.exists():
            return _parse_key(path.read_bytes(), passphrase, path)
        key = ec.generate_private_key(ec.SECP256R1())
        encryption: serialization.KeySerializationEncryption = serialization.NoEncryption()
        if passphrase is not None:
            encryption = serialization.BestAvailableEncryption(passphrase)
        pem = key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption
        )
        write_private(path, pem)
    except OSError as error:
        raise StoreError(f"cannot use the key file {path}: {error}") from error
    return key


def read_key(path: Path) -> ec.EllipticCurvePrivateKey:
    """Return the private key in a PEM file.

    Raises:
        CredentialError: there is none, or it holds no P-256 key.
        StoreError: it cannot be read.
    """
    if not path.exists():
        raise CredentialError(f"there is no key file {path}")
    return load_or_make_key(path)


def _parse_key(pem: bytes, passphrase: bytes | None, path: Path) -> ec.EllipticCurvePrivateKey:
    try:
        key = serialization.load_pem_private_key(pem, passphrase)
    except (ValueError, TypeError) as error:
        raise CredentialError(
            f"{path} cannot be read as a private key; is its passphrase right? {error}"
        ) from error
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise CredentialError(f"{path} holds another kind of key, not ECDSA over P-256")
    return key


def write_private(path: Path, data: bytes) -> None:
    """Write a file that only its owner may read, whole or not at all.

    Raises:
        StoreError: the disk is full or broken; a file that was there is untouched.
    """
    write_whole(path, (data,), reserved_temporary(path), mode=0o600)


def rewrite(path: Path, text: str) -> bool:
    """Replace a file's text if it differs, and return whether. Owner and mode stay, since another
    user's program may read it; a new file is private.

    Raises:
        StoreError: it cannot be written; a file that was there is untouched.
    """
    data, like = text.encode(), None
    with suppress(OSError):  # Writing says what is wrong.
        like = path.stat()
        if path.read_bytes() == data:
            return False
    write_whole(path, (data,), reserved_temporary(path), mode=0o600, like=like)
    return True


def make_request(
    key: ec.EllipticCurvePrivateKey,
    node: str,
    *,
    store: KeyStore = "file",
    signs_verdicts: bool = False,
    replaces: x509.Certificate | None = None,
) -> str:
    """Return a certificate request (PEM) for a node; its signature shows that we hold the key.

    The request also tells the cloud the key's ``store``, which it cannot prove. A renewal instead
    says whether the node ``signs_verdicts``, which no gateway or broker can alter. A renewal that
    they carry names the certificate that it ``replaces``, because they could replay it.
    """
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, node)])
    request = x509.CertificateSigningRequestBuilder().subject_name(name)
    if mark := _IN_TPM if store == "tpm" else _SIGNS_VERDICTS * signs_verdicts:
        request = request.add_attribute(AttributeOID.UNSTRUCTURED_NAME, mark)
    if replaces is not None:
        expiry = b"%d" % replaces.not_valid_after_utc.timestamp()
        request = request.add_attribute(AttributeOID.CHALLENGE_PASSWORD, _REPLACES + expiry)
    signed = request.sign(key, hashes.SHA256())
    return signed.public_bytes(serialization.Encoding.PEM).decode()


def read_request(pem: str) -> tuple[str, ec.EllipticCurvePublicKey]:
    """Return the node and public key of a certificate request whose signature is right.

    Raises:
        CredentialError: it is malformed, of another kind of key, or not signed by its key.
    """
    try:
        request = x509.load_pem_x509_csr(pem.encode())
        names = request.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
        key = request.public_key()
        is_signed = request.is_signature_valid
    except Exception as error:  # a stranger's DER: the parser's errors are of many kinds
        raise CredentialError(f"the certificate request is malformed: {error}") from error
    if not isinstance(key, ec.EllipticCurvePublicKey) or key.curve.name != "secp256r1":
        raise CredentialError("the certificate request must be for an ECDSA key over P-256")
    if not is_signed or len(names) != 1:
        raise CredentialError("the certificate request must be signed, with one common name")
    return str(names[0].value), key


def reported_key_store(request_pem: str) -> KeyStore:
    """Return where a certificate request says that its key is. This is no attestation."""
    return "tpm" if _IN_TPM in _marks(request_pem) else "file"


def promises_signatures(request_pem: str) -> bool:
    """Tell whether a certificate request says that its node signs the states of its releases."""
    return _SIGNS_VERDICTS in _marks(request_pem)


def replaced_expiry(request_pem: str) -> int | None:
    """Return when the certificate that a relayed renewal replaces expires, in seconds since 1970;
    None: the request names none.
    """
    found = (re.fullmatch(_REPLACES + rb"(\d{1,12})", each) for each in _marks(request_pem))
    return next((int(each[1]) for each in found if each), None)


def _marks(request_pem: str) -> list[bytes]:
    with suppress(ValueError):
        return [each.value for each in x509.load_pem_x509_csr(request_pem.encode()).attributes]
    return []


def is_signed_by(certificate_pem: str, data: bytes, signature: bytes) -> bool:
    """Tell whether the key in a trusted certificate has signed some bytes, whatever its dates."""
    with suppress(InvalidSignature, ValueError):
        key = x509.load_pem_x509_certificate(certificate_pem.encode()).public_key()
        if isinstance(key, ec.EllipticCurvePublicKey):
            key.verify(signature, data, _ECDSA)
            return True
    return False


def public_digest(key: ec.EllipticCurvePublicKey) -> str:
    """Return the SHA-256 of a public key, in hexadecimal."""
    der = key.public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    return hashlib.sha256(der).hexdigest()


def fingerprint(certificate_pem: str) -> str:
    """Return the SHA-256 of a certificate, in hexadecimal.

    Raises:
        CredentialError: it is no certificate.
    """
    try:
        certificate = x509.load_pem_x509_certificate(certificate_pem.encode())
    except ValueError as error:
        raise CredentialError(f"not a certificate: {error}") from error
    return certificate.fingerprint(hashes.SHA256()).hex()


def read_certificate(path: Path) -> x509.Certificate:
    """Return the certificate in a PEM file.

    Raises:
        CredentialError: it cannot be read.
    """
    try:
        return x509.load_pem_x509_certificate(path.read_bytes())
    except (OSError, ValueError) as error:
        raise CredentialError(f"{path} cannot be read as a certificate: {error}") from error


def is_issued_by(certificate: x509.Certificate, authority: x509.Certificate) -> bool:
    """Tell whether an authority has signed a certificate, whatever their dates."""
    try:
        certificate.verify_directly_issued_by(authority)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True


def certified_role(certificate: x509.Certificate) -> str | None:
    """Return the role that a certificate gives its node; None: it gives none."""
    units = certificate.subject.get_attributes_for_oid(NameOID.ORGANIZATIONAL_UNIT_NAME)
    return str(units[0].value) if len(units) == 1 else None


class Signer:
    """Signs with a key, and shows by its certificate whose key that is."""

    def __init__(self, key_file: Path, certificate_file: Path) -> None:
        """Read both.

        Raises:
            CredentialError: one of them cannot be read.
        """
        self._key = read_key(key_file)
        self._certificate_file = certificate_file
        self._certificate = read_certificate(certificate_file)
        self._read_at = certificate_file.stat().st_mtime_ns

    def sign(self, data: bytes) -> tuple[bytes, bytes]:
        """Return the signature (ECDSA with SHA-256, DER) of some bytes, and our certificate (DER),
        which may have been renewed meanwhile.
        """
        # What cannot be read just now is read with a later signature; the old one is still good.
        with suppress(OSError, CredentialError):
            changed_at = self._certificate_file.stat().st_mtime_ns
            if changed_at != self._read_at:
                self._certificate = read_certificate(self._certificate_file)
                self._read_at = changed_at
        signature = self._key.sign(data, _ECDSA)
        return signature, self._certificate.public_bytes(serialization.Encoding.DER)


@dataclass(frozen=True, slots=True)
class _Certified:
    """What a certificate of the authority says."""

    name: str
    role: str
    key: ec.EllipticCurvePublicKey
    begins: datetime.datetime
    ends: datetime.datetime


class Verifier:
    """Knows signatures by the client certificates that a fleet's authority has issued.

    A server's certificate, such as a broker's, signs nothing.
    """

    def __init__(
        self, authority_file: Path, now: Callable[[], datetime.datetime] = utc_now
    ) -> None:
        """Read the authority's certificate.

        Raises:
            CredentialError: it cannot be read.
        """
        self._authority = read_certificate(authority_file)
        self._now = now
        self._known: OrderedDict[bytes, _Certified] = OrderedDict()
        """What the checked certificates say, by their bytes; the least recently used first."""

    def check(
        self, signer: str, role: str | None, data: bytes, signature: bytes, certificate: bytes
    ) -> bool:
        """Tell whether bytes have a signer's signature, by a certificate of the authority and, if a
        role is asked for, of that role. An empty role asks for a certificate without one.

        Raises:
            FrameError: they have, but by our clock the certificate is not valid.
        """
        found = self._known.pop(certificate, None) or self._issued(certificate)
        if found is None:
            return False
        self._known[certificate] = found
        if len(self._known) > CERTIFICATES_MAX:
            self._known.popitem(last=False)
        if found.name != signer or role not in (None, found.role):
            return False
        try:
            found.key.verify(signature, data, _ECDSA)
        except InvalidSignature:
            return False
        _check_dates(found.begins, found.ends, signer, self._now())
        return True

    def _issued(self, certificate: bytes) -> _Certified | None:
        try:
            found = x509.load_der_x509_certificate(certificate)
            found.verify_directly_issued_by(self._authority)
            purposes = found.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
        except Exception:  # a stranger's DER: the parser's errors are of many kinds
            return None
        names, key = found.subject.get_attributes_for_oid(NameOID.COMMON_NAME), found.public_key()
        if len(names) != 1 or not isinstance(key, ec.EllipticCurvePublicKey):
            return None
        if ExtendedKeyUsageOID.CLIENT_AUTH not in purposes:
            return None
        dates = found.not_valid_before_utc, found.not_valid_after_utc
        return _Certified(str(names[0].value), certified_role(found) or "", key, *dates)


def _check_dates(
    begins: datetime.datetime, ends: datetime.datetime, signer: str, now: datetime.datetime
) -> None:
    if begins <= now <= ends:
        return
    what = f"begins {begins:%Y-%m-%d %H:%M}" if now < begins else f"ended {ends:%Y-%m-%d %H:%M}"
    raise FrameError(
        "signature",
        f"the local clock shows {now:%Y-%m-%d %H:%M}, the certificate of {signer} {what} (UTC): "
        "set the clock, or renew the certificate",
    )
