"""Refuses a step of a release that has a known fault, or records the user who accepted it."""

from collections.abc import Collection, Sequence

from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.origin import Accepted
from hetertrain_cloud.control.db.problems import ProblemError, time_text
from hetertrain_cloud.control.db.tables import Release
from hetertrain_core.base.acceptance import RELEASE_REFUSALS, Finding, refusal_text


class NotAcceptedError(ProblemError):
    """Refusals that apply and were not accepted. The problem's code is that of the first."""

    def __init__(self, refusals: Sequence[Finding]) -> None:
        super().__init__(409, refusals[0].code, refusal_text(refusals))


def settle(
    change: Change, release: Release, refusals: Sequence[Finding], accept: Collection[str]
) -> None:
    """Record the ``refusals`` in a release's origin and the audit trail, if all are accepted.

    Raises:
        NotAcceptedError: ``accept`` lacks the code of some, which undoes the whole change.
    """
    assert all(each.code in RELEASE_REFUSALS for each in refusals), "users must be able to name it"
    if standing := [each for each in refusals if each.code not in accept]:
        raise NotAcceptedError(standing)
    for each in refusals:
        said = {"code": each.code, "text": each.text}
        accepted = Accepted(**said, by=change.actor, at=time_text(change.now))
        release.origin = release.origin.changed(accepted=[*release.origin.accepted, accepted])
        change.note("refusal_accepted", release, after=said)
