"""The dialogs that add nodes: one creates an enrolment token, and the next shows it once, with the
commands to run, and waits for the nodes.

The fleet key's fingerprint is never filled in or stored here, because the cloud must not choose it.
"""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import segno

from hetertrain_cloud.client import routes
from hetertrain_cloud.client.request import Request
from hetertrain_cloud.console import words
from hetertrain_cloud.console.client import ProblemAnswer
from hetertrain_cloud.console.join_commands import Joining
from hetertrain_cloud.console.view import View
from hetertrain_cloud.console.widgets import forms
from hetertrain_cloud.console.widgets.elements import (
    Copy,
    Region,
    button,
    callout,
    switch,
    tag,
    with_code,
)
from hetertrain_cloud.console.widgets.forms import Dialog, FormField
from hetertrain_cloud.schemas.enrolment_tokens import ClaimShown
from hetertrain_cloud.schemas.jobs import JobPage
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.identity.fleet_key import FINGERPRINT_SOURCE, read_fingerprint
from hetertrain_core.protocol.messages import GATEWAY_ROLE

JOIN_SECONDS = 2.0
JOBS_MAX = 200
MODULE_PIXELS = 4
ROLES = {"vehicle": "vehicles", "edge": "gateways"}
DURATIONS = {"1": "1 hour", "24": "1 day", "168": "7 days", "720": "30 days", "8760": "1 year"}
SERVICE, TERMINAL = "As a service", "In a terminal"
FLEET_KEY_NOTE = (
    "A vehicle accepts uploaded tasks and releases only if it knows the fleet key's fingerprint. "
    f"The cloud must not choose that key: {FINGERPRINT_SOURCE}."
)
Changed = Callable[[], Awaitable[None]]


class _FieldError(ValueError):
    """What is wrong with a field's entry."""

    def __init__(self, field: FormField, text: str) -> None:
        super().__init__(text)
        self.field = field


async def add_node(view: View, changed: Changed, role: str = "vehicle", node: str = "") -> None:
    """Open the dialog; ``changed`` is called when there is another enrolment token."""
    if jobs := await view.attempt(view.api.send(routes.list_jobs(limit=JOBS_MAX))):
        _TokenForm(view, changed, jobs).open(role, node)


class _TokenForm:
    """Asks for all that a token and its commands need, so that those work as they are shown."""

    def __init__(self, view: View, changed: Changed, jobs: JobPage) -> None:
        self._view, self._changed, self._jobs = view, changed, jobs

    def open(self, role: str, node: str) -> None:
        self._dialog = Dialog(self._view, "Add a node", is_wide=True)
        with self._dialog, tag("div", "", "form"):
            self._fields = self._token_fields(role, node)
            with tag("div", "", "stack form-wide") as self._of_vehicles:
                with_code("p", FLEET_KEY_NOTE, "note")
                self._fingerprint = FormField("Fleet key's fingerprint")
                self._takes_nothing = FormField(
                    "It takes no code or releases",
                    False,
                    kind="checkbox",
                    on_value=lambda is_set: self._fingerprint.set_visibility(not is_set),
                )
            self._job = self._job_field().classes("form-wide")
        self._show_fields_of(role)
        self._dialog.buttons("Create the token", self._send)

    def _token_fields(self, role: str, node: str) -> dict[str, FormField]:
        roles, durations = list(ROLES.items()), list(DURATIONS.items())
        return {
            "node": FormField("Name", node, hint="Leave empty for several nodes.", example="car-7"),
            "role": FormField(
                "For", role, kind="select", options=roles, on_value=self._show_fields_of
            ),
            "uses": FormField("Number of nodes", "1", kind="number", min=1, required=True),
            "hours": FormField("Valid for", "24", kind="select", options=durations),
            "labels": FormField(
                "Labels, one per line",
                kind="textarea",
                rows=2,
                example="region=north",
                hint="KEY=VALUE. Jobs choose their nodes by labels.",
            ).classes("form-wide"),
            "needs_approval": FormField(
                "Each node waits for an operator's approval", False, kind="checkbox"
            ).classes("form-wide"),
        }

    def _job_field(self) -> FormField:
        names = [job.name for job in self._jobs.items]
        options = [("", "Choose a job" if names else "There is no job yet")]
        options += [(name, name) for name in names] + forms.unlisted(self._jobs.total - len(names))
        hint = "A gateway serves one job, and gets the labels that this job requires."
        only = names[0] if len(names) == 1 else ""
        return FormField("Job", only, kind="select", options=options, hint=hint)

    def _show_fields_of(self, role: str) -> None:
        self._of_vehicles.set_visibility(role != GATEWAY_ROLE)
        self._job.set_visibility(role == GATEWAY_ROLE)

    async def _send(self) -> None:
        try:
            body = self._body()
            is_gateway = body["role"] == GATEWAY_ROLE
            flags = await self._serve_job(body) if is_gateway else self._fleet_key_flags()
        except _FieldError as error:
            error.field.complain(words.sentence(str(error)))
            error.field.focus()
            return
        if made := await forms.send(
            self._view, self._fields, routes.create_enrolment_token(body=body)
        ):
            self._dialog.close()
            await self._changed()
            claim, url = made.claim, self._view.origin
            node = claim.node or ""
            joining = Joining(role=claim.role, url=url, token=made.secret, node=node, flags=flags)
            show_token(self._view, claim, joining)

    def _body(self) -> dict[str, Any]:
        body = {name: field.value for name, field in self._fields.items()}
        try:
            body["labels"] = words.read_labels(str(body["labels"]))
        except ValueError as error:
            raise _FieldError(self._fields["labels"], str(error)) from error
        body["node"] = str(body["node"]).strip() or None
        for name in ("uses", "hours"):  # What is no number is refused by the API, at its field.
            body[name] = int(body[name]) if str(body[name]).isdigit() else body[name]
        return body

    def _fleet_key_flags(self) -> tuple[str, ...]:
        if self._takes_nothing.value:
            return ("--no-fleet-key",)
        try:
            return ("--fleet-key", read_fingerprint(str(self._fingerprint.value)))
        except SettingsError as error:
            text = "Paste all 64 digits, or say below that the vehicle takes no code or releases"
            raise _FieldError(self._fingerprint, text) from error

    async def _serve_job(self, body: dict[str, Any]) -> tuple[str, ...]:
        """Add the labels that the chosen job requires to ``body``; return the gateway's flags."""
        node = body["node"]
        if node and await self._find(routes.show_shard(node)):
            return ()  # A shard or depot serves all jobs.
        job = next((job for job in self._jobs.items if job.name == self._job.value), None)
        if job is None:
            text = "Choose the gateway's job" if self._jobs.items else "Create a job first"
            raise _FieldError(self._job, text)
        labels, required = body["labels"], job.specification.eligible_labels
        # A node that enrols again keeps its labels only if the token has none.
        if required and node and not labels and (known := await self._find(routes.show_node(node))):
            labels = known.labels
        if other := {key: each for key, each in required.items() if labels.get(key, each) != each}:
            text = f"Job {job.name} requires {', '.join(words.label_texts(other))}"
            raise _FieldError(self._fields["labels"], text)
        body["labels"] = labels | required
        return ("--job", job.name)

    async def _find[T](self, request: Request[T]) -> T | None:
        try:
            return await self._view.api.send(request)
        except ProblemAnswer as problem:
            if problem.status not in (404, 422):  # A malformed name is refused with the token.
                raise
            return None


def show_token(view: View, claim: ClaimShown, joining: Joining) -> None:
    """Show a new token and how to use it, and say when its nodes have joined."""
    with Dialog(view, f"Add {claim.node or ROLES[claim.role]}", is_wide=True) as dialog:
        text = "Anyone with this token can join your fleet. It is shown only once."
        callout(text, tone="warning")
        if claim.cell_hosts:
            text = "Put the token into the file that the shard's `claim_file` names, and start it."
            with_code("p", text)
        else:
            _show_commands(joining)
        joined = Region(show_joined)
        joined.props["role"] = "status"
        joined.show(claim)
        with tag("details", open=bool(claim.cell_hosts)):
            tag("summary", "The token alone, for an installer")
            _show_token_alone(joining)

        async def look() -> None:
            try:
                now = await view.api.send(routes.show_enrolment_token(claim.id))
            except ProblemAnswer:
                return  # It is tried again, and the page itself says what is wrong.
            joined.show(now)

        view.poll(JOIN_SECONDS, look)
        with tag("div", "", "row row-end"):
            button("Done", dialog.close, "button-primary")


def _show_commands(joining: Joining) -> None:
    def show(way: str) -> None:
        commands: Mapping[str, str] = joining.in_terminal()
        where = "This runs the node from a new folder, wherever `hetertrain` is installed."
        if way == SERVICE:
            commands = joining.as_service()
            extras = " --predict-only --extras edge" * (joining.role == GATEWAY_ROLE)
            where = f"The node needs `script/install-vehicle{extras}` and the user `hetertrain`."
        with_code("p", where, "note")
        for caption, command in commands.items():
            Copy(caption, command)

    switch("How the node runs", (SERVICE, TERMINAL), lambda way: steps.show(way))  # noqa: PLW0108
    steps = Region(show, "stack")
    steps.show(SERVICE)
    if notes := _notes(joining):
        with_code("p", " ".join(notes), "note")


def _notes(joining: Joining) -> list[str]:
    notes = [] if joining.node else ["Each node takes its host name, unless you change `--node`."]
    if "--fleet-key" in joining.flags:
        notes.append("Check that `--fleet-key` has the fingerprint that you entered.")
    if joining.role == GATEWAY_ROLE:
        return [*notes, f"Start its vehicles with `--cell {joining.node or 'GATEWAY'}`."]
    return [*notes, "If its tasks read files, add `--data FOLDER`."]


def _show_token_alone(joining: Joining) -> None:
    # Scanners want dark on light, whatever the page's colours are.
    code = segno.make(joining.token, error="m", micro=False)
    picture = code.svg_data_uri(scale=MODULE_PIXELS, border=4, dark="#000", light="#fff")
    with tag("div", "", "split"):
        with tag("div", "", "stack"):
            Copy("Enrolment token", joining.token)
            if "--fleet-key" in joining.flags:
                tag("p", "The installer also needs the fleet key's fingerprint.", "note")
        tag("img", "", "qr-code", src=picture, alt="The enrolment token as a QR code")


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
