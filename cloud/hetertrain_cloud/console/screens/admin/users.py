"""Users: who may use the control plane, and in which role."""

from functools import partial
from typing import Any

from hetertrain_cloud.client import routes
from hetertrain_cloud.console.sso import reauthentication_url
from hetertrain_cloud.console.view import Screen, View, to
from hetertrain_cloud.console.widgets import forms
from hetertrain_cloud.console.widgets.elements import Tone, button, card, link, tag
from hetertrain_cloud.console.widgets.forms import Dialog, FormField
from hetertrain_cloud.console.widgets.list_screen import Action, Columns, List, ListColumn
from hetertrain_cloud.schemas.users import Me, UserShown

SECONDS = 10.0
ROLES = {
    "viewer": "viewer: can see everything but users and settings",
    "operator": "operator: can also change the fleet and its jobs, and roll releases back",
    "releaser": "releaser: can see all that a viewer can, and release models to vehicles",
    "admin": "admin: can do all of this, and manage users",
}
ROLE_TONES: dict[str, Tone] = {
    "viewer": "quiet",
    "operator": "busy",
    "releaser": "busy",
    "admin": "warning",
}


def state(user: UserShown) -> dict[str, str]:
    """Say whether a user may log in."""
    if not user.is_active:
        return {"text": "deactivated", "tone": "bad"}
    if not is_local(user) and not user.is_confirmed:
        return {"text": "signed out", "tone": "quiet"}
    return {"text": "active", "tone": "good"}


def is_local(user: UserShown | Me) -> bool:
    """Tell whether a user has a password here, instead of an identity at a provider."""
    return user.issuer is None


COLUMNS: Columns[UserShown] = (
    ListColumn("User", lambda each: each.name),
    ListColumn("State", state, "pill"),
    ListColumn("Role", lambda user: {"text": user.role, "tone": ROLE_TONES[user.role]}, "pill"),
    ListColumn("Login", lambda user: "password" if is_local(user) else "SSO", phone=False),
    ListColumn("Created", lambda each: each.created_at, "date"),
)


class Users:
    """The screen."""

    def __init__(self, view: View) -> None:
        self._view = view

    async def build(self) -> None:
        """Make the screen."""
        view = self._view
        may = view.may("users:write")
        with view.head():
            if may:
                button("New user", self._add, "button-primary", "person_add")
        with card("", "card-flush"):
            nothing = ("No user yet",)
            read = view.api.reader(routes.list_users())
            actions = self.actions() if may else []
            self._list = List(
                view, "Users", read, COLUMNS, actions, key=lambda each: each.name, nothing=nothing
            )
        await view.live(self._list.refresh, SECONDS)

    def actions(self) -> list[Action[UserShown]]:
        """Return what can be done to users; nobody is offered to deactivate themselves."""
        own = self._view.name
        return [
            Action("Change role", self._change_role, is_local),
            Action("Set password", self._set_password, is_local),
            Action("Activate", self._activate, lambda user: not user.is_active),
            Action(
                "Deactivate",
                self._deactivate,
                lambda user: user.is_active and user.name != own,
                rare=True,
            ),
        ]

    async def _proof(self) -> dict[str, Any] | None:
        """Return the form's ``own_password``: a maker of its field, or a value to send as it is.

        Return None after asking a single sign-on user to log in at the provider again.
        """
        me = await self._view.attempt(self._view.api.send(routes.who_am_i()))
        if not me:
            return None
        if is_local(me):
            return {"own_password": forms.own_password_field}
        if me.has_recent_login:
            return {"own_password": ""}
        with Dialog(self._view, "Confirm that it is you") as dialog:
            tag("p", "Log in at your identity provider again to change users for five minutes.")
            with tag("div", "", "row row-end"):
                button("Cancel", dialog.close)
                link("Log in again", reauthentication_url(to("/users")), "button button-primary")
        return None

    async def _change(
        self, user: UserShown, title: str, action: str, text: str, done: str, **more: Any
    ) -> None:
        """Ask for the viewer's password, and change a user; ``more`` are fields, or values that are
        sent as they are.
        """
        if (proof := await self._proof()) is None:
            return
        more |= proof
        with Dialog(self._view, title) as dialog:
            if text:
                tag("p", text)
            fields = {name: make() for name, make in more.items() if callable(make)}
        given = {name: value for name, value in more.items() if name not in fields}

        async def send() -> None:
            body = {name: field.value for name, field in fields.items()} | given
            request = routes.change_user(user.name, body=body)
            about = forms.ABOUT_OWN_PASSWORD | {"last_admin": "role"}
            revision = user.revision
            if not await forms.send(self._view, fields, request, if_match=revision, about=about):
                return
            dialog.close()
            if user.name == self._view.name and "password" in body:
                self._view.go_to_login("password")  # All sessions have ended, this one too.
            elif user.name == self._view.name:
                self._view.go("/me")  # They may see less from now on.
            else:
                self._view.say(f"{user.name} {done}.")
                await self._list.refresh()

        dialog.buttons(action, send)

    async def _change_role(self, user: UserShown) -> None:
        def field() -> FormField:
            return FormField("Role", user.role, kind="select", options=list(ROLES.items()))

        title = f"Role of {user.name}"
        await self._change(user, title, "Change role", "", "has a new role", role=field)

    async def _set_password(self, user: UserShown) -> None:
        text = "This ends all sessions of the user and revokes all their API tokens."
        field = partial(forms.password_field, "New password")
        title = f"Password of {user.name}"
        await self._change(user, title, "Set password", text, "has a new password", password=field)

    async def _activate(self, user: UserShown) -> None:
        title = f"Activate {user.name}?"
        await self._change(user, title, "Activate", "", "can log in", is_active=True)

    async def _deactivate(self, user: UserShown) -> None:
        text = (
            "This logs the user out at once and revokes all their API tokens. Enrolment tokens "
            "that they have created stay usable until you revoke them under Fleet, Enrolment."
        )
        title = f"Deactivate {user.name}?"
        await self._change(user, title, "Deactivate", text, "can no longer log in", is_active=False)

    async def _add(self) -> None:
        if (proof := await self._proof()) is None:
            return
        with Dialog(self._view, "New user") as dialog:
            fields = {
                "name": FormField("Name", example="anna", required=True),
                "password": forms.password_field("Password of the new user"),
                "role": FormField("Role", "viewer", kind="select", options=list(ROLES.items())),
                **{name: make() for name, make in proof.items() if callable(make)},
            }

        async def send() -> None:
            about = forms.ABOUT_OWN_PASSWORD | {"user_exists": "name"}
            body = proof | {name: field.value for name, field in fields.items()}
            if await forms.send(self._view, fields, routes.create_user(body=body), about=about):
                dialog.close()
                self._view.say(f"{fields['name'].value} can log in.")
                await self._list.refresh()

        dialog.buttons("Create the user", send)


async def build(view: View) -> None:
    """Make the screen."""
    await Users(view).build()


SCREEN = Screen("/users", "Users", build, "users:read", "Settings", "Users")
