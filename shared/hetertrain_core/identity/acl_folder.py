"""Installs a Mosquitto's access rights in its folder, and paces its reloads.

Mosquitto serves nobody while it reloads, for a time that grows with the square of the users in its
ACL file. So changes are coalesced: reloads take a bounded share of the time, and a larger one if
something urgent, such as a revocation, is waiting.
"""

import json
from dataclasses import dataclass
from math import inf
from pathlib import Path
from typing import Annotated

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from pydantic import Field

from hetertrain_core.identity.security import rewrite
from hetertrain_core.protocol.messages import Digest
from hetertrain_core.transport.brokers.reload import ACL_FILE as ACL_FILE

REVOCATIONS_FILE, SESSIONS_FILE = "revocations.pem", "sessions.json"
RELOAD_SHARE, URGENT_SHARE = 0.1, 0.5
PAUSE_SECONDS_MIN = 1.0
RELOAD_SECONDS_MAX = 600.0
"""A longer estimate would hold back revocations without end."""
RIGHTS_BYTES_MAX = 256 << 20
"""Of an answer with access rights: far more than Mosquitto could load."""
_NO_USERS = {
    "defaultACLAccess": dict.fromkeys(
        ("publishClientSend", "publishClientReceive", "subscribe", "unsubscribe"), False
    ),
    "clients": [],
    "roles": [],
}
"""For the dynamic security plugin, which only ends sessions: it leaves each decision to the ACL."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AclFiles:
    """A broker's access rights at one moment."""

    acl: str
    """Mosquitto's ``acl_file``."""
    revocations: str
    """Its ``crlfile``, PEM."""
    digest: Digest
    """Differs whenever the files mean something else."""
    urgent_digest: Digest
    """Differs if the change should not wait."""
    reload_seconds: Annotated[float, Field(ge=0, allow_inf_nan=False)]
    """An estimate of how long Mosquitto takes to load them."""


class AclFolder:
    """One broker's folder. Times are monotonic seconds."""

    def __init__(self, directory: Path, authority_file: Path | None = None) -> None:
        """``authority_file`` must have signed the revocation lists; None: we make them."""
        self._directory, self._authority_file = directory, authority_file
        self._digest = self._urgent_digest = ""
        self.urgent_at = self.due_at = -inf
        """From when urgent changes may be installed, and all others."""

    def known(self, now: float) -> str:
        """Return the digest to ask with: files that have it are not wanted now."""
        return self._digest if now >= self.due_at else self._urgent_digest

    def install(self, files: AclFiles, now: float) -> None:
        """Write the files, each whole or not at all; the caller reloads the broker.

        Raises:
            ValueError: the revocation list is malformed or foreign, and would lock everybody out.
            StoreError: a file cannot be written.
        """
        revocations = verified_revocations(files.revocations, self._authority_file)
        write_sessions_file(self._directory)
        rewrite(self._directory / REVOCATIONS_FILE, revocations)
        # Last: a broker that has loaded this file has loaded the others too.
        rewrite(self._directory / ACL_FILE, files.acl)
        self._digest, self._urgent_digest = files.digest, files.urgent_digest
        seconds = min(files.reload_seconds, RELOAD_SECONDS_MAX)
        self.urgent_at = now + seconds / URGENT_SHARE
        self.due_at = now + max(PAUSE_SECONDS_MIN, seconds / RELOAD_SHARE)


def verified_revocations(pem: str, authority_file: Path | None) -> str:
    """Return the first revocation list in ``pem``, without anything that surrounds it.

    Raises:
        ValueError: it is malformed, or no CA in ``authority_file`` has signed it.
        OSError: that file cannot be read.
    """
    found = x509.load_pem_x509_crl(pem.encode())
    if authority_file is not None:
        trusted = x509.load_pem_x509_certificates(authority_file.read_bytes())
        keys = (each.public_key() for each in trusted if each.subject == found.issuer)
        if not any(
            isinstance(key, ec.EllipticCurvePublicKey) and found.is_signature_valid(key)
            for key in keys
        ):
            raise ValueError(f"the revocation list is not signed by the CA in {authority_file}")
    return found.public_bytes(Encoding.PEM).decode()


def write_sessions_file(directory: Path) -> bool:
    """Write the plugin's file if it is missing, and return whether. The plugin rewrites it, and
    works all the same if a crash leaves it empty.
    """
    path = directory / SESSIONS_FILE
    return not path.exists() and rewrite(path, json.dumps(_NO_USERS))
