"""Decides whether a publisher signs a manifest, and returns the request's body with the signature.

Nothing here contacts the cloud, so a command checks the same whether it has asked the cloud or
read a saved answer.
"""

import base64
import sys
import time
from collections.abc import Iterable
from typing import TYPE_CHECKING

from hetertrain_cloud.decisions.lifecycle import Phase
from hetertrain_cloud.operator.releases.proofs import Proven, name_of
from hetertrain_cloud.operator.releases.publishers import Keys, Signer
from hetertrain_cloud.operator.releases.release_terms import ReleaseTerms, read_manifest
from hetertrain_cloud.text.labels import label
from hetertrain_core.base.errors import ControlError, CredentialError
from hetertrain_core.base.text import printable
from hetertrain_core.releases.packages.packages import sign_release

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.releases import ReleaseStory

SERIAL_LEAD_MAX = 86_400_000
"""A serial is a time in milliseconds, by a clock that may be a day ahead of this machine's."""


def first_signature(
    release: ReleaseStory, signer: Signer, terms: ReleaseTerms, earlier: Iterable[Proven]
) -> dict[str, object]:
    """Sign the manifest that the cloud has made, if it states exactly these terms.

    A serial from the future is refused, unless it must follow that of an ``earlier`` release.
    Vehicles would prefer such a release to all later ones, even after the cloud is restored.
    """
    if not (text := release.manifest.encode()):
        raise ControlError("release_not_unsigned", f"{terms.name} is {label(release.state)}")
    manifest = read_manifest(text)
    terms.require(stated := ReleaseTerms.of(manifest, shadow=terms.shadow))
    least = manifest.serial - SERIAL_LEAD_MAX
    if least > 1000 * time.time() and all(least > each.manifest.serial for each in earlier):
        raise CredentialError(
            "not signed: the manifest's serial is more than a day in the future. Check the clocks "
            "of this machine and the cloud, roll the release back, and create it again"
        )
    return _signature(text, signer, stated)


def promotion(proven: Proven, signer: Signer) -> dict[str, object]:
    """Sign for use the very manifest that a current publisher has signed as a shadow."""
    if not proven.is_shadow:
        text = f"{name_of(proven.manifest)} is signed for use already, and is not a shadow"
        raise ControlError("release_not_shadow", text)
    _check_not_revoked(proven, "Roll the shadow back, and create the release again")
    return _signature(proven.text, signer, ReleaseTerms.of(proven.manifest, shadow=False))


def retry(proven: Proven, signer: Signer, last_number: int = 0) -> dict[str, object]:
    """Sign one more trial of the very manifest that a current publisher has signed for use."""
    if proven.is_shadow:
        text = f"{name_of(proven.manifest)} is signed only as a shadow"
        raise ControlError("release_not_offered", text)
    _check_not_revoked(proven, "Create the release again")
    # A restored cloud has forgotten numbers that vehicles remember, so counting would repeat them.
    number = max(int(time.time()), last_number + 1)
    terms = ReleaseTerms.of(proven.manifest, shadow=False)
    return _signature(proven.text, signer, terms, number) | {"number": number}


def warn_of(release: ReleaseStory) -> list[str]:
    """Print and return what a publisher should know before signing.

    The caveat comes last, where it is seen. Once there is a manifest, it is read from those bytes,
    because nothing makes the cloud's other fields agree with what is signed.
    """
    text = release.state != Phase.EXPORTING and release.manifest.encode()
    caveat = read_manifest(text).caveat if text else release.origin.caveat
    new = [each for each in (*release.warnings, caveat) if each]
    sys.stderr.writelines(f"warning: {printable(each)}\n" for each in new)
    return new


def _check_not_revoked(proven: Proven, remedy: str) -> None:
    if Keys.here().has_revoked(proven.publisher, proven.publishers):
        raise CredentialError(
            f"not signed: the key with which {proven.publisher} signed "
            f"{name_of(proven.manifest)} was revoked. {remedy}"
        )


def _signature(
    manifest: bytes, signer: Signer, terms: ReleaseTerms, number: int = 0
) -> dict[str, object]:
    sys.stderr.write(f"signing {printable(str(terms))}\n")
    signed = sign_release(manifest, *signer, is_shadow=terms.shadow, retry=number)
    return {
        "publisher": signed.publisher,
        "publishers": base64.b64encode(signed.publishers).decode(),
        "signature": base64.b64encode(signed.signature).decode(),
    }
