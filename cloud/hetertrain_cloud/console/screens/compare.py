"""Compare: the best versions of several jobs, their curves, and their parameters."""

from collections.abc import Iterable, Mapping
from itertools import groupby
from operator import itemgetter

from hetertrain_cloud.client import routes
from hetertrain_cloud.console import words
from hetertrain_cloud.console.cards import contest, evaluations
from hetertrain_cloud.console.cards.parameters_card import ParametersCard
from hetertrain_cloud.console.client import ProblemAnswer
from hetertrain_cloud.console.screens.job import (
    ALL_VALUES,
    CURVE_POINTS,
    CURVE_SECONDS,
    axis_field,
    scale_field,
)
from hetertrain_cloud.console.view import Screen, View, crumbs, link_cell, to
from hetertrain_cloud.console.widgets.charts import (
    COLOURS,
    OFF_SCALE,
    UNMEASURED,
    WHOLE,
    Chart,
    by_metric,
    lines,
)
from hetertrain_cloud.console.widgets.elements import Region, card, empty, icon, link, tag
from hetertrain_cloud.console.widgets.forms import FormField, unlisted
from hetertrain_cloud.console.widgets.list_screen import Columns, ListColumn, ListTable
from hetertrain_cloud.schemas.evaluations import HeadlineShown
from hetertrain_cloud.schemas.jobs import JobShown, Measurement
from hetertrain_cloud.schemas.versions import ResultShown
from hetertrain_cloud.text import figure_text
from hetertrain_cloud.text.job_text import has_poor_coverage
from hetertrain_core.base.url_paths import url_path
from hetertrain_core.evaluation.evaluation import Headline

JOBS, RESULTS = 200, 200
JOBS_MAX = len(COLOURS)
"""There is a colour for each."""
COLUMNS: Columns[Mapping[str, object]] = (
    ListColumn("Job", itemgetter("job"), "link"),
    ListColumn("Result", itemgetter("result"), "pill"),
    ListColumn("Headline metric", itemgetter("title")),
    ListColumn("Best", itemgetter("best"), "link"),
    ListColumn("Coverage", itemgetter("coverage"), "link", phone=False),
    ListColumn("At version", itemgetter("version"), "number", phone=False),
    ListColumn("Time to best", itemgetter("after"), "seconds"),
    ListColumn("Data received", itemgetter("received"), "bytes"),
    ListColumn("Latest", itemgetter("latest"), "link", phone=False),
)


def best_rows(
    jobs: Iterable[JobShown], reached: Mapping[str, Measurement], found: contest.NodeResults
) -> list[dict[str, object]]:
    """Return each job's best version; among jobs with one headline, the best first.

    Poorly covered jobs come last. ``reached`` has the best versions' measurements, and ``found``
    their nodes' results, by job.
    """
    ranked = [(j, j.headline) for j in jobs if j.headline and j.headline.name in j.best_metrics]
    ranked.sort(key=lambda pair: _rank(*pair))
    rows = []
    for _, group in groupby(ranked, key=lambda pair: _rank(*pair)[:2]):
        rivals = list(group)
        metric = Headline(rivals[0][1].name, "min" if rivals[0][1].direction == "min" else "max")
        results = contest.results_of(metric, [job for job, _ in rivals], found)
        for (job, headline), result in zip(rivals, results, strict=True):
            rows.append(_best_row(job, headline, reached.get(job.name)) | {"result": result})
    return rows


def _rank(job: JobShown, headline: HeadlineShown) -> tuple[str, str, bool, float]:
    name, direction = headline.name, headline.direction
    value = figure_text.best_result(job)[1][name]
    return name, direction, has_poor_coverage(job), value if direction == "min" else -value


def _best_row(
    job: JobShown, headline: HeadlineShown, reached: Measurement | None
) -> dict[str, object]:
    metric, latest = headline.name, job.newest.metrics if job.newest else None
    _, covered, note = evaluations.coverage_stat(job)
    version, metrics, evaluation = figure_text.best_result(job)
    of_latest = evaluations.headline_cell(metric, latest, job.newest_evaluation)
    if why := figure_text.latest_note(job):
        of_latest["note"] += f"; {why}"
    return {
        "key": job.name,
        "title": evaluations.metric_title(metric, headline),
        "job": link_cell("jobs", job.name),
        "best": evaluations.headline_cell(metric, metrics, evaluation),
        "coverage": {"text": covered, "note": note},
        "version": version,
        "after": reached and reached.elapsed_seconds,
        "received": reached and reached.uplink_bytes,
        "latest": of_latest,
    }


def _warnings(job: JobShown) -> list[str]:
    """Return a job's warnings, and the reason if its best version cannot be ranked."""
    why = figure_text.why_best_has_no_value(job)
    waits = job.waiting_for
    blocked = [waits.text] * (waits.code == "coverage")
    return [*blocked, *job.warnings, *([f"its best version has no value: {why}"] if why else [])]


class Compare:
    """The screen."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._jobs: list[str] = []
        self._runs: dict[str, list[Measurement]] = {}
        self._charts: dict[str, Chart] = {}

    async def build(self) -> None:
        """Make the screen."""
        view = self._view
        page = await view.api.send(routes.list_jobs(sort="state", limit=JOBS))
        names = [job.name for job in page.items]
        # Without a choice, the jobs that run or ran last.
        chosen = list(dict.fromkeys(view.asked("jobs")))
        self._jobs = (chosen or names)[:JOBS_MAX]
        others = [name for name in names if name not in self._jobs]
        crumbs(("Jobs", "/jobs"), here="compare")
        with view.head("Compare jobs"):
            self._across = axis_field(lambda _: self._draw())
            self._scale = scale_field(lambda _: self._draw())
            if others and len(self._jobs) < JOBS_MAX:
                options = [("", "choose"), *((name, name) for name in others)]
                options += unlisted(page.total - len(names))
                FormField("Add a job", kind="select", options=options, on_value=self._add)
        self._legend()
        if more := (len(chosen) or page.total) - len(self._jobs):
            text = f"Not shown: {words.many(more, 'more job')}. Remove a job to add another."
            tag("p", text, "muted")
        self._missing = Region(self._show_missing)
        self._notices = Region(evaluations.show_notices, "stack")
        with card("Best versions", "card-flush"):
            self._table = ListTable("The best of each job", COLUMNS, key=itemgetter("key"))
        self._grid = Region(self._make_charts, "grid")
        self._cut = tag("p", "A triangle marks values beyond the edge of its chart.", "note")
        self._parameters = ParametersCard(view.api)
        await view.live(self._refresh, CURVE_SECONDS)

    def _legend(self) -> None:
        """Show the jobs with the colours of their curves: one legend for all charts."""
        with tag("ul", "", "row", aria_label="Compared jobs"):
            for job, colour in zip(self._jobs, COLOURS, strict=False):
                with tag("li", "", "chip"):
                    tag("span", "", "dot").style(f"background: {colour}")
                    link(job, to(url_path("jobs", job)))
                    if len(self._jobs) > 1:
                        others = [name for name in self._jobs if name != job]
                        end = {"href": to("/compare", jobs=others), "aria_label": f"Remove {job}"}
                        with tag("a", "", "chip-end", **end):
                            icon("close")

    def _add(self, job: str) -> None:
        if job:
            self._view.go("/compare", jobs=[*self._jobs, job])

    async def _refresh(self) -> None:
        api, jobs = self._view.api, []
        reached: dict[str, Measurement] = {}
        found: dict[str, list[ResultShown]] = {}
        for name in self._jobs:
            try:
                self._runs[name] = await api.send(routes.list_metrics(name, points=CURVE_POINTS))
                job = await api.send(routes.show_job(name))
                top, _, _ = figure_text.best_result(job)
                if top is not None:  # A thinned curve may lack the best version.
                    best = routes.list_metrics(name, after=top - 1, limit=1)
                    if rows := await api.send(best):
                        reached[name] = rows[0]
                        results = routes.list_results(name, top, limit=RESULTS)
                        found[name] = (await api.send(results)).items
                jobs.append(job)
            except ProblemAnswer as problem:
                if problem.status not in (404, 422):
                    raise
                self._runs[name] = []
        self._missing.show([job for job, rows in self._runs.items() if not by_metric(rows)])
        self._notices.show([(j.name, text, "warning") for j in jobs for text in _warnings(j)])
        headlines = {job.headline.name for job in jobs if job.headline}
        names = {name for rows in self._runs.values() for name in by_metric(rows)}
        self._grid.show(sorted(names & headlines) + sorted(names - headlines))
        self._draw()
        self._table.show(best_rows(jobs, reached, found))
        await self._parameters.refresh(jobs)

    def _show_missing(self, jobs: list[str]) -> None:
        if jobs:
            tag("p", f"Without measurements: {', '.join(jobs)}.", "muted")

    def _make_charts(self, metrics: list[str]) -> None:
        self._charts = {}
        if not metrics:
            with card():
                empty(*UNMEASURED)
        for metric in metrics:
            with card(metric):
                self._charts[metric] = Chart()

    def _draw(self) -> None:
        across, is_cut = self._across.value, False
        curves = {job: by_metric(rows, across) for job, rows in self._runs.items()}
        for metric, chart in self._charts.items():
            # A job without the metric keeps its place, and with it its colour.
            label = f"{metric} of {', '.join(self._jobs)}"
            points = {job: of.get(metric, []) for job, of in curves.items()}
            options = lines(points, across, WHOLE if self._scale.value == ALL_VALUES else None)
            is_cut |= any(each["name"] == OFF_SCALE for each in options["series"])
            chart.draw(label, options)
        self._cut.set_visibility(is_cut)


async def build(view: View) -> None:
    """Make the screen."""
    await Compare(view).build()


SCREEN = Screen("/compare", "Compare jobs", build, "versions:read", "Jobs")
