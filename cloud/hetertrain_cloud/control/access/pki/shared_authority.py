"""Keeps all processes of one PostgreSQL database to one certificate authority.

The database holds the digest of the authority's public key, which ``authority extend`` keeps.
"""

import hashlib
from datetime import datetime

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from sqlalchemy import func, select
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.access.pki.authority import (
    CERTIFICATE_FILE,
    KEY_FILE,
    PASSPHRASE_FILE,
    Authority,
)
from hetertrain_cloud.control.db.tables import ControlReplica, SharedInstallation
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_core.base.errors import CredentialError


def open_authority(settings: CloudSettings, now: datetime) -> Authority:
    """Load the authority. Only a cloud that runs every role creates one where there is none.

    Raises:
        CredentialError: a file is missing or unreadable, or the files do not belong together.
    """
    directory, passphrase = settings.authority, settings.authority_passphrase_file
    files = (directory / KEY_FILE, directory / CERTIFICATE_FILE)
    for file in (*files, passphrase or directory / PASSPHRASE_FILE):
        if settings.role != "all" and not file.is_file():
            raise CredentialError(
                f"{file} is missing, and role {settings.role} creates no authority: run "
                "`hetertrain authority create` once, and give each process its folder as "
                "authority_directory"
            )
    try:
        return Authority(directory, now, passphrase)
    except OSError as error:
        raise CredentialError(f"cannot read the authority: {error}") from error


def bind(transaction: Transaction, authority: Authority, *, may_replace: bool = False) -> None:
    """Record the authority in a PostgreSQL database that has none, or insist on the recorded one.
    With ``may_replace``, another one is replaced unless a control plane is running.

    Raises:
        CredentialError: the database belongs to another authority.
    """
    bind_certificate(transaction, authority.pem, may_replace=may_replace)


def bind_certificate(transaction: Transaction, pem: str, *, may_replace: bool) -> None:
    """As ``bind``, by the authority's certificate alone."""
    key = x509.load_pem_x509_certificate(pem.encode()).public_key()
    der = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    own = hashlib.sha256(der).hexdigest()
    if transaction.scalar(select(SharedInstallation.authority_key)) == own:
        return
    first = insert(SharedInstallation).values(id=1, authority_key=own, term=0)
    transaction.execute(first.on_conflict_do_nothing())
    row = transaction.scalars(select(SharedInstallation).with_for_update()).one()
    running = transaction.scalar(
        select(ControlReplica.name).where(ControlReplica.expires_at > func.now())
    )
    if row.authority_key != own and (running or not may_replace):
        user = f", which {running} is using" if running else ""
        raise CredentialError(
            f"the database belongs to the authority with key {row.authority_key[:16]}{user}, but "
            f"this one has key {own[:16]}: give every process the same authority_directory. To "
            "replace the authority, stop all control planes and run `hetertrain authority adopt`"
        )
    row.authority_key = own
