"""How a shadow compares with the active releases, from its vehicles' stored comparisons."""

from __future__ import annotations

from collections.abc import Collection
from typing import Literal

from pydantic import Field
from sqlalchemy import select
from sqlalchemy.orm import Session as Transaction

from hetertrain.core.results.evaluation import denotes_error
from hetertrain.ota.fleet_comparison import difference_of
from hetertrain.ota.release import WatchRule
from hetertrain.ota.shadow import Paired
from hetertrain.ota.stage_tally import WORSE_SHARE_MAX
from hetertrain_cloud.control.db.fields import Body
from hetertrain_cloud.control.db.tables import Release, ReleaseVerdict
from hetertrain_cloud.control.ota.field import by_label
from hetertrain_cloud.control.ota.releases import active_vehicles

Verdict = Literal["waiting", "failing", "undecided", "better", "worse", "lower", "higher"]


class DifferenceShown(Body):
    """A shadow's error beside that of the active release, in some vehicles."""

    verdict: Verdict = Field(
        description="waiting: no vehicle has enough pairs; failing: it gives no finite results in "
        "over a fifth of them; undecided: the interval includes zero; lower and higher: neither a "
        "rule nor the metric's name says which is better"
    )
    vehicles: int = Field(description="that have compared the two")
    failing: int = Field(description="further vehicles, in which the shadow has failed")
    seconds: float = Field(description="the powered time that all their pairs cover")
    value: float | None = Field(description="the shadow's mean on the median vehicle")
    active: float | None = Field(description="the same for the active release")
    change: float | None = Field(
        description="the shadow's mean less the active release's, as a share of the latter; a "
        "trimmed mean over the vehicles",
        examples=[-0.05],
    )
    margin: float | None = Field(description="half the width of its 95 % confidence interval")


class ShadowStatus(DifferenceShown):
    """A shadow's comparison: the present one, or that at its promotion."""

    metric: str = Field(description="the rule's, else the first that vehicles report")
    groups: dict[str, DifferenceShown] = Field(description="by label, as region=north")


def status_of(transaction: Transaction, release: Release) -> ShadowStatus | None:
    """Return a release's comparison; None if it has never been a shadow."""
    if (kept := release.origin.shadow) is not None:
        return ShadowStatus.model_validate(kept)
    if release.shadow_frame is None:
        return None
    fleet, said = active_vehicles(transaction), ReleaseVerdict
    query = select(said.node, said.paired, said.metrics).where(said.release == release.name)
    rows = [row for row in transaction.execute(query.order_by(said.node)) if row.node in fleet]
    if release.watch:
        rule = WatchRule.parse(release.watch)
        metric, worse = rule.metric, rule.worse
    else:  # Applications may differ in their first metric; a gateway names none.
        metric = next((name for row in rows for name in row.metrics), "")
        rows = [row for row in rows if next(iter(row.metrics), metric) == metric]
        worse, headline = int(denotes_error(metric)), release.origin.headline
        if headline and headline.name == metric:
            worse = -1 if headline.direction == "max" else 1
    found = {row.node: paired for row in rows if (paired := Paired.from_bytes(row.paired))}
    groups = {label: _shown(own, worse) for label, own in by_label(found, fleet).items()}
    return ShadowStatus(**dict(_shown(found.values(), worse)), metric=metric, groups=groups)


def _shown(results: Collection[Paired], worse: int) -> DifferenceShown:
    """``worse`` is 1 if higher values are worse, -1 if lower ones are, and 0 if that is unknown."""
    found = difference_of(results)
    verdict: Verdict
    if found.failing > WORSE_SHARE_MAX * len(results):
        verdict = "failing"
    elif found.change is None or found.margin is None:
        verdict = "waiting"
    elif abs(found.change) <= found.margin:
        verdict = "undecided"
    elif worse:
        verdict = "worse" if worse * found.change > 0 else "better"
    else:
        verdict = "higher" if found.change > 0 else "lower"
    return DifferenceShown(
        **{n: getattr(found, n) for n in DifferenceShown.model_fields if n != "verdict"},
        verdict=verdict,
    )
