"""Enrolment: nodes that wait for approval, the claims that nodes join with, and certificates that
expire; and the dialog that adds a node.
"""

from __future__ import annotations

import shlex
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from functools import partial
from typing import Any

import segno

from hetertrain_cloud.client import routes
from hetertrain_cloud.client.request import Route
from hetertrain_cloud.console import forms, words
from hetertrain_cloud.console.client import ProblemAnswer
from hetertrain_cloud.console.elements import Copy, Region, button, callout, card, link, switch, tag
from hetertrain_cloud.console.forms import Dialog, Field
from hetertrain_cloud.console.list_screen import Action, Column, Columns, List
from hetertrain_cloud.console.screens.nodes import last_seen, node_cell
from hetertrain_cloud.console.view import Screen, View, to
from hetertrain_cloud.schemas.claims import ClaimShown
from hetertrain_cloud.schemas.nodes import NodeShown
from hetertrain_cloud.schemas.pages import Page

SECONDS = 5.0
JOIN_SECONDS = 2.0
EXPIRING_DAYS = 7
"""Nodes renew their certificates ten days before the end: those with less did not."""
ROLES = {"vehicle": "vehicles", "edge": "gateways"}
DURATIONS = {"1": "1 hour", "24": "1 day", "168": "7 days", "720": "30 days", "8760": "1 year"}
MODULE_PIXELS = 4
USABLE, ALL = "Usable", "All tokens"


def claim_state(claim: ClaimShown) -> dict[str, str]:
    """Say whether a claim can still be used, and if not, why."""
    if claim.revoked_at is not None:
        return {"text": "revoked", "tone": "bad"}
    if claim.uses >= claim.uses_max:
        return {"text": "used up", "tone": "quiet"}
    if claim.expires_at <= datetime.now(UTC):
        return {"text": "expired", "tone": "quiet"}
    return {"text": "usable", "tone": "good"}


def is_usable(claim: ClaimShown) -> bool:
    """Tell whether a node can join with a claim."""
    return claim_state(claim)["text"] == "usable"


def claim_for(claim: ClaimShown) -> dict[str, str]:
    """Say which nodes a claim is for."""
    node = claim.node
    return (node_cell(node) if node else {"text": ROLES[claim.role]}) | {"note": claim.id}


def used(claim: ClaimShown) -> dict[str, Any]:
    """Say how many nodes have joined with a claim."""
    uses, most = claim.uses, claim.uses_max
    return {"share": uses / most, "text": f"{uses:,} of {most:,}"}


def is_expired(node: NodeShown) -> bool:
    """Tell whether a node's certificate has expired."""
    return node.expires_at is not None and node.expires_at <= datetime.now(UTC)


def renewal_advice(node: NodeShown) -> str:
    """Say what to do about a node whose certificate expires soon."""
    if is_expired(node):
        return "Too late to renew: create an enrolment token for this node, and enrol it again."
    if node.live and node.live.is_online:
        return "Online, but not renewed: check that it reaches the control plane by HTTPS."
    return "It renews automatically once it is online again: find out why it is offline."


PENDING_COLUMNS: Columns[NodeShown] = (
    Column("Node", lambda node: node_cell(node.name), "link"),
    Column("Role", lambda node: "gateway" if node.role == "edge" else node.role),
    Column("Labels", lambda node: words.label_texts(node.labels), "labels"),
    Column("Enrolment token", lambda each: each.claim, "code", phone=False),
    Column("Since", lambda each: each.enrolled_at, "ago"),
)
CLAIM_COLUMNS: Columns[ClaimShown] = (
    Column("For", claim_for, "link"),
    Column("State", claim_state, "pill"),
    Column("Labels", lambda claim: words.label_texts(claim.labels), "labels"),
    Column("Used", used, "bar"),
    Column("Approval", lambda claim: "needed" if claim.needs_approval else "not needed"),
    Column("Created by", lambda each: each.created_by, phone=False),
    Column("Expires", lambda each: each.expires_at, "date"),
)
EXPIRING_COLUMNS: Columns[NodeShown] = (
    Column("Node", lambda node: node_cell(node.name), "link"),
    Column("Certificate expires", lambda each: each.expires_at, "date"),
    Column("Last seen", last_seen, "ago"),
    Column("What to do", renewal_advice),
)


class Enrolment:
    """The screen."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._lists: list[List[NodeShown] | List[ClaimShown]] = []
        self._asked: dict[str, bool | None] = {"is_usable": True}

    async def build(self) -> None:
        """Make the screen."""
        view = self._view
        may = view.may("claims:write")
        with view.head():
            if may:
                button("Add a node", self._add, "button-primary", "add")
        if view.may("nodes:read"):
            self._show_pending()
        self._show_claims()
        if view.may("nodes:read"):
            self._show_expiring()
        await view.live(self._refresh, SECONDS)
        if may and view.query.get("role") in ROLES:
            self._add(view.query["role"])

    async def _refresh(self) -> None:
        for each in self._lists:
            await each.refresh()

    def _add(self, role: str = "vehicle", node: str = "") -> None:
        ClaimForm(self._view, self._refresh, role, node)

    def _show_pending(self) -> None:
        async def count(_: object) -> None:
            several.set_visibility((pending.total or 0) > 1 and may)

        may = self._view.may("nodes:write")
        actions: list[Action[NodeShown]] = [
            Action("Approve", partial(self._order, routes.approve_node, "is approved")),
            Action("Refuse", self._refuse),
        ]
        with card("Waiting for approval", "card-flush"):
            pending = List(
                self._view,
                "Nodes awaiting approval",
                self._view.api.reader(routes.list_nodes(state="pending")),
                PENDING_COLUMNS,
                actions if may else [],
                key=lambda each: each.name,
                nothing=(
                    "No node is waiting",
                    "An enrolment token can require approval of each node.",
                ),
                on_page=count,
            )
            address = to("/nodes", state="pending")
            several = link("Approve several at once", address, "card-foot")
        self._lists.append(pending)

    def _show_claims(self) -> None:
        async def read(**query: object) -> Page[ClaimShown]:
            return await self._view.api.send(routes.list_claims(**self._asked, **query))

        async def choose(which: str) -> None:
            self._asked["is_usable"] = True if which == USABLE else None
            await claims.restart()

        may = self._view.may("claims:write")
        with card("Enrolment tokens", "card-flush"):
            switch("Which tokens", (USABLE, ALL), choose)
            claims = List(
                self._view,
                "Enrolment tokens",
                read,
                CLAIM_COLUMNS,
                [Action("Revoke", self._revoke, is_usable, rare=True)] if may else [],
                key=lambda each: each.id,
                nothing=("No enrolment token", "Vehicles and gateways need one to join."),
            )
        self._lists.append(claims)

    def _show_expiring(self) -> None:
        def renew(node: NodeShown) -> None:
            self._add(node.role, node.name)

        asked = {"state": "active", "expires_within_days": EXPIRING_DAYS}
        may = self._view.may("claims:write")
        with card("Certificates that expire soon", "card-flush"):
            expiring = List(
                self._view,
                "Nodes whose certificate expires soon",
                self._view.api.reader(routes.list_nodes(**asked)),
                EXPIRING_COLUMNS,
                [Action("New token", renew, is_expired)] if may else [],
                key=lambda each: each.name,
                nothing=("None", "Nodes renew their certificates ten days before they expire."),
            )
        self._lists.append(expiring)

    async def _order(self, route: Route[NodeShown], done: str, node: NodeShown) -> None:
        await self._view.order(route(node.name), f"{node.name} {done}.", self._refresh)

    def _refuse(self, node: NodeShown) -> None:
        text = "It gets no certificate, and needs another enrolment token to try again."
        then = partial(self._order, routes.revoke_node, "is refused", node)
        self._view.confirm(f"Refuse {node.name}?", text, "Refuse", then)

    def _revoke(self, claim: ClaimShown) -> None:
        request = routes.revoke_claim(claim.id)
        do = partial(self._view.order, request, "The enrolment token is revoked.", self._refresh)
        text = "No more nodes can join with it. Nodes that joined with it stay."
        self._view.confirm("Revoke this enrolment token?", text, "Revoke", do)


async def build(view: View) -> None:
    """Make the screen."""
    await Enrolment(view).build()


def command(role: str, origin: str, secret: str, node: str) -> str:
    """Return the command that a node joins with.

    The token comes by standard input: every user of a machine can read other users' command lines.
    """
    program = "gateway" if role == "edge" else role
    return (
        f"echo {shlex.quote(secret)} | hetertrain {program} enroll --token-file /dev/stdin "
        f"--url {shlex.quote(origin)} --node {shlex.quote(node) if node else 'NAME'} "
        f"--directory /var/lib/hetertrain-{role}"
    )


def picture(secret: str) -> str:
    """Return a claim as a QR code, as the address of an image."""
    # Scanners want dark on light, whatever the page's colours are.
    made = segno.make(secret, error="m", micro=False)
    return made.svg_data_uri(scale=MODULE_PIXELS, border=4, dark="#000", light="#fff")


class ClaimForm:
    """The dialog that adds nodes: it makes a claim, shows it once, and waits for the nodes."""

    def __init__(
        self, view: View, changed: Callable[[], Awaitable[None]], role: str, node: str
    ) -> None:
        """``changed`` is called when there is another claim or node."""
        self._view, self._changed = view, changed
        self._dialog = Dialog(view, "Add a node", is_wide=True)
        with self._dialog, tag("div", "", "form"):
            roles, durations = list(ROLES.items()), list(DURATIONS.items())
            self._fields = {
                "node": Field("Name", node, hint="Leave empty for several nodes.", example="car-7"),
                "role": Field("For", role, kind="select", options=roles),
                "uses": Field("Number of nodes", "1", kind="number", min=1, required=True),
                "hours": Field("Valid for", "24", kind="select", options=durations),
                "labels": Field(
                    "Labels, one per line",
                    kind="textarea",
                    rows=3,
                    example="region=north",
                    hint="KEY=VALUE. Jobs choose their nodes by labels.",
                ).classes("form-wide"),
                "needs_approval": Field(
                    "Each node waits for an operator's approval", False, kind="checkbox"
                ).classes("form-wide"),
            }
        self._dialog.buttons("Create the token", self._send)

    async def _send(self) -> None:
        fields = self._fields
        body = {name: field.value for name, field in fields.items()}
        try:
            body["labels"] = words.read_labels(str(body["labels"]))
        except ValueError as error:
            fields["labels"].complain(words.sentence(str(error)))
            return
        body["node"] = str(body["node"]).strip() or None
        for name in ("uses", "hours"):  # What is no number is refused by the API, at its field.
            body[name] = int(body[name]) if str(body[name]).isdigit() else body[name]
        answer = await forms.send(self._view, fields, routes.create_claim(body=body))
        if answer is not None:
            self._dialog.close()
            await self._changed()
            self._show(answer.claim, answer.secret)

    def _show(self, claim: ClaimShown, secret: str) -> None:
        role, node = claim.role, claim.node or ""
        with Dialog(self._view, f"Add {node or ROLES[role]}", is_wide=True) as dialog:
            text = "Anyone with this token can join your fleet. It is shown only once."
            callout(text, tone="warning")
            with tag("div", "", "split"):
                with tag("div", "", "stack"):
                    Copy("Run this on the node", command(role, self._view.origin, secret, node))
                    if not node:
                        tag("p", "Replace NAME with the node's own name.", "note")
                    Copy("Or enter the token in an installer", secret)
                tag(
                    "img",
                    "",
                    "qr-code",
                    src=picture(secret),
                    alt="The enrolment token as a QR code",
                )
            joined = Region(show_joined)
            joined.props["role"] = "status"
            joined.show(claim)

            async def look() -> None:
                try:
                    now = await self._view.api.send(routes.show_claim(claim.id))
                except ProblemAnswer:
                    return  # It is tried again, and the page itself says what is wrong.
                joined.show(now)

            self._view.poll(JOIN_SECONDS, look)
            with tag("div", "", "row row-end"):
                button("Done", dialog.close, "button-primary")


def show_joined(claim: ClaimShown) -> None:
    """Say whether the nodes that a claim was made for have joined."""
    node, uses, most = claim.node, claim.uses, claim.uses_max
    asks = " and wait for approval" if claim.needs_approval else ""
    if not uses:
        callout(f"Waiting for {node or 'the node'} …", tone="busy", picture="hourglass_top")
    elif most == 1:
        callout(f"{node or 'The node'} has joined{asks.replace('wait', 'waits')}.", tone="good")
    else:
        callout(f"{uses:,} of {most:,} nodes have joined{asks}.", tone="good")


SCREEN = Screen("/claims", "Enrolment", build, "claims:read", "Fleet", "Enrolment")
