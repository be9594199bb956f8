"""Releases: which models are on their way to work in vehicles; and the whole story of one, which
can be printed for an auditor.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import nullcontext
from functools import partial

from hetertrain_cloud.client import routes
from hetertrain_cloud.client.parsing import parse
from hetertrain_cloud.console import words
from hetertrain_cloud.console.cards import evaluations, production_card
from hetertrain_cloud.console.cards.alert_box import Details, Remedy, alert_box
from hetertrain_cloud.console.cards.group_table import show_groups
from hetertrain_cloud.console.cards.rollout_card import RolloutCard
from hetertrain_cloud.console.cards.shadow_card import show_comparisons
from hetertrain_cloud.console.screens.nodes import node_cell
from hetertrain_cloud.console.screens.versions import privacy_facts, share_cell
from hetertrain_cloud.console.view import Screen, View, crumbs, link_cell, to
from hetertrain_cloud.console.widgets import forms
from hetertrain_cloud.console.widgets.elements import (
    Menu,
    Region,
    button,
    callout,
    card,
    facts,
    link,
    pill,
    state_pill,
    tag,
)
from hetertrain_cloud.console.widgets.forms import Dialog, FormField
from hetertrain_cloud.console.widgets.list_screen import Columns, List, ListColumn, ListTable
from hetertrain_cloud.control.alerts.catalogue import CATALOGUE, first_sentence
from hetertrain_cloud.decisions.lifecycle import ENDED, OFFERED, Phase
from hetertrain_cloud.schemas.jobs import JobShown
from hetertrain_cloud.schemas.releases import (
    Origin,
    ReleaseShown,
    ReleaseStory,
    VehicleShown,
)
from hetertrain_cloud.schemas.versions import Group
from hetertrain_cloud.text import figure_text, production_text, release_text
from hetertrain_cloud.text.description import by_heading
from hetertrain_cloud.text.job_text import coverage_text
from hetertrain_core.base.url_paths import url_path
from hetertrain_core.releases.release import DISAGREEMENT
from hetertrain_core.releases.standing import Standing

SECONDS = 5.0


def show_state(release: ReleaseShown) -> None:
    """Show a release's state in a word, and whether one of its files is not verified."""
    state_pill(release_text.state(release))
    if release.export_caveat:
        pill(release_text.UNVERIFIED, "warning")


def recent_text(vehicle: VehicleShown) -> str:
    """Write a vehicle's recent value; empty if it has reported none."""
    return production_text.value_text(vehicle.recent.value) if vehicle.recent else ""


def production_cell(release: ReleaseShown) -> dict[str, str] | None:
    """Return a release's production error, or else its last one, and which vehicles it is of."""
    field = release.field
    if field.vehicles:
        return production_card.cell(field)
    if last := release.last_field:
        text = f"{field.metric} {production_text.value_text(last.value)}".strip()
        return {"text": text, "note": f"last figure, of {words.many(last.vehicles, 'vehicle')}"}
    if field.state == "ended":
        return {"text": "no longer monitored"} if release.vehicles else None
    return {"text": "no figure yet"} if release.state in OFFERED else None


def job_cell(release: ReleaseShown) -> dict[str, str]:
    """Link to the job that has trained a release, if that still exists."""
    if release.is_job_deleted:
        return {"text": release.job, "note": "deleted"}
    return link_cell("jobs", release.job)


def offer_cell(release: ReleaseShown) -> dict[str, str] | None:
    """Say which vehicles a release is offered to now."""
    if release.state not in (Phase.SHADOW, *OFFERED) or release_text.is_replaced(release):
        return None
    if release.state == Phase.SUPERSEDED:
        return {"text": "vehicles that still run it"}
    if release.state == Phase.COMPLETE:  # Its count is that of its last stage's end.
        return {"text": "all target vehicles"}
    share = release_text.stage_share(release.shares[release.stage])
    note = ": ".join(filter(None, (production_card.stage_text(release), share)))
    return {"text": words.many(release.num_vehicles, "vehicle"), "note": note}


COLUMNS: Columns[ReleaseShown] = (
    ListColumn("Release", lambda each: link_cell("releases", each.name), "link"),
    ListColumn("State", release_text.state, "pill"),
    ListColumn("In production", production_cell, "figure"),
    ListColumn("Job", job_cell, "link"),
    ListColumn("Version", lambda each: each.version, "number"),
    ListColumn("Offered to", offer_cell, "link"),
    ListColumn("Passed", release_text.num_passed, "number"),
    ListColumn("Unchecked", lambda each: each.unchecked, "number"),
    ListColumn("Failed", lambda each: each.worse, "number"),
    ListColumn("Created", lambda each: each.created_at, "ago"),
)
VEHICLES: Columns[VehicleShown] = (
    ListColumn("Vehicle", lambda each: node_cell(each.name), "link"),
    ListColumn("Recent value", recent_text),
    ListColumn("State", release_text.vehicle_state, "pill"),
    ListColumn("Result", release_text.verdict, "pill"),
    ListColumn("Ratio", release_text.vehicle_ratio),
    ListColumn("Reason", lambda each: each.why),
    ListColumn("Reports", lambda each: each.reports, "number"),
    ListColumn("Mean of all reports", lambda each: figure_text.listed(each.metrics)),
)
CONTRIBUTORS: Columns[tuple[str, float]] = (
    ListColumn("Node", lambda row: node_cell(row[0]), "link"),
    ListColumn("Share of the work", lambda row: share_cell(row[1]), "bar"),
)
NOTHING = (
    "No release yet",
    "A release deploys a version's model to vehicles. Create one where the publisher's key "
    "is: `hetertrain release create JOB`",
)


def current(releases: Sequence[ReleaseShown]) -> list[ReleaseShown]:
    """Return a job's newest release, and its newest complete one if that is another."""
    complete = next((each for each in releases if each.state == Phase.COMPLETE), None)
    return [each for index, each in enumerate(releases) if not index or each is complete]


class JobLinks:
    """A row with a job's best version, its release, and its open candidate."""

    def __init__(self, view: View, job: str) -> None:
        self._view, self._job = view, job
        with tag("div", "", "row"):
            self._best = Region(self._show_best, "row")
            self._releases = Region(self._show_releases, "row")
            self._candidate = Region[str](
                lambda text: text and tag("span", text, "muted"), "row row-end"
            )

    def show(self, job: JobShown) -> None:
        """Show the job as it is now."""
        self._best.show(figure_text.best_result(job)[0])
        self._candidate.show(evaluations.candidate_text(job))

    async def read_releases(self) -> None:
        """Read the job's releases, if the viewer may."""
        if not self._view.may("releases:read"):
            return
        found: list[ReleaseShown] = []
        cursor: str | None = ""
        while cursor is not None and not any(each.state == Phase.COMPLETE for each in found):
            page = await self._view.api.send(routes.list_releases(job=self._job, cursor=cursor))
            found, cursor = found + page.items, page.next_cursor
        self._releases.show(current(found))

    def _show_best(self, version: int | None) -> None:
        if version is not None:
            tag("span", "Best:", "muted")
            link(f"version {version:,}", to(url_path("jobs", self._job, "versions", version)))

    def _show_releases(self, releases: Sequence[ReleaseShown]) -> None:
        tag("span", "Release:" if releases else "No release yet", "muted")
        for each in releases:
            link(
                f"{each.name} (version {each.version:,})",
                to(url_path("releases", each.name)),
            )
            show_state(each)
            if figure := production_text.brief(each.field):
                text = f"{figure} in production ({production_card.basis(each.field)})"
                pill(text, production_card.tone(each.field))


async def build(view: View) -> None:
    """Make the screen."""
    with view.head():
        pass
    with card("", "card-flush"):
        read = view.api.reader(routes.list_releases())
        listed = List(view, "Releases", read, COLUMNS, key=lambda each: each.name, nothing=NOTHING)
    await view.live(listed.refresh, SECONDS)


SCREEN = Screen("/releases", "Releases", build, "releases:read", "Releases", "Releases")


async def roll_back(view: View, changed: Callable[[], Awaitable[object]], name: str) -> None:
    """Ask for a reason, and roll a release back."""
    fallback = (await view.api.send(routes.show_release(name))).fallback
    with Dialog(view, f"Roll back {name}?") as dialog:
        tag("p", "Vehicles stop using it as soon as their owners' rules allow.")
        if fallback:
            tag("p", words.sentence(fallback))
        reason = FormField("Reason", required=True)

    async def do() -> None:
        request = routes.roll_back_release(name, body={"reason": str(reason.value)})
        if await forms.send(view, {"reason": reason}, request) is not None:
            dialog.close()
            await changed()

    dialog.buttons("Roll back", do, "button-bad")


def show_actions(
    view: View, changed: Callable[[], Awaitable[object]], release: ReleaseShown
) -> None:
    """Show the buttons for what the viewer may do to a release."""
    name = release.name
    if not view.may("releases:rollback") or release.state in ENDED:
        return
    if release.state == Phase.WAITING_FOR_APPROVAL and view.may("releases:write"):
        request = routes.approve_release(name)
        button("Approve", lambda: view.order(request, f"{name} is rolling out.", changed))
    # Rolling back a replaced release only takes a fallback away, so that is no remedy to offer.
    with Menu(f"More: {name}") if release_text.is_replaced(release) else nullcontext():
        button("Roll back", partial(roll_back, view, changed, name), "button-bad")


def show_news(view: View, release: ReleaseStory) -> None:
    """Say what matters now."""
    state, reason = release.state, release.reason
    if state in ENDED:
        now = release.aftermath and words.sentence(
            "now " * (not release.unconfirmed_by) + release.aftermath
        )
        pending = ", not yet confirmed" * (release.is_rollback_confirmed is False)
        callout(words.sentence(f"{words.label(state)}{pending}: {reason}"), now, "bad")
        is_changed = release.canary and release.canary.is_disagreement
        if state == Phase.TAKEN_BACK and release.worse and is_changed:
            tag("p", release_text.IF_INTENDED, "note")
        elif state == Phase.TAKEN_BACK and (release.worse or (release.canary and release.stages)):
            tag("p", CATALOGUE["release_taken_back"].advice, "note")
    elif state == Phase.UNSIGNED:
        advice = f"Run `hetertrain release sign {release.name}` where the publisher's key is."
        _alert(view, "Release waiting", "The release awaits a publisher's signature.", advice)
    elif state == Phase.WAITING_FOR_APPROVAL:
        promotion = release.origin.promotion
        by = f"{promotion.by} promoted" if promotion else f"{release.created_by} created"
        text = f"{by} the release. Another user must approve it."
        callout("Awaiting approval.", text, "warning")
    elif release.is_stalled:
        advice = "The table of vehicles shows each reason. Fix the cause, or roll the release back."
        _alert(view, "Release stalled", f"The rollout is stalled: {release.waiting_for}.", advice)
    if release.export_caveat:
        callout(words.sentence(release.export_caveat), tone="warning")
    if (num := release.unchecked) and release.watch and Standing.IN_USE in release.vehicles:
        who = words.many(num, "vehicle keeps", "vehicles keep")
        text = "The rule compares with `current`, but they have not measured an earlier release."
        if "current" not in release.watch:
            text = "They have no other model whose outputs the rule could compare."
        callout(f"{who} the release unchecked.", text, "warning")
    _show_left_behind(view, release)
    show_production_news(view, release)


def _show_left_behind(view: View, release: ReleaseStory) -> None:
    """Say which vehicles do not run a release that is on offer, and how they come to run it."""
    if release.state == Phase.SUPERSEDED:
        text = release_text.STILL_RUN * (not release_text.is_replaced(release))
        callout(words.sentence(f"superseded: {release.reason}"), text)
    if text := release_text.unfit(release):
        advice = CATALOGUE["release_unfit"].advice.replace("NAME", release.name)
        _alert(view, "Release unfit", words.sentence(text), advice)
    if release_text.can_retry(release):
        who = words.many(release.worse, "vehicle has", "vehicles have")
        advice = (
            f"Remove the cause. To offer it again, run `hetertrain release retry {release.name}` "
            "where the publisher's key is."
        )
        callout(f"{who} rolled the release back.", advice, "warning")


def _news_key(release: ReleaseStory) -> object:
    """Return what ``show_news`` reads and can change."""
    return (
        (release.state, release.reason, release.waiting_for, release.is_stalled, release.aftermath),
        (release.is_rollback_confirmed, release.unfit),
        (release.field, release.worse, release.unchecked, Standing.IN_USE in release.vehicles),
        (release.labels, release.shares, release.watch, release.origin.promotion),
        (bool(release.canary and release.stages), release.export_caveat),
    )


def _alert(view: View, subject: str, text: str, advice: str, remedy: Remedy | None = None) -> None:
    alert_box(view, first_sentence(text), Details(subject, text, advice), remedy)


def show_production_news(view: View, release: ReleaseStory) -> None:
    """Say if a release has degraded, has outliers, or stays although vehicles have failed it."""
    field = release.field
    terms = release.job, release.labels, release.eligible_labels
    replace = f"Then release a better version: `{production_text.successor_command(*terms)}`."
    if field.state == "decayed":
        text = "The release has degraded: it breaks its rule in production. Vehicles keep it."
        advice = (
            f"Let its job train on the new data. {replace} {production_text.IF_RETRAINING_FAILS}"
        )
        _alert(view, "Release degraded", text, advice)
    elif text := production_text.shortfall(field):
        advice = CATALOGUE["release_underperforms"].advice.replace("NAME", release.name)
        _alert(view, "Release underperforms", f"In production, {text}.", advice)
    if field.outliers:
        text = (
            f"Recent {field.metric} is far from the fleet's on {production_text.outliers(field)}."
        )
        node = next(iter(field.outliers))
        check = Remedy(f"Check {node}", to(url_path("nodes", node)))
        _alert(view, "Release outlier", text, CATALOGUE["release_outlier"].advice, check)
    if field.kept:
        advice = f"Find the cause of the failures in the table of vehicles. {replace}"
        _alert(view, "Release kept", words.sentence(field.kept), advice)


def show_warnings(warnings: Sequence[str]) -> None:
    """Say where a release is less protected than its creator may think."""
    for warning in warnings:
        callout(words.sentence(warning), tone="warning")


def show_held_out(origin: Origin) -> None:
    """Show the metrics from a release's creation, in smaller type than its production error."""
    evaluation = origin.evaluation
    tag("h2", f"{evaluations.quality_title(evaluation)}, before the release")
    if found := evaluations.metric_stats(origin.metrics, evaluation, origin.headline):
        own = origin.measurement and origin.measurement.basis
        stated = {name: f"{value} ({own or basis})" for name, value, basis in found}
        facts(stated | {"Its model": figure_text.before_export(origin)})
    else:
        tag("p", "No metrics.", "muted")
    tag("p", f"Coverage: {coverage_text(origin.coverage)}.", "muted")
    evaluations.show_notices(evaluations.notices(evaluation))
    if origin.caveat:
        callout(words.sentence(origin.caveat), tone="warning")


def show_facts(release: ReleaseStory) -> None:
    """Show what a release is, and who answers for it."""
    origin, model = release.origin, by_heading(release_text.model_facts(release))
    shown: dict[str, object] = {
        **model,
        **by_heading(release_text.file_facts(release)),
        "Rule": release_text.rule(release),
        **by_heading(release_text.people_facts(release)),
        **privacy_facts(origin.privacy),
        "Digest as evaluated": partial(tag, "code", origin.digest),
    }
    if not release.is_job_deleted:
        address = to(url_path("jobs", release.job, "versions", release.version))
        shown["Model"] = partial(link, model["Model"], address)
    if origin.parent:
        shown["Began from"] = partial(link, origin.parent, to(url_path("releases", origin.parent)))
    if origin.package:
        shown["Package"] = partial(tag, "code", origin.package)
    facts(shown)


def groups_of(stored: Mapping[str, Mapping[str, object]]) -> list[Group]:
    """Return the results by label that an origin has as free-form JSON."""
    return [parse(Group, {"label": label, **each}) for label, each in stored.items()]


def _vehicle_columns(release: ReleaseStory) -> Columns[VehicleShown]:
    """Show the disagreement in place of the ratio, if that is how the release is compared."""
    status = release.canary or release.shadow
    if not (status.is_disagreement if status else release.watch.startswith(DISAGREEMENT)):
        return VEHICLES
    own = ListColumn("Disagreement", release_text.vehicle_disagreement)
    return [own if each.label == "Ratio" else each for each in VEHICLES]


async def build_one(view: View) -> None:
    """Make the screen of one release."""
    name = view.path["name"]
    release = await view.api.send(routes.show_release(name))
    origin = release.origin
    crumbs(("Releases", "/releases"), here=name)

    async def refresh() -> None:
        now = await view.api.send(routes.show_release(name))
        head.show(now, key=(now.state, release_text.state(now)))
        news.show(now, key=_news_key(now))
        notes = [*release_text.canary_notes(now)]
        compared.show(now, key=(now.shadow, now.canary, now.origin.promotion, notes))
        rollout.show(now)
        accepted = (f"accepted {release_text.accepted(each)}" for each in now.origin.accepted)
        warnings.show([*accepted, *now.warnings])
        held_out.show(now.origin, key=now.revision)  # The export and a measurement change it.
        terms = now.origin, now.labels, now.watch, now.input, now.model, now.is_job_deleted
        about.show(now, key=(terms, now.publisher, now.approved_by))
        await field.refresh(now)
        await vehicles.refresh()

    def show_head(shown: ReleaseShown) -> None:
        show_state(shown)
        show_actions(view, refresh, shown)

    with view.head(name):
        head = Region(show_head, "row")
    news = Region[ReleaseStory](partial(show_news, view), "stack")
    rollout = RolloutCard()
    if release.state == Phase.COMPLETE:  # What is live comes first.
        field, compared = production_card.ProductionCard(view), Region(show_comparisons, "stack")
    else:
        compared, field = Region(show_comparisons, "stack"), production_card.ProductionCard(view)
    warnings = Region(show_warnings, "stack")
    with card("Vehicles", "card-flush"):
        vehicles = List(
            view,
            "Vehicles that have the release",
            view.api.reader(routes.list_vehicles(name)),
            _vehicle_columns(release),
            key=lambda each: each.name,
            nothing=("No vehicle is listed", "Vehicles report the release's status here."),
        )
    with card():
        held_out = Region(show_held_out, "stack")
    if groups := groups_of(origin.groups):
        other = origin.current
        beside = f", beside {other.release}" if other and other.groups else ""
        with card(f"On the nodes' own data, by label{beside}", "card-flush"):
            earlier = groups_of(other.groups) if other else []
            show_groups(groups, earlier, release.worse_groups, headline=origin.headline)
    with card("Details"):
        about = Region(show_facts)
    with card("Contributors", "card-flush"):
        contributors = ListTable("Contributors by share", CONTRIBUTORS, key=lambda row: row[0])
        contributors.show(list(origin.contributors.items()))
        if more := origin.num_contributors - len(origin.contributors):
            tag("p", f"Not listed: {words.many(more, 'more contributor')}.", "card-foot muted")
    await view.live(refresh, SECONDS)


ONE = Screen("/releases/{name}", "Release", build_one, "releases:read", "Releases")
