"""Signs messages, and checks their signatures."""

from __future__ import annotations

import hashlib

from hetertrain_core.identity.signing import Sign


def by(name: str, role: str = "") -> Sign:
    """Signs as a node with a certificate of a role."""
    whose = f"{name} {role}".encode()
    return lambda data: (hashlib.sha256(whose + data).digest(), whose)


def check(signer: str, role: str | None, data: bytes, signature: bytes, certificate: bytes) -> bool:
    name, _, certified = certificate.decode().partition(" ")
    if name != signer or role not in (None, certified):
        return False
    return (signature, certificate) == by(signer, certified)(data)
