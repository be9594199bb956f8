"""Lists of the API as screens show them: a table with search, filters, pages and actions, and what
stands there while the list is empty.
"""

import inspect
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import datetime
from functools import partial
from typing import Any
from urllib.parse import urlencode

from nicegui.element import Element
from nicegui.events import GenericEventArguments

from hetertrain_cloud.client.parsing import time_as_sent
from hetertrain_cloud.console import words
from hetertrain_cloud.console.client import ProblemAnswer, Reader
from hetertrain_cloud.console.gate import STATIC
from hetertrain_cloud.console.view import View
from hetertrain_cloud.console.widgets.elements import (
    Handler,
    Menu,
    Region,
    button,
    empty,
    icon,
    link,
    tag,
)
from hetertrain_cloud.console.widgets.forms import FormField
from hetertrain_cloud.schemas.pages import CountedPage, Page
from hetertrain_cloud.text.description import State

Options = Sequence[tuple[str, str]]
"""Values, each with its text."""
ROWS = 50


@dataclass(frozen=True, slots=True)
class ListColumn[T]:
    """A column of a table."""

    label: str
    of: Callable[[T], object]
    """Returns an item's value: JSON, a time, or a ``State``."""
    kind: str = "text"
    """How the browser writes it: text, code, number, bytes, seconds, date, ago (a time, or now),
    link (text, href, note), figure (text, tone, note), pill (text, tone, note), labels (texts),
    bar (share, text, note).
    """
    sort: str = ""
    """The API's word to sort by it; empty: it cannot."""
    phone: bool = True
    """Whether there is room for it on a phone."""

    def cell(self, item: T) -> object:
        """Return an item's value as the browser takes it."""
        value = self.of(item)
        if isinstance(value, State):
            return asdict(value)
        return time_as_sent(value) if isinstance(value, datetime) else value


type Columns[T] = Sequence[ListColumn[T]]


@dataclass(frozen=True, slots=True)
class Action[T]:
    """Something that can be done to the item of a row."""

    label: str
    do: Callable[[T], object]
    fits: Callable[[T], bool] = lambda _: True
    """Whether it makes sense for an item."""
    rare: bool = False
    """Rare or dangerous: it stands in a menu."""


@dataclass(frozen=True, slots=True)
class ListFilter:
    """Something that a list can be filtered by."""

    name: str
    """The API's parameter."""
    label: str
    kind: str = "select"
    """Of its field; a ``search`` always stands above the list, all others are added when needed."""
    options: Options = ()
    write: Callable[[str], str] = str
    """Writes the chosen value for people."""


class ListTable[T](Element, component=STATIC / "table.js"):
    """A table of items, which may be sorted, chosen and acted on."""

    def __init__(
        self,
        caption: str,
        columns: Columns[T],
        actions: Sequence[Action[T]] = (),
        *,
        key: Callable[[T], str | int | None],
        on_choose: Callable[[], object] | None = None,
        on_sort: Handler | None = None,
    ) -> None:
        """``key`` tells items apart; ``on_choose`` is called when other rows are chosen, on this
        page or another.
        """
        super().__init__()
        self.chosen: list[str] = []
        """The keys of the chosen items, on whichever page."""
        self._actions, self._key = actions, key
        self._on_choose = on_choose
        self._items: dict[str, T] = {}
        self._busy: set[str] = set()
        """The keys of the rows whose action is under way; further clicks on them are ignored."""
        self.set_columns(columns)
        self.props.update(
            caption=caption,
            actions=[{"label": action.label, "rare": action.rare} for action in actions],
            selectable=on_choose is not None,
            rows=[],
            order={},
        )
        self.on("choose", self._choose)
        self.on("act", self._act)
        if on_sort is not None:
            self.on("sort", lambda event: on_sort(event.args))

    def set_columns(self, columns: Columns[T]) -> None:
        """Use these columns. Call ``show`` next, before anything is awaited, to fill them."""
        self._columns = columns
        names = ("label", "kind", "sort", "phone")
        heads = [{name: getattr(column, name) for name in names} for column in columns]
        if heads != self.props.get("columns"):
            self.props.update(columns=heads, rows=[])

    def show(self, items: Sequence[T], **order: object) -> None:
        """Show these items; ``order`` is what they are sorted by (sort, descending)."""
        self._items = {str(self._key(item)): item for item in items}
        rows = [
            {
                "key": key,
                "cells": [column.cell(item) for column in self._columns],
                "actions": [i for i, each in enumerate(self._actions) if each.fits(item)],
            }
            for key, item in self._items.items()
        ]
        if (rows, order) != (self.props["rows"], self.props.get("order")):
            self.props.update(rows=rows, order=order, chosen=self._ticked())

    def choose(self, keys: Sequence[str]) -> None:
        """Choose these items, and no others."""
        self.chosen = list(keys)
        self.props.update(chosen=self._ticked(), written=self.props.get("written", 0) + 1)

    def _ticked(self) -> list[str]:
        """Return which items of the page are chosen: the browser need not know of others."""
        return [key for key in self._items if key in set(self.chosen)]

    def _choose(self, event: GenericEventArguments) -> object:
        """Take what was ticked or unticked; the browser shows it already."""
        keys = {str(key): None for key in event.args["keys"]}
        self.chosen = [key for key in self.chosen if key not in keys]
        if event.args["is_chosen"]:
            self.chosen += keys
        return self._on_choose() if self._on_choose else None

    def _act(self, event: GenericEventArguments) -> object:
        item = self._items.get(event.args["key"])
        if item is None or (key := event.args["key"]) in self._busy:
            return None
        result = self._actions[event.args["action"]].do(item)
        if not inspect.isawaitable(result):
            return None
        self._busy.add(key)
        return self._finish(key, result)

    async def _finish(self, key: str, action: Awaitable[object]) -> None:
        try:
            await action
        finally:
            self._busy.discard(key)


class FilterBar:
    """The row above a list: a search field, a menu of filters, and a chip for each that is on.

    They begin with what the page's address asks for.
    """

    def __init__(self, view: View, filters: Sequence[ListFilter], on_change: Handler) -> None:
        self._view = view
        self._filters = {each.name: each for each in filters}
        self._options = {each.name: each.options for each in filters if each.options}
        self._on_change = on_change
        self.asked = {name: view.query.get(name, "") for name in self._filters}
        """What the list is filtered by; empty: not by that."""
        self._typed = [each for each in filters if each.kind not in ("search", "select")]
        self._open = {each.name for each in self._typed if self.asked[each.name]}
        """Filters whose fields are shown, empty or not."""
        if not filters:
            return
        label = {"role": "search", "aria_label": "Filter the list"}
        with tag("div", "", "row filters", **label) as self.row:
            for each in filters:
                if each.kind == "search":
                    self._field(each, quiet=True, placeholder=each.label)
            self._menu = FormField("Add a filter", kind="select", quiet=True, on_value=self._add)
            self._chips = Region(self._show_chips, "row")
        self.offer({})

    @property
    def given(self) -> dict[str, str]:
        """The filters that are on."""
        return {name: value for name, value in self.asked.items() if value}

    def offer(self, options: Mapping[str, Options]) -> None:
        """Offer these values of each filter."""
        self._options |= options
        typed = [(f"{each.name}=", f"{each.label} …") for each in self._typed]
        groups = [
            (self._filters[name].label, [(f"{name}={value}", text) for value, text in values])
            for name, values in self._options.items()
        ]
        self._menu.change(options=[("", "Add filter"), *typed, *groups])
        chosen = {n: v for n, v in self.given.items() if self._filters[n].kind == "select"}
        self._chips.show((chosen, [each for each in self._typed if each.name in self._open]))

    def _field(self, each: ListFilter, **props: Any) -> FormField:
        def change(value: str) -> Any:
            return self._set(each.name, str(value).strip())

        asked = self.asked[each.name]
        return FormField(each.label, asked, kind=each.kind, on_value=change, **props)

    def _add(self, chosen: str) -> Any:
        self._menu.set("")
        name, sign, value = chosen.partition("=")
        if value:
            return self._set(name, value)
        if sign:
            self._open.add(name)
            self.offer({})
        return None

    def _set(self, name: str, value: str) -> Any:
        self.asked[name] = value
        self.offer({})
        return self._on_change()

    def _remove(self, name: str) -> Any:
        self._open.discard(name)
        return self._set(name, "")

    def _show_chips(self, shown: tuple[dict[str, str], list[ListFilter]]) -> None:
        chosen, typed = shown
        for name, value in chosen.items():
            which = self._filters[name]
            with tag("span", "", "chip"):
                tag("span", f"{which.label}: {which.write(value)}")
                self._end(name)
        for each in typed:
            with tag("span", "", "chip"):
                self._field(each)
                self._end(each.name)
        if chosen or typed:
            link("Clear filters", self._view.here)

    def _end(self, name: str) -> None:
        label = f"Remove the filter {self._filters[name].label}"
        end = tag("button", "", "chip-end", type="button", aria_label=label)
        with end.on("click", lambda: self._remove(name)):
            icon("close")


class List[T]:
    """A list of the API, page by page."""

    def __init__(
        self,
        view: View,
        caption: str,
        read: Reader[T],
        columns: Columns[T],
        actions: Sequence[Action[T]] = (),
        *,
        key: Callable[[T], str | int | None],
        nothing: Sequence[str],
        filters: Sequence[ListFilter] = (),
        on_page: Callable[[Page[T]], Awaitable[object]] | None = None,
        is_log: bool = False,
        **table: Any,
    ) -> None:
        """``read`` asks the API for a page (limit, cursor, filters, order). ``nothing`` is what
        stands there while the list is empty: title, advice, address and text of a link. ``on_page``
        is called with each page. ``is_log``: new items come first, so that only the first page is
        kept up to date: who reads an older one does not want it to move.
        """
        self._view, self._read, self._nothing = view, read, nothing
        self._on_page, self._is_log = on_page, is_log
        self.total: int | None = None
        """How many match, where the API says so."""
        self._cursors, self._next = [""], ""
        self.order: dict[str, object] = {}
        if sorts := [column.sort for column in columns if column.sort]:
            by, descending = view.query.get("sort"), view.query.get("descending") == "true"
            self.order = {"sort": by if by in sorts else sorts[0], "descending": descending}
            table["on_sort"] = self._sort
        self.filters = FilterBar(view, filters, self._filter)
        self.table = ListTable(caption, columns, actions, key=key, **table)
        self._empty = Region(self._say_nothing)
        with tag("div", "", "row pager") as self._pager:
            self._said = Region[str](lambda text: tag("span", text), name="span")
            self._back = button("Previous", self._turn_back, "button-small repeats", "chevron_left")
            self._on = button("Next", self._turn_on, "button-small repeats", "chevron_right")

    @property
    def asked(self) -> dict[str, str]:
        """What the list is filtered by."""
        return self.filters.given

    @property
    def query(self) -> str:
        """What the page's address says of the list: its filters, and its order if it is unusual."""
        is_usual = self.order in ({}, {"sort": "name", "descending": False})
        order = {} if is_usual else {name: str(v).lower() for name, v in self.order.items()}
        return urlencode(self.asked | order)

    async def refresh(self) -> None:
        """Read the page that is shown again."""
        if not self._is_log or len(self._cursors) == 1:
            await self._show()

    async def restart(self) -> None:
        """Go to the first page."""
        self._cursors = [""]
        await self._view.attempt(self._show())

    async def _filter(self) -> None:
        if self.table.chosen:  # What is no longer seen must not be changed unawares.
            self.table.choose([])
        await self.restart()

    async def _show(self) -> None:
        cursor, why = self._cursors[-1], ""
        try:
            page = await self._read(limit=ROWS, cursor=cursor, **self.asked, **self.order)
        except ProblemAnswer as problem:
            if problem.status != 422 or not self.asked:
                raise
            # Nothing can have what is asked for: a name with a space, for example.
            page, why = CountedPage(items=[], next_cursor=None, total=0), problem.detail
        items, self._next = page.items, page.next_cursor or ""
        self.total = page.total if isinstance(page, CountedPage) else None
        self.table.show(items, **self.order)
        self.table.set_visibility(bool(items))
        self._empty.show((bool(items), bool(self.asked), why))
        first = ROWS * (len(self._cursors) - 1)
        of = "" if self.total is None else f" of {self.total:,}"
        self._said.show(f"{first + 1:,} to {first + len(items):,}{of}" if items else "")
        self._back.set_visibility(first > 0)
        self._on.set_visibility(bool(self._next))
        self._pager.set_visibility(bool(first or self._next))
        if self.filters.asked or self.order:
            self._view.keep_address(self.query)
        if self._on_page is not None:
            await self._on_page(page)

    async def _turn_on(self) -> None:
        if self._next:
            self._cursors.append(self._next)
            self._next = ""  # A second click is not to skip a page.
            await self._view.attempt(self._show())

    async def _turn_back(self) -> None:
        self._cursors = self._cursors[:-1] or [""]
        await self._view.attempt(self._show())

    async def _sort(self, by: str) -> None:
        """Turn the order around; in another column, show the greatest first, or names from A on."""
        is_same = self.order["sort"] == by
        descending = not self.order["descending"] if is_same else by != "name"
        self.order = {"sort": by, "descending": descending}
        await self.restart()

    def _say_nothing(self, shown: tuple[bool, bool, str]) -> None:
        is_some, is_filtered, why = shown
        if is_some:
            return
        if is_filtered:
            advice = words.sentence(why) if why else "Remove a filter, or show everything."
            empty("Nothing matches", advice, self._view.here, "Show all")
        else:
            empty(*self._nothing)


def buttons[T](actions: Sequence[Action[T]], item: T, name: str) -> None:
    """Show what can be done to an item on its own page, with a menu for what is rare."""
    fitting = [action for action in actions if action.fits(item)]
    for action in fitting:
        if not action.rare:
            button(action.label, partial(action.do, item))
    if any(action.rare for action in fitting):
        with Menu(f"More: {name}"):
            for action in fitting:
                if action.rare:
                    button(action.label, partial(action.do, item), "button-bad")
