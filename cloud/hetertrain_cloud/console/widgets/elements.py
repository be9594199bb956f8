"""The parts that screens are made of. Text always arrives as text, whatever people named things.

The browser writes times in the viewer's zone and numbers in the viewer's language: ``static`` holds
its side of each part.
"""

import inspect
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import datetime
from typing import Any, Literal

from nicegui.element import Element
from nicegui.elements.mixins.text_element import TextElement

from hetertrain_cloud.client.parsing import time_as_sent
from hetertrain_cloud.console.connection import keep_listeners
from hetertrain_cloud.console.gate import STATIC
from hetertrain_cloud.text.description import State
from hetertrain_cloud.text.description import Tone as Tone

Fill = Tone | Literal["empty"]
"""The colour of a part of a bar; an empty part shows the bar's track."""
Handler = Callable[..., Any]
Stat = tuple[str, str, str]
"""A figure: what it is, its value, and a note."""
_PICTURES: dict[Tone, str] = {
    "good": "check_circle",
    "busy": "schedule",
    "warning": "warning",
    "bad": "error",
    "quiet": "info",
    "away": "info",
}
WIDE_NOTE_CHARACTERS = 80
CODE = re.compile(r"`([^`]+)`")
_FLAG = re.compile(r"(--[a-z-]{1,24})")
_PROSE = re.compile(r"(?=\S{24})\S*\w\.[^\W\d_]|\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?Z")
"""Text that the browser writes by itself: a long dotted name, which may break, or a time."""


class Prose(Element, component=STATIC / "prose.js"):
    """Text with times or long dotted names, such as those of signals."""

    def __init__(self, text: str, *, ago: bool = False) -> None:
        """``ago``: the text is a time, and how long ago that is should be shown."""
        super().__init__()
        self.props.update(text=text, ago=ago)


class Copy(Element, component=STATIC / "copy.js"):
    """Text to be used elsewhere, with a button that copies it."""

    def __init__(self, label: str, text: str) -> None:
        super().__init__()
        self.props.update(label=label, text=text)


class Menu(Element, component=STATIC / "menu.js"):
    """A button with three dots that opens a list of rare or dangerous actions."""

    def __init__(self, label: str) -> None:
        super().__init__()
        self.props["label"] = label


def tag(name: str, text: str = "", classes: str = "", **attributes: object) -> Element:
    """Return an HTML element, with text where given; ``aria_label`` and such become attributes."""
    if _PROSE.search(text):
        with Element(name) as element:
            Prose(text)
    else:
        element = TextElement(tag=name, text=text) if text else Element(name)
    if classes:
        element.classes(classes)
    for attribute, value in attributes.items():
        element.props[attribute.rstrip("_").replace("_", "-")] = value
    return element


def with_code(name: str, text: str, classes: str = "") -> Element:
    """Return an element with a text whose parts in backticks are set as code."""
    parts = CODE.split(text)
    if len(parts) == 1:
        return tag(name, text, classes)
    with tag(name, "", classes) as made:
        for place, part in enumerate(parts):
            with tag("code" if place % 2 else "span"):
                # A browser would break a line after the dashes of a flag.
                for piece in filter(None, _FLAG.split(part)):
                    tag("span", piece, "unbroken" if _FLAG.fullmatch(piece) else "")
    return made


def icon(name: str) -> Element:
    """Return a picture that says nothing that the text beside it does not."""
    return tag("i", name, "material-icons", aria_hidden="true")


def link(text: str, href: str, classes: str = "") -> Element:
    """Return a link within the console."""
    return tag("a", text, classes, href=href)


def button(
    text: str, handler: Handler, classes: str = "", picture: str = "", *, sends: bool = False
) -> Element:
    """Return a button; ``sends``: Enter in a field of the same dialog does the same."""
    kind = "submit" if sends else "button"
    with tag("button", "", f"button {classes}", type=kind) as made:
        made.on("click", _once(handler, made))
        if picture:
            icon(picture)
        tag("span", text)
    return made


def _once(handler: Handler, clicked: Element) -> Handler:
    """Mark a button as busy while a click is being handled, and ignore further clicks meanwhile."""
    is_busy = False

    def begin() -> Awaitable[None] | None:
        nonlocal is_busy
        result = None if is_busy else handler()
        if not inspect.isawaitable(result):
            return None
        is_busy = True
        return end(result)

    async def end(result: Awaitable[object]) -> None:
        nonlocal is_busy
        mark("true")
        try:
            await result
        finally:
            is_busy = False
            mark("false")

    def mark(busy: str) -> None:
        if not clicked.is_deleted:
            clicked.props["aria-busy"] = busy

    return begin


def pill(text: str, tone: Tone = "quiet") -> Element:
    """Return a state in a word."""
    return tag("span", text, f"pill pill-{tone}")


def state_pill(state: State) -> Element:
    """Return a resource's state, without its note."""
    return pill(state.text, state.tone)


def moment(at: datetime | None, *, ago: bool = True) -> None:
    """Show a time in the viewer's zone: how long ago it is, or its date."""
    if at:
        Prose(time_as_sent(at), ago=ago)
    else:
        tag("span", "never")


def labels(texts: Sequence[str]) -> None:
    """Show labels."""
    for text in texts or ("none",):
        tag("span", text, "label" if texts else "muted")


def card(title: str = "", classes: str = "") -> Element:
    """Return a card, to be filled."""
    with tag("section", "", f"card {classes}") as made:
        if title:
            tag("h2", title)
    return made


def facts(rows: Mapping[str, Any]) -> None:
    """Show values by name: a text, or what makes the value; what is empty is left out."""
    with tag("dl", "", "facts"):
        for name, value in rows.items():
            if callable(value):
                tag("dt", name)
                with tag("dd"):
                    value()
            elif value:
                tag("dt", name)
                tag("dd", value)


def stats(rows: Sequence[Stat]) -> None:
    """Show the figures that matter."""
    with tag("div", "", "stats"):
        for name, value, note in rows:
            with tag("div", "", "stat" + " stat-wide" * (len(note) > WIDE_NOTE_CHARACTERS)):
                tag("div", name, "note")
                tag("strong", value)
                tag("div", note, "note")


def callout(title: str, text: str = "", tone: Tone = "quiet", picture: str = "") -> Element:
    """Return something that should be noticed; more can be put into it."""
    with tag("div", "", f"callout tone-{tone}"):
        icon(picture or _PICTURES[tone])
        with tag("div", "", "stack") as made:
            with_code("strong", title)
            if text:
                with_code("p", text)
    return made


def empty(title: str, advice: str = "", href: str = "", action: str = "") -> Element:
    """Return what says why nothing is here yet, and what to do next."""
    with tag("div", "", "empty") as made:
        tag("strong", title)  # No heading: it may stand in a card, or right below the page's.
        if advice:
            with_code("p", advice, "muted")
        if href:
            link(action, href, "button button-primary")
    return made


def shares(parts: Sequence[tuple[str, int, Fill]], label: str) -> None:
    """Show a bar that is divided by counts, with a legend."""
    there = [part for part in parts if part[1]]
    text = ", ".join(f"{count} {name}" for name, count, _ in there)
    with tag("div", "", "shares", role="img", aria_label=f"{label}: {text or 'none'}"):
        for _, count, tone in there:
            tag("span", "", f"dot-{tone}").style(f"flex-grow: {count}")
    with tag("ul", "", "row legend"):
        for name, count, tone in there:
            with tag("li"):
                tag("span", "", f"dot dot-{tone}")
                tag("strong", f"{count:,} ")
                tag("span", name)


def switch(label: str, options: Sequence[str], on_choose: Callable[[str], object]) -> Element:
    """Return buttons of which one is chosen, the first to begin with; ``on_choose`` returns False
    where another one cannot be chosen now.
    """
    made: dict[str, Element] = {}

    def choose(option: str) -> object:
        result = on_choose(option)
        if result is not False:
            for each, tab in made.items():
                tab.props["aria-pressed"] = str(each == option).lower()
        return result

    with tag("div", "", "tabs", role="group", aria_label=label) as tabs:
        for option in options:
            made[option] = tag("button", option, "tab", type="button")
            made[option].props["aria-pressed"] = str(option == options[0]).lower()
            made[option].on("click", lambda option=option: choose(option))
    return tabs


class Region[T](Element):
    """A part of a screen that is built again when what it shows has changed. The browser keeps what
    is the same in it, so that the focus stays where it is.
    """

    def __init__(self, build: Callable[[T], object], classes: str = "", name: str = "div") -> None:
        """``build`` makes the content for a value."""
        super().__init__(name)
        self._build = build
        self._shown: object = Region
        if classes:
            self.classes(classes)

    def show(self, value: T, *, key: object = None) -> None:
        """Show a value, unless it equals the one that is shown.

        A ``key`` is compared in place of a value that changes more often than the content does.
        It must contain everything that the content and its buttons read of the value.
        """
        shown = value if key is None else key
        if shown == self._shown:
            return
        self._shown = shown
        self.clear()
        with self:
            self._build(value)
        _name(self)
        keep_listeners(self, [(_label(each), each) for each in self.descendants()])


def _label(element: Element) -> str:
    """Return the label of a button or a field; most other elements have none."""
    if element.tag != "button":
        return str(element.props.get("label", ""))
    texts = (e.text for e in element.descendants(include_self=True) if isinstance(e, TextElement))
    return str(element.props.get("aria-label") or " ".join(texts))


def _name(element: Element) -> str:
    """Name the children of an element among their siblings, so that the browser finds them again:
    by what they lead to or do, else by their kind. Return the element's own name.
    """
    names: Counter[str] = Counter()
    first = ""
    for child in element.default_slot.children:
        does = _name(child)
        first = first or does
        name = f"{child.tag} {does}".strip()
        names[name] += 1
        with child.props.suspend_updates():
            child.props["key"] = f"{name} {names[name]}"
    if element.tag == "button":
        return _label(element)
    return str(element.props.get("href", first))
