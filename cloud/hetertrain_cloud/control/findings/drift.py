"""How a job's best and released versions compare, and whether its data has drifted.

Drift makes an unchanged model worse, whereas divergence makes new versions worse than old ones on
the same data. So the remedy for drift is to train on, and not to roll back. Where both
hold, the divergence must end first.
"""

from dataclasses import dataclass
from datetime import UTC, datetime

from hetertrain_cloud.control.db.tables import Job, Release
from hetertrain_cloud.control.jobs.headline import job_headline
from hetertrain_cloud.control.releases.released_versions import in_use_of, releases_of, rolled_back
from hetertrain_cloud.control.stores import Stores
from hetertrain_cloud.schemas.evaluations import ComparedShown, ComparisonShown, DriftShown
from hetertrain_cloud.store.records.code_record import code_at
from hetertrain_cloud.store.records.comparison_record import (
    COMPARISON_NOTE,
    Compared,
    ModelComparison,
)
from hetertrain_cloud.text.comparison_text import verdict_text
from hetertrain_cloud.text.figure_text import number
from hetertrain_cloud.text.production_text import IF_RETRAINING_FAILS, successor_command

WORTHWHILE_GAIN = 0.03
"""From this gain over a released model that has drifted, the advice is to replace it."""


@dataclass(frozen=True, slots=True)
class Drift:
    """A model that is clearly worse on the present data than it first was."""

    metric: str
    version: int
    release: str | None
    """The release in use that has this version; None: there is none."""
    first: float
    value: float
    is_replaceable: bool
    """The model is released, and the best version is worth releasing in its place."""
    text: str
    advice: str


@dataclass(frozen=True, slots=True)
class Standings:
    """A job's newest comparison, with what the control plane knows of its models."""

    comparison: ModelComparison
    metric: str
    releases: dict[int, str]
    """By version, the name of its newest release in use."""
    drift: Drift | None
    successor_command: str | None
    """It replaces a release in use by a better one, on the same terms; None: none is in use."""


def standings_of(stores: Stores, job: Job, *, is_diverging: bool) -> Standings | None:
    """Describe a job's newest comparison; None: it has none, as with private evaluations.

    If the job ``is_diverging`` too, the advice on drift follows on from the advice on that.
    """
    history = stores.history(job.name)
    comparison = COMPARISON_NOTE.read(history)
    if comparison is None or (headline := job_headline(stores, job).applied) is None:
        return None
    with stores.database.read() as transaction:
        releases = releases_of(transaction, job)
        used = {each.version: each for each in reversed(in_use_of(transaction, releases))}
    names = {version: each.name for version, each in used.items()}
    best, drift = comparison.best, None
    # What vehicles run matters most, and then what they would get. A replaced model does not.
    relevant = (comparison.of(version) for version in (*names, best))
    if model := next((each for each in relevant if each and each.has_drifted), None):
        is_taken_back = best in rolled_back(releases)
        drift = _drift(
            job,
            headline.name,
            model,
            used,
            best,
            is_taken_back=is_taken_back,
            is_diverging=is_diverging,
        )
    replaced = used.get(drift.version) if drift else None
    replaced = replaced or max(used.values(), key=lambda each: each.number, default=None)
    command = None
    if replaced is not None:
        is_comparable = replaced.version >= code_at(history).first_version
        command = _successor_command(job, replaced, is_comparable=is_comparable)
    return Standings(comparison, headline.name, names, drift, command)


def _successor_command(job: Job, release: Release, *, is_comparable: bool = True) -> str:
    terms = release.job, release.labels, job.specification["eligible_labels"]
    return successor_command(*terms, is_comparable=is_comparable)


def _drift(
    job: Job,
    metric: str,
    model: Compared,
    used: dict[int, Release],
    best: int,
    *,
    is_taken_back: bool,
    is_diverging: bool,
) -> Drift:
    """Describe a model's drift; ``is_taken_back``: the best version was taken back."""
    release = used[model.version].name if model.version in used else None
    assert model.first is not None, "drift is a change from the first score"
    assert model.score is not None, "to the present one"
    first, value, gain = model.first.value, model.score.value, model.gain
    name = f"version {model.version}" + (f" ({release})" if release else "")
    what = f"the median {metric}" if model.score.is_median else metric
    text = f"{what} of {name} was {number(first)}, and is {number(value)} on the current data"
    is_beaten = gain is not None and gain.reaches(WORTHWHILE_GAIN)
    is_replaceable = is_beaten and not is_taken_back and best not in used
    advice = []
    if gain is not None and is_beaten:
        beats = verdict_text(metric, gain, f"version {model.version}")
        advice.append(f"The best version, {best}, {beats}.")
    if is_replaceable:
        advice.append(f"Release it: `{_successor_command(job, used[model.version])}`.")
    elif is_beaten and best in used:
        advice.append(f"It is released as {used[best].name}, but not yet for all vehicles.")
    elif not is_diverging:
        advice.append(
            "Let the job keep training on the new data."
            if job.wanted == "running" and job.state != "completed"
            else f"Let the job train on the new data: `hetertrain job start {job.name}`."
        )
        advice.append(IF_RETRAINING_FAILS)
    advice.append(
        "The job's new versions also diverge: follow the advice on that first, and then let the "
        "job train on the new data."
        if is_diverging
        else "Neither a rollback nor a lower learning rate cures drift."
    )
    return Drift(
        metric, model.version, release, first, value, is_replaceable, text, " ".join(advice)
    )


def comparison_shown(found: Standings | None) -> ComparisonShown | None:
    """Describe a job's newest comparison; None: it has none."""
    if found is None:
        return None
    models = [
        ComparedShown(
            version=each.version,
            release=found.releases.get(each.version),
            value=each.figure,
            gain=each.gain.share if each.gain else None,
            nodes=each.gain.nodes if each.gain else 0,
            is_of_one_node=each.gain is not None and each.gain.is_of_one_node,
            method=each.gain.method if each.gain else None,
            perfect=each.gain.perfect if each.gain else None,
            num_ranked=each.gain.num_ranked if each.gain else 0,
            num_worse=each.gain.num_worse if each.gain else None,
        )
        for each in found.comparison.models
    ]
    at = datetime.fromtimestamp(found.comparison.at, UTC)
    return ComparisonShown(
        at=at,
        metric=found.metric,
        best=found.comparison.best,
        models=models,
        successor_command=found.successor_command,
    )


def drift_shown(found: Standings | None) -> DriftShown | None:
    """Describe the drift of a job's data; None: there is none."""
    return None if found is None or found.drift is None else DriftShown.of(found.drift)
