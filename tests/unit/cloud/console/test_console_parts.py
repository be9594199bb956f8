"""The parts that screens are made of, as far as the server's side of them goes."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Iterator
from typing import Any

import pytest
from fastapi import FastAPI, Request
from nicegui import Client, ui
from nicegui.element import Element
from nicegui.events import GenericEventArguments

from hetertrain_cloud.client.parsing import parse
from hetertrain_cloud.console.client import ApiClient
from hetertrain_cloud.console.screens.admin import me
from hetertrain_cloud.console.view import View
from hetertrain_cloud.console.widgets.elements import Region, button, tag
from hetertrain_cloud.console.widgets.list_screen import Action, List, ListColumn, ListTable
from hetertrain_cloud.schemas.pages import Page
from hetertrain_cloud.schemas.system import Entry

pytestmark = pytest.mark.usefixtures("client")
SCOPE = {"type": "http", "method": "GET", "path": "/", "headers": [], "query_string": b""}


@pytest.fixture
def client() -> Iterator[Client]:
    """A page that nobody looks at."""
    made = Client(ui.page("/test"))
    with made:
        yield made
    if not made.is_deleted:
        made.delete()


def tick(table: ListTable, *keys: str, is_chosen: bool = True) -> None:
    said = {"keys": list(keys), "is_chosen": is_chosen}
    table._choose(GenericEventArguments(sender=table, client=table.client, args=said))


def test_a_rows_action_is_not_repeated_while_it_is_under_way() -> None:
    done: list[str] = []

    async def approve(name: str) -> None:
        done.append(name)

    table = ListTable("Nodes", [ListColumn("Node", str)], [Action("Approve", approve)], key=str)
    table.show(["car"])
    click = GenericEventArguments(
        sender=table, client=table.client, args={"action": 0, "key": "car"}
    )

    first, second = table._act(click), table._act(click)
    assert second is None
    asyncio.run(first)
    asyncio.run(table._act(click))
    assert done == ["car", "car"]


@pytest.mark.usefixtures("client")
def test_a_second_click_while_the_first_is_carried_out_does_nothing() -> None:
    num_asked = 0

    async def ask() -> None:
        nonlocal num_asked
        num_asked += 1
        assert made.props["aria-busy"] == "true"
        await asyncio.sleep(0.01)

    made = button("Make it", ask)

    async def click_thrice() -> None:
        (listener,) = made._event_listeners.values()
        assert listener.handler is not None
        first, second = listener.handler(), listener.handler()
        assert second is None
        await first
        await listener.handler()

    asyncio.run(click_thrice())
    assert (num_asked, made.props["aria-busy"]) == (2, "false")


def test_a_closed_page_stops_polling_until_its_browser_reconnects(client, monkeypatch) -> None:
    timers, polled = [], []
    monkeypatch.setattr(ui, "timer", lambda _, callback, **__: timers.append(callback))

    async def refresh() -> None:
        polled.append(client.tab_id)

    async def come_and_go() -> None:
        with client:
            View(me.SCREEN, ApiClient(FastAPI(), "", ""), Request(SCOPE)).poll(2, refresh)
        for client.tab_id in ("open", None, "back"):
            await timers[0]()

    asyncio.run(come_and_go())
    assert polled == ["open", "back"]


def test_two_quick_clicks_on_next_turn_one_page(client: Client) -> None:
    asked: list[str] = []

    async def read(cursor: str, **_: object) -> Any:
        asked.append(cursor)
        await asyncio.sleep(0)  # The API takes a moment.
        return Page(items=[cursor], next_cursor=f"{cursor}+")

    async def turn() -> None:
        with client:
            view = View(me.SCREEN, ApiClient(FastAPI(), "", ""), Request(SCOPE))
            pages = List(view, "Pages", read, [ListColumn("Name", str)], key=str, nothing=())
        await pages.refresh()
        await asyncio.gather(pages._turn_on(), pages._turn_on())
        await pages._turn_on()
        await pages._turn_back()

    asyncio.run(turn())
    assert asked == ["", "+", "++", "+"]


def test_rows_stay_chosen_from_page_to_page() -> None:
    table = ListTable("Nodes", [ListColumn("Node", str)], key=str, on_choose=lambda: None)
    a, b, c = "abc"
    table.show([a, b])
    tick(table, "a")
    tick(table, "b")
    table.show([c])
    tick(table, "c")
    assert table.chosen == ["a", "b", "c"]
    table.show([a, b])
    tick(table, "a", is_chosen=False)
    table.show([b])
    assert table.chosen == ["b", "c"]
    assert table.props["chosen"] == ["b"], "the browser hears of the rows that it has"


def test_an_element_that_is_built_again_keeps_its_name_by_what_it_leads_to() -> None:
    def build(links: list[tuple[str, str]]) -> None:
        for text, href in links:
            with tag("li"), tag("a", "", href=href):
                tag("strong", text)

    def names() -> dict[str, str]:
        return {a.props["href"]: li.props["key"] + a.props["key"] for li in region for a in li}

    region = Region(build, name="ul")
    region.show([("7", "/offline"), ("3", "/resting")])
    before = names()
    region.show([("9", "/pending"), ("6", "/offline"), ("4", "/resting")])
    assert names().items() >= before.items()
    assert len(set(names().values())) == 3


def test_a_region_with_a_key_is_only_rebuilt_when_the_key_changes() -> None:
    built: list[int] = []
    region = Region(built.append)
    for value, key in enumerate(("open", "open", "done")):
        region.show(value, key=key)
    assert built == [0, 2]


@pytest.mark.parametrize("at", ["2026-01-01T00:00:00Z", "2026-01-01T00:00:00.500000Z"])
def test_a_time_reaches_the_browser_as_the_api_wrote_it(at: str) -> None:
    assert ListColumn("When", lambda entry: entry.at).cell(parse(Entry, {"at": at})) == at


def test_a_button_is_known_by_what_it_says() -> None:
    def keys(*texts: str) -> list[Element]:
        region.show(texts)
        return [each.props["key"] for each in region]

    region = Region(lambda texts: [button(text, lambda: None) for text in texts])
    assert keys("Approve", "Revoke")[1:] == keys("Revoke")


@pytest.mark.parametrize(
    "kind",
    [each for each in Element.__subclasses__() if each.__module__.startswith("hetertrain")],
    ids=lambda kind: kind.__name__,
)
def test_each_element_finds_the_script_that_it_names(kind):
    """NiceGUI ignores a path without a file, and the browser then shows nothing."""
    assert (kind.component is not None) == ("component=" in inspect.getsource(kind))
