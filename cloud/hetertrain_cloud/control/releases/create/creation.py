"""Creates a release: chooses its version, checks it, and records what it is made of."""

from dataclasses import asdict, replace

from sqlalchemy import select

from hetertrain_cloud.control.coverage.result import coverage_of
from hetertrain_cloud.control.db.database import find
from hetertrain_cloud.control.db.origin import Current, Origin, ReleaseFinding
from hetertrain_cloud.control.db.problems import ProblemError, conflict, not_found
from hetertrain_cloud.control.db.tables import Job, Release
from hetertrain_cloud.control.jobs.doubts import figure_doubts
from hetertrain_cloud.control.jobs.groups import check_worst, read_groups
from hetertrain_cloud.control.jobs.jobs import keep_version
from hetertrain_cloud.control.jobs.models import model_file
from hetertrain_cloud.control.nodes.fleet import FleetCensus
from hetertrain_cloud.control.queries.evaluation_view import evaluation_shown
from hetertrain_cloud.control.queries.job_results import JobResults
from hetertrain_cloud.control.queries.named_versions import best_version, version_number
from hetertrain_cloud.control.releases import releases as rules
from hetertrain_cloud.control.releases.acceptance import settle
from hetertrain_cloud.control.releases.create.evidence import check_carried, evidence_for
from hetertrain_cloud.control.releases.create.improvement import check_better
from hetertrain_cloud.control.releases.create.lineage import line_of, parent_of, successor_advice
from hetertrain_cloud.control.releases.create.refusals import of_rules, of_version
from hetertrain_cloud.control.releases.released_versions import (
    in_use,
    model_of,
    releases_of,
    rolled_back,
    stands_for,
)
from hetertrain_cloud.control.releases.releases import NewRelease, labels_for
from hetertrain_cloud.control.stores import Stores
from hetertrain_cloud.decisions.lifecycle import UNDER_WAY, Phase
from hetertrain_cloud.key_holder.key_holders import KeyHolders
from hetertrain_cloud.schemas.evaluations import HeadlineShown
from hetertrain_cloud.schemas.releases import CONTRIBUTORS_MAX, VERSIONS_COUNTED
from hetertrain_cloud.store.checkpoints import metadata_of
from hetertrain_cloud.store.records.code_record import code_at
from hetertrain_core.base.text import suggestion


def create(
    stores: Stores,
    fleet: FleetCensus,
    key_holders: KeyHolders,
    actor: str,
    wanted: rules.NewRelease,
) -> Release:
    """Store a release that waits for its export, and keep its version's model for good.

    Raises:
        ProblemError: 404, job or version is unknown; 409 or 422, it cannot be released as asked.
    """
    with stores.database.read() as transaction:
        job = find(transaction, Job, wanted.job)
        model = wanted.model or model_of(releases_of(transaction, job), job)
    # From here on, a version counts as the operator's own choice, which the best one is not.
    named = None if wanted.version == "best" else wanted.version
    wanted = wanted.model_copy(update={"model": model, "version": named})
    _check_ready(job, wanted)
    models, history = stores.models(wanted.job), JobResults(stores, job)
    if named is None:
        version = _best(wanted.job, history, key_holders)
    else:
        version = version_number(stores, wanted.job, named)
    origin = _origin(history, version)
    digest = metadata_of(model_file(models, version))["digest"]
    warnings = _check_not_rolled_back(
        stores, job, version, digest, is_default=wanted.version is None
    )
    if history.ancestry.is_discarded(version):
        warnings.append(f"version {version} has training that a rollback of the job has discarded")
    evidence = evidence_for(stores, job, version, digest, is_waived=wanted.without_metrics)
    coverage, _ = coverage_of(stores, job, version)
    if wanted.if_better is not None:
        _check_not_repeated(stores, job, wanted, version)
        origin = origin.changed(improvement=check_better(stores, job, wanted, version, evidence))
    needed = job.specification.get("release_metrics", ())
    if not wanted.without_metrics:
        check_carried(evidence, version, needed)
    current, parent, of_line = succession_of(stores, job, wanted, version)
    headline = history.headline()
    # A reversed rule fails a good model, which would hide the mistake.
    if wanted.worst is not None and all(
        each.code in wanted.accept for each in of_rules(headline, worst=wanted.worst)
    ):
        check_worst(evidence.groups, wanted.worst, current.groups if current else None)
    against, unknown = of_version(stores, job, wanted, version, digest, coverage)
    if wanted.shadow:  # A shadow does no harm until it is promoted.
        origin = origin.changed(
            deferred=[ReleaseFinding(code=r.code, text=r.text) for r in against]
        )
        against = []
    span = fleet.census(stores.now()).recording_span(job)
    if metadata_of(model_file(models, version, is_promoted=True))["digest"] != digest:
        raise conflict("version_changed", f"version {version} was evaluated just now: try again")
    shown = evaluation_shown(evidence.record)
    origin = origin.changed(
        digest=digest,
        metrics=evidence.metrics,
        groups=evidence.groups,
        headline=headline and HeadlineShown.of(headline).model_dump(),
        evaluation=shown and shown.model_dump(),
        caveat=evidence.caveat,
        coverage=coverage and coverage.model_dump(),
        doubts=[
            *unknown,
            *warnings,
            *of_line,
            *figure_doubts(history, wanted.job, evidence.metrics, evidence.record, needed),
        ],
        without_metrics=wanted.without_metrics,
        accepts=wanted.accept,
        is_shadow=wanted.shadow,
        other_interface=wanted.other_interface,
        data=span and span.model_dump(),
        current=current,
        parent=parent,
    )
    with stores.change(actor) as change:
        keep_version(change, wanted.job, version)
        release = rules.create(change, wanted, version, origin)
        # The rule may be inherited, so only the release has it.
        of_terms = of_rules(headline, watch=release.watch, worst=wanted.worst)
        settle(change, release, [*of_terms, *against], wanted.accept)
        return release


def _check_ready(job: Job, wanted: rules.NewRelease) -> None:
    """Refuse what is wrong whichever version would be chosen."""
    if wanted.if_better is not None and (wanted.version is not None or wanted.without_metrics):
        text = "if_better judges the best version by its metrics: leave out version and "
        raise ProblemError(422, "options_contradict", f"{text}without_metrics")
    if wanted.version is None and job.is_changing_code:
        text = f"{job.name} is changing its code: try again in a few seconds, or name a version"
        raise conflict("code_changing", text)


def _check_not_repeated(stores: Stores, job: Job, wanted: rules.NewRelease, version: int) -> None:
    """Keep a timer from superseding a release that is getting on with one of the same version."""
    pending = set(UNDER_WAY) - {Phase.UNSIGNED}
    with stores.database.read() as transaction:
        own, labels = releases_of(transaction, job), labels_for(transaction, wanted)
    for each in own:
        is_same = (each.model, each.version) == (wanted.model, version)
        if is_same and each.state in pending and each.labels.items() <= labels.items():
            text = f"the best version, {version}, is already under way as {each.name}"
            raise conflict("already_released", text)


def _best(job: str, history: JobResults, key_holders: KeyHolders) -> int:
    if not history.undirected and (awaited := history.awaited(key_holders)):
        raise conflict("evaluation_open", f"{job} has no best version yet, because {awaited}")
    return best_version(job, history)


def _check_not_rolled_back(
    stores: Stores, job: Job, version: int, digest: str, *, is_default: bool
) -> list[str]:
    """Refuse a model that was taken back, or return a warning if its version was asked for."""
    with stores.database.read() as transaction:
        withdrawn = rolled_back(releases_of(transaction, job)).values()
    # A rollback gives the same model another version's number.
    same = (each for each in withdrawn if version == each.version or digest == each.origin.digest)
    if (release := next(same, None)) is None:
        return []
    text = f"version {version} was rolled back as {release.name} ({release.reason})"
    if is_default:
        advice = "Let the job train a better one, or name a version with --version"
        raise conflict("version_taken_back", f"the best {text}. {advice}")
    return [text]


def _origin(history: JobResults, version: int) -> Origin:
    """Return what a version was made of."""
    row = history.row(version)
    if row is None:
        raise not_found("version", version)
    rows = history.after(max(0, version - VERSIONS_COUNTED), min(version, VERSIONS_COUNTED))
    own = replace(history.ancestry, pending=version)  # It discards all but this one's ancestors.
    shares = rules.contributors(each for each in rows if not own.is_discarded(each["version"]))
    cost = history.costs([version]).get(version)
    return Origin(
        privacy=asdict(cost) if cost else None,
        package=row["package"],
        parameters=row["parameters"] or {},
        contributors=dict(list(shares.items())[:CONTRIBUTORS_MAX]),
        num_contributors=len(shares),
    )


def succession_of(
    stores: Stores, job: Job, wanted: NewRelease, version: int
) -> tuple[Current | None, str | None, list[str]]:
    """Return ``current`` and ``parent`` for a new release's origin, and warnings about its name.

    ``current`` has the replaced model's newest results by label, if the job evaluates that model.
    Otherwise it has those with which the model was released.

    Raises:
        ProblemError: 409, a shadow would have no release to run beside.
    """
    model, history = wanted.model or job.name, stores.history(job.name)
    with stores.database.read() as transaction:
        own, line = releases_of(transaction, job), line_of(transaction, model)
        used = in_use(line, labels_for(transaction, wanted))
        replaced = min(used, key=lambda each: each.state != Phase.COMPLETE, default=None)
        names = transaction.scalars(select(Release.model).distinct()).all()
    parent = parent_of(job)
    if parent and parent["generation"] != code_at(history, version).code.generation:
        parent = None
    warnings = [] if replaced else successor_advice(job.name, parent, model)
    if model != job.name and model not in names:
        warnings.append(f"it is the first release under the name {model}{suggestion(model, names)}")
    parent_name = parent["release"] if parent else None
    if replaced is None:
        if wanted.shadow:
            text = f"a shadow runs beside a release of the same name, and {model} has none in use"
            raise conflict(
                "nothing_to_shadow", f"{text}: name one with --as, or leave out --shadow"
            )
        return None, parent_name, warnings
    if replaced.job != job.name and any(each in own and each.is_signed for each in line):
        warnings.append(f"it replaces {replaced.name}, which the job {replaced.job} has trained")
    rival = replaced.version if replaced in own else 0 if stands_for(job, replaced) else None
    groups = {} if rival is None else read_groups(stores.database, history, job.name, rival)
    if not any(each["metrics"] for each in groups.values()):
        groups = replaced.origin.groups
    elif replaced not in own:  # Changed code may make other use of version 0's weights.
        signed = replaced.origin.groups.items()
        groups |= {n: g for n, g in signed if n in groups and g.get("basis") == groups[n]["basis"]}
    return Current(release=replaced.name, groups=groups), parent_name, warnings
