"""A fleet's authority, a publisher, and the signed list of publishers."""

from __future__ import annotations

from cryptography.hazmat.primitives.asymmetric import ec

from hetertrain_core.releases.packages.packages import digest_of, name_publishers, public_bytes


def new_key() -> ec.EllipticCurvePrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


FLEET, ANNA, STRANGER = new_key(), new_key(), new_key()
FINGERPRINT = digest_of(public_bytes(FLEET))
LIST = name_publishers(1, {"anna": public_bytes(ANNA)}, FLEET)
