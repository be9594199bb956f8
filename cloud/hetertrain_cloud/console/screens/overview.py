"""Overview: which models vehicles run, what each job does, and why nodes do not train."""

from collections.abc import Collection
from functools import partial

from hetertrain_cloud.client import routes
from hetertrain_cloud.console import words
from hetertrain_cloud.console.cards import evaluations, quality
from hetertrain_cloud.console.cards.models_card import ModelsCard
from hetertrain_cloud.console.screens.alerts import (
    Findings,
    alert_item,
    job_findings,
    show_findings,
)
from hetertrain_cloud.console.screens.jobs import (
    NOTHING,
    figures,
    show_status,
    status,
)
from hetertrain_cloud.console.screens.nodes import NOTHING as NO_NODE
from hetertrain_cloud.console.screens.nodes import work_shares
from hetertrain_cloud.console.screens.releases import JobLinks
from hetertrain_cloud.console.screens.remedies import Changed
from hetertrain_cloud.console.view import Screen, View, to
from hetertrain_cloud.console.widgets.charts import TIME, Plot, by_metric, online_over
from hetertrain_cloud.console.widgets.elements import (
    Region,
    card,
    empty,
    icon,
    link,
    state_pill,
    stats,
    tag,
)
from hetertrain_cloud.schemas.fleet import Fleet
from hetertrain_cloud.schemas.jobs import JobShown
from hetertrain_cloud.schemas.system import AlertShown
from hetertrain_cloud.text import figure_text, job_text
from hetertrain_core.base.url_paths import url_path
from hetertrain_core.protocol.messages import GATEWAY_ROLE

JOBS = 20
"""More are on the screen of jobs."""
ALERTS = 3
RULES = 6
HELD = {
    "offline": ("is offline", "are offline"),
    "no_job": ("has no job", "have no job"),
    "resting": ("is idle: its job is not running", "are idle: their job is not running"),
    "standby": ("is idle until its next turn", "are idle until their next turn"),
    "link_closed": ("keeps its link closed", "keep their links closed"),
    "needs_upgrade": ("is refused until you upgrade it", "are refused until you upgrade them"),
    "train_failed": ("has a failing trainer", "have failing trainers"),
}
"""What keeps one node from training, and several, by what they do."""
CURVE_POINTS = 300
CURVE_SECONDS = 6.0
FLEET_SECONDS = 4.0
ALERT_SECONDS = MODELS_SECONDS = 10.0
HISTORY_SECONDS = 60.0
HOURS = 24


class JobCard:
    """One job: how it stands, its figures and its curve."""

    def __init__(
        self, view: View, name: str, unmeasured: tuple[str, str], changed: Changed
    ) -> None:
        self._view = view
        self._job: JobShown
        self._marks: list[tuple[str, int]] = []
        with card():
            with tag("div", "", "row"):
                with tag("h2"):
                    link(name, to(url_path("jobs", name)))
                self._state = Region(state_pill, name="span")
            self._status = Region(show_status)
            self._notices = Region[Findings](partial(show_findings, view, changed), "stack")
            with tag("div", "", "split"):
                with tag("div", "", "stack"):
                    self._metric = Region[str](lambda text: tag("h3", text, "muted"))
                    self._plot = quality.QualityPlot(unmeasured)
                with tag("div", "", "stack"):
                    self._figures = Region(stats)
                    self._nodes = Region(work_shares)
            self.links = JobLinks(view, name)

    def show(self, job: JobShown, alerted: Collection[tuple[str, str]]) -> None:
        """Show the job as it is now, without the alerts (code and name) at the top of the page."""
        self._job = job
        found = [each for each in job_findings(job) if (each.code, job.name) not in alerted]
        self._notices.show((found, evaluations.job_notices(job)))
        self.links.show(job)
        self._state.show(job_text.state(job))
        self._status.show(status(job))
        self._figures.show(figures(job))
        self._nodes.show(job.vehicles_by_doing)

    @property
    def has_old_marks(self) -> bool:
        """Whether its curve marks other versions as best or released than its figures name."""
        return self._marks != quality.marked(self._job)

    async def draw(self) -> None:
        """Draw the curve of its headline metric."""
        job = self._job
        self._marks = quality.marked(job)
        rows = await quality.read_curve(self._view.api, job, CURVE_POINTS)
        if name := next(iter(figure_text.ordered(by_metric(rows, TIME), job.headline)), ""):
            self._metric.show(evaluations.metric_title(name, job.headline))
        self._plot.draw(f"{name} of {job.name}", *quality.quality_chart(rows, name, TIME, job))


def show_fleet(counts: Fleet) -> None:
    """Show how many nodes are online, what they do, and their traffic."""
    enrolled = counts.by_state.get("active", 0)
    note = f"of {enrolled:,} enrolled"
    if gateways := counts.by_role.get(GATEWAY_ROLE):
        vehicles = words.many(enrolled - gateways, "vehicle")
        note += f": {vehicles} and {words.many(gateways, 'gateway')}"
    shown = [("Nodes online", f"{counts.online:,}", note)]
    if num := counts.month_nodes:
        which = "" if num == enrolled else f"{num:,} of "
        note = f"sent and received by {which}{words.many(enrolled, 'node')}"
        shown.append(("Traffic this month", words.size(counts.month_bytes), note))
    if num < enrolled:  # Every node reports these, even in a private job.
        both = words.size(counts.bytes_up + counts.bytes_down)
        shown.append(
            ("Recent traffic", both, "of all nodes, since each started or its job changed")
        )
    stats(shown)
    work_shares(counts.by_doing)


def reasons(counts: Fleet) -> list[tuple[int, str, str]]:
    """Return why nodes do not train: how many, why, and the address of just those."""
    rules = list(counts.not_eligible_by_rule.items())[:RULES]
    found = [
        (num, f"blocked by the rule {rule}", to("/nodes", held_by=rule, state="active"))
        for rule, num in rules
    ]
    found += [
        (num, HELD[doing][num > 1], to("/nodes", doing=doing, state="active"))
        for doing, num in counts.by_doing.items()
        if doing in HELD
    ]
    if pending := counts.by_state.get("pending", 0):
        text = "is awaiting approval" if pending == 1 else "are awaiting approval"
        found.append((pending, text, to("/claims")))
    return sorted(found, reverse=True)


def show_reasons(counts: Fleet) -> None:
    """Show why nodes do not train, the most frequent reason first, each with the way to them."""
    found = reasons(counts)
    if not found and not counts.by_state.get("active"):
        empty(*NO_NODE[:2])
    elif not found:
        empty("All nodes are training", "No rule or fault blocks a node.")
    with tag("ul", "", "lines"):
        for num, text, href in found:
            with tag("li"), tag("a", "", "line", href=href):
                tag("strong", f"{num:,}")
                tag("span", text)
                icon("chevron_right")
    rules = len(counts.not_eligible_by_rule) + counts.left_out.get("not_eligible_by_rule", 0)
    if rules > RULES:
        link(
            words.many(rules - RULES, "more rule"),
            to("/nodes", doing="not_eligible", state="active"),
        )


class OverviewScreen:
    """The screen."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._cards: dict[str, JobCard] = {}
        self._alerted: set[tuple[str, str]] = set()

    async def build(self) -> None:
        """Make the screen."""
        view = self._view
        with view.head():
            if view.may("jobs:write"):
                link("New job", to("/new-job"), "button")
        if view.may("releases:read"):
            await view.live(ModelsCard(view).refresh, MODELS_SECONDS)
        if view.may("nodes:read"):
            self._alerts = Region(self._show_alerts, "stack")
            await view.live(self._warn, ALERT_SECONDS)
            with tag("div", "", "grid"):
                with card("Fleet"):
                    self._fleet = Region(show_fleet, "stack")
                    tag("h3", "Nodes online, last 24 hours", "muted")
                    self._history = Plot(("No history yet",), "chart-small")
                with card("Why nodes are not training"):
                    self._reasons = Region(show_reasons)
            await view.live(self._count, FLEET_SECONDS)
            await view.live(self._look_back, HISTORY_SECONDS)
        self._jobs = Region(self._make_cards, "stack")
        self._more = Region[int](lambda num: num and link(words.many(num, "more job"), to("/jobs")))
        await view.live(self._refresh)
        await view.live(self._draw, CURVE_SECONDS)

    async def _refresh(self) -> None:
        page = await self._view.api.send(routes.list_jobs(sort="state", limit=JOBS))
        names = [job.name for job in page.items]
        are_others = names != list(self._cards)
        self._jobs.show([(job.name, evaluations.unmeasured(job)) for job in page.items])
        self._more.show(page.total - len(names))
        for job in page.items:
            self._cards[job.name].show(job, self._alerted)
        if are_others:
            await self._draw()
        for each in list(self._cards.values()):
            if each.has_old_marks:
                await each.draw()

    def _make_cards(self, jobs: list[tuple[str, tuple[str, str]]]) -> None:
        self._cards = {
            name: JobCard(self._view, name, unmeasured, self._refresh) for name, unmeasured in jobs
        }
        if not jobs:
            with card():
                empty(*self._view.offer("jobs:write", *NOTHING))

    async def _draw(self) -> None:
        for each in self._cards.values():
            await each.draw()
            await each.links.read_releases()

    def _show_alerts(self, shown: tuple[list[AlertShown], int]) -> None:
        first, total = shown
        self._alerted = {(alert.code, alert.name) for alert in first}
        for alert in first:
            alert_item(self._view, alert, self._warn)
        if total > len(first):
            link(words.many(total - len(first), "more alert"), to("/alerts"))

    async def _warn(self) -> None:
        found = await self._view.api.send(routes.list_alerts())
        urgent = [alert for alert in found.items if alert.severity != "info"]
        total = sum(num for severity, num in found.by_severity.items() if severity != "info")
        self._alerts.show((urgent[:ALERTS], total))

    async def _look_back(self) -> None:
        rows = (await self._view.api.send(routes.show_history())).items
        self._history.draw("nodes online in the last 24 hours", online_over(rows, HOURS))

    async def _count(self) -> None:
        counts = await self._view.api.send(routes.show_fleet())
        self._fleet.show(counts)
        key = counts.not_eligible_by_rule, counts.by_doing, counts.by_state, counts.left_out
        self._reasons.show(counts, key=key)


async def build(view: View) -> None:
    """Make the screen."""
    await OverviewScreen(view).build()


SCREEN = Screen("/", "Overview", build, "jobs:read", "Overview", "Overview")
