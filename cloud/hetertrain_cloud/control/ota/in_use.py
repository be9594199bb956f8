"""Which releases the fleet's vehicles run, by their last reports."""

from __future__ import annotations

from sqlalchemy import case, func, select
from sqlalchemy.orm import load_only

from hetertrain.ota.lifecycle import Phase
from hetertrain.ota.standing import ReasonCode, Standing
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.origin import Origin
from hetertrain_cloud.control.db.tables import Node, Release, ReleaseVerdict
from hetertrain_cloud.control.ota.field import status_of
from hetertrain_cloud.control.ota.releases import IS_VEHICLE
from hetertrain_cloud.control.ota.verdicts import has_code
from hetertrain_cloud.schemas.releases import IN_USE_MAX, HeldOut, ModelsInUse, ReleaseInUse

_STATE = ReleaseVerdict.state
_IS_ACTIVE = _STATE.in_((Standing.IN_USE, Standing.DAMAGED)) | (
    # A vehicle that waits to roll a release back still runs it; one that waits to start does not.
    (_STATE == Standing.WAITING)
    & (ReleaseVerdict.is_good.is_(False) | has_code(ReasonCode.RECALLED))
)
_KINDS = _IS_ACTIVE, _STATE == Standing.SHADOW, _STATE == Standing.UNDISCLOSED
_READ = Release.job, Release.model, Release.state, Release.field, Release.origin_json


def models_in_use(database: Database) -> ModelsInUse:
    """List the releases that active vehicles run or are getting. The database counts them."""
    of_fleet = ReleaseVerdict.node.in_(select(Node.name).where(IS_VEHICLE))
    sums = (func.count(case((kind, 1))) for kind in _KINDS)
    counting = select(ReleaseVerdict.release, *sums).where(of_fleet)
    served = select(func.count(ReleaseVerdict.node.distinct())).where(of_fleet, _IS_ACTIVE)
    with database.read() as transaction:
        rows = transaction.execute(counting.group_by(ReleaseVerdict.release))
        counts = {name: nums for name, *nums in rows}
        is_listed = (
            Release.name.in_([name for name, nums in counts.items() if nums[0]])
            | Release.state.in_((Phase.SHADOW, Phase.ROLLING_OUT))
            | ((Release.state == Phase.COMPLETE) & Release.tally.is_(None))
        )
        query = select(Release).options(load_only(*_READ)).where(is_listed)
        releases = transaction.scalars(query.order_by(Release.model, Release.number.desc()))
        items = [_shown(each, *counts.get(each.name, (0, 0, 0))) for each in releases]
        items = [each for each in items if each.vehicles or each.field.state != "ended"]
        return ModelsInUse(
            items=items[:IN_USE_MAX],
            total=len(items),
            vehicles=transaction.scalar(select(func.count(Node.name)).where(IS_VEHICLE)) or 0,
            with_model=transaction.scalar(served) or 0,
        )


def _shown(release: Release, num_active: int, num_shadow: int, undisclosed: int) -> ReleaseInUse:
    field = status_of(release)
    return ReleaseInUse.of(
        release,
        vehicles=num_shadow if release.state == Phase.SHADOW else num_active,
        undisclosed=undisclosed,
        held_out=_held_out(release.origin, field.metric),
        field=field,
    )


def _held_out(origin: Origin, watched: str) -> HeldOut | None:
    """Return the held-out value of the watched metric, or else of the headline metric."""
    headline = origin.headline
    names = watched, headline.name if headline else "", *origin.metrics
    if (metric := next((name for name in names if name in origin.metrics), None)) is None:
        return None
    figure = origin.evaluation.figures.get(metric) if origin.evaluation else None
    coverage = origin.coverage or {}
    return HeldOut(
        metric=metric,
        value=origin.metrics[metric],
        direction=headline.direction if headline and headline.name == metric else None,
        basis=figure.basis if figure else "",
        poor_coverage=coverage["text"] if coverage.get("is_poor") else "",
    )
