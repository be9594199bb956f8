"""Decides whether a publisher signs a rule that the cloud has filled in."""

from contextlib import suppress
from typing import TYPE_CHECKING

from hetertrain_cloud.decisions.default_rule import REPORTS, is_default_rule
from hetertrain_cloud.operator.releases import proofs
from hetertrain_cloud.operator.releases.publishers import Keys
from hetertrain_cloud.operator.transport import Client
from hetertrain_core.base.errors import CredentialError
from hetertrain_core.releases.release import chosen_watch

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.releases import ReleaseStory


def agreed_rule(
    client: Client, release: ReleaseStory, watch: str | None, reports: int | None
) -> tuple[str, int]:
    """Return the rule and the number of reports that a new release's manifest must state.

    Args:
        client: the control plane.
        release: as the cloud has created it, with a name that was checked.
        watch: the value of ``--watch``, if it was given.
        reports: that of ``--reports``.

    Raises:
        CredentialError: the cloud's rule is no default rule, and no current publisher has signed
            it for an earlier release of the model.
    """
    if watch is not None or not release.watch:
        return chosen_watch(watch or ""), reports or REPORTS
    rule, needed = str(release.watch), reports or int(release.reports_min)
    headline = release.origin.headline
    declared = {headline.name: headline.direction} if headline else None
    with suppress(ValueError):
        if is_default_rule(rule, REPORTS if reports else needed, declared):
            return rule, needed
    keys, (model, _, number) = Keys.here(), release.name.rpartition("-")
    if any(
        each.manifest.watch == rule
        and (reports or each.manifest.reports) == needed
        and not each.is_shadow
        and not keys.has_revoked(each.publisher, each.publishers)
        for each in proofs.earlier(client, model, int(number), keys.fleet_key)
    ):
        return rule, needed
    raise CredentialError(
        f"not signed: the cloud has chosen the rule {rule!r} with {needed:,} reports, which is no "
        f"default rule, and which no current publisher has signed for {model}. Cancel "
        f"{release.name} with hetertrain release rollback, and give the rule with --watch"
    )
