"""The API's evaluations as text, the same in the console and on the command line.

An evaluation is None for metrics that an earlier release has stored.
"""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from hetertrain_core.base.text import delta_text, epsilon_text, many
from hetertrain_core.base.text import size as size
from hetertrain_core.learning.metrics import EXAMPLES

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.evaluations import EvaluationShown, HeadlineShown
    from hetertrain_cloud.schemas.jobs import JobShown, PrivacyShown
    from hetertrain_cloud.schemas.releases import DownloadShown, Origin, VehicleShown
    from hetertrain_cloud.schemas.versions import Group, ResultShown


NOT_RECORDED = "nodes and examples not recorded"


def number(value: float | None) -> str:
    """Write a metric's value with at least four significant digits."""
    if value is None:
        return "no value"
    if abs(value) < 1e12 and (abs(value) >= 999.95 or value == int(value)):
        return f"{value:,.0f}"
    return f"{value:#.4g}"


def ordered(names: Iterable[str], headline: HeadlineShown | None) -> list[str]:
    """Put the headline metric first, and keep the order of the others."""
    first = headline.name if headline else None
    return sorted(dict.fromkeys(names), key=lambda name: name != first)


def direction(headline: HeadlineShown) -> str:
    """Say which way the headline metric improves."""
    return f"{'lower' if headline.direction == 'min' else 'higher'} is better"


def means(
    metrics: Mapping[str, float] | None, evaluation: EvaluationShown | None
) -> dict[str, float]:
    """Return a version's values; a candidate has provisional ones in its evaluation only."""
    if evaluation is None:
        return dict(metrics or {})
    found = {name: figure.mean for name, figure in evaluation.figures.items()}
    if evaluation.is_held_out and len(found) > 1:
        found.pop(EXAMPLES, None)  # The nodes' mean count; each basis has their sum.
    return found


def basis(evaluation: EvaluationShown | None, name: str) -> str:
    """Say whose data, and how much of it, a metric rests on."""
    if evaluation is None or name not in evaluation.figures:
        return NOT_RECORDED
    figure = evaluation.figures[name]
    text = figure.basis
    if node := figure.dominant:
        text += f"; {node} dominates: {number(figure.mean_without)} without it"
    return text if evaluation.is_complete else f"{text}, provisional"


def figures(
    metrics: Mapping[str, float] | None,
    evaluation: EvaluationShown | None,
    headline: HeadlineShown | None = None,
) -> str:
    """Write a version's metrics, as "mae 12.74, r2 0.9100 (3 nodes, 410 examples)"."""
    values = means(metrics, evaluation)
    return _by_basis(values, {name: basis(evaluation, name) for name in ordered(values, headline)})


def release_basis(origin: Origin, name: str) -> str:
    """Say what one of a release's metrics rests on."""
    return origin.measurement.basis if origin.measurement else basis(origin.evaluation, name)


def release_figures(origin: Origin) -> str:
    """Write a release's metrics, as ``figures`` does a version's."""
    values = means(origin.metrics, origin.evaluation)
    names = ordered(values, origin.headline)
    return _by_basis(values, {name: release_basis(origin, name) for name in names})


def before_export(origin: Origin) -> str:
    """Write the headline metric of a measured file's model; empty if no file was measured."""
    if (found := origin.measurement) is None:
        return ""
    value = number(found.before_export.get(found.headline))
    return f"{found.headline} {value} before the export, on the same data"


def measured(row: Group | ResultShown | VehicleShown) -> dict[str, float | None]:
    """Return a node's or a group's metrics without the count of examples, which is shown apart."""
    return {name: value for name, value in row.metrics.items() if name != EXAMPLES}


def group_basis(group: Group) -> str:
    """Say what a group's metrics rest on, and name the metrics if that differs between them."""
    names: dict[str, list[str]] = {}
    for name in measured(group):
        text = group.basis.get(name)
        text = text or f"{many(group.nodes, 'node')}, examples not recorded"
        names.setdefault(text, []).append(name)
    if len(names) > 1:
        return "; ".join(f"{', '.join(each)}: {text}" for text, each in names.items())
    return next(iter(names), "no value" if group.nodes else "no answer")


def _by_basis(values: Mapping[str, float], bases: Mapping[str, str]) -> str:
    shared: dict[str, dict[str, float]] = {}
    for name, text in bases.items():
        shared.setdefault(text, {})[name] = values[name]
    return "; ".join(f"{listed(metrics)} ({text})" for text, metrics in shared.items())


def listed(metrics: Mapping[str, float | None]) -> str:
    """Write metrics without a basis, such as one node's."""
    return ", ".join(f"{name} {number(value)}" for name, value in metrics.items())


def why_no_value(evaluation: EvaluationShown | None, *, is_carried: bool = False) -> str:
    """Say why a version lacks a metric; ``is_carried``: a change of code has made the version."""
    if evaluation is None:
        return "not evaluated since the code changed" if is_carried else "not evaluated"
    return waiting(evaluation) or problems(evaluation) or "its evaluation lacks this metric"


def is_carried(job: JobShown, version: int | None) -> bool:
    """Tell whether a version is the first of a job's changed code."""
    return bool(version) and version == job.code_since


def best_result(job: JobShown) -> tuple[int | None, Mapping[str, float], EvaluationShown | None]:
    """Return a job's best version with its metrics and evaluation, even before it is saved."""
    if (unsaved := job.unsaved_best) is not None:
        return unsaved.version, means(None, unsaved), unsaved
    return job.best, job.best_metrics, job.best_evaluation


def latest_note(job: JobShown) -> str:
    """Say why the latest version is not the best, if its headline value looks better."""
    (version, metrics, of_best), headline, newest = best_result(job), job.headline, job.newest
    if version is None or headline is None or newest is None or newest.version == version:
        return ""
    of_latest = job.newest_evaluation
    best = means(metrics, of_best).get(headline.name)
    latest = means(newest.metrics, of_latest).get(headline.name)
    if best is None or latest is None or newest.version < job.code_since:
        return ""
    if of_latest is None or (latest >= best if headline.direction == "min" else latest <= best):
        return ""
    if of_latest.question:
        return "its lead is within the noise"
    if of_latest.source == "nodes":
        return "it has not beaten the best on the nodes that evaluated both"
    return "not the best, because the data has changed or its model was not saved"


def why_best_has_no_value(job: JobShown) -> str:
    """Say why a job's best version lacks the headline metric; empty: nothing is lacking."""
    headline, evaluation = job.headline, job.best_evaluation
    if job.best is None or not headline:
        return ""
    if headline.name in means(job.best_metrics, evaluation):
        return ""
    return why_no_value(evaluation, is_carried=is_carried(job, job.best))


def problems(evaluation: EvaluationShown | None) -> str:
    """Name the nodes of an evaluation that lack a value, and why."""
    if evaluation is None:
        return ""
    return _problems(evaluation.problems, evaluation.num_problems)


def group_problems(group: Group) -> str:
    """Name the nodes of a group that lack a value, and why."""
    return _problems(group.problems, len(group.problems))


def _problems(reasons: Mapping[str, str], total: int) -> str:
    return "; ".join(_with_rest([f"{node}: {why}" for node, why in reasons.items()], total))


def job_problems(job: JobShown) -> dict[str, str]:
    """Return the problems of a job's evaluations, by the versions that have them in common."""
    found: dict[str, set[int]] = {}
    for each in (job.best_evaluation, job.newest_evaluation, job.node_evaluation, job.candidate):
        if each and (text := problems(each)):
            found.setdefault(text, set()).add(each.version)
    return {
        f"version{'s' * (len(versions) > 1)} {', '.join(map(str, sorted(versions)))}": text
        for text, versions in found.items()
    }


def further_outliers(job: JobShown) -> str:
    """Count a job's outliers that the API does not name; empty: it names all."""
    more = job.num_outliers - len(job.outliers)
    if more <= 0:
        return ""
    return f"{many(more, 'more node')}: the results of a version mark each one"


def discarded(job: JobShown) -> str:
    """Count the updates that gateways' backlogs have lost; empty: there are none."""
    if not job.discarded_updates:
        return ""
    return (
        f"{many(job.discarded_updates, 'update')} that gateways had collected, because they "
        "came too late to count, or because of a rollback, or of vehicles that were suspended, "
        "excluded or revoked or left the job meanwhile"
    )


def waiting(evaluation: EvaluationShown | None) -> str:
    """Say whom an evaluation waits for; empty: it is complete."""
    if evaluation is None or evaluation.is_complete:
        return ""
    if question := evaluation.question:
        return f"{evaluation.answered:,} of {evaluation.needed:,} have answered {question}"
    text = f"{evaluation.answered:,} answered, {evaluation.needed:,} needed"
    absent = ", ".join(_with_rest(evaluation.absent, evaluation.num_absent))
    verb = "waiting for" if evaluation.is_open else "no answer from"
    return f"{text}; {verb} {absent}" if absent else text


def epsilon(privacy: PrivacyShown | None) -> str:
    """Write what a version has spent, as "3.10 of 4 (δ = 10⁻⁶)"; empty: its job is plain."""
    if privacy is None:
        return ""
    if privacy.epsilon is None:
        return "unbounded: secure aggregation without noise"
    spent = epsilon_text(privacy.epsilon)
    return f"{spent} of {privacy.epsilon_max:.4g} (δ = {delta_text(privacy.delta)})"


def key_holder(privacy: PrivacyShown | None) -> str:
    """Name a version's key holder, and say if the cloud is trusted; empty: its job is plain."""
    return "" if privacy is None else privacy.key_holder


def _with_rest(named: list[str], total: int) -> list[str]:
    return [*named, f"and {total - len(named):,} more"] if total > len(named) else named


def download(case: DownloadShown) -> str:
    """Say what a vehicle downloads of a release, given what it has."""
    text = f"{size(case.bytes)} if the vehicle already has {case.having}"
    if case.having == "nothing":
        text = f"{size(case.bytes)} in full"
    alone = [f"{name} {size(num)}" for name, num in case.formats.items() if num < case.bytes]
    return f"{text} (with model_formats: {', '.join(alone)})" if alone else text
