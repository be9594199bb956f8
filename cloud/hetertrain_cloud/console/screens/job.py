"""One job: how it stands, how good its model is, and what its nodes do."""

from collections.abc import Callable, Mapping
from functools import partial
from operator import itemgetter
from typing import Any

from nicegui import ui

from hetertrain_cloud.client import routes
from hetertrain_cloud.client.parsing import as_sent
from hetertrain_cloud.console import words
from hetertrain_cloud.console.cards import evaluations, quality
from hetertrain_cloud.console.cards.spread_card import SpreadCard
from hetertrain_cloud.console.screens.alerts import Findings, job_findings, show_findings
from hetertrain_cloud.console.screens.exclusions import ExcludedVehicles
from hetertrain_cloud.console.screens.jobs import (
    figures,
    job_actions,
    job_tabs,
    rollback_of,
    show_status,
    status,
    synchronisation,
    traffic,
)
from hetertrain_cloud.console.screens.nodes import work_shares
from hetertrain_cloud.console.screens.releases import JobLinks
from hetertrain_cloud.console.screens.versions import LabelResults, show_rollback
from hetertrain_cloud.console.view import Screen, View, crumbs, to
from hetertrain_cloud.console.widgets.charts import ACROSS, TIME, Chart, bars, by_metric
from hetertrain_cloud.console.widgets.elements import (
    Region,
    card,
    empty,
    facts,
    link,
    state_pill,
    stats,
    tag,
)
from hetertrain_cloud.console.widgets.forms import FormField
from hetertrain_cloud.console.widgets.list_screen import Columns, ListColumn, ListTable, buttons
from hetertrain_cloud.console.widgets.specification import form_of, without_defaults, written
from hetertrain_cloud.schemas.evaluations import EvaluationShown
from hetertrain_cloud.schemas.jobs import JobShown, PartShown
from hetertrain_cloud.text import figure_text, job_text
from hetertrain_cloud.text.recording_text import recording_rows, span_facts
from hetertrain_cloud.text.split_text import split_rows
from hetertrain_core.base.url_paths import url_path

CURVE_POINTS = 500
CURVE_SECONDS = 6.0
LAGS_SHOWN = 12
FITTED, ALL_VALUES = "fitted", "all"
RECORDING: Columns[Mapping[str, object]] = (
    ListColumn("State", itemgetter("meaning")),
    ListColumn("Code", itemgetter("code")),
    ListColumn("Vehicles", itemgetter("num"), "number"),
)
SPLIT: Columns[tuple[PartShown, str]] = (
    ListColumn("Job", lambda row: row[0].job),
    ListColumn("Note", lambda row: row[1]),
    ListColumn("Assigned", lambda row: row[0].vehicles, "number"),
    ListColumn("Online", lambda row: row[0].online, "number"),
)
ON_NODES: Columns[Mapping[str, object]] = (
    ListColumn("Metric", itemgetter("title")),
    ListColumn("Version", itemgetter("version"), "number"),
    ListColumn("Fleet", itemgetter("mean"), "link"),
    ListColumn("Range over nodes", itemgetter("range")),
)


def node_rows(job: JobShown) -> list[dict[str, Any]]:
    """Return the figures of the newest complete evaluation on nodes."""
    if (evaluation := job.node_evaluation) is None:
        return []
    headline, rows = job.headline, []
    for name in figure_text.means(None, evaluation):
        figure = evaluation.figures[name]
        ends = [figure_text.number(end) for end in (figure.least, figure.most)]
        if headline and headline.name == name:
            ends[1 if headline.direction == "min" else 0] += " (worst)"
        rows.append(
            {
                "metric": name,
                "title": evaluations.metric_title(name, headline),
                "version": evaluation.version,
                "mean": evaluations.headline_cell(name, None, evaluation),
                "range": "not disclosed" if figure.private else " to ".join(ends),
            }
        )
    return rows


def grouped_evaluation(job: JobShown) -> EvaluationShown | None:
    """Return the evaluation to break down: the best version's, else the newest on nodes."""
    found = (job.best_evaluation, job.node_evaluation)
    return next((each for each in found if each and each.source == "nodes"), None)


class Parameters:
    """The card with a job's parameters and its task's defaults."""

    def __init__(self, view: View, name: str) -> None:
        self._view, self._name = view, name
        self._given: Mapping[str, Any] = {}
        self._defaults: dict[str, str] = {}
        with card("Parameters"):
            self._values = Region[dict[str, str]](
                lambda values: facts(values) if values else None, "stack"
            )
            self._note = Region[str](lambda text: tag("p", text, "note"))
        self._note.show("Reading the task's defaults …")
        # The first request loads the task, which takes seconds: the page does not wait for it.
        ui.timer(0, self._read_defaults, once=True)

    def show(self, given: Mapping[str, Any]) -> None:
        """Show what the job sets, and the default of everything else."""
        self._given = given
        values = {name: ", ".join(written(value)) or "empty" for name, value in given.items()}
        self._values.show(self._defaults | values)

    async def _read_defaults(self) -> None:
        schema = (await self._view.api.send(routes.show_job_schema(job=self._name))).parameters
        for name, field in schema["properties"].items() if schema else ():
            if "default" in field:
                self._defaults[name] = f"{', '.join(written(field['default']))} (default)"
        unknown = "The task declares no parameters, or cannot be loaded here."
        self._note.show("A change takes effect from the next version." if schema else unknown)
        self.show(self._given)


def by_staleness(found: Mapping[int, int]) -> dict[str, Any]:
    """Return a chart of counts by lag, every lag up to the highest; a long tail stands together."""
    last = max(found, default=0)
    shown = {str(lag): float(found.get(lag, 0)) for lag in range(min(last, LAGS_SHOWN) + 1)}
    if last > LAGS_SHOWN:
        shown[f"over {LAGS_SHOWN}"] = float(sum(n for lag, n in found.items() if lag > LAGS_SHOWN))
    return bars(shown, "versions behind", "updates")


class Curves:
    """The card with the chart of the headline metric, or of another that the viewer chooses."""

    def __init__(self, view: View, job: JobShown) -> None:
        self._view, self.job = view, job
        self._names: list[str] = []
        self._rows: quality.Rows = []
        self._milestones = quality.NO_MILESTONES
        with card():
            with tag("div", "", "row"):
                self._title = Region[str](lambda text: tag("h2", text))
                with tag("div", "", "row row-end") as self._menus:
                    self._metric = FormField("Metric", kind="select", on_value=self._redraw)
                    self._across = axis_field(self._redraw)
                    self._scale = scale_field(self._redraw)
            self._verdict = Region[str](lambda text: text and tag("strong", text), "stack")
            self._plot = quality.QualityPlot(evaluations.unmeasured(job), "chart-large")
            self._note = Region[str](lambda text: text and tag("p", text, "note"), "stack")

    async def follow(self, job: JobShown) -> None:
        """Take the job as it is now, and keep the marks in step with the figures above them."""
        before, self.job = self.job, job
        if quality.marked(before) != quality.marked(job):
            await self.refresh()

    async def refresh(self) -> None:
        """Read the measurements again."""
        api = self._view.api
        self._rows = await quality.read_curve(api, self.job, CURVE_POINTS)
        self._milestones = await quality.read_milestones(api, self.job.name, self._milestones)
        headline = self.job.headline
        self._names = quality.without_baselines(
            figure_text.ordered(by_metric(self._rows), headline)
        )
        self._title.show(evaluations.quality_title(self.job.newest_evaluation))
        self._verdict.show(quality.verdict(self.job))
        self._menus.set_visibility(bool(self._names))
        self._metric.change(
            options=[(n, evaluations.metric_title(n, headline)) for n in self._names]
        )
        if self._names and self._metric.value not in self._names:
            self._metric.set(self._names[0])
        self._redraw()

    def _redraw(self, _: str = "") -> None:
        metric = self._metric.value
        shown = self._rows, metric, self._across.value, self.job, self._milestones
        drawn = quality.quality_chart(*shown, is_whole=self._scale.value == ALL_VALUES)
        self._plot.draw(f"{metric} of {self.job.name}", *drawn)
        note = evaluations.curve_note(self._rows, self.job.newest_evaluation)
        self._note.show(note if metric in self._names[:1] else "")


def axis_field(on_value: Callable[[str], object]) -> FormField:
    """Return the menu of what curves are drawn over."""
    return FormField("Over", TIME, kind="select", options=list(ACROSS.items()), on_value=on_value)


def scale_field(on_value: Callable[[str], object]) -> FormField:
    """Return the menu of which values a chart's scale must hold."""
    options = [(FITTED, "trained versions"), (ALL_VALUES, "all values")]
    return FormField("Scale", FITTED, kind="select", options=options, on_value=on_value)


async def build(view: View) -> None:
    """Make the screen."""
    name = view.path["name"]
    first = await view.api.send(routes.show_job(name))
    options = (await form_of(view.api)).options

    async def refresh() -> None:
        job = await view.api.send(routes.show_job(name))
        live = job.live
        state.show(job_text.state(job))
        orders.show(job, key=(job.state, job.wanted, job.can_continue, job.releases_in_use))
        waits.show(status(job))
        restarts.show(job.restarts)
        rollback.show(rollback_of(job))
        numbers.show(figures(job))
        exchange.show([*synchronisation(live), *traffic(live)] if live else [])
        work.show(job.vehicles_by_doing)
        split_card.set_visibility(bool(job.split))
        split.show(split_rows(job))
        counts = live.updates_by_lag if live else {}
        lag_card.set_visibility(bool(counts))
        if counts:
            lags.draw("updates by staleness", by_staleness(counts))
        notices.show((job_findings(job), evaluations.job_notices(job)))
        links.show(job)
        excluded.show(job)
        states = [
            {"num": n, "code": c, "meaning": words.sentence(m, is_ours=True)}
            for n, c, m in recording_rows(job)
        ]
        recording_card.set_visibility(bool(states))
        recording.show(states)
        span.show(days := span_facts(job))
        span.set_visibility(bool(days))
        rows = node_rows(job)
        own_data.set_visibility(bool(rows))
        on_nodes.show(rows)
        parameters.show(job.specification.parameters)
        specification.show(
            without_defaults(as_sent(job.specification) | {"parameters": {}}, options)
        )
        if curves is not None:
            await curves.follow(job)
        if groups is not None and spread is not None:
            grouped = grouped_evaluation(job)
            await spread.refresh(job, grouped)
            await groups.refresh(grouped.version if grouped else None, grouped, job.headline)

    crumbs(("Jobs", "/jobs"), here=name)
    actions = job_actions(view, refresh)
    with view.head(name):
        state = Region(state_pill, name="span")
        if view.may("jobs:write"):
            link("Copy", to("/new-job", copy=name), "button")
        orders = Region[JobShown](lambda job: buttons(actions, job, name), "row")
    job_tabs(view, name)
    waits = Region(show_status)
    restarts = Region(show_restarts)
    rollback = Region(show_rollback)
    notices = Region[Findings](partial(show_findings, view, refresh), "stack")
    with card():
        numbers = Region(stats)
        links = JobLinks(view, name)
    has_curves = view.may("versions:read") and not first.history_error
    curves = Curves(view, first) if has_curves else None
    spread = SpreadCard(view) if view.may("versions:read") else None
    groups = LabelResults(view, name) if view.may("versions:read") else None
    with card("Latest evaluation on the nodes' own data", "card-flush") as own_data:
        on_nodes = ListTable("Metrics on the nodes' own data", ON_NODES, key=itemgetter("metric"))
    with tag("div", "", "grid"):
        with card("Vehicles"):
            work = Region[dict[str, int]](partial(show_work, name))
            exchange = Region(stats)
        with card("Update staleness") as lag_card:
            lags = Chart()
    with card("Vehicles by job", "card-flush") as split_card:
        split = ListTable(
            "The running jobs that compete for these vehicles", SPLIT, key=lambda row: row[0].job
        )
    with card("Recording", "card-flush") as recording_card:
        recording = ListTable("Recording status of the vehicles", RECORDING, key=itemgetter("code"))
        span = Region(facts, "card-foot")
    parameters = Parameters(view, name)
    specification = specification_card(view, url_path("jobs", name))
    excluded = ExcludedVehicles(view, name, refresh)
    await view.live(refresh)
    await view.live(links.read_releases, CURVE_SECONDS)
    if curves is not None:
        await view.live(curves.refresh, CURVE_SECONDS)


def show_work(job: str, by_doing: dict[str, int]) -> None:
    """Show what a job's vehicles do."""
    if by_doing:
        work_shares(by_doing)
        link("Show these vehicles", to("/nodes", job=job, role="vehicle", state="active"))
    else:
        empty("No vehicles yet", "Vehicles that work on this job appear here.")


def specification_card(view: View, path: str) -> Region[Mapping[str, Any]]:
    """Make the card of a job's options, and return the part that lists them."""
    with card():
        with tag("div", "", "row"):
            tag("h2", "Specification")
            if view.may("jobs:write"):
                with tag("div", "", "row row-end"):
                    link("Edit", to(f"{path}/edit"), "button button-small")
        specification = Region(show_specification)
        tag("p", "Options that are not listed have the scheme's defaults.", "note")
    return specification


def show_restarts(num: int) -> None:
    """Say how often the aggregator failed."""
    if num:
        times = words.many(num, "time")
        tag("p", f"The job's aggregator has failed {times} since the start.", "note")


def show_specification(specification: Mapping[str, Any]) -> None:
    """Show what is set."""

    def show(value: object) -> None:
        for line in written(value):
            tag("div", line)

    facts({words.label(n).capitalize(): partial(show, v) for n, v in specification.items()})


SCREEN = Screen("/jobs/{name}", "Job", build, "jobs:read", "Jobs")
