"""How an alert looks on any page: one sentence, a button for its remedy, and details on request."""

import re
from dataclasses import dataclass
from datetime import datetime
from functools import partial

from hetertrain_cloud.console.view import View
from hetertrain_cloud.console.widgets.elements import (
    CODE,
    Copy,
    Handler,
    Tone,
    button,
    callout,
    link,
    moment,
    tag,
    with_code,
)
from hetertrain_cloud.console.widgets.forms import Dialog

PRIMARY = "button-small button-primary"


@dataclass(frozen=True, slots=True)
class Remedy:
    """A button: it leads to an address, or carries out an action."""

    label: str
    target: str | Handler


@dataclass(frozen=True, slots=True)
class Details:
    """All that is known of a problem."""

    subject: str
    """A few words that tell it from the other problems on a page."""
    text: str
    advice: str
    since: datetime | None = None
    place: tuple[str, str] | None = None
    """The address and label of the page that it is about."""


def alert_box(
    view: View, summary: str, details: Details, remedy: Remedy | None = None, tone: Tone = "warning"
) -> None:
    """Show a problem. Without a ``remedy`` in the console, its button shows the steps to take."""
    with callout(summary, tone=tone).classes("alert"), tag("div", "", "row"):
        label, classes = ("Details", "button-small") if remedy else ("Show the steps", PRIMARY)
        if remedy is not None:
            if isinstance(remedy.target, str):
                link(remedy.label, remedy.target, f"button {PRIMARY}")
            else:
                act = button(remedy.label, remedy.target, PRIMARY)
                act.props["aria-label"] = f"{remedy.label}: {details.subject}"
        more = button(label, partial(show_details, view, details), classes)
        more.props["aria-label"] = f"{label}: {details.subject}"


def show_details(view: View, details: Details) -> None:
    """Open a dialog with the evidence, the advice, and the advice's command if it has just one."""
    with Dialog(view, details.subject, is_wide=True) as dialog:
        with_code("p", details.text)
        if details.since:
            with tag("p", "Since ", "muted"):
                moment(details.since, ago=False)
        tag("h3", "What to do")
        with tag("ul", "", "steps"):
            for sentence in re.split(r"(?<=\.) (?=[A-Z])", details.advice):
                with_code("li", sentence)
        commands = [each for each in CODE.findall(details.advice) if each.startswith("hetertrain ")]
        if len(commands) == 1 and "--force" not in commands[0]:  # That is only a last resort.
            Copy("Command", commands[0])
        with tag("div", "", "row row-end"):
            if details.place and details.place[0] != view.here:
                link(details.place[1], details.place[0], "button")
            button("Close", dialog.close)
