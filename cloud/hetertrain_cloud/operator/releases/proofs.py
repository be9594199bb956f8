"""Verifies the control plane's proof that a publisher has signed a release."""

import base64
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

from hetertrain_cloud.client import routes
from hetertrain_cloud.operator.transport import Client
from hetertrain_core.base.errors import ControlError, CredentialError
from hetertrain_core.protocol.frames import unpack_as
from hetertrain_core.releases.messages import Publishers, Release
from hetertrain_core.releases.packages.packages import check_release, digest_of
from hetertrain_core.releases.release import Manifest

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.releases import Proof

EARLIER_MAX = 200
"""A search for an earlier release asks for this many proofs at most."""


@dataclass(frozen=True, slots=True)
class Proven:
    """A release whose signature was verified. Every field comes from the signed bytes."""

    text: bytes
    manifest: Manifest
    is_shadow: bool
    publisher: str
    publishers: Publishers


def name_of(manifest: Manifest) -> str:
    """Return the name of a manifest's release, such as ``fuel-3``."""
    return f"{manifest.job}-{manifest.number}"


def verify(proof: Proof, name: str, fleet_key: str | None) -> Proven:
    """Verify an answer to ``GET /releases/NAME/proof``.

    Args:
        proof: the answer.
        name: the release that it must prove.
        fleet_key: the fleet key's fingerprint. With None, any fleet's key is accepted, and the
            caller must have it compared.

    Raises:
        CredentialError: the signature is wrong, or is that of another release.
    """
    signed = Release(
        manifest=proof.manifest.encode(),
        publisher=proof.publisher,
        publishers=base64.b64decode(proof.publishers),
        signature=base64.b64decode(proof.signature),
    )
    if fleet_key is None:
        fleet_key = digest_of(unpack_as(Publishers, signed.publishers).fleet_key)
    is_shadow = bool(proof.is_shadow)
    publishers = check_release(signed, fleet_key, is_shadow=is_shadow)
    manifest = Manifest.model_validate_json(signed.manifest)
    if name_of(manifest) != name:
        raise CredentialError(f"the signed manifest is that of {name_of(manifest)}, not of {name}")
    return Proven(signed.manifest, manifest, is_shadow, signed.publisher, publishers)


def fetch(client: Client, name: str, fleet_key: str) -> Proven:
    """Download and ``verify`` the proof of a release."""
    return verify(client.send(routes.show_proof(name)), name, fleet_key)


def earlier(client: Client, model: str, number: int, fleet_key: str) -> Iterator[Proven]:
    """Yield a model's releases before ``number`` that this fleet has signed, the newest first."""
    for each in range(number - 1, 0, -1)[:EARLIER_MAX]:
        try:
            yield fetch(client, f"{model}-{each}", fleet_key)
        except CredentialError:
            continue  # The fleet key may have been replaced since.
        except ControlError as error:
            if error.problem != "release_unsigned":
                raise
