"""Checks of jobs: failures, progress, divergence, outliers and refused updates."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from statistics import median

from hetertrain_cloud.control import depots
from hetertrain_cloud.control.alerts.catalogue import CATALOGUE, Alert, raised
from hetertrain_cloud.control.alerts.coverage import check as check_coverage
from hetertrain_cloud.control.alerts.nodes import PARKED
from hetertrain_cloud.control.db.problems import some_names, time_text
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.findings.divergence import diverging
from hetertrain_cloud.control.findings.drift import standings_of
from hetertrain_cloud.control.findings.outliers import outliers
from hetertrain_cloud.control.jobs.headline import direction_remedy, why_no_best
from hetertrain_cloud.control.jobs.job_state import job_state
from hetertrain_cloud.control.nodes.fleet import Census
from hetertrain_cloud.control.nodes.live import LiveFleet
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.control.queries.job_results import JobResults
from hetertrain_cloud.schemas.depots import DepotShown
from hetertrain_cloud.schemas.system import Severity
from hetertrain_cloud.store.history import JobHistory
from hetertrain_cloud.store.records.batch_norm_record import FIT_NOTE
from hetertrain_cloud.store.records.mismatch_record import MISMATCH_NOTE
from hetertrain_cloud.text.refusal_help import explanation
from hetertrain_core.aggregation.newest_work import STATE_COPIED
from hetertrain_core.base.errors import StoreError
from hetertrain_core.base.text import many
from hetertrain_core.learning.recipe import RECIPE

COPIED = timedelta(days=7)
REFUSALS_MAX = 1000
TIMES = 21
"""Versions whose intervals say what is usual."""
STALL_FACTOR = 5.0
"""A job stalls if no version came for this many of its usual intervals, ..."""
STALL_SECONDS_MIN = 60.0
"""... and for at least this long, ..."""
FIRST_VERSION_SECONDS = 600.0
"""... or before its first one, for this long."""
RESTARTED_SECONDS = 600.0
SILENT_SECONDS = 60.0
REFUSED_SECONDS = 600.0
COMPLETED = timedelta(hours=24)
"""A job that has completed while it diverged cannot recover, so its alert ends after this."""
MISMATCH = timedelta(hours=24)
PARKED_GAP_SECONDS = 3600.0
"""A job whose recent versions were ever this far apart trains on vehicles that get parked."""
WITHOUT_NODES = {
    "no_eligible_nodes": "Enrol nodes, or give them the labels that the job asks for.",
    "nodes_elsewhere": "Give this job the other one's priority or a higher one (`hetertrain job "
    "change NAME --priority`), or pause the other one. Nodes whose own settings name a `job` stay "
    "with that job.",
    "nodes_decline": "`hetertrain node list` gives each node's reason. Install a missing library "
    "on the vehicles, or change what the job needs.",
    "no_active_nodes": CATALOGUE["job_without_nodes"].advice,
    "members": CATALOGUE["job_without_nodes"].advice,
    "fleet_small": "Bring more vehicles online, or create a private job with a smaller batch.",
    "reports_spent": "Enrol more vehicles, lower `deadline_days` to finish sooner, or stop the job "
    "and use the versions that it has.",
    "reports_overdue": "The page of each vehicle says whether it is offline, or why it does not "
    "report. If too few will return, enrol more, lower `deadline_days` to finish sooner, or stop "
    "the job and use the versions that it has.",
}
"""What to do about a job that no node works on, by what it waits for."""


def check(
    plane: ControlPlane,
    jobs: Sequence[Job],
    census: Census,
    records: Sequence[DepotShown],
    now: datetime,
) -> Iterator[Alert]:
    """Yield the alerts about jobs."""
    for job in jobs:
        state = job_state(plane.stores, job, census, plane.live)
        if state.problem:
            yield raised("store_behind", f"{job.name}: {state.problem}.", name=job.name)
        waiting = state.waiting
        if records and waiting[0] in depots.IDLE:
            with plane.database.read() as transaction:
                behind = depots.of_job(transaction, records, job)
            waiting = depots.waiting(waiting, *behind, census.num_vehicles(job))
        times = None
        try:
            times = plane.history(job.name).times(TIMES)
            yield from _from_history(plane, job, now)
        except StoreError as error:
            text = f"The history of {job.name} is unreadable: {error}."
            yield raised("history_unreadable", text, name=job.name)
        yield from job_alerts(job, waiting, times, plane.live, now)
    if not jobs:
        yield raised("no_job", "There is no job yet.")


def _from_history(plane: ControlPlane, job: Job, now: datetime) -> Iterator[Alert]:
    history = plane.history(job.name)
    yield from check_coverage(plane.stores, job, now)
    if _is_watched(job, now):
        yield from _undirected(plane, job)
        yield from _worsening(plane, job)
        yield from misfit_alerts(job.name, history)
    yield from _outliers(plane, job, now)
    yield from mismatch_alerts(job.name, history, now)
    yield from refusal_alerts(job.name, history, now)
    yield from _copied(job.name, history, now)


def job_alerts(
    job: Job,
    waiting: tuple[str, str],
    times: Sequence[float] | None,
    live: LiveFleet,
    now: datetime,
) -> Iterator[Alert]:
    """Look at one job: why it waits, and when its newest versions were made, in seconds since
    1970, oldest first; None: that is unknown.
    """
    name, (code, text) = job.name, waiting
    if job.rollback_failure:
        failure = f"{name} could not be rolled back {job.rollback_failure}."
        yield raised("rollback_failed", failure, name=name)
    if code == "supervisor_silent":
        yield raised("supervisor_silent", f"{name} is waiting: {text}.", name=name)
        return
    if job.wanted != "running":
        return
    age = (now - job.state_at).total_seconds()
    if job.state == "failed":
        yield raised("job_failed", f"{name} failed: {job.reason}.", name=name, since=job.state_at)
    elif job.restarts and age < RESTARTED_SECONDS:
        num = many(job.restarts, "time")
        failure = f"The aggregator of {name} has failed {num} since the job started, "
        failure += "and was restarted."
        yield raised("job_restarted", failure, name=name, since=job.state_at)
    if code == "store":
        yield raised("store_failed", f"{name} cannot write to its store: {text}.", name=name)
    # Without the broker nothing else is known of a running job.
    if times is not None and not live.broker_error and job.state in ("running", "starting"):
        yield from _progress(job, waiting, times, live, now)


def _progress(
    job: Job, waiting: tuple[str, str], times: Sequence[float], live: LiveFleet, now: datetime
) -> Iterator[Alert]:
    name, (code, text) = job.name, waiting
    newest = datetime.fromtimestamp(times[-1], UTC) if times else None
    age = (now - job.state_at).total_seconds()
    if code == "aggregator_starting":
        if min(age, live.silence_of(name), live.listens_seconds) > SILENT_SECONDS:
            silent = f"The aggregator of {name} is running, but does not respond."
            yield raised("aggregator_silent", silent, name=name, since=job.state_at)
    elif code in WITHOUT_NODES:
        without, advice = f"{name} is waiting for nodes: {text}.", WITHOUT_NODES[code]
        is_usual = code in ("no_active_nodes", "members") and _is_parked(times, now)
        severity: Severity = "info" if is_usual else "warning"
        yield raised(
            "job_without_nodes", without, name=name, since=newest, severity=severity, advice=advice
        )
    elif code in ("job_yields", "budget", "depots", "recording"):
        return
    elif code == "nodes_held":
        yield raised("nodes_held", f"{name} is paused by rules: {text}.", name=name, since=newest)
    else:
        limit, rate = FIRST_VERSION_SECONDS, ""
        if code in ("turns", "reports"):
            limit = RECIPE.schedule.fleet_seconds
        elif len(times) > 1 and code != "key_holder":
            intervals = [later - earlier for earlier, later in pairwise(times)]
            # The period grows over many versions towards ten steps, and the median lags behind.
            usual = max(median(intervals), min(intervals[-3:]))
            limit = max(STALL_FACTOR * usual, STALL_SECONDS_MIN)
            rate = f" (usually one every {usual:.3g} s)"
        since = max(newest or job.state_at, job.state_at)
        # One break in the broker's connection must not start a wait of days again.
        has_listened = live.listens_seconds > min(limit, FIRST_VERSION_SECONDS)
        if has_listened and (now - since).total_seconds() > limit:
            stalled = f"{name} has produced no version since {time_text(since)}{rate}. "
            stalled += f"Waiting for: {text}."
            yield raised("job_stalled", stalled, name=name, since=since)


def _is_watched(job: Job, now: datetime) -> bool:
    # Whoever pauses or stops a job has seen to it; its status still says what was found.
    is_over = job.state == "completed" and now - job.state_at > COMPLETED
    return job.wanted == "running" and not is_over


def _outliers(plane: ControlPlane, job: Job, now: datetime) -> Iterator[Alert]:
    if _is_watched(job, now) and (found := outliers(plane.stores, job)):
        text = f"In {job.name}, {found[0].text}."
        if others := [each.node for each in found[1:]]:
            text += (
                f" Other outliers: {some_names(others)}; see `hetertrain job status {job.name}`."
            )
        alert = raised("node_differs", text, name=job.name, advice=found[0].advice)
        yield replace(alert, node=found[0].node)


def _is_parked(times: Sequence[float], now: datetime) -> bool:
    """Tell from the times of a job's newest versions whether a wait for its nodes is usual."""
    has_gaps = any(later - earlier > PARKED_GAP_SECONDS for earlier, later in pairwise(times))
    return has_gaps and now.timestamp() - times[-1] < PARKED.total_seconds()


def _undirected(plane: ControlPlane, job: Job) -> Iterator[Alert]:
    if metric := JobResults(plane.stores, job).undirected:
        text, advice = f"{why_no_best(job.name, metric)}.", f"{direction_remedy(job.name)}."
        yield raised("job_direction_unknown", text, name=job.name, advice=advice)


def _worsening(plane: ControlPlane, job: Job) -> Iterator[Alert]:
    if (found := diverging(plane.stores, job)) is not None:
        verb = "diverged before it completed" if job.state == "completed" else "is diverging"
        text = f"{job.name} {verb}: {found.text}."
        advice = " ".join([*(cause.text for cause in found.causes), found.recovery])
        alert = raised("job_diverging", text, name=job.name, advice=advice)
        yield replace(alert, rollback_version=found.rollback_version)
    standings = standings_of(plane.stores, job, is_diverging=found is not None)
    if standings is not None and (drift := standings.drift) is not None:
        yield raised(
            "job_data_drifted",
            f"The data of {job.name} has drifted: {drift.text}.",
            name=job.name,
            severity=None if drift.is_replaceable else "info",
            advice=drift.advice,
        )


def mismatch_alerts(job: str, history: JobHistory, now: datetime) -> Iterator[Alert]:
    """Say that a job has lately gone back to a verified version when it started."""
    if (found := MISMATCH_NOTE.read(history)) is not None:
        since = datetime.fromtimestamp(found.at, UTC)
        if now - since < MISMATCH:
            text = f"When {job} restarted, {found.text}."
            yield raised("journal_mismatch", text, name=job, since=since)


def misfit_alerts(job: str, history: JobHistory) -> Iterator[Alert]:
    """Say that a job's fixed BatchNorm statistics are far from most vehicles' data."""
    if (fit := FIT_NOTE.read(history)) is not None and fit.misfit:
        text = f"The fixed BatchNorm statistics of {job} do not fit its vehicles: {fit.misfit}."
        advice = CATALOGUE["batch_norm_misfit"].advice.replace("JOB", job)
        yield raised("batch_norm_misfit", text, name=job, advice=advice)


def _copied(job: str, history: JobHistory, now: datetime) -> Iterator[Alert]:
    rows, since = history.refusals(REFUSALS_MAX, reason=STATE_COPIED), (now - COPIED).timestamp()
    if names := sorted({row["node"] for row in rows if row["at"] >= since} - {""}):
        count = many(len(names), "node works", "nodes work")
        text = f"{count} on {job} from copied or reflashed state: {some_names(names)}."
        yield raised("state_copied", text, name=job)


def refusal_alerts(job: str, history: JobHistory, now: datetime) -> Iterator[Alert]:
    """Look at what a job refused lately; in a flood, at what the newest rows say of it."""
    counts: Counter[tuple[str, str]] = Counter()
    nodes: defaultdict[tuple[str, str], set[str]] = defaultdict(set)
    newest: dict[tuple[str, str], str] = {}
    since = now.timestamp() - REFUSED_SECONDS
    for row in history.refusals(REFUSALS_MAX):
        # A node's doctor tests its access rights with empty messages.
        is_probe = row["reason"] == "frame_foreign" and " 0 bytes " in row["detail"]
        if row["at"] >= since and not is_probe:
            # Only the detail says which side to upgrade.
            key = row["reason"], row["detail"] if row["reason"] == "frame_version" else ""
            newest.setdefault(key, row["detail"])
            counts[key] += row["count"]
            nodes[key] |= {row["node"]} - {""}
    for (reason, detail), count in counts.most_common():
        means = explanation(reason)
        if not means.is_usual and reason != STATE_COPIED:  # That has its own alert.
            names = sorted(nodes[reason, detail])
            of = f" of {some_names(names)}" if names else ""
            text = f"{job} refused {many(count, 'message')}{of} in the last 10 minutes ({reason})."
            why = f"{detail[0].upper()}{detail[1:]}." if detail else means.text
            if reason == "frame_identity":  # Nobody should revoke a node without the evidence.
                why += f" The newest: {newest[reason, detail]}."
            yield raised("updates_refused", f"{text} {why}", name=job, advice=means.advice)
