"""API tokens: a list of them, one's own or all, and the dialog that makes one."""

import shlex
from collections.abc import Awaitable, Callable, Sequence
from datetime import UTC, datetime
from functools import partial
from urllib.parse import quote

from hetertrain_cloud.client import routes
from hetertrain_cloud.console.view import Screen, View
from hetertrain_cloud.console.widgets import forms
from hetertrain_cloud.console.widgets.elements import (
    Copy,
    Region,
    button,
    callout,
    card,
    tag,
    with_code,
)
from hetertrain_cloud.console.widgets.forms import Dialog, FormField
from hetertrain_cloud.console.widgets.list_screen import Action, Columns, List, ListColumn
from hetertrain_cloud.schemas.users import TokenShown
from hetertrain_core.identity.enrolment import AUTHORITY_FILE

SECONDS = 10.0
DURATIONS = {"1": "1 day", "7": "7 days", "30": "30 days", "90": "90 days", "365": "1 year"}
CERTIFICATE_NOTE = (
    " first, and run the command in its folder. Leave out `--cacert` if the API has a public "
    "certificate."
)


def token_state(token: TokenShown, now: datetime) -> dict[str, str]:
    """Say whether a token can be used, and if not, why."""
    if token.revoked_at is not None:
        return {"text": "revoked", "tone": "bad"}
    if token.expires_at <= now:
        return {"text": "expired", "tone": "quiet"}
    return {"text": "valid", "tone": "good"}


COLUMNS: Columns[TokenShown] = (
    ListColumn("Purpose", lambda each: each.label),
    ListColumn("State", lambda token: token_state(token, datetime.now(UTC)), "pill"),
    ListColumn("User", lambda each: each.user),
    ListColumn("Rights", lambda each: each.scopes, "labels"),
    ListColumn("Created", lambda each: each.created_at, "date", phone=False),
    ListColumn("Expires", lambda each: each.expires_at, "date"),
)


def token_list(view: View, user: str = "", *, may_revoke: bool) -> List[TokenShown]:
    """Show the tokens of a user, or of all."""

    def revoke(token: TokenShown) -> None:
        request = routes.revoke_token(token.id)
        do = partial(view.order, request, "The API token is revoked.", tokens.refresh)
        text = "Programs that use it stop working at once. Tokens created with it are revoked, too."
        view.confirm("Revoke this API token?", text, "Revoke", do)

    def is_valid(token: TokenShown) -> bool:
        return token_state(token, datetime.now(UTC))["text"] == "valid"

    with card("API tokens" if user else "", "card-flush"):
        tokens = List(
            view,
            "API tokens",
            view.api.reader(routes.list_tokens(user=user)),
            [column for column in COLUMNS if column.label != "User" or not user],
            [Action("Revoke", revoke, is_valid, rare=True)] if may_revoke else [],
            key=lambda each: each.id,
            nothing=("No API token yet", "A program that calls the API needs one."),
        )
    return tokens


def new_token(view: View, rights: Sequence[str], made: Callable[[], Awaitable[None]]) -> None:
    """Ask what a token is for, make it, and show its secret once; ``made`` is called then."""
    with Dialog(view, "New API token", is_wide=True) as dialog:
        with tag("div", "", "form"):
            durations = list(DURATIONS.items())
            label = FormField("Purpose", example="nightly report", required=True)
            days = FormField("Valid for", "90", kind="select", options=durations)
        with tag("fieldset"):
            tag("legend", "Rights", "note")
            with tag("div", "", "form"):
                scopes = {right: FormField(right, False, kind="checkbox") for right in rights}
        error = Region[str](lambda text: text and tag("p", text, "error", role="alert"))

    async def send() -> None:
        chosen = [right for right, field in scopes.items() if field.value]
        error.show("" if chosen else "Choose at least one right.")
        if not chosen:
            return
        body = {"label": str(label.value).strip(), "scopes": chosen, "days": int(days.value)}
        # Nothing may fail between the token's creation and its only showing.
        authority = await view.api.send(routes.show_authority())
        answer = await forms.send(view, {"label": label}, routes.create_token(body=body))
        if answer is not None:
            dialog.close()
            show_secret(view, answer.secret, authority.certificate)
            await made()

    dialog.buttons("Create the token", send)


def show_secret(view: View, secret: str, authority_pem: str) -> None:
    """Show a token, and a command that tries it."""
    # The header comes by standard input, because other users can read a command's arguments.
    header, url = shlex.quote(f"Authorization: Bearer {secret}"), f"{view.origin}/api/v1/me"
    command = f"echo {header} | curl --header @- --cacert {AUTHORITY_FILE} {shlex.quote(url)}"
    with Dialog(view, "Your new API token", is_wide=True) as dialog:
        callout("It is shown only once.", "Keep it where only its program can read it.", "warning")
        Copy("Token", secret)
        Copy("To try it", command)
        with tag("p", "", "note"):
            file = f"data:application/x-pem-file,{quote(authority_pem)}"
            tag("a", f"Download {AUTHORITY_FILE}", href=file, download=AUTHORITY_FILE)
            with_code("span", CERTIFICATE_NOTE)
        with tag("div", "", "row row-end"):
            button("Done", dialog.close, "button-primary")


async def build(view: View) -> None:
    """Make the screen."""
    view.head()
    tokens = token_list(view, may_revoke=view.may("users:write"))
    await view.live(tokens.refresh, SECONDS)


SCREEN = Screen("/tokens", "API tokens", build, "users:read", "Settings", "API tokens")
