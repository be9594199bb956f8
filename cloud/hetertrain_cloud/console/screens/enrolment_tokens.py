"""Enrolment: nodes that wait for approval, their tokens, and certificates that expire."""

from datetime import UTC, datetime
from functools import partial
from typing import Any

from hetertrain_cloud.client import routes
from hetertrain_cloud.client.request import Route
from hetertrain_cloud.console import words
from hetertrain_cloud.console.screens.add_node import ROLES, add_node
from hetertrain_cloud.console.screens.nodes import last_seen, node_cell
from hetertrain_cloud.console.view import Screen, View, to
from hetertrain_cloud.console.widgets.elements import button, card, link, switch
from hetertrain_cloud.console.widgets.list_screen import Action, Columns, List, ListColumn
from hetertrain_cloud.schemas.enrolment_tokens import ClaimShown
from hetertrain_cloud.schemas.nodes import NodeShown
from hetertrain_cloud.schemas.pages import Page

SECONDS = 5.0
EXPIRING_DAYS = 7
"""Nodes renew their certificates ten days before the end: those with less did not."""
USABLE, ALL = "Usable", "All tokens"


def token_state(claim: ClaimShown) -> dict[str, str]:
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
    return token_state(claim)["text"] == "usable"


def token_audience(claim: ClaimShown) -> dict[str, str]:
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
    ListColumn("Node", lambda node: node_cell(node.name), "link"),
    ListColumn("Role", lambda node: "gateway" if node.role == "edge" else node.role),
    ListColumn("Labels", lambda node: words.label_texts(node.labels), "labels"),
    ListColumn("Enrolment token", lambda each: each.claim, "code", phone=False),
    ListColumn("Since", lambda each: each.enrolled_at, "ago"),
)
CLAIM_COLUMNS: Columns[ClaimShown] = (
    ListColumn("For", token_audience, "link"),
    ListColumn("State", token_state, "pill"),
    ListColumn("Labels", lambda claim: words.label_texts(claim.labels), "labels"),
    ListColumn("Used", used, "bar"),
    ListColumn("Approval", lambda claim: "needed" if claim.needs_approval else "not needed"),
    ListColumn("Created by", lambda each: each.created_by, phone=False),
    ListColumn("Expires", lambda each: each.expires_at, "date"),
)
EXPIRING_COLUMNS: Columns[NodeShown] = (
    ListColumn("Node", lambda node: node_cell(node.name), "link"),
    ListColumn("Certificate expires", lambda each: each.expires_at, "date"),
    ListColumn("Last seen", last_seen, "ago"),
    ListColumn("What to do", renewal_advice),
)


class EnrolmentScreen:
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
        self._show_tokens()
        if view.may("nodes:read"):
            self._show_expiring()
        await view.live(self._refresh, SECONDS)
        if may and view.query.get("role") in ROLES:
            view.keep_address("")  # A reload must not open the dialog again.
            await self._add(view.query["role"])

    async def _refresh(self) -> None:
        for each in self._lists:
            await each.refresh()

    async def _add(self, role: str = "vehicle", node: str = "") -> None:
        await add_node(self._view, self._refresh, role, node)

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

    def _show_tokens(self) -> None:
        async def read(**query: object) -> Page[ClaimShown]:
            return await self._view.api.send(routes.list_enrolment_tokens(**self._asked, **query))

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
        async def renew(node: NodeShown) -> None:
            await self._add(node.role, node.name)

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
        text = (
            "It gets no certificate, and its name stays taken. To let it try again, create an "
            f"enrolment token with the name {node.name}."
        )
        then = partial(self._order, routes.revoke_node, "is refused", node)
        self._view.confirm(f"Refuse {node.name}?", text, "Refuse", then)

    def _revoke(self, claim: ClaimShown) -> None:
        request = routes.revoke_enrolment_token(claim.id)
        do = partial(self._view.order, request, "The enrolment token is revoked.", self._refresh)
        text = "No more nodes can join with it. Nodes that joined with it stay."
        self._view.confirm("Revoke this enrolment token?", text, "Revoke", do)


async def build(view: View) -> None:
    """Make the screen."""
    await EnrolmentScreen(view).build()


SCREEN = Screen("/claims", "Enrolment", build, "claims:read", "Fleet", "Enrolment")
