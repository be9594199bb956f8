"""The server's end of a page's connection."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest
from nicegui import Client, ui
from nicegui.element import Element

from hetertrain_cloud.console import connection
from hetertrain_cloud.console.connection import PageConnection
from hetertrain_cloud.console.widgets.elements import Region, button, tag


@pytest.fixture
def warnings() -> list[str]:
    return []


@pytest.fixture
def end(warnings: list[str], monkeypatch) -> Iterator[PageConnection]:
    monkeypatch.setattr(connection, "_absent", {})
    with Client(ui.page("/test")) as client:
        yield PageConnection(warnings.append)
    if not client.is_deleted:
        client.delete()


def click(element: Element) -> dict[str, Any]:
    (listener,) = element._event_listeners
    return {"id": element.id, "listener_id": listener, "args": []}


def test_events_are_handled_once_and_in_order(end) -> None:
    done = []
    buttons = {n: button(str(n), lambda n=n: done.append(n)) for n in (1, 2)}
    assert [end.receive(n, click(buttons[n])) for n in (2, 1, 1, 2, 1)] == [0, 1, 1, 2, 2]
    assert done == [1, 2]


@pytest.mark.parametrize(
    ("later", "expected"), [("Stop Pause", ["Pause"]), ("Start", []), ("Pause Pause", [])]
)
def test_a_late_click_reaches_the_same_action_or_is_reported(
    end, warnings, later, expected
) -> None:
    done = []
    region = Region(lambda text: [button(n, lambda n=n: done.append(n)) for n in text.split()])
    region.show("Pause")
    event = click(region.default_slot.children[0])
    region.show(later)
    end.receive(1, event)
    assert done == expected
    assert bool(warnings) != bool(expected)


def test_a_returning_browser_gets_the_present_page_and_missed_notifications(end) -> None:
    outbox, text = end.client.outbox, tag("p", "now")
    outbox.try_rewind(0)
    outbox.updates.clear()
    for number, kind in enumerate(("notify", "update", "notify")):
        outbox.message_history.append((number, 0.0, (end.client.id, kind, number)))
    outbox.try_rewind(1)
    assert list(outbox.messages) == [(end.client.id, "notify", 2)]
    assert text.id in outbox.updates


def test_a_page_waits_minutes_for_its_first_connection(end) -> None:
    client = end.client
    for seconds, is_deleted in ((61, False), (connection.KEEP_SECONDS, True)):
        client.created -= seconds
        Client.prune_instances()
        assert client.is_deleted == is_deleted


@pytest.mark.parametrize("is_connected", [False, True])
def test_only_absent_pages_make_room_for_others(end, monkeypatch, is_connected) -> None:
    monkeypatch.setattr(connection, "ABSENT_MAX", 1)
    client = end.client
    if is_connected:
        client.outbox.try_rewind(0)
    with Client(ui.page("/test")) as other:
        PageConnection(print)
    other.delete()
    assert client.is_deleted != is_connected


def test_a_page_that_was_left_is_deleted_early(end, monkeypatch) -> None:
    monkeypatch.setattr(connection, "LEFT_SECONDS", 0)
    client = end.client

    async def leave() -> None:
        connection._on_leave("socket", client.id)
        await asyncio.sleep(0.01)

    asyncio.run(leave())
    assert client.is_deleted
