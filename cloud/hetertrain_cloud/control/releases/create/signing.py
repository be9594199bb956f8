"""Verifies a publisher's signature, with which a release begins or a shadow is promoted."""

from pydantic import Base64Bytes, Field

from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.control.db.tables import Release
from hetertrain_cloud.control.releases import releases as rules
from hetertrain_cloud.control.releases import shadows
from hetertrain_cloud.control.releases.acceptance import settle
from hetertrain_cloud.control.releases.create import measurements
from hetertrain_cloud.control.releases.create.refusals import of_promotion
from hetertrain_cloud.decisions.lifecycle import Phase
from hetertrain_cloud.schemas.acceptance import AcceptedCodes
from hetertrain_cloud.schemas.fields import Body, Name
from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.protocol.frames import unpack_as
from hetertrain_core.releases.messages import Publishers
from hetertrain_core.releases.messages import Release as SignedRelease
from hetertrain_core.releases.packages.packages import check_release, digest_of


class NewSignature(Body):
    """A publisher's signature of a manifest."""

    publisher: Name
    publishers: Base64Bytes = Field(
        strict=False, description="the signed list that names the publisher, in Base64"
    )
    signature: Base64Bytes = Field(strict=False, description="in Base64")
    accept: AcceptedCodes = Field([])


class NewPromotion(NewSignature):
    """A publisher's signature that lets vehicles use a shadow."""

    share: float | None = Field(
        None, gt=0, le=1, description="of the vehicles in the first stage; unset: the shadow's"
    )


class NewRetry(Body):
    """A publisher's signature that offers a release again. It covers `hetertrain retry`, a space,
    the number, a line feed and the manifest.
    """

    number: int = Field(
        ge=1, lt=1 << 53, description="greater than any before, such as the seconds since 1970"
    )
    publisher: Name
    publishers: Base64Bytes = Field(
        strict=False, description="the signed list that names the publisher, in Base64"
    )
    signature: Base64Bytes = Field(strict=False, description="in Base64")


def sign(change: Change, name: str, given: NewSignature, *, needs_approval: bool) -> Release:
    """Give a release its signature, unless it fails for its files (``measurements.judge``).

    Raises:
        ProblemError: 404; 409, its state does not allow it; 422, the signature is invalid.
    """
    release = change.find(Release, name)
    signed = _signed(release, given, is_shadow=release.origin.is_shadow)
    if measurements.judge(change, release, given.accept):
        rules.sign(change, release, signed, needs_approval=needs_approval)
    return release


def promote(change: Change, name: str, given: NewPromotion, *, needs_approval: bool) -> Release:
    """Begin a shadow's rollout, and record how the shadow has compared.

    Raises:
        ProblemError: 404; 409, its state does not allow it; 422, the signature is invalid.
    """
    release = change.find(Release, name)
    signed, status = _signed(release, given), shadows.status_of(change.transaction, release)
    if release.state == Phase.SHADOW:
        is_compared = status is not None and status.verdict != "waiting"
        of_file = measurements.of_promotion(release.origin, is_compared=is_compared)
        settle(
            change, release, [*of_promotion(name, release.origin, status), *of_file], given.accept
        )
    rules.promote(
        change,
        release,
        signed,
        status.to_store() if status else {},
        share=given.share,
        needs_approval=needs_approval,
    )
    return release


def retry(change: Change, name: str, given: NewRetry) -> Release:
    """Give the vehicles that have rolled a release back one more trial.

    Raises:
        ProblemError: 404; 409, its state does not allow it; 422, the signature is invalid.
    """
    release = change.find(Release, name)
    rules.retry(change, release, _signed(release, given, retry=given.number), given.number)
    return release


def _signed(
    release: Release, given: NewSignature | NewRetry, *, is_shadow: bool = False, retry: int = 0
) -> SignedRelease:
    """Return the message for vehicles, unless all would refuse its signature. Which fleet key they
    know, only they know.
    """
    signed = SignedRelease(
        manifest=release.manifest.encode(),
        publisher=given.publisher,
        publishers=given.publishers,
        signature=given.signature,
        packed=tuple((file, base, way) for file, base, way in release.packed),
    )
    try:
        names = unpack_as(Publishers, signed.publishers)
        check_release(signed, digest_of(names.fleet_key), is_shadow=is_shadow, retry=retry)
    except HetertrainError as error:
        raise ProblemError(422, "signature_invalid", str(error)) from error
    return signed
