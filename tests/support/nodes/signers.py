"""Signers with certificates."""

from __future__ import annotations

import datetime
from pathlib import Path

from hetertrain_cloud.control.access.pki.authority import Authority
from hetertrain_core.identity.security import Signer, load_or_make_key, write_private

NOW = datetime.datetime.now(datetime.UTC)
DAY = datetime.timedelta(days=1)


def signer(
    directory: Path,
    authority: Authority,
    name: str,
    at: datetime.datetime = NOW,
    role: str | None = None,
) -> Signer:
    key = load_or_make_key(directory / f"{name}.key")
    issued = authority.issue_node(name, role, key.public_key(), at, DAY)
    write_private(directory / f"{name}.crt", issued.pem.encode())
    return Signer(directory / f"{name}.key", directory / f"{name}.crt")
