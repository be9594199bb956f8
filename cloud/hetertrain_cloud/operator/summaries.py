"""What the commands print of jobs, versions and releases."""

import argparse
import shlex
import sys
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from pydantic import BaseModel

from hetertrain_cloud.client.parsing import as_sent
from hetertrain_cloud.decisions.lifecycle import OFFERED, Phase
from hetertrain_cloud.operator.answers import required
from hetertrain_cloud.operator.calls import print_json, show
from hetertrain_cloud.text import (
    depot_text,
    figure_text,
    job_text,
    node_text,
    production_text,
    release_text,
)
from hetertrain_cloud.text.comparison_text import released_models
from hetertrain_cloud.text.description import Line, counts, listed, pairs
from hetertrain_cloud.text.input_text import input_facts
from hetertrain_cloud.text.job_text import coverage_text, has_poor_coverage
from hetertrain_cloud.text.labels import label
from hetertrain_cloud.text.recording_text import recording_rows, span_facts
from hetertrain_cloud.text.split_text import split_lines, why_yielding
from hetertrain_core.base.text import many, printable

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.evaluations import OutlierShown
    from hetertrain_cloud.schemas.jobs import JobShown
    from hetertrain_cloud.schemas.nodes import NodeShown
    from hetertrain_cloud.schemas.releases import ReleaseStory
    from hetertrain_cloud.schemas.shadows import ShadowStatus
    from hetertrain_cloud.schemas.versions import (
        ResultShown,
        VersionShown,
        VersionWithContributions,
    )

_HEADINGS = {
    "cell": "connected to",
    "claim": "enrolment token",
    "doing": "status",
    "is_kept": "model available",
    "is_promoted": "kept",
    "lag": "staleness",
    "measured": "evaluated version",
    "refused_jobs": "declined jobs",
    "seen_at": "last seen",
    "tier": "bandwidth class",
}
"""The fields of nodes and versions whose key in the API is not the manual's word."""


def show_job(a: argparse.Namespace, job: JobShown, conversion: BaseModel | None = None) -> None:
    """Print a job's state, its figures and the next step, and in JSON its model's conversion."""
    if a.json:
        print_json(as_sent(job) | ({"conversion": conversion.model_dump()} if conversion else {}))
    else:
        _print(a, f"Job {job.name}: {job_text.state(job).text}", _job_lines(job), _job_step(job))


def _job_lines(job: JobShown) -> Iterator[Line]:
    state, waits = job_text.state(job).text, job.waiting_for
    if state != "starting" or waits.code not in ("aggregator_starting", f"job_{job.state}"):
        yield "Waiting for" if waits.code in ("updates", "flush") else "Status", waits.text
    yield "Vehicles", f"{job.vehicles_online:,} online, {job.vehicles_eligible:,} eligible"
    yield "Activity", counts(job.vehicles_by_doing)
    yield "Gateways", f"{job.gateways_online:,} online" * bool(job.gateways_online)
    yield from listed("Split", split_lines(job))
    yield from (("Depot", text) for text in depot_text.job_lines(job.depots))
    yield from _libraries(job)
    yield from input_facts(job.input).items()
    for place, (num, code, meaning) in enumerate(recording_rows(job)):
        yield "" if place else "Recording", f"{num:,} {label(code)}: {meaning}"
    yield from span_facts(job).items()
    if job.recording and job.specification.privacy and not job.version:
        yield (
            "Warning",
            "vehicles without recordings also spend privacy budget: let them drive first",
        )
    yield from _version(job)
    yield "ε spent", figure_text.epsilon(job.privacy)
    yield "Key holder", figure_text.key_holder(job.privacy)
    if job.rollback_to is not None:
        yield "Rollback", f"to version {job.rollback_to}, pending"
    yield "Kept", ", ".join(f"version {each}" for each in job.promoted)
    yield "Replaced by", job.replaced_by or ""
    yield from _exclusions(job)
    yield "Parameters", pairs(job.specification.parameters)
    yield "Model", job.batch_norm.text if job.batch_norm else ""
    yield from _job_figures(job)
    if (job.version or job.dropouts) and not job.history_error:
        yield "Coverage", job_text.coverage(job)
    for cause in job.dropouts:
        yield cause.kind.capitalize(), cause.text
    yield from _worsening(job, state)
    for outlier in job.outliers:
        yield "Outlier", _outlier_text(outlier)
    yield "Outlier", figure_text.further_outliers(job)
    yield "Refused", pairs(job.live.refused) if job.live else ""
    yield "Supervisor", job.supervisor or ""
    yield "Restarts", str(job.restarts or "")
    for versions, text in figure_text.job_problems(job).items():
        yield "Problems", f"{versions}: {text}"
    for text in job.warnings:
        yield "Warning", text


def _version(job: JobShown) -> Iterator[Line]:
    yield "Version", job_text.version(job)
    if job.history_error and job.waiting_for.code != "history_unreadable":
        yield "History", f"unreadable: {job.history_error}"


def _libraries(job: JobShown) -> Iterator[Line]:
    if found := job.libraries:
        text = f"met on {many(found.met, 'vehicle')}, not met on {found.unmet:,}"
        yield "Libraries", f"requirements {text}, unknown on {found.unknown:,}"
        for reason, num in found.reasons.items():
            yield "", f"{many(num, 'vehicle')}: {reason}"
        if found.more_reasons:
            yield "", f"and {many(found.more_reasons, 'more reason')}"


def _worsening(job: JobShown, state: str) -> Iterator[Line]:
    if divergence := job.divergence:
        yield "Diverging" if state in ("running", "starting") else "Diverged", divergence.text
        for cause in divergence.causes:
            yield "Likely cause", cause.text
        yield "Recovery", divergence.recovery
    if drift := job.drift:
        yield "Drift", drift.text
        yield "Remedy", drift.advice


def _exclusions(job: JobShown) -> Iterator[Line]:
    excluded = job.excluded
    yield "Excluded", ", ".join(each.node for each in excluded)
    sound = [each.sound_version for each in excluded if each.sound_version is not None]
    if sound and job.rollback_to is None:
        version = min(sound)
        what = f"version {version}" + " (untrained)" * (not version)
        command = f"hetertrain version rollback {job.name} {version}"
        yield "Undo", f"{what} predates their updates. If training has suffered: {command}"
    yield "Discarded", figure_text.discarded(job)
    yield "Included", ", ".join(job.included)
    if why := job.yields:
        yield "Priority", f"other jobs get its vehicles first, because {why_yielding(why)}"


def _job_figures(job: JobShown) -> Iterator[Line]:
    headline, newest, on_nodes = job.headline, job.newest, job.node_evaluation
    if headline:
        yield "Headline", f"{headline.name}, {figure_text.direction(headline)}"
    best, metrics, evaluation = figure_text.best_result(job)
    if best is not None:
        text = figure_text.figures(metrics, evaluation, headline)
        text = text or figure_text.why_best_has_no_value(job)
        yield "Best", f"version {best}" + (f": {text}" if text else "")
        if job.unsaved_best:
            yield "", f"being saved, so a release still gets version {job.best}"
    if newest:
        yield "Latest", f"version {newest.version}: {latest_figures(job) or 'no metrics'}"
        yield "", figure_text.latest_note(job)
    yield from listed("Released", released_models(job))
    if on_nodes and on_nodes != job.newest_evaluation:
        text = figure_text.figures(None, on_nodes, headline) or "no metrics"
        yield "On nodes", f"version {on_nodes.version}: {text}"
    if candidate := job.candidate:
        heading = "Evaluating" if candidate.question else "Candidate"
        yield heading, f"version {candidate.version}: {figure_text.waiting(candidate)}"


def _job_step(job: JobShown) -> str:
    name, code, state = job.name, job.waiting_for.code, job_text.state(job).text
    if (
        state in ("failed", "silent")
        or code in ("broker_unreachable", "store")
        or job.history_error
    ):
        return "alerts"
    if job.wanted != "paused" and state != "starting" and (step := _model_step(job)):
        return step
    if job.candidate and (question := job.candidate.question):
        return f"query show {question} --wait"
    if job.wanted != "running" and job.can_continue:
        return f"job start {name}"
    if state == "completed" or job.wanted != "running":
        return f"version list {name}"
    if not job.vehicles_eligible:
        labels = job.specification.eligible_labels.items()
        return shlex.join(["enrolment-token", "create", *(f"--label={k}={v}" for k, v in labels)])
    if code == "depots":
        return "shard list"
    is_idle = code in (
        "nodes_held",
        "no_active_nodes",
        "nodes_elsewhere",
        "nodes_decline",
        "reports_overdue",
    )
    return "node list" if is_idle or "train_failed" in job.nodes_by_doing else f"job status {name}"


def _model_step(job: JobShown) -> str:
    """Return the step that follows from the job's model; empty: it has none to speak of."""
    name = job.name
    if job.replaced_by:
        return f"release show {job.replaced_by}"
    if has_poor_coverage(job) and job.dropouts:
        return f"node show {job.dropouts[0].nodes[0]}"
    if not job.best:  # Version 0 is the initial model, so there is nothing to release.
        return ""
    if job.best in job.promoted:  # It may be released already.
        return f"release list --job {name}"
    if has_poor_coverage(job):
        return "node list"
    successor = job.comparison.successor_command if job.comparison else None
    return (successor or f"release create {name}").removeprefix("hetertrain ")


def latest_figures(job: JobShown) -> str:
    """Write the metrics of a job's latest evaluated version."""
    metrics = job.newest.metrics if job.newest else None
    return figure_text.figures(metrics, job.newest_evaluation, job.headline)


def evaluation_state(version: VersionShown) -> str | None:
    """Say what a version's evaluation still lacks; None: it has no evaluation."""
    if version.evaluation is None:
        return None
    notes = (figure_text.waiting(version.evaluation), figure_text.problems(version.evaluation))
    return "; ".join(filter(None, notes)) or "complete"


def show_version(a: argparse.Namespace, version: VersionWithContributions) -> None:
    """Print all fields of a version, with its privacy, coverage and figures as text."""
    fields = {key: value for key, value in as_sent(version).items() if key != "privacy"}
    if version.privacy is not None:
        fields["epsilon"] = figure_text.epsilon(version.privacy)
        fields["key_holder"] = figure_text.key_holder(version.privacy)
    fields["coverage"] = coverage_text(version.coverage)
    metrics = figure_text.figures(version.metrics, version.evaluation) or None
    if updates := fields.get("contributions"):
        fields["contributions"] = [_in_words(update) for update in updates]
    show(a, _in_words(fields) | {"metrics": metrics, "evaluation": evaluation_state(version)})


def show_node(a: argparse.Namespace, node: NodeShown) -> None:
    """Print the fields of a node, with plain words for the API's identifiers."""
    fields = _in_words(as_sent(node))
    if live := fields.get("live"):
        fields["live"] = _in_words({key: value for key, value in live.items() if key != "unknown"})
    # A dash would read as "none" where the answer merely lacks these. The long one comes last.
    for key in ("releases", "inventory"):
        if (value := fields.pop(key, None)) is not None:
            fields[key] = value
    show(a, fields)


def _in_words(fields: Mapping[str, Any]) -> dict[str, Any]:
    codes = {key: node_text.activity(fields[key]) for key in ("role", "doing") if fields.get(key)}
    return {_heading(key): codes.get(key, value) for key, value in fields.items()}


def _heading(key: str) -> str:
    return _HEADINGS.get(key) or key.replace("_", " ").removeprefix("is ").removeprefix("num ")


def node_note(node: ResultShown) -> str:
    """Say how a node differs from the fleet; empty: it does not."""
    return _outlier_text(node.outlier) if node.outlier else ""


def _outlier_text(outlier: OutlierShown) -> str:
    return f"{outlier.text}. {outlier.advice}"


def show_release(a: argparse.Namespace, release: ReleaseStory, *, has_warned: bool = False) -> None:
    """Print a release, its figures and the next step; ``has_warned``: without its warnings."""
    if a.json:
        print_json(as_sent(release))
        return
    name, state = release.name, release.state
    steps: dict[str, str] = {
        Phase.EXPORTING: f"release show {name}",
        Phase.WAITING_FOR_APPROVAL: f"release approve {name}",
        Phase.FAILED: "job list" if release.is_job_deleted else f"job status {release.job}",
    }
    if state == Phase.UNSIGNED:
        from hetertrain_cloud.operator.releases.release_terms import (
            ReleaseTerms,  # Too slow for other commands.
        )

        steps[state] = ReleaseTerms.shown(release).command
    if state == Phase.SHADOW and release_text.is_convincing(required(release.shadow)):
        steps[state] = f"release promote {name}"
    if release.field.state == "decayed":
        steps[state] = f"release monitor {name}"
    title = f"Release {name}: {release_text.state(release).text}"
    lines = _release_lines(release, () if has_warned else release.warnings)
    _print(a, title, lines, steps.get(state, f"release vehicles {name}"))


def _release_lines(release: ReleaseStory, warnings: Iterable[str]) -> Iterator[Line]:
    origin, field = release.origin, release.field
    evaluation, headline = origin.evaluation, origin.headline
    yield "Reason", release.reason
    if release.state == Phase.SUPERSEDED and not release_text.is_replaced(release):
        yield "", release_text.STILL_RUN
    yield "Unfit", release_text.unfit(release)
    yield "Result", release.aftermath
    yield "Confirmed", release_text.confirmation(release)
    if release.state in OFFERED:
        if field.vehicles or field.state == "decayed" or release.state == Phase.COMPLETE:
            yield "Production", production_text.summary(field)
            yield from (("", note) for note in release_text.production_notes(release))
        yield "Warning", production_text.shortfall(field)
        yield "Outliers", production_text.outliers(field)
        yield "Still in use", field.kept
    yield from _comparison_lines(release.shadow, "shadow")
    yield from _comparison_lines(release.canary, "canary", release_text.canary_notes(release))
    yield "Stalled" if release.is_stalled else "Waiting", release.waiting_for
    for warning in warnings:
        yield "Warning", warning
    for refusal in origin.accepted:
        yield "Accepted", release_text.accepted(refusal)
    yield from release_text.model_facts(release)
    if headline:
        yield "Headline", f"{headline.name}, {figure_text.direction(headline)}"
    yield "Metrics", figure_text.release_figures(origin) or "none"
    yield "", figure_text.before_export(origin)
    yield "Caveat", origin.caveat
    yield "Coverage", coverage_text(origin.coverage)
    yield "ε spent", figure_text.epsilon(origin.privacy)
    yield "Key holder", figure_text.key_holder(origin.privacy)
    yield "Problems", figure_text.problems(evaluation)
    yield from release_text.file_facts(release)
    yield "Audience", pairs(release.labels) or "all vehicles"
    yield "Rule", release_text.rule(release)
    if release.fallback not in release.warnings:
        yield "Rollback", release.fallback
    yield "Stage", release_text.stage(release)
    for stage in release.stages:
        ended = f"{release_text.stage_share(stage.share)}, at {stage.ended_at}"
        yield "Stage ended", f"{ended}: {release_text.verdicts(stage)}"
    states = counts(release.vehicles) or "none yet"
    yield "Vehicles", f"{states}; {release_text.verdicts(release)}"
    if release_text.can_retry(release):
        yield "Retry", f"hetertrain release retry {release.name} offers it again where it failed"
    yield from release_text.people_facts(release)


def _comparison_lines(
    status: ShadowStatus | None, period: str, notes: Iterable[str] = ()
) -> Iterator[Line]:
    if status:
        first, *rest = release_text.comparison(status)
        yield release_text.PERIODS[period], first
        yield from (("", line) for line in (*rest, *notes))
        for pair, group in status.groups.items():
            yield "", f"{pair}: {'; '.join(release_text.comparison(status, group))}"


def _print(a: argparse.Namespace, title: str, lines: Iterable[Line], step: str) -> None:
    url = f" --url {shlex.quote(a.url)}" if a.url else ""
    body = (f"  {heading:<12} {text}" for heading, text in lines if text)
    for line in (title, *body, f"Next: hetertrain {step}{url}"):
        sys.stdout.write(f"{printable(line)}\n")
