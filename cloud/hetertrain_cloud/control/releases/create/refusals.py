"""What is known against a new release or a promotion. Each of these refusals can be accepted."""

from collections.abc import Iterator, Sequence

from hetertrain_cloud.control.coverage.result import caution
from hetertrain_cloud.control.db.origin import Origin
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.jobs.doubts import release_doubts, reversed_rule
from hetertrain_cloud.control.queries.job_results import JobResults
from hetertrain_cloud.control.releases.create.held_out import (
    TOLERANCES,
    Data,
    HeldOutContest,
    contests,
)
from hetertrain_cloud.control.releases.create.lineage import parent_of
from hetertrain_cloud.control.releases.releases import NewRelease
from hetertrain_cloud.control.stores import Stores
from hetertrain_cloud.schemas.coverage import Coverage
from hetertrain_cloud.schemas.shadows import DifferenceShown, ShadowStatus
from hetertrain_cloud.store.history import JobHistory
from hetertrain_cloud.store.records.code_record import is_untrained
from hetertrain_cloud.text import release_text
from hetertrain_cloud.text.figure_text import number
from hetertrain_core.base.acceptance import Finding
from hetertrain_core.base.text import first_of, many
from hetertrain_core.evaluation.difference import (
    BROKEN_FACTOR,
    GROUP_TOLERANCE,
    TOLERANCE,
    Difference,
    contrast_of,
    ratio_of,
)
from hetertrain_core.evaluation.evaluation import DOMINANCE_NODES_MIN, Headline

GROUPS_SHOWN = 5
BROKEN_MAX = 2
"""So many vehicles may have a broken sensor without holding up a fleet's releases."""
_DATA: dict[Data, str] = {
    "same": "on the same held-out data",
    "alike": "on held-out data of the same size",
    "later": "on earlier held-out data than the release's",
}


def of_rules(headline: Headline | None, *, watch: str = "", worst: str | None) -> list[Finding]:
    """Refuse the rules that ask for bad values."""
    found = reversed_rule("--watch", watch, headline), reversed_rule("--worst", worst, headline)
    return [each for each in found if each]


def of_version(
    stores: Stores,
    job: Job,
    wanted: NewRelease,
    version: int,
    digest: str,
    coverage: Coverage | None,
) -> tuple[list[Finding], list[str]]:
    """Return what is known against a version, and the doubts about it that nothing can settle."""
    history, parent = JobResults(stores, job), parent_of(job)
    # A shadow of a release's own weights tries out another export of them.
    is_meant = wanted.version is not None or (wanted.shadow and parent and parent["is_whole"])
    found = [] if is_meant else _of_best(history, job.name, version)
    doubts = [] if found else release_doubts(history, job.name, version, best=history.best())
    if headline := history.headline():
        compared = list(contests(stores, job, headline, wanted, version, digest))
        found += _of_contests(headline.name, version, compared)
        if (
            names := [each.release.name for each in compared if not each.fleet]
        ) and not wanted.shadow:
            doubts.append(
                f"version {version} and {', '.join(names)} have no comparable held-out results, "
                "so only vehicles can tell which is better"
            )
    # The vehicles that have dropped out may be outside a narrower audience.
    is_whole = wanted.labels.items() <= job.specification["eligible_labels"].items()
    is_strict = wanted.if_better is not None
    poor = _of_coverage(job, version, coverage, is_strict=is_strict) * (is_whole or is_strict)
    return [*found, *poor], [*([] if poor else caution(coverage)), *doubts]


def _of_best(history: JobHistory, job: str, version: int) -> list[Finding]:
    """Refuse a best version that has an initial model's weights."""
    if not is_untrained(history, version):
        return []
    finding = f"the best version, {version}, is untrained: it has an initial model's weights"
    headline, rows = history.headline(), history.metrics(1)
    if headline and (own := history.measured(version).get(headline.name)) is not None:
        finding += f", and its {headline.name} is {number(own)}"
        for row in (each for each in rows if each["version"] > version):
            finding += (
                f" against {number(row['metrics'].get(headline.name))} of version {row['version']}"
            )
    remedy = (
        f"Let the job train, and see hetertrain job status {job}. If this is a pretrained model "
        f"that you want to release, name it with --version {version}"
    )
    return [Finding("version_untrained", finding, remedy)]


def _of_coverage(
    job: Job, version: int, coverage: Coverage | None, *, is_strict: bool
) -> list[Finding]:
    """Refuse a version whose results are only those of the vehicles that did not drop out.

    Enough sound vehicles outvote two broken sensors. A vehicle that declines to train says nothing
    against the model, and nobody can make its owner agree. If it ``is_strict``, such a vehicle
    counts too, and only one may be lost.
    """
    if coverage is None or not coverage.is_biased:
        return []
    failed = coverage.failed
    if is_strict:
        is_poor = failed + coverage.declined > 1 or coverage.covered < DOMINANCE_NODES_MIN
    else:
        is_poor = failed > coverage.covered or failed > max(BROKEN_MAX, coverage.eligible / 10)
    finding = f"version {version} covers only {coverage.text}"
    remedy = f"Fix or exclude these vehicles: see hetertrain job status {job.name}"
    return [Finding("coverage_poor", finding, remedy)] * is_poor


def _of_contests(
    metric: str, version: int, compared: Sequence[HeldOutContest]
) -> Iterator[Finding]:
    """Refuse a version that is clearly worse than a release in use, or else in some groups."""
    for each in compared:
        other = f"{each.release.name} (version {each.release.version})"
        worse, data = f"version {version} is clearly worse than {other}", _DATA[each.data]
        tolerance = TOLERANCES[each.data]
        ranked = sorted(each.groups.items(), key=lambda pair: (-pair[1].contrast, pair[0]))
        limit = max(GROUP_TOLERANCE, tolerance), len(ranked)
        if each.fleet and each.fleet.is_worse(tolerance):
            remedy = "Release a better version, or compare the two in vehicles with --shadow"
            finding = f"{worse} {data}: its {metric} is {_figures(each.fleet)}"
            yield Finding("version_worse", finding, remedy)
        elif groups := {label: own for label, own in ranked if own.is_worse(*limit)}:
            where = many(len(groups), "group")
            named = [f"{_figures(own)} where {label}" for label, own in groups.items()]
            finding = f"{worse} in {where}, {data}: its {metric} is {first_of(named, GROUPS_SHOWN)}"
            remedy = "Let these vehicles train, or release it only to others with --to"
            yield Finding("group_worse", finding, remedy)


def _figures(found: Difference) -> str:
    num = found.vehicles + found.failing
    if found.failing > found.vehicles:
        return f"not finite on {found.failing:,} of {many(num, 'vehicle')}"
    return f"{number(found.new)} against {number(found.old)}" + f" on {num:,} vehicles" * (num > 1)


def of_promotion(name: str, origin: Origin, shadow: ShadowStatus | None) -> list[Finding]:
    """Refuse a shadow that is worse or failing, also in a group.

    What was known against its version counts too, unless the vehicles have found it good.
    """
    found = list(_of_shadow(name, shadow)) if shadow else []
    if shadow is None or not _is_vindicated(shadow):
        wait = "Let the shadow run until vehicles show that it is no worse, or roll it back"
        found += [Finding(each.code, each.text, wait) for each in origin.deferred]
    return found


def _of_shadow(name: str, shadow: ShadowStatus) -> Iterator[Finding]:
    remedy = f"End it with hetertrain release rollback {name} REASON"
    if shadow.verdict in ("worse", "failing"):
        code = "shadow_worse" if shadow.verdict == "worse" else "shadow_failing"
        yield Finding(
            code, f"the shadow {name} is {shadow.verdict}: {_result(shadow, shadow)}", remedy
        )
        return
    groups = shadow.groups.items()
    for code, verdict, labels in (
        ("shadow_failing", "failing", [n for n, each in groups if _is_failing(each)]),
        ("shadow_worse", "worse", [n for n, each in groups if _is_worse(shadow, each)]),
    ):
        if named := [f"{n} ({_result(shadow, shadow.groups[n])})" for n in labels]:
            finding = f"the shadow {name} is {verdict} where {first_of(named, GROUPS_SHOWN)}"
            yield Finding(code, finding, remedy)


def _result(shadow: ShadowStatus, found: DifferenceShown) -> str:
    """Write a comparison's figures, without the names of vehicles."""
    if found.verdict == "failing":
        of_all = many(found.failing + found.vehicles, "vehicle")
        return f"it crashes or gives no finite result in {found.failing:,} of {of_all}"
    ratio = release_text.change(found)
    return f"its {shadow.metric or 'error'} ratio is {ratio} on {many(found.vehicles, 'vehicle')}"


def _is_failing(group: DifferenceShown) -> bool:
    return group.verdict == "failing" and group.failing > BROKEN_MAX


def _is_worse(shadow: ShadowStatus, group: DifferenceShown) -> bool:
    """Tell whether a group is worse by more than chance makes one of all these groups."""
    if group.verdict != "worse" or not group.interval or group.vehicles < 2:
        return False
    usual, own = abs(shadow.active or 0.0), abs(group.active or 0.0)
    is_apart = own > BROKEN_FACTOR * usual if shadow.direction == "min" else 2 * own < usual
    if is_apart and group.vehicles <= 2 * BROKEN_MAX:
        return False  # The active model is far off too, as with broken sensors.
    low, high = (contrast_of(end, 1.0) for end in group.interval)
    found = Difference(contrast=abs(low + high) / 2, radius=(high - low) / 2)
    return found.is_worse(ratio_of(_tolerance(shadow, GROUP_TOLERANCE)), len(shadow.groups))


def _is_vindicated(shadow: ShadowStatus) -> bool:
    """Tell whether vehicles have found a shadow at most a little worse than the active model."""
    if shadow.has_limit or not shadow.interval or not shadow.direction:
        return False
    worst = shadow.interval[shadow.direction == "min"]
    loss = contrast_of(worst, 1.0) * (1 if shadow.direction == "min" else -1)
    return loss <= _tolerance(shadow, TOLERANCE)


def _tolerance(shadow: ShadowStatus, factor: float) -> float:
    """Return the contrast of the shadow's metric at which its error has grown by a factor."""
    score = shadow.active or 0.0
    if shadow.direction == "min" or not 0 < score <= 100:
        return contrast_of(factor, 1.0)
    error = (1.0 if score <= 1 else 100.0) - score
    return contrast_of(score, max(score - (factor - 1) * error, 0.0))
