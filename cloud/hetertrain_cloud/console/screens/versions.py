"""Versions of a job: those whose model is kept, all of them, and what one was made of."""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from hetertrain_cloud.client import routes
from hetertrain_cloud.console import words
from hetertrain_cloud.console.cards import evaluations
from hetertrain_cloud.console.cards.group_table import metric_columns, show_groups
from hetertrain_cloud.console.client import ProblemAnswer
from hetertrain_cloud.console.screens.jobs import job_tabs, rollback_of
from hetertrain_cloud.console.screens.nodes import node_cell
from hetertrain_cloud.console.screens.queries import new_evaluation
from hetertrain_cloud.console.view import Screen, View, crumbs, link_cell, to
from hetertrain_cloud.console.widgets.charts import Plot, bars
from hetertrain_cloud.console.widgets.elements import (
    Region,
    callout,
    card,
    facts,
    link,
    moment,
    pill,
    state_pill,
    stats,
    switch,
    tag,
)
from hetertrain_cloud.console.widgets.list_screen import (
    ROWS,
    Action,
    Columns,
    List,
    ListColumn,
    buttons,
)
from hetertrain_cloud.schemas.evaluations import EvaluationShown, HeadlineShown
from hetertrain_cloud.schemas.jobs import PrivacyShown
from hetertrain_cloud.schemas.pages import CountedPage, Page
from hetertrain_cloud.schemas.versions import (
    Contribution,
    Group,
    ResultShown,
    VersionShown,
    VersionWithContributions,
)
from hetertrain_cloud.text import figure_text, job_text
from hetertrain_cloud.text.job_text import coverage_text
from hetertrain_core.base.url_paths import url_path

SECONDS = 5.0
KEPT, ALL = "Kept", "All versions"
PLAIN: Columns[VersionShown] = (
    ListColumn("Updates", lambda each: each.num_updates, "number"),
    ListColumn("Contributors", lambda each: each.num_nodes, "number"),
    ListColumn("Synchronisation", lambda each: each.sync, "number", phone=False),
)
PRIVATE: Columns[VersionShown] = (
    ListColumn("Vehicles", lambda each: each.num_nodes, "number"),
    ListColumn("Epsilon spent", lambda version: figure_text.epsilon(version.privacy)),
    ListColumn("Key holder", lambda version: figure_text.key_holder(version.privacy)),
)


def kept(version: VersionShown, unsaved: EvaluationShown | None = None) -> dict[str, str] | None:
    """Say how long a version's model is kept, and whether it is an older one again.

    ``unsaved`` is the job's ``unsaved_best``.
    """
    back = version.rolled_back_to
    note = "" if back is None else f"rolled back to {back:,}"
    if version.is_discarded:
        return {"text": "discarded", "tone": "warning", "note": "model kept" * version.is_kept}
    if version.is_best and unsaved is not None and unsaved.version > version.version:
        return {"text": "best saved", "tone": "good", "note": f"{unsaved.version:,} is being saved"}
    if version.is_best:
        return {"text": "best", "tone": "good", "note": note}
    if version.is_promoted:
        return {"text": "permanently", "tone": "good", "note": note}
    if version.is_kept:
        return {"text": "temporarily", "tone": "quiet", "note": note}
    return {"text": note, "tone": "warning"} if note else None


def columns(
    job: str,
    headline: HeadlineShown | None,
    *,
    is_private: bool = False,
    unsaved: Callable[[], EvaluationShown | None] = lambda: None,
) -> Columns[VersionShown]:
    """Return the columns of a job's versions."""

    def number(version: VersionShown) -> dict[str, str]:
        value = version.version
        return {"text": f"{value:,}", "href": to(url_path("jobs", job, "versions", value))}

    return (
        ListColumn("Version", number, "link"),
        ListColumn("Kept", lambda version: kept(version, unsaved()), "pill"),
        ListColumn(
            "Metrics",
            lambda v: evaluations.metrics_cell(v.metrics, v.evaluation, headline),
            "link",
        ),
        *(PRIVATE if is_private else PLAIN),
        ListColumn("Created", lambda each: each.at, "ago"),
    )


def privacy_facts(privacy: PrivacyShown | None) -> dict[str, Any]:
    """Return what a version has spent, and under which plan; nothing for a plain job's."""
    if privacy is None:
        return {}
    return {
        "Epsilon spent": figure_text.epsilon(privacy),
        "Key holder": figure_text.key_holder(privacy),
        "Key holder's fingerprint": lambda: tag("code", privacy.fingerprint),
        "Privacy plan": lambda: tag("code", privacy.plan),
    }


class VersionActions:
    """What the viewer may do to the versions of a job."""

    def __init__(self, view: View, job: str, changed: Callable[[], Awaitable[None]]) -> None:
        """``changed`` is called when something was done."""
        self._view, self._job, self._changed = view, job, changed
        self.newest: int | None = None
        """The job's newest version, which it cannot be rolled back to."""
        self.can_continue = True
        """False: the job's privacy plan has ended, so a rollback would never take effect."""

    def all(self) -> list[Action[VersionShown]]:
        """Return the actions."""
        found = [Action("Download", self._download, lambda version: version.is_kept)]
        if self._view.may("jobs:write"):
            found.append(
                Action("Evaluate", self._evaluate, lambda v: v.is_kept and bool(v.privacy))
            )
        if self._view.may("versions:write"):
            found += [
                Action("Keep permanently", self._keep, lambda v: v.is_kept and not v.is_promoted),
                Action(
                    "Roll back", lambda v: self.roll_back(v.version), self._can_roll_back, rare=True
                ),
            ]
        return found

    def _can_roll_back(self, version: VersionShown) -> bool:
        return bool(self.can_continue and version.is_kept and version.version != self.newest)

    async def _has_model(self, number: int) -> bool:
        """Tell whether its model is kept, and if so, have it made ready."""
        has_it = await self._view.attempt(self._view.api.has(routes.ready_model(self._job, number)))
        if has_it is False:
            text = f"The model of version {number:,} is no longer kept."
            self._view.say(text, is_bad=True)
        return bool(has_it)

    async def _download(self, version: VersionShown) -> None:
        if await self._has_model(version.version):
            self._view.download(routes.download_model(self._job, version.version))

    def _evaluate(self, version: VersionShown) -> None:
        new_evaluation(self._view, self._job, version.version)

    async def _keep(self, version: VersionShown) -> None:
        done = f"The model of version {version.version:,} is kept permanently."
        await self._view.order(routes.keep_version(self._job, version.version), done, self._changed)

    async def roll_back(self, number: int, caution: str = "") -> None:
        """Ask whether to roll back to a version, with a ``caution`` in the question, and do so."""
        if not await self._has_model(number):
            return

        async def do() -> None:
            request = self._view.api.send(routes.roll_back(self._job, number))
            if job := await self._view.attempt(request):
                self._view.say(f"{self._job} {rollback_of(job)}.")
                await self._changed()

        text = (
            f"All nodes continue from the model of version {number:,}. Later training is "
            "discarded. All versions stay in the list."
        )
        title = f"Roll {self._job} back to version {number:,}?"
        self._view.confirm(title, f"{text} {caution}".strip(), "Roll back", do, word=str(number))


def show_rollback(text: str) -> None:
    """Say that a rollback is under way."""
    if text:
        callout(words.sentence(text), tone="busy", picture="history")


async def build(view: View) -> None:
    """Make the screen."""
    name = view.path["name"]
    path, asked = url_path("jobs", name), {"is_kept": True}
    job = first = await view.api.send(routes.show_job(name))
    is_private = first.specification.privacy is not None
    crumbs(("Jobs", "/jobs"), (name, path), here="versions")
    with view.head(name):
        state = Region(state_pill, name="span")
    job_tabs(view, name)
    rollback = Region(show_rollback)

    async def refresh() -> None:
        nonlocal job
        job = await view.api.send(routes.show_job(name))
        actions.newest, actions.can_continue = job.version, job.can_continue
        state.show(job_text.state(job))
        rollback.show(rollback_of(job))
        await versions.refresh()

    async def choose(which: str) -> None:
        asked["is_kept"] = which == KEPT
        await versions.restart()

    async def read(**query: object) -> Page[VersionShown]:
        return await view.api.send(routes.list_versions(name, **asked, **query))

    actions = VersionActions(view, name, refresh)
    with card("", "card-flush"):
        switch("Which versions", (KEPT, ALL), choose)
        versions = List(
            view,
            f"Versions of {name}",
            read,
            columns(name, first.headline, is_private=is_private, unsaved=lambda: job.unsaved_best),
            actions.all(),
            key=lambda each: each.version,
            nothing=("No version yet", "The first appears when the job has started."),
        )
    await view.live(refresh)


SCREEN = Screen("/jobs/{name}/versions", "Versions", build, "versions:read", "Jobs")


def by_weight(contributions: Sequence[Contribution]) -> list[Contribution]:
    """Return contributions, those that counted for most first."""
    return sorted(contributions, key=lambda c: (-(c.share or 0), c.lag, c.node, c.seq))


def share_by_staleness(contributions: Sequence[Contribution]) -> dict[str, float]:
    """Return how much of a version came with which lag, in percent; empty: that is not known."""
    shares: dict[int, float] = defaultdict(int)
    for each in contributions:
        if each.share is None:
            return {}
        shares[each.lag] += each.share
    return {str(lag): round(100 * shares[lag], 2) for lag in range(max(shares, default=-1) + 1)}


def share_cell(value: float) -> dict[str, object]:
    """Return a cell with a bar for a share between 0 and 1."""
    return {"share": value, "text": f"{100 * value:.1f} %"}


RESULTS: Columns[ResultShown] = (
    ListColumn("Node", lambda each: node_cell(each.node), "link"),
    ListColumn("Examples", lambda each: each.examples, "number"),
    ListColumn("Agreement", lambda each: figure_text.number(each.agreement)),
    ListColumn("Problem", lambda each: each.problem or (each.outlier.text if each.outlier else "")),
)
PRIVATE_RESULTS: Columns[ResultShown] = (
    ListColumn("Query", lambda each: link_cell("questions", each.question or ""), "link"),
    ListColumn("Vehicles", lambda each: each.node),
    ListColumn(
        "Metric",
        lambda each: {"text": figure_text.listed(each.metrics), "note": each.basis or ""},
        "link",
    ),
    ListColumn("Problem", lambda each: each.problem),
)
CONTRIBUTIONS: Columns[Contribution] = (
    ListColumn("Node", lambda each: node_cell(each.node), "link"),
    ListColumn("Share of the version", lambda each: share_cell(each.share), "bar"),
    ListColumn("Staleness", lambda each: each.lag, "number"),
    ListColumn("Base version", lambda each: each.base_version, "number"),
)
WORK: Columns[Contribution] = (
    ListColumn("Examples", lambda each: each.examples, "number"),
    ListColumn("Steps", lambda each: each.steps, "number"),
)
"""A private job's reports do not include these."""


def show_quality(shown: tuple[VersionShown, HeadlineShown | None, bool]) -> None:
    """Show a version's metrics, given the headline and whether a change of code has made it."""
    version, headline, is_carried = shown
    evaluation = version.evaluation
    tag("h2", evaluations.quality_title(evaluation))
    if found := evaluations.metric_stats(version.metrics, evaluation, headline):
        stats(found)
    else:
        why = figure_text.why_no_value(None, is_carried=is_carried)
        tag("p", "No metrics." if evaluation else f"No metrics: {why}.", "muted")
    evaluations.show_notices(evaluations.notices(evaluation))


class LabelResults:
    """The card with a version's results by label, which is hidden while there are none."""

    def __init__(self, view: View, job: str) -> None:
        self._view, self._job = view, job
        self._counted: object = None
        with card("", "card-flush") as self._card:
            self._title = Region[str](lambda text: tag("span", text), name="h2")
            self._table = Region[tuple[list[Group], HeadlineShown | None]](
                lambda shown: show_groups(shown[0], headline=shown[1])
            )
        self._card.set_visibility(False)

    async def refresh(
        self,
        version: int | None,
        evaluation: EvaluationShown | None,
        headline: HeadlineShown | None,
    ) -> None:
        """Read a version's groups, but only for a new evaluation: it is a pass over the fleet."""
        if (version, evaluation) == self._counted:
            return
        groups: list[Group] = []
        if version is not None:
            groups = (await self._view.api.send(routes.list_groups(self._job, version))).items
            self._title.show(f"Version {version:,} on the nodes' own data, by label")
        self._counted = version, evaluation
        self._card.set_visibility(bool(groups))
        self._table.show((groups, headline))


class NodeResults:
    """The card with each node's result for a version, which late answers change."""

    def __init__(self, view: View, job: str, version: int, *, is_private: bool = False) -> None:
        self._view, self._is_private = view, is_private
        self._request = routes.list_results(job, version)
        by, shown = ("query", PRIVATE_RESULTS) if is_private else ("node", RESULTS)
        with card(f"On the nodes' own data, by {by}", "card-flush") as self._card:
            self._results = List(
                view,
                f"By {by}",
                self._read,
                shown,
                key=lambda each: each.question if is_private else each.node,
                nothing=("No result",),
            )

    async def refresh(self) -> None:
        """Read the results again."""
        await self._results.refresh()

    async def _read(self, **query: object) -> Page[ResultShown]:
        page = await self._view.api.send(self._request.with_query(**query))
        self._card.set_visibility(bool(page.items))
        if not self._is_private:
            node, *rest = RESULTS
            self._results.table.set_columns([node, *metric_columns(page.items), *rest])
        return page


def origin(job: str, version: VersionWithContributions) -> dict[str, Any]:
    """Return where a version comes from."""
    back, seconds = version.rolled_back_to, version.elapsed_seconds
    after = "" if seconds is None else f"{words.duration(seconds)} after the job's first node"
    address = to(url_path("jobs", job, "versions", back or 0))
    package, evaluation = version.package, version.evaluation
    return {
        "Rolled back to": back is not None and (lambda: link(f"version {back:,}", address)),
        "Created": lambda: moment(version.at, ago=False),
        "Elapsed": after,
        "Updates": f"{version.num_updates:,} from {words.many(version.num_nodes, 'node')}",
        **privacy_facts(version.privacy),
        "Duration": version.seconds is not None and words.duration(version.seconds),
        "Synchronisation": version.sync is not None and f"number {version.sync:,}",
        "Parameters": ", ".join(words.label_texts(version.parameters)),
        "Coverage": coverage_text(version.coverage),
        "Package": package and (lambda: tag("code", package)),
        "Run": lambda: tag("code", version.run_id),
        "Digest as merged": lambda: tag("code", version.digest),
        "Digest as evaluated": evaluation and (lambda: tag("code", evaluation.digest)),
    }


async def build_one(view: View) -> None:
    """Make the screen of one version."""
    name = view.path["name"]
    job, versions = url_path("jobs", name), url_path("jobs", name, "versions")
    version = await view.api.send(routes.show_version(name, view.path["version"]))
    number, contributions = version.version, by_weight(version.contributions)
    crumbs(("Jobs", "/jobs"), (name, job), ("versions", versions), here=f"{number:,}")

    def show_actions(shown: tuple[VersionShown, bool]) -> None:
        is_kept, is_promoted = shown[0].is_kept, shown[0].is_promoted
        if shown[0].is_best:
            pill("best", "good")
        how_long = "permanently" if is_promoted else "temporarily"
        pill(f"kept {how_long}" if is_kept else "no longer kept")
        buttons(actions.all(), shown[0], f"version {number}")

    def show_neighbours(has_next: bool) -> None:
        if number:
            link(f"← Version {number - 1:,}", to(versions + url_path(number - 1)))
        if has_next:
            link(f"Version {number + 1:,} →", to(versions + url_path(number + 1)))

    async def refresh() -> None:
        """Show what changes of a version: its evaluation, its model, and what came after it."""
        now = await view.api.send(routes.show_job(name))
        actions.newest = newest = now.version
        actions.can_continue = now.can_continue
        # In the list it comes without its contributions, which may be thousands.
        listed = (await view.api.send(routes.list_versions(name, limit=1, cursor=number + 1))).items
        if not listed or listed[0].version != number:
            raise ProblemAnswer(404, "not_found", "this version is no longer in the job's history")
        head.show((listed[0], number == newest or not actions.can_continue))
        beside.show(newest is not None and number < newest)
        is_carried = figure_text.is_carried(now, number)
        quality.show((listed[0], now.headline, is_carried))
        records = (now.candidate, now.node_evaluation, listed[0].evaluation)
        evaluation = next((e for e in records if e and e.version == number), None)
        await groups.refresh(number, evaluation, now.headline)
        await results.refresh()

    actions = VersionActions(view, name, refresh)
    with view.head(f"Version {number:,}"):
        head = Region(show_actions, "row")
    beside = Region(show_neighbours, "row")
    with card():
        quality = Region(show_quality, "stack")
    groups = LabelResults(view, name)
    results = NodeResults(view, name, number, is_private=bool(version.privacy))
    with tag("div", "", "grid"):
        with card("Provenance"):
            facts(origin(name, version))
        with card("Share by staleness"):
            plot = Plot(("Not known", "Nothing was merged, or its weights were not recorded."))
            by_lag = share_by_staleness(contributions)
            shown = bars(by_lag, "versions behind", "percent of the version") if by_lag else {}
            plot.draw("share of the version by staleness", shown)

    async def read(cursor: str, **_: object) -> Page[Contribution]:
        start = int(cursor or 0)
        end, total = start + ROWS, len(contributions)
        following = str(end) if end < total else None
        return CountedPage(items=contributions[start:end], next_cursor=following, total=total)

    with card("Contributions", "card-flush"):
        nothing = ("No contribution", "No update was merged into this version.")
        listed = List(
            view,
            "Contributions by weight",
            read,
            CONTRIBUTIONS if version.privacy else (*CONTRIBUTIONS, *WORK),
            key=lambda each: f"{each.node} {each.seq}",
            nothing=nothing,
        )
        await listed.refresh()
    await view.live(refresh, SECONDS)


ONE = Screen("/jobs/{name}/versions/{version}", "Version", build_one, "versions:read", "Jobs")
