"""Which releases the fleet's vehicles run, by their last reports."""

from collections import Counter
from collections.abc import Collection

from sqlalchemy import case, func, select
from sqlalchemy.orm import Session as Transaction
from sqlalchemy.orm import load_only

from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.origin import Origin
from hetertrain_cloud.control.db.tables import Node, Release, ReleaseVerdict
from hetertrain_cloud.control.releases.production_error import status_of
from hetertrain_cloud.control.releases.releases import IS_VEHICLE
from hetertrain_cloud.control.releases.verdicts import has_code
from hetertrain_cloud.decisions.lifecycle import Phase
from hetertrain_cloud.schemas.nodes import NodeRelease
from hetertrain_cloud.schemas.releases import IN_USE_MAX, HeldOut, ModelsInUse, Reach, ReleaseInUse
from hetertrain_core.releases.phrases import reworded
from hetertrain_core.releases.standing import ReasonCode, Standing

_STATE = ReleaseVerdict.state
_IS_ACTIVE = _STATE.in_((Standing.IN_USE, Standing.DAMAGED)) | (
    # A vehicle that waits to roll a release back still runs it; one that waits to start does not.
    (_STATE == Standing.WAITING)
    & (ReleaseVerdict.is_good.is_(False) | has_code(ReasonCode.RECALLED))
)
_KINDS = (
    _IS_ACTIVE,
    _STATE == Standing.SHADOW,
    _STATE == Standing.UNDISCLOSED,
    _IS_ACTIVE & (ReleaseVerdict.reports > 0),
)
_PART = case(
    (
        _IS_ACTIVE,
        case(
            ((_STATE != Standing.IN_USE) | ReleaseVerdict.is_good.is_(False), "failed"),
            (ReleaseVerdict.is_good.is_(None), "unjudged"),
            (ReleaseVerdict.is_unchecked, "unchecked"),
            else_="passed",
        ),
    ),
    else_="",
)
"""Of a vehicle that runs a release, what it has found; else empty."""
_READ = (
    *(Release.job, Release.model, Release.state, Release.shares, Release.stage),
    *(Release.field, Release.origin_json),
)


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
        items = [_shown(each, *counts.get(each.name, (0, 0, 0, 0))) for each in releases]
        items = [each for each in items if each.vehicles or each.field.state != "ended"]
        return ModelsInUse(
            items=items[:IN_USE_MAX],
            total=len(items),
            vehicles=transaction.scalar(select(func.count(Node.name)).where(IS_VEHICLE)) or 0,
            with_model=transaction.scalar(served) or 0,
        )


def reach(transaction: Transaction, release: Release) -> Reach | None:
    """Count a release's target vehicles by what they do with it. The database counts them."""
    if release.state == Phase.FAILED or release.tally is not None:
        return None
    fits = (Node.labels[key].as_string() == value for key, value in release.labels.items())
    is_own = (ReleaseVerdict.node == Node.name) & (ReleaseVerdict.release == release.name)
    each = select(_STATE, _PART.label("part")).select_from(Node).outerjoin(ReleaseVerdict, is_own)
    kinds = each.where(IS_VEHICLE, *fits).subquery().c
    target, running, others = 0, Counter[str](), dict[str, int]()
    counted = select(kinds.state, kinds.part, func.count()).group_by(*kinds)
    for state, part, num in transaction.execute(counted):
        target += num
        if part:
            running[part] += num
        elif state is not None:
            others[state] = num
    return Reach(
        target=target,
        running=running.total(),
        passed=running["passed"],
        unchecked=running["unchecked"],
        failed=running["failed"],
        others=dict(sorted(others.items())),
    )


def installed(transaction: Transaction, nodes: Collection[str]) -> dict[str, list[NodeRelease]]:
    """Return the releases that each of some nodes runs, or may run undisclosed, newest first."""
    columns = Release.name, Release.job, Release.version, _STATE, ReleaseVerdict.why
    query = select(ReleaseVerdict.node, *columns).join(Release).order_by(Release.created_at.desc())
    own = ReleaseVerdict.node.in_(nodes), _IS_ACTIVE | (_STATE == Standing.UNDISCLOSED)
    found: dict[str, list[NodeRelease]] = {node: [] for node in nodes}
    for row in transaction.execute(query.where(*own)):
        found[row.node].append(NodeRelease.of(row, why=reworded(row.why)))
    return found


def _shown(
    release: Release, num_active: int, num_shadow: int, undisclosed: int, reporting: int
) -> ReleaseInUse:
    field = status_of(release)
    return ReleaseInUse.of(
        release,
        vehicles=num_shadow if release.state == Phase.SHADOW else num_active,
        undisclosed=undisclosed,
        reporting=reporting,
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
    coverage, basis = origin.coverage or {}, origin.measured or figure
    return HeldOut(
        metric=metric,
        value=origin.metrics[metric],
        direction=headline.direction if headline and headline.name == metric else None,
        basis=basis.basis if basis else "",
        poor_coverage=coverage["text"] if coverage.get("is_poor") else "",
        is_before_export=bool(origin.export_caveat),
    )
