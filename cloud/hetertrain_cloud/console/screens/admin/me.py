"""The viewer's own account: rights, password and API tokens."""

from hetertrain_cloud.client import routes
from hetertrain_cloud.console.client import ProblemAnswer
from hetertrain_cloud.console.screens.admin.tokens import SECONDS, new_token, token_list
from hetertrain_cloud.console.view import Screen, View
from hetertrain_cloud.console.widgets import forms
from hetertrain_cloud.console.widgets.elements import button, card, labels, tag
from hetertrain_cloud.console.widgets.forms import Dialog


def change_password(view: View) -> None:
    """Ask for the current password and a new one."""
    with Dialog(view, "Change password") as dialog:
        tag("p", "This ends your other sessions and revokes all your API tokens.")
        fields = {
            "old": forms.own_password_field("Current password"),
            "new": forms.password_field("New password"),
        }

    async def send() -> None:
        about = {"password_wrong": "old", "guesses_used_up": "old"}
        body = {name: field.value for name, field in fields.items()}
        try:
            await view.api.send(routes.change_own_password(body=body))
        except ProblemAnswer as problem:
            forms.complain(view, fields, problem, about)
        else:
            dialog.close()
            view.say("Your password is changed.")

    dialog.buttons("Change password", send)


async def build(view: View) -> None:
    """Make the screen."""
    me = await view.api.send(routes.who_am_i())
    rights, issuer = me.rights, me.issuer
    with view.head("Your account"):
        if issuer is None:
            button("Change password", lambda: change_password(view))
        button("New API token", lambda: new_token(view, rights, tokens.refresh), "button-primary")
    with card(f"Rights of {view.name}"):
        with tag("p"):
            labels(rights)
        by_provider = (
            f"Your groups at {issuer} decide your role. Your API tokens work only while that "
            "provider confirms your access."
        )
        tag("p", by_provider if issuer else "An admin can change your role.", "note")
    tokens = token_list(view, view.name, may_revoke=True)
    await view.live(tokens.refresh, SECONDS)


SCREEN = Screen("/me", "Your account", build)
