"""Fields, dialogs, and forms that are sent to the API, whose errors are shown at their fields."""

from collections.abc import Iterable, Mapping
from typing import Any, Protocol

from nicegui.element import Element
from nicegui.events import GenericEventArguments
from pydantic import BaseModel

from hetertrain_cloud.client.request import Request
from hetertrain_cloud.console import words
from hetertrain_cloud.console.client import ApiClient, ProblemAnswer
from hetertrain_cloud.console.gate import STATIC
from hetertrain_cloud.console.widgets.elements import Handler, button, tag

ABOUT_OWN_PASSWORD = {"password_wrong": "own_password", "guesses_used_up": "own_password"}
"""Refusals that are about the field of the viewer's own password."""


class DialogHost(Protocol):
    """What dialogs and forms need of the view that shows them."""

    @property
    def api(self) -> ApiClient:
        """The API, with the viewer's session."""

    def dialogs(self) -> Element:
        """Return the element that holds dialogs."""

    def refuse(self, problem: ProblemAnswer) -> None:
        """Show a refusal that belongs to no field."""

    def say(self, text: str, *, is_bad: bool = False) -> None:
        """Show a notification."""


class FormField(Element, component=STATIC / "field.js"):
    """A form's field; ``value`` is what it holds now."""

    def __init__(
        self,
        label: str,
        value: str | float | bool = "",
        *,
        kind: str = "text",
        example: str = "",
        on_value: Handler | None = None,
        **props: Any,
    ) -> None:
        """``kind`` is a type of HTML's input, ``select`` (with ``options``) or ``textarea``. The
        value of a ``datetime-local`` is ISO 8601 in UTC; it is shown in the viewer's zone.

        ``props``: hint, error, options (value and text, or a group's name and its options), quiet
        (the label is not seen), and the attributes of HTML's control.
        """
        super().__init__()
        self.value: Any = value
        self._on_value = on_value
        self.props.update(label=label, kind=kind, value=value, **props)
        if example:
            self.props["placeholder"] = f"for example {example}"
        self.on("value", self._take, throttle=0.15, leading_events=False)
        # So that the last letters count when somebody types and clicks at once.
        self.on("settle", self._take)

    def _take(self, event: GenericEventArguments) -> Any:
        if event.args == self.value:
            return None
        self.value = event.args
        with self.props.suspend_updates():  # The browser has it.
            self.props["value"] = event.args
        self.complain("")  # It was about what stood there before.
        return self._on_value(event.args) if self._on_value else None

    def set(self, value: Any) -> None:
        """Replace what it holds."""
        self.value = value
        self.props.update(value=value, written=self.props.get("written", 0) + 1)

    def change(self, **props: Any) -> None:
        """Give it other props, if they are others."""
        if any(self.props.get(name) != value for name, value in props.items()):
            self.props.update(props)

    @property
    def is_faulty(self) -> bool:
        """Whether it shows an error."""
        return bool(self.props.get("error"))

    def complain(self, error: str) -> None:
        """Show an error; empty: none."""
        self.change(error=error)

    def focus(self) -> None:
        """Scroll to it, and give it the focus."""
        self.props["focused"] = self.props.get("focused", 0) + 1


class Dialog(Element, component=STATIC / "modal.js"):
    """A dialog, to be filled; it is deleted when it is closed."""

    def __init__(
        self, view: DialogHost, title: str, *, is_wide: bool = False, is_open: bool = True
    ) -> None:
        with view.dialogs():
            super().__init__()
        self.props.update(label=title, wide=is_wide, open=is_open)
        self.on("dismiss", self.close)
        with self:
            tag("h2", title)

    def buttons(self, label: str, send: Handler, classes: str = "button-primary") -> None:
        """End it with a button that sends, and one that cancels."""
        with self, tag("div", "", "row row-end"):
            button("Cancel", self.close)
            button(label, send, classes, sends=True)

    def close(self) -> None:
        """Delete it."""
        if not self.is_deleted:
            self.delete()


def password_field(label: str) -> FormField:
    """Return a field for a new password."""
    hint = "At least 12 characters."
    return FormField(label, kind="password", hint=hint, autocomplete="new-password", required=True)


def own_password_field(label: str = "Your password") -> FormField:
    """Return a field for the viewer's own password, which some changes ask for."""
    return FormField(label, kind="password", autocomplete="current-password", required=True)


def complain(
    view: DialogHost,
    fields: Mapping[str, FormField],
    problem: ProblemAnswer,
    about: Mapping[str, str] | None = None,
) -> None:
    """Show why the API refused: at the fields, which are named as in the request's body.

    ``about`` names the field that a refusal's code is about, where it is about one.
    """
    if problem.status == 401:
        view.refuse(problem)
        return
    found: dict[str, str] = {}
    rest = []
    for where, message in problem.errors:
        name = where.partition(".")[2].partition(".")[0]
        if name in fields:
            found.setdefault(name, words.sentence(message))
        else:
            rest.append(words.malformed([(where, message)]))
    name = (about or {}).get(problem.code, "")
    if name in fields:
        found[name] = words.sentence(problem.detail)
    elif not problem.errors:
        rest.append(problem.detail)
    for name, field in fields.items():
        field.complain(found.get(name, ""))
    focus_faulty(fields.values())
    if rest:
        view.say(words.sentence("; ".join(rest)), is_bad=True)


def focus_faulty(fields: Iterable[FormField]) -> None:
    """Scroll to the first field with an error."""
    faulty = next((field for field in fields if field.is_faulty), None)
    if faulty is not None:
        faulty.focus()


def unlisted(count: int) -> list[tuple[str, str]]:
    """Return the last option of a list that lacks ``count`` others. Its value is empty."""
    return [("", f"{count:,} more {'is' if count == 1 else 'are'} not listed")] * (count > 0)


async def send[T: BaseModel](
    view: DialogHost,
    fields: Mapping[str, FormField],
    request: Request[T],
    *,
    if_match: int | None = None,
    about: Mapping[str, str] | None = None,
) -> T | None:
    """Send a form's request, and return the response. None: it was refused, and the form says why.

    See ``complain`` for ``fields`` and ``about``.
    """
    try:
        return await view.api.send(request, if_match=if_match)
    except ProblemAnswer as problem:
        complain(view, fields, problem, about)
        return None
