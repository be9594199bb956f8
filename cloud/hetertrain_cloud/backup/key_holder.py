"""The cloud's own key holder in a backup, at a start, and after the loss of its ledger.

``hetertrain_cloud.key_holder.own_key_holder`` says what may be kept of it, and why.
"""

from contextlib import suppress

from cryptography.hazmat.primitives import serialization
from sqlalchemy import select

from hetertrain_cloud.control.access.pki.authority import PASSPHRASE_FILE
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.query_tables import QueryRow
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.key_holder.key_holders import OWN
from hetertrain_cloud.key_holder.own_key_holder import (
    FINGERPRINT_FILE,
    IDENTITY_FILE,
    OwnKeyHolder,
    RememberedService,
)
from hetertrain_cloud.store.history import JobHistory
from hetertrain_cloud.store.records.privacy_record import plan_of
from hetertrain_core.base.errors import HetertrainError, SettingsError, StoreError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.identity.security import load_or_make_key, public_digest
from hetertrain_core.privacy.plan import read_plan
from hetertrain_core.storage.database import store_errors


def identity_files(settings: CloudSettings) -> tuple[dict[str, bytes], str]:
    """Return what a backup takes of the ledger, by name, and a warning; empty: there is none."""
    try:
        if (own := settings.key_holders.in_process) is None:
            return {}, ""
        if (problem := own.problem()) or (key := own.signing_key()) is None:
            return {}, problem
        encryption = serialization.BestAvailableEncryption(_passphrase(settings))
    except (StoreError, SettingsError) as error:  # The rest is still worth a backup.
        return {}, f"the identity of the cloud's own key holder was left out: {error}"
    pem = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption
    )
    return {
        FINGERPRINT_FILE: f"{public_digest(key.public_key())}\n".encode(),
        IDENTITY_FILE: pem,
    }, ""


def _passphrase(settings: CloudSettings) -> bytes:
    path = settings.authority_passphrase_file or settings.authority / PASSPHRASE_FILE
    with store_errors(f"read {path}"):
        return path.read_bytes().strip()


def recall(settings: CloudSettings, database: Database) -> None:
    """At a start, learn which key holder an earlier release had, and log if it is missing."""
    if (own := settings.key_holders.in_process) is None:
        return
    with suppress(StoreError):  # It is logged below. Plain jobs need no key holder.
        if not own.remembered() and (found := own.present() or _last_signer(settings, database)):
            own.remember(found)
    if problem := settings.key_holders.problem():
        get_logger(part="supervisor").error("key_holder_missing", error=problem)


def _last_signer(settings: CloudSettings, database: Database) -> str:
    """Return who signed the newest plan as the cloud's own: older backups have no other trace."""
    with database.read() as transaction:
        asked = select(QueryRow.created_at, QueryRow.plan).where(QueryRow.key_holder == OWN)
        plans = [(at, plan) for at, plan in transaction.execute(asked)]
        jobs = list(transaction.scalars(select(Job)))
    for job in jobs:
        privacy = job.specification.get("privacy")
        if privacy is not None and (privacy.get("key_holder") or OWN) == OWN:
            with suppress(HetertrainError):
                plans.append(
                    (job.created_at, plan_of(JobHistory(settings.jobs_directory / job.name)))
                )
    for _, plan in sorted(((at, plan) for at, plan in plans if plan), reverse=True):
        with suppress(HetertrainError):
            return read_plan(plan).fingerprint
    return ""


def replace(settings: CloudSettings, *, keeps_identity: bool) -> tuple[str, str]:
    """Give up the remembered key holder: accept the present one, or else begin an empty ledger.

    ``keeps_identity``: that ledger gets the signing key from a restored backup, if there is one.
    Returns the fingerprints before and after.

    Raises:
        SettingsError: the key holder is not missing, or the cloud remembers none.
        KeyHolderError: it is a service, which cannot be reached.
        StoreError: the disk fails, or the ledger is damaged.
    """
    own = OwnKeyHolder(settings.state_directory)
    if not (before := own.remembered()):
        raise SettingsError(
            f"the cloud in {own.state_directory} has no key holder on record: check state_directory"
        )
    if settings.key_holders.in_process is not None:
        found = own.present()
    elif isinstance(port := settings.key_holders.reach().port, RememberedService):
        found = port.client.identify()
    else:
        raise SettingsError(f"the fingerprint of [{OWN}] in key_holders_file decides: change that")
    if found == before:
        raise SettingsError(f"the key holder {before} is in place, so nothing was replaced")
    if found and not keeps_identity:
        raise SettingsError(f"there is a key holder already, {found}: leave out --new-fingerprint")
    saved, identity = own.state_directory / IDENTITY_FILE, None
    if not found and keeps_identity and saved.exists():
        key = load_or_make_key(saved, _passphrase(settings))
        identity = key if public_digest(key.public_key()) == before else None
    own.remember(after := found or own.open(identity).fingerprint)
    with store_errors(f"delete {saved}"):
        saved.unlink(missing_ok=True)
    return before, after
