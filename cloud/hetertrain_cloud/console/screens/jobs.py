"""Jobs: their list, and what every screen says of a job: its state, its figures, its actions."""

from collections.abc import Awaitable, Callable
from functools import partial

from hetertrain_cloud.client import routes
from hetertrain_cloud.console import words
from hetertrain_cloud.console.cards import evaluations
from hetertrain_cloud.console.view import Screen, View, link_cell, tabs, to
from hetertrain_cloud.console.widgets.elements import Stat, callout, card, link, tag
from hetertrain_cloud.console.widgets.list_screen import Action, Columns, List, ListColumn
from hetertrain_cloud.schemas.jobs import JobLive, JobShown
from hetertrain_cloud.text import figure_text, job_text, release_text
from hetertrain_core.base.url_paths import url_path

AT_WORK = ("updates", "flush")
"""What a job waits for while it merges, by the API's codes."""
AT_REST = ("job_paused", "job_stopped")
"""What it waits for from an operator's order on, even before its aggregator has stopped."""
NOTHING = (
    "No job yet",
    "A job is one model that the fleet trains.",
    to("/new-job"),
    "Create a job",
)


def is_training(job: JobShown) -> bool:
    """Tell whether a job is meant to run. A completed job keeps the ``wanted`` state running."""
    return job.wanted == "running" and job.state != "completed"


def actions_of(job: JobShown) -> tuple[str, ...]:
    """Return what can be done to a job as it is."""
    if is_training(job):
        # A failed job is tried again by itself, less and less often: a start does so at once.
        return (*(("start",) if job.state == "failed" else ()), "pause", "stop")
    start = ("start",) if job.can_continue else ()
    stop = ("stop",) if job.wanted == "paused" else ()
    # The API refuses to delete a job whose aggregator has not stopped yet.
    delete = () if job.state in ("starting", "running") else ("delete",)
    return (*start, *stop, *delete)


async def order_job(
    view: View, action: str, name: str, changed: Callable[[], Awaitable[object]]
) -> None:
    """Start, pause or stop a job; ``changed`` is called if the API accepts that."""
    route = {"start": routes.start_job, "pause": routes.pause_job, "stop": routes.stop_job}[action]
    await view.order(route(name), f"{name} will {action} within seconds.", changed)


def job_actions(view: View, changed: Callable[[], Awaitable[object]]) -> list[Action[JobShown]]:
    """Return what the viewer may do to jobs; ``changed`` is called when it is done."""

    async def order(action: str, job: JobShown) -> None:
        await order_job(view, action, job.name, changed)

    def stop(job: JobShown) -> None:
        text = "Nodes stop training for it. Its versions are kept, and you can start it again."
        view.confirm(f"Stop {job.name}?", text, "Stop", partial(order, "stop", job))

    def delete(job: JobShown) -> None:
        async def do() -> None:
            if await view.succeeds(routes.delete_job(job.name, confirm="true")):
                view.go("/jobs")

        text = "Its versions, models and history are deleted permanently."
        if warning := release_text.deletion_warning(job):
            text += f" {words.sentence(warning)}"
        elif job.version:
            text += " No release in use holds its trained model, so download that first."
        view.confirm(f"Delete {job.name}?", text, "Delete", do, word=job.name)

    if not view.may("jobs:write"):
        return []
    found = (
        ("start", partial(order, "start"), False),
        ("pause", partial(order, "pause"), False),
        ("stop", stop, True),
        ("delete", delete, True),
    )
    return [
        Action(name.capitalize(), do, partial(can, name), rare=is_rare)
        for name, do, is_rare in found
    ]


def can(action: str, job: JobShown) -> bool:
    """Tell whether something can be done to a job as it is."""
    return action in actions_of(job)


def latest_cell(job: JobShown) -> dict[str, str] | None:
    """Return the figure of a job's latest evaluated version."""
    metrics = job.newest.metrics if job.newest else None
    return evaluations.metrics_cell(metrics, job.newest_evaluation, job.headline)


def status(job: JobShown) -> tuple[str, bool]:
    """Say how a job stands, and whether it waits for something."""
    text = job.waiting_for.text
    if job.history_error:
        return words.sentence(text, is_ours=True), True
    if job.state not in ("running", "starting") or job.waiting_for.code in AT_REST:
        return words.sentence(text, is_ours=True), False
    if job.waiting_for.code not in AT_WORK:
        return words.sentence(text, is_ours=True), True
    if not job.versions_per_hour:
        return words.sentence(f"waiting for {job.waiting_for.summary}"), True
    seconds = 3600 / job.versions_per_hour
    every = f"{seconds:.1f} s" if seconds < 10 else words.duration(seconds)
    return f"Merging, a version every {every}", False


def show_status(shown: tuple[str, bool]) -> None:
    """Say how a job stands, with a box only where something really waits."""
    text, is_waiting = shown
    if is_waiting:
        callout(text, tone="warning", picture="hourglass_top")
    else:
        tag("p", text, "muted")


def rollback_of(job: JobShown) -> str:
    """Say from which version a job will continue, and when; empty: from its newest."""
    version = job.rollback_to
    if version is None:
        return ""
    when = "within seconds" if is_training(job) else "when it is started"
    return f"continues from version {version:,} {when}"


def vehicles_stat(job: JobShown) -> Stat:
    """Return how many of a job's eligible vehicles work on it now, and its gateways apart."""
    note = f"of {job.vehicles_eligible:,} eligible"
    if len(job.split) > 1:
        note += f", shared with {words.many(len(job.split) - 1, 'other job')}"
    if job.gateways_online:
        note += f"; also {words.many(job.gateways_online, 'gateway')}"
    return "Vehicles online", f"{job.vehicles_online:,}", note


def figures(job: JobShown) -> list[Stat]:
    """Return the figures that matter most."""
    found = [("Version", job_text.version(job), "")]
    if job.history_error:
        return [*found, vehicles_stat(job)]
    found += evaluations.headline_stats(job)
    if privacy := job.privacy:
        spent, _, rest = figure_text.epsilon(privacy).replace(":", "").partition(" ")
        note = f"{rest}; key holder: {figure_text.key_holder(privacy)}"
        found.append(("Epsilon spent", spent, note))
    if job.version:
        found.append(evaluations.coverage_stat(job))
    return [*found, vehicles_stat(job)]


def synchronisation(live: JobLive) -> list[Stat]:
    """Return when a job next synchronises its nodes, if it does."""
    found, seconds = [], live.sync_in_seconds
    if live.is_syncing or seconds is not None:
        due = "now" if live.is_syncing else words.duration(max(0.0, seconds or 0.0))
        found.append(("Next synchronisation", due, "all nodes restart from the same model"))
    return found


def saved(num_bytes: int, dense: int) -> str:
    """Say what compression saved."""
    if not num_bytes or dense < 1.1 * num_bytes:
        return ""
    times = dense / num_bytes
    if times < 2:
        return f"{100 * (1 - 1 / times):.0f} % saved by compression"
    return f"{times:,.{0 if times >= 10 else 1}f} times less than uncompressed"


def traffic(live: JobLive) -> list[Stat]:
    """Return what a job's aggregator has received and sent."""
    found = (
        ("Updates received", live.uplink_bytes, live.uplink_dense_bytes),
        ("Versions broadcast", live.downlink_bytes, live.downlink_dense_bytes),
    )
    return [(name, words.size(num), saved(num, dense)) for name, num, dense in found if num]


def job_tabs(view: View, name: str) -> None:
    """Show the way between the screens of one job."""
    job = url_path("jobs", name)
    paths = {"Status": job, "Versions": f"{job}/versions", "Refusals": f"{job}/refusals"}
    tabs(name, paths, view)


COLUMNS: Columns[JobShown] = (
    ListColumn("Job", lambda job: link_cell("jobs", job.name), "link"),
    ListColumn("State", job_text.state, "pill"),
    ListColumn("Status", lambda job: status(job)[0]),
    ListColumn("Version", lambda each: each.version, "number"),
    ListColumn("Latest metrics", latest_cell, "link"),
    ListColumn("Vehicles online", job_text.vehicles_online),
)


async def build(view: View) -> None:
    """Make the screen."""
    with view.head():
        if view.may("versions:read"):
            link("Compare", to("/compare"), "button")
        if view.may("jobs:write"):
            link("New job", to("/new-job"), "button button-primary")

    async def refresh() -> None:
        await jobs.refresh()

    with card("", "card-flush"):
        read = view.api.reader(routes.list_jobs())
        nothing = view.offer("jobs:write", *NOTHING)
        actions = job_actions(view, refresh)
        jobs = List(
            view, "Jobs", read, COLUMNS, actions, key=lambda each: each.name, nothing=nothing
        )
    await view.live(refresh)


SCREEN = Screen("/jobs", "Jobs", build, "jobs:read", "Jobs", "Jobs")
