"""Releases: which models are on their way to work in vehicles; and the whole story of one, which
can be printed for an auditor.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, cast

from hetertrain.ota.lifecycle import ENDED, OFFERED, Phase
from hetertrain.ota.standing import Standing
from hetertrain.url_paths import url_path
from hetertrain_cloud.console import evaluations, words
from hetertrain_cloud.console.alert_box import Details, Remedy, alert_box
from hetertrain_cloud.console.elements import (
    Region,
    Tone,
    callout,
    card,
    empty,
    facts,
    link,
    moment,
    pill,
    shares,
    tag,
    with_code,
)
from hetertrain_cloud.console.field_card import FieldCard
from hetertrain_cloud.console.forms import Dialog, Field
from hetertrain_cloud.console.group_table import show_groups
from hetertrain_cloud.console.list_screen import Action, Column, List, Table, buttons
from hetertrain_cloud.console.screens.nodes import node_cell
from hetertrain_cloud.console.screens.versions import privacy_facts
from hetertrain_cloud.console.shadow_card import show_comparisons
from hetertrain_cloud.console.view import Screen, View, crumbs, link_cell, to
from hetertrain_cloud.control.alerts.catalogue import CATALOGUE, first_sentence
from hetertrain_cloud.control.db.origin import Origin, json_of, origin_of
from hetertrain_cloud.text import field_text, figure_text, release_text
from hetertrain_cloud.text.input_text import input_facts
from hetertrain_cloud.text.job_text import coverage_text

Release = Mapping[str, Any]
SECONDS = 5.0
TONES: dict[str, Tone] = {
    Phase.EXPORTING: "busy",
    Phase.UNSIGNED: "warning",
    Phase.WAITING_FOR_APPROVAL: "warning",
    Phase.SHADOW: "busy",
    Phase.ROLLING_OUT: "busy",
    Phase.COMPLETE: "good",
    Phase.TAKEN_BACK: "bad",
    Phase.FAILED: "bad",
}
VEHICLE_TONES: dict[str, Tone] = {
    "offered": "quiet",
    Standing.DOWNLOADING: "busy",
    Standing.READY: "busy",
    Standing.WAITING: "warning",
    Standing.SHADOW: "busy",
    Standing.NO_SHADOW: "quiet",
    Standing.IN_USE: "good",
    Standing.UNDISCLOSED: "quiet",
    Standing.DAMAGED: "bad",
    Standing.REPLACED: "quiet",
    Standing.TAKEN_BACK: "bad",
    Standing.REFUSED: "bad",
}


def state_cell(release: Release) -> dict[str, str]:
    """Return a release's state in a word."""
    state = release["state"]
    if state == Phase.COMPLETE and release["field"]["state"] == "decayed":
        return {"text": "decayed", "tone": "warning"}
    if (
        state == Phase.COMPLETE
        and release.get("unchecked")
        and not release_text.num_passed(release)
    ):
        return {"text": "complete, unchecked", "tone": "warning" if release["watch"] else "quiet"}
    return {"text": words.plain(state), "tone": TONES.get(state, "quiet")}


def show_state(release: Release) -> None:
    """Show a release's state in a word."""
    cell = state_cell(release)
    pill(cell["text"], cast(Tone, cell["tone"]))


def recent_text(vehicle: Mapping[str, Any]) -> str:
    """Write a vehicle's recent value; empty if it has reported none."""
    return field_text.value_text(vehicle["recent"]["value"]) if vehicle["recent"] else ""


def stage_text(release: Release) -> str:
    """Say how much of the vehicles a release is offered to."""
    if release["state"] not in (Phase.SHADOW, *OFFERED):
        return ""
    num = words.many(release["num_vehicles"], "vehicle")
    return f"{release['shares'][release['stage']]:.0%}: {num}"


def verdict_cell(vehicle: Mapping[str, Any]) -> dict[str, str] | None:
    """Return a vehicle's verdict, if it has one."""
    text = release_text.verdict(vehicle)
    return {"text": text, "tone": VERDICT_TONES[text]} if text else None


VERDICT_TONES = {"passed": "good", "unchecked": "warning", "failed": "bad"}
VERDICTS = (
    Column("Passed", release_text.num_passed, "number"),
    Column("Unchecked", "unchecked", "number"),
    Column("Regressed", "worse", "number"),
)
COLUMNS = (
    Column("Release", lambda each: link_cell("releases", each["name"]), "link"),
    Column("State", state_cell, "pill"),
    Column("In the field", lambda each: field_text.brief(each["field"]) or "none reported"),
    Column("Job", lambda each: link_cell("jobs", each["job"]), "link"),
    Column("Version", "version", "number"),
    Column("Offered to", stage_text),
    *VERDICTS,
    Column("Created", "created_at", "ago"),
)
VEHICLES = (
    Column("Vehicle", lambda each: node_cell(each["name"]), "link"),
    Column("Recent value", recent_text),
    Column(
        "State",
        lambda each: {
            "text": words.plain(each["state"]),
            "tone": VEHICLE_TONES.get(each["state"], "quiet"),
        },
        "pill",
    ),
    Column("Verdict", verdict_cell, "pill"),
    Column("Ratio", release_text.vehicle_ratio),
    Column("Reason", "why"),
    Column("Reports", "reports", "number"),
    Column("Means of all reports", lambda each: figure_text.listed(each["metrics"])),
)
STAGES = (
    Column("Share", lambda stage: f"{stage['share']:.0%}"),
    Column("Vehicles", "num_vehicles", "number"),
    *VERDICTS,
    Column("Ended", "ended_at", "date"),
)
CONTRIBUTORS = (
    Column("Node", lambda each: node_cell(each["name"]), "link"),
    Column("Share of the work", "share", "bar"),
)
NOTHING = (
    "No release yet",
    "A release deploys a version's model to vehicles. Create one where the publisher's key "
    "is: `hetertrain release create JOB`",
)


def current(releases: Sequence[Release]) -> list[Release]:
    """Return a job's newest release, and its newest complete one if that is another."""
    complete = next((each for each in releases if each["state"] == Phase.COMPLETE), None)
    return [each for index, each in enumerate(releases) if not index or each is complete]


class JobLinks:
    """A row with a job's best version, its release, and its open candidate."""

    def __init__(self, view: View, job: str) -> None:
        self._view, self._job = view, job
        with tag("div", "", "row"):
            self._best = Region(self._show_best, "row")
            self._releases = Region(self._show_releases, "row")
            self._candidate = Region(
                lambda text: text and tag("span", text, "muted"), "row row-end"
            )

    def show(self, job: Mapping[str, Any]) -> None:
        """Show the job as it is now."""
        self._best.show(job["best"])
        self._candidate.show(evaluations.candidate_text(job))

    async def read_releases(self) -> None:
        """Read the job's releases, if the viewer may."""
        if not self._view.may("releases:read"):
            return
        found: list[Release] = []
        cursor: str | None = ""
        while cursor is not None and not any(each["state"] == Phase.COMPLETE for each in found):
            page = await self._view.api.get("/releases", job=self._job, cursor=cursor)
            found, cursor = found + page["items"], page["next_cursor"]
        self._releases.show(current(found))

    def _show_best(self, version: int | None) -> None:
        if version is not None:
            tag("span", "Best:", "muted")
            link(f"version {version:,}", to(url_path("jobs", self._job, "versions", version)))

    def _show_releases(self, releases: Sequence[Release]) -> None:
        tag("span", "Release:" if releases else "No release yet", "muted")
        for each in releases:
            link(
                f"{each['name']} (version {each['version']:,})",
                to(url_path("releases", each["name"])),
            )
            show_state(each)
            if figure := field_text.brief(each["field"]):
                tone: Tone = "bad" if each["field"].get("shortfall") else "quiet"
                pill(f"{figure} in production", tone)


async def build(view: View) -> None:
    """Make the screen."""
    with view.head():
        pass
    with card("", "card-flush"):
        read = partial(view.api.get, "/releases")
        listed = List(view, "Releases", read, COLUMNS, nothing=NOTHING)
    await view.live(listed.refresh, SECONDS)


SCREEN = Screen("/releases", "Releases", build, "releases:read", "Releases", "Releases")


async def take_back(view: View, changed: Callable[[], Awaitable[object]], release: Release) -> None:
    """Ask for a reason, and take a release back."""
    fallback = (await view.api.get(url_path("releases", release["name"])))["fallback"]
    with Dialog(view, f"Take {release['name']} back?") as dialog:
        tag("p", "Vehicles that use it give it up as soon as their rules allow.")
        if fallback:
            tag("p", words.sentence(fallback))
        reason = Field("Reason", required=True)

    async def do() -> None:
        path = url_path("releases", release["name"], "take-back")
        if await view.attempt(view.api.send("POST", path, {"reason": str(reason.value)})):
            dialog.close()
            await changed()

    dialog.buttons("Take back", do, "button-bad")


def release_actions(view: View, changed: Callable[[], Awaitable[object]]) -> list[Action]:
    """Return what the viewer may do to a release."""

    async def approve(release: Release) -> None:
        request = "POST", url_path("releases", release["name"], "approve")
        await view.order(request, f"{release['name']} is rolling out.", changed)

    if not view.may("releases:write"):
        return []
    return [
        Action("Approve", approve, lambda release: release["state"] == Phase.WAITING_FOR_APPROVAL),
        Action(
            "Take back",
            partial(take_back, view, changed),
            lambda release: release["state"] not in ENDED,
            rare=True,
        ),
    ]


def show_vehicles(release: Release) -> None:
    """Show how a release stands in the vehicles."""
    vehicles = release["vehicles"]
    parts = [(words.plain(s), vehicles.get(s, 0), tone) for s, tone in VEHICLE_TONES.items()]
    if any(count for _, count, _ in parts):
        shares(parts, "Vehicles by state")
    else:
        empty("No vehicle yet", "Vehicles appear here when the release is offered to them.")


def show_news(view: View, release: Release) -> None:
    """Say what matters now."""
    state, reason = release["state"], release["reason"]
    if state in ENDED:
        now = release["aftermath"] and words.sentence(f"now {release['aftermath']}")
        callout(words.sentence(f"{words.plain(state)}: {reason}"), now, "bad")
        if state == Phase.TAKEN_BACK and (release["worse"] or release.get("is_compared")):
            tag("p", CATALOGUE["release_taken_back"].advice, "note")
    elif state == Phase.UNSIGNED:
        advice = f"Run `hetertrain release sign {release['name']}` where the publisher's key is."
        _alert(view, "Release waiting", "The release awaits a publisher's signature.", advice)
    elif state == Phase.WAITING_FOR_APPROVAL:
        by = release.get("promoted_by") and f"{release['promoted_by']} promoted it"
        text = f"{by or release['created_by'] + ' created it'}. Another user must approve it."
        callout("Awaiting approval.", text, "warning")
    elif state == Phase.SHADOW:
        command = f"`hetertrain release promote {release['name']}`"
        with_code(
            "p", f"It runs beside the active model, until a publisher runs {command}.", "note"
        )
    elif release["is_stalled"]:
        advice = "The table of vehicles has each one's reason. Remove it, or take the release back."
        _alert(
            view, "Release stalled", f"The rollout is stalled: {release['waiting_for']}.", advice
        )
    elif release["waiting_for"]:
        tag("p", words.sentence(release["waiting_for"]), "note")
    if (num := release.get("unchecked")) and release["watch"] and release.get("is_used"):
        who = words.many(num, "vehicle keeps", "vehicles keep")
        text = "The rule needs current, but they measured no earlier release, before or beside it."
        callout(f"{who} it unchecked.", text, "warning")
    show_field_news(view, release)


def _alert(view: View, subject: str, text: str, advice: str, remedy: Remedy | None = None) -> None:
    alert_box(view, first_sentence(text), Details(subject, text, advice), remedy)


def show_field_news(view: View, release: Release) -> None:
    """Say if a release has decayed, has outliers, or stays although vehicles have failed it."""
    field = release["field"]
    terms = release["job"], release["labels"], release["shares"][0], release["watch"]
    replace = f"Then release a better version: `{field_text.successor_command(*terms)}`."
    if field["state"] == "decayed":
        text = "The release has decayed: it breaks its rule in the field. Vehicles keep it."
        advice = f"Let its job train on the new data. {replace} {field_text.IF_RETRAINING_FAILS}"
        _alert(view, "Release decayed", text, advice)
    elif text := field_text.shortfall(field):
        advice = CATALOGUE["release_underperforms"].advice.replace("NAME", release["name"])
        _alert(view, "Release underperforms", f"In production, {text}.", advice)
    if field["outliers"]:
        text = f"Recent {field['metric']} is far from the fleet's on {field_text.outliers(field)}."
        node = next(iter(field["outliers"]))
        check = Remedy(f"Check {node}", to(url_path("nodes", node)))
        _alert(view, "Release outlier", text, CATALOGUE["release_outlier"].advice, check)
    if field["kept"]:
        advice = f"Find the cause of the failures in the table of vehicles. {replace}"
        _alert(view, "Release kept", words.sentence(field["kept"]), advice)


def show_warnings(warnings: Sequence[str]) -> None:
    """Say where a release is less protected than its creator may think."""
    for warning in warnings:
        callout(words.sentence(warning), tone="warning")


def stage_rows(stages: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Return each stage once. The last ends a second time if a complete release is taken back."""
    return list({stage["share"]: stage for stage in stages}.values())


def show_held_out(origin: Origin) -> None:
    """Show the metrics from a release's creation, in smaller type than its field error."""
    evaluation = json_of(origin.evaluation)
    tag("h2", f"{evaluations.quality_title(evaluation)}, before the release")
    if found := evaluations.metric_stats(origin.metrics, evaluation, json_of(origin.headline)):
        facts({name: f"{value} ({basis})" for name, value, basis in found})
    else:
        tag("p", "No metrics.", "muted")
    tag("p", f"Coverage: {coverage_text(origin.coverage)}.", "muted")
    evaluations.show_notices(evaluations.notices(evaluation))
    if origin.caveat:
        callout(words.sentence(origin.caveat), tone="warning")


def show_facts(release: Release) -> None:
    """Show what a release is, and who answers for it."""
    job, version = release["job"], release["version"]
    origin, address = origin_of(release), to(url_path("jobs", job, "versions", version))
    labels = ", ".join(words.label_texts(release["labels"])) or "all vehicles"
    parent, package = origin.parent, origin.package
    facts(
        {
            "Model": lambda: link(f"{job}, version {version:,}", address),
            "Name in vehicles": release["model"],
            "Began from": parent and (lambda: link(parent, to(url_path("releases", parent)))),
            **input_facts(release.get("input")),
            "For": labels,
            "Download": "; ".join(map(figure_text.download, origin.downloads)),
            "Rule": release["watch"] or "none: vehicles keep it",
            "Created": lambda: moment(release["created_at"], ago=False),
            "By": release["created_by"],
            "Signed by": release["publisher"] or "nobody yet",
            "Promoted by": origin.promotion.by if origin.promotion else "",
            "Approved by": release["approved_by"] or "",
            **privacy_facts(origin.privacy),
            "Parameters": ", ".join(words.label_texts(origin.parameters)),
            "Package": package and (lambda: tag("code", package)),
            "Digest as evaluated": lambda: tag("code", origin.digest),
        }
    )


def contributor_rows(origin: Origin) -> Sequence[Mapping[str, Any]]:
    """Return the greatest contributors, as rows of a table."""
    return [
        {"name": node, "share": {"share": share, "text": f"{100 * share:.1f} %"}}
        for node, share in origin.contributors.items()
    ]


async def build_one(view: View) -> None:
    """Make the screen of one release."""
    name = view.path["name"]
    path = url_path("releases", name)
    release = await view.api.get(path)
    origin = origin_of(release)
    crumbs(("Releases", "/releases"), here=name)

    async def refresh() -> None:
        now = await view.api.get(path)
        head.show({key: now[key] for key in HEAD} | {"field": {"state": now["field"]["state"]}})
        promotion = origin_of(now).promotion
        promoted_by = promotion.by if promotion else None
        more = {"promoted_by": promoted_by, "is_used": Standing.IN_USE in now["vehicles"]}
        more["is_compared"] = bool(now["canary"] and now["stages"])
        news.show({key: now[key] for key in NEWS} | more)
        compared.show(
            {key: now[key] for key in release_text.PERIODS} | {"is_promoted": bool(promoted_by)}
        )
        standing.show({"vehicles": now["vehicles"]})
        warnings.show(now["warnings"])
        stages.show(stage_rows(now["stages"]))
        ended.set_visibility(bool(now["stages"]))
        about.show({key: now[key] for key in FACTS})
        await field.refresh(now)
        await vehicles.refresh()

    actions = release_actions(view, refresh)

    def show_head(shown: Release) -> None:
        show_state(shown)
        buttons(actions, shown, name)

    with view.head(name):
        head = Region(show_head, "row")
    news = Region(partial(show_news, view), "stack")
    if release["state"] == Phase.COMPLETE:  # What is live comes first.
        field, compared = FieldCard(view, path), Region(show_comparisons, "stack")
    else:
        compared, field = Region(show_comparisons, "stack"), FieldCard(view, path)
    warnings = Region(show_warnings, "stack")
    with card("Vehicles"):
        standing = Region(show_vehicles)
    with card("", "card-flush"):
        vehicles = List(
            view,
            "Vehicles that have the release",
            partial(view.api.get, f"{path}/vehicles"),
            VEHICLES,
            nothing=("No reports yet", "Vehicles report the release's status here."),
        )
    with card():
        show_held_out(origin)
    if groups := origin.groups:
        other = origin.current
        beside = f", beside {other.release}" if other and other.groups else ""
        with card(f"On the nodes' own data, by label{beside}", "card-flush"):
            worse = release["worse_groups"]
            show_groups(
                groups, other.groups if other else None, worse, headline=json_of(origin.headline)
            )
    with card("Stages", "card-flush") as ended:
        stages = Table("Completed stages", STAGES, key="ended_at")
    with card("Details"):
        about = Region(show_facts)
    with card("Contributors", "card-flush"):
        Table("Contributors by share", CONTRIBUTORS).show(contributor_rows(origin))
        if more := origin.num_contributors - len(origin.contributors):
            tag("p", f"Not listed: {words.many(more, 'more contributor')}.", "card-foot muted")
    await view.live(refresh, SECONDS)


HEAD = ("name", "state", "watch", "good", "unchecked")
NEWS = (
    *("name", "job", "state", "reason", "created_by", "waiting_for", "is_stalled"),
    *("field", "aftermath", "labels", "shares", "watch", "worse", "unchecked"),
)
FACTS = (
    *("job", "version", "origin", "labels", "watch", "created_at", "created_by"),
    *("publisher", "approved_by", "input", "model"),
)
ONE = Screen("/releases/{name}", "Release", build_one, "releases:read", "Releases")
