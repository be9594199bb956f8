"""One node: whether it trains and why not, what it does, what happened to it, and its log."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from hetertrain_cloud.client import routes
from hetertrain_cloud.client.parsing import time_as_sent
from hetertrain_cloud.client.request import Route
from hetertrain_cloud.console import words
from hetertrain_cloud.console.client import ProblemAnswer
from hetertrain_cloud.console.screens.node_work import NodeWork
from hetertrain_cloud.console.screens.nodes import cell_cell, last_seen
from hetertrain_cloud.console.view import Screen, View, crumbs, to
from hetertrain_cloud.console.widgets import forms
from hetertrain_cloud.console.widgets.elements import (
    Region,
    Tone,
    button,
    callout,
    card,
    empty,
    facts,
    labels,
    link,
    moment,
    pill,
    state_pill,
    tag,
    with_code,
)
from hetertrain_cloud.console.widgets.forms import Dialog, FormField
from hetertrain_cloud.console.widgets.list_screen import Action, Columns, List, ListColumn, buttons
from hetertrain_cloud.schemas.jobs import RefusalPage
from hetertrain_cloud.schemas.nodes import (
    Check,
    Explanation,
    Happening,
    LiveState,
    LogTail,
    NodeRelease,
    NodeShown,
)
from hetertrain_cloud.schemas.pages import Page
from hetertrain_cloud.text import figure_text, node_text
from hetertrain_cloud.text.description import State
from hetertrain_cloud.text.release_text import VEHICLE_TONES
from hetertrain_core.base.text import epsilon_text
from hetertrain_core.base.url_paths import url_path
from hetertrain_core.protocol.exchanges.inventory import Machine
from hetertrain_core.protocol.messages import GATEWAY_ROLE
from hetertrain_core.protocol.topics import NO_JOB

HISTORY_SECONDS = 6.0
WORK_SECONDS = 15.0
REFUSALS = 5
LIBRARIES = ("torch", "onnxruntime", "onnxruntime-gpu", "numpy")
"""These are shown even while the list of all libraries is folded."""
CHANGING = ("online", "aggregator", "model", "taking_part")
"""Checks whose details change with every version or heartbeat: they would only flicker."""
EPSILON_BASIS = "the vehicle's own ledger at its owner's δ, as last reported in a private job"
NO_EPSILON = {
    "ε spent": "not reported",
    "Basis": "The vehicle keeps its own ledger, and reports ε only in a private job.",
}
NO_INVENTORY = (
    "Not reported. A vehicle reports them only if it accepts uploaded code, and not during a "
    "private job."
)
EVENT_TONES: dict[str, Tone] = {
    "online": "good",
    "approved": "good",
    "training_began": "good",
    "report_made": "good",
    "reports_completed": "good",
    "not_eligible": "warning",
    "train_failed": "bad",
    "revoked": "bad",
    "decommissioned": "bad",
}


def event(happened: Happening) -> dict[str, str]:
    """Say what happened to a node, how often, and who did it."""
    times = f" {happened.count} times" if happened.count > 1 else ""
    by = f"by {words.actor(happened.actor)}" if happened.actor else ""
    return {
        "text": words.label(happened.kind) + times,
        "tone": EVENT_TONES.get(happened.kind, "quiet"),
        "note": " ".join(filter(None, (happened.text, by))),
    }


EVENTS: Columns[Happening] = (
    ListColumn("Event", event, "pill"),
    ListColumn("When", lambda each: each.at, "ago"),
)


def fold_tiers(events: Sequence[Happening]) -> list[Happening]:
    """Count a page's changes of tier in the row of the newest: a mobile link has many."""
    changes = [each for each in events if each.kind == "tier_changed"]
    if len(changes) < 2:
        return list(events)
    count, newest = sum(each.count for each in changes), changes[0]
    text = f"most recently {newest.text}"
    folded = Happening(at=newest.at, kind=newest.kind, text=text, count=count, actor=newest.actor)
    kept = (each for each in events if each is newest or each.kind != "tier_changed")
    return [folded if each is newest else each for each in kept]


def status_tone(check: Check | None, *, is_training: bool) -> Tone:
    """Return the tone for a node's first check that does not hold. Only a fault is red."""
    if check is not None and check.state == "waiting":
        return "quiet" if check.code == "job" else "busy"
    if is_training:
        return "warning" if check is not None and check.state == "failing" else "good"
    if check is not None and (check.code, check.state) == ("online", "unknown"):
        return "quiet"
    return "warning" if check is not None and check.code == "eligible" else "bad"


def _detail(check: Check) -> str:
    return "" if check.code in CHANGING else check.detail


def show_explanation(found: Explanation) -> None:
    """Show whether the node trains; if not, why and what to do; and folded, what is all right."""
    checks = found.checks
    first = next((check for check in checks if check.state != "ok"), None)
    tone = status_tone(first, is_training=found.is_training)
    with callout(found.summary, tone=tone):
        if first is not None and first.advice:
            with tag("p"):
                with_code("span", f"{words.sentence(first.advice, is_ours=True)} ")
                if first.link:
                    link("Show", to(first.link))
    passed = [check for check in checks if check.state == "ok"]
    with tag("details"):
        tag("summary", f"{words.many(len(passed), 'check')} passed")
        with tag("ul", "", "lines"):
            for check in passed:
                with tag("li", "", "check"):
                    tag("span", check.title)
                    tag("span", _detail(check), "muted")


def show_warning(warning: str) -> None:
    """Say where a revoked node may still have access."""
    if warning:
        callout("The node may still have access", words.sentence(warning), "warning")


def show_state(shown: tuple[State, bool]) -> None:
    """Show whether the node is online, and its enrolment where that is not as usual."""
    enrolment, is_online = shown
    pill("online" if is_online else "offline", "good" if is_online else "away")
    if enrolment.text != "active":
        state_pill(enrolment)


def way_to(cell: Mapping[str, str]) -> None:
    """Show a cell of a table outside of one."""
    if "href" in cell:
        link(cell["text"], cell["href"])
    else:
        tag("span", cell["text"])


def privacy_budget(live: LiveState) -> dict[str, str]:
    """Return what a vehicle has said of its ε; empty: nothing."""
    spent, left = live.epsilon_spent, live.epsilon_left
    if spent is None and left is None:
        return {}
    return {
        "ε spent": "unbounded" if spent is None else f"{epsilon_text(spent)} in total",
        "ε left": "no limit set by the owner" if left is None else f"{left:.2f} for a further job",
    }


def groups(node: NodeShown) -> dict[str, dict[str, Any]]:
    """Return the facts of a node in groups; what is not known is empty."""
    live = node.live
    found: dict[str, dict[str, Any]] = {}
    if live is not None:
        failed = words.many(live.train_failures or 0, "time")
        step, speed = words.duration(live.step_seconds or 0), live.goodput_bits_per_second
        to_job = partial(link, live.job, to(url_path("jobs", live.job)))
        metrics = figure_text.listed(live.metrics)
        if metrics and live.measured >= 0:
            metrics += f" (version {live.measured:,})"
        found["Training"] = {
            "Job": "none yet" if live.job == NO_JOB else to_job,
            "Jobs declined": "; ".join(f"{j}: {why}" for j, why in live.refused_jobs.items()),
            "Training version": "none yet" if live.version < 0 else f"{live.version:,}",
            "Steps": live.steps and f"{live.steps:,} ({step} each)",
            "Local metrics": metrics,
            "Training failed": live.train_failures and failed,
            "Last problem": live.failure,
            "Skipped batches": live.skipped_batches and f"{live.skipped_batches:,}",
            "Last skip reason": live.skip_cause,
        }
        if node.role != GATEWAY_ROLE:
            budget = privacy_budget(live)
            found["Privacy budget"] = budget | {"Basis": EPSILON_BASIS} if budget else NO_EPSILON
        found["Network"] = {
            "Connected to": lambda: way_to(cell_cell(live.cell)),
            "Bandwidth class": words.tier(live.tier),
            "Measured speed": speed is not None and words.rate(speed),
            "Updates sent": f"{live.updates:,}",
            "Backlog": node_text.backlog(live.backlog_updates, live.backlog_bytes),
            "Sent": words.size(live.bytes_up),
            "Received": words.size(live.bytes_down),
            "Received, by purpose": ", ".join(
                f"{cause.replace('_', '-')} {words.size(num_bytes)}"
                for cause, num_bytes in (live.bytes_down_by_cause or {}).items()
                if num_bytes
            ),
            "Counted since": "the node started or its job changed",
            "This month": live.month_bytes and words.size(live.month_bytes),
            "Budgets": live.budgets,
        }
    is_in_tpm = node.key_store == "tpm"
    found["Device"] = {
        "Role": "gateway" if node.role == GATEWAY_ROLE else node.role,
        "Labels": lambda: labels(words.label_texts(node.labels)),
        "Agent version": (live and live.agent) or node.software,
        "Memory": live and live.rss_mib and f"{live.rss_mib:,} MiB",
        "Enrolled": lambda: moment(node.enrolled_at, ago=False),
        "Enrolment token": node.claim,
        "Private key": "in a TPM, as the node reports" if is_in_tpm else "in a file",
        "Certificate expires": lambda: moment(node.expires_at, ago=False),
        "Last seen": "now" if live and live.is_online else lambda: moment(node.seen_at),
    }
    return found


def show_facts(node: NodeShown) -> None:
    """Show what is known of a node."""
    live = node.live
    if live is None:
        empty("No heartbeat yet", "The node has sent nothing since the control plane started.")
    elif live.via:
        text = "The gateway has its own broker, and relays this node's heartbeats."
        callout(f"Seen through gateway {live.via}", text, picture="cell_tower")
    for name, rows in groups(node).items():
        with card(name):
            facts(rows)


def _facts_key(node: NodeShown) -> object:
    """Return what ``show_facts`` shows. The node itself changes with the age of its heartbeat."""
    texts = [each for rows in groups(node).values() for each in rows.values() if not callable(each)]
    links = node.live and (node.live.job, node.live.cell, node.live.via)
    return texts, links, node.labels, node.enrolled_at, node.expires_at, last_seen(node)


def show_software(machine: Machine | None) -> None:
    """Show a vehicle's architecture and library versions, as it last reported them."""
    with card("Platform and libraries"):
        if machine is None:
            facts({"Architecture": "unknown", "Libraries": "unknown"})
            tag("p", NO_INVENTORY, "note")
            return
        installed = dict(sorted(machine.distributions.items()))
        platform = {"Architecture": machine.architecture, "Python": machine.python}
        platform["C library"] = machine.libc
        facts(
            {name: text or "unknown" for name, text in platform.items()}
            | {name: installed[name] for name in LIBRARIES if name in installed}
        )
        with tag("details"):
            tag("summary", f"All libraries ({len(installed):,})")
            facts({name: version or "unknown" for name, version in installed.items()})


def show_releases(releases: list[NodeRelease]) -> None:
    """Show which release the vehicle uses, or is about to."""
    with card("Release"):
        if not releases:
            tag("p", "The node reports no release.", "muted")
        for each in releases:
            with tag("div", "", "row"):
                link(each.name, to(url_path("releases", each.name)))
                tag("span", f"version {each.version:,}")
                pill(words.label(each.state), VEHICLE_TONES.get(each.state, "quiet"))
            if each.why:
                tag("p", each.why, "note")


def show_refusals(found: RefusalPage) -> None:
    """Show what was refused of the node, and what that means."""
    if found.items:
        with card("Refused updates"):
            for reason in found.by_reason:
                what = words.label(reason.reason).capitalize()
                text = f"{reason.explanation} {reason.advice}"
                callout(f"{what}, {words.many(reason.count, 'time')}", text, "warning", "block")


def show_log(found: LogTail | ProblemAnswer | str) -> None:
    """Show the last lines of the log, why there are none, or what is happening meanwhile."""
    if isinstance(found, ProblemAnswer):
        callout("The log is not available", words.sentence(found.detail), "warning")
    elif isinstance(found, str):
        tag("p", found, "muted", role="status")
    else:
        # With tabindex it scrolls by keyboard, too.
        with tag("div", "", "log", role="region", aria_label="Last lines", tabindex="0"):
            tag("pre", "\n".join(found.lines) or "Nothing logged yet.")


class OneNode:
    """The screen."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._name = view.path["name"]

    async def build(self) -> None:
        """Make the screen."""
        view = self._view
        self._node = await view.api.send(routes.show_node(self._name))
        is_gateway = self._node.role == GATEWAY_ROLE
        crumbs(("Gateways", "/gateways") if is_gateway else ("Nodes", "/nodes"), here=self._name)
        with view.head(self._name):
            self._state = Region(show_state, "row")
            if is_gateway:
                link("Show its nodes", to("/nodes", cell=self._name, state="active"), "button")
            actions = self._actions() if view.may("nodes:write") else []
            self._buttons = Region[NodeShown](
                lambda node: buttons(actions, node, self._name), "row"
            )
        with tag("div", "", "split"):
            with tag("div", "", "stack"):
                self._warning = Region(show_warning, "stack")
                with card("Status" if is_gateway else "Training status"):
                    self._why = Region(show_explanation, "stack")
                self._refused = Region(show_refusals, "stack")
                work = NodeWork(view, self._name, is_gateway=is_gateway)
                with card("Activity", "card-flush"):
                    events = List(
                        view,
                        "The node's events, newest first",
                        self._read_events,
                        EVENTS,
                        key=lambda each: f"{time_as_sent(each.at)} {each.kind}",
                        nothing=("No events yet", "The node's events appear here."),
                        is_log=True,
                    )
                if view.may("logs:read"):
                    with card("Log"):
                        self._log = Region(show_log)
                        self._log.show("The last lines of the node's log. Each read is audited.")
                        with tag("div", "", "row"):
                            button("Show the last lines", self._ask_log, "button-small")
            with tag("div", "", "stack"):
                self._releases = Region(show_releases, "stack")
                self._software = Region(show_software, "stack")
                self._facts = Region(show_facts, "stack")
        await view.live(self._refresh)
        await view.live(work.refresh, WORK_SECONDS)
        await view.live(events.refresh, HISTORY_SECONDS)
        if view.may("jobs:read"):
            await view.live(self._look_for_refusals, HISTORY_SECONDS)
        if view.may("releases:read") and not is_gateway:
            await view.live(self._read_releases, HISTORY_SECONDS)

    async def _read_events(self, **query: object) -> Page[Happening]:
        page = await self._view.api.send(routes.list_node_events(self._name, **query))
        return Page(items=fold_tiers(page.items), next_cursor=page.next_cursor)

    async def _read_releases(self) -> None:
        if self._node.live or self._node.seen_at:  # An offline depot's vehicle has no heartbeat.
            page = await self._view.api.send(routes.list_node_releases(self._name))
            self._releases.show(page.items)

    async def _refresh(self) -> None:
        self._node = node = await self._view.api.send(routes.show_node(self._name))
        live = node.live
        is_online = bool(live and live.is_online)
        self._state.show((node_text.enrolment(node), is_online))
        self._buttons.show(node, key=(node.state, node.role))
        self._warning.show(node.warning)
        why = await self._view.api.send(routes.explain_node(self._name))
        checks = [(c.code, c.title, c.state, _detail(c), c.advice, c.link) for c in why.checks]
        self._why.show(why, key=(why.is_training, why.summary, checks))
        self._facts.show(node, key=_facts_key(node))
        if node.role != GATEWAY_ROLE:
            self._software.show(node.inventory)

    async def _look_for_refusals(self) -> None:
        live = self._node.live
        if live is None:
            return
        asked = {"node": self._name, "limit": REFUSALS}
        try:
            self._refused.show(await self._view.api.send(routes.list_refusals(live.job, **asked)))
        except ProblemAnswer as problem:
            if problem.status != 404:  # A node may name a job that does not exist here.
                raise

    async def _ask_log(self) -> None:
        self._log.show("Requesting the log …")
        try:
            self._log.show(await self._view.api.send(routes.read_node_log(self._name)))
        except ProblemAnswer as problem:
            self._log.show(problem)

    def _actions(self) -> list[Action[NodeShown]]:
        """Return what can be done to the node."""
        name = self._name

        async def order(route: Route[NodeShown], done: str) -> None:
            node = await self._view.attempt(self._view.api.send(route(name)))
            if node and node.warning:
                self._view.say(f"{name} {done}, but {node.warning}.", is_bad=True)
            elif node:
                self._view.say(f"{name} {done}.")
            await self._refresh()

        def ask(label: str, route: Route[NodeShown], text: str, done: str) -> None:
            then = partial(order, route, done)
            self._view.confirm(f"{label} {name}?", text, label, then, word=name)

        async def forget() -> None:
            if await self._view.succeeds(routes.forget_node(name)):
                self._view.go("/nodes")

        erased = (
            "The cloud erases what it holds about this vehicle, and restarts each running job "
            "once. Its share in trained models and its entries in the audit trail stay. The name "
            f"cannot enrol again. To check the progress, run: hetertrain node forget {name}"
        )
        lost = "It loses all access immediately. Use this for a stolen or compromised node."
        gone = "It leaves the fleet permanently. What it contributed stays in the model."
        left = "has left the fleet"
        return [
            Action("Approve", lambda _: order(routes.approve_node, "is approved"), _is("pending")),
            Action("Labels", lambda _: self._edit_labels()),
            Action(
                "Revoke",
                lambda _: ask("Revoke", routes.revoke_node, lost, "is revoked"),
                _is("pending", "active"),
                rare=True,
            ),
            Action(
                "Decommission",
                lambda _: ask("Decommission", routes.decommission_node, gone, left),
                _is("pending", "active", "revoked"),
                rare=True,
            ),
            Action(
                "Forget",
                lambda _: self._view.confirm(
                    f"Forget {name}?", erased, "Forget", forget, word=name
                ),
                lambda node: node.state == "decommissioned" and node.role != GATEWAY_ROLE,
                rare=True,
            ),
        ]

    def _edit_labels(self) -> None:
        # What is seen now is changed, not what a colleague has made of it since.
        revision = self._node.revision
        with Dialog(self._view, f"Labels of {self._name}") as dialog:
            field = FormField(
                "One per line, KEY=VALUE",
                "\n".join(words.label_texts(self._node.labels)),
                kind="textarea",
                rows=8,
                hint="Jobs choose their nodes by labels.",
            )

        async def save() -> None:
            nonlocal revision
            try:
                body = {"labels": words.read_labels(field.value)}
                await self._view.api.send(
                    routes.change_node(self._name, body=body), if_match=revision
                )
            except ValueError as error:
                field.complain(words.sentence(str(error)))
            except ProblemAnswer as problem:
                if problem.code == "changed_meanwhile":
                    now = await self._view.api.send(routes.show_node(self._name))
                    revision = now.revision
                    theirs = ", ".join(words.label_texts(now.labels)) or "none"
                    field.complain(
                        f"Somebody else has changed the labels to: {theirs}. "
                        "Save again to replace them with yours."
                    )
                else:
                    forms.complain(self._view, {"labels": field}, problem)
            else:
                dialog.close()
                self._view.say("The labels are saved.")
                await self._refresh()

        dialog.buttons("Save", save)


def _is(*states: str) -> Callable[[NodeShown], bool]:
    return lambda node: node.state in states


async def build(view: View) -> None:
    """Make the screen."""
    await OneNode(view).build()


SCREEN = Screen("/nodes/{name}", "Node", build, "nodes:read", "Fleet")
