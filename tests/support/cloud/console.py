"""The console's screens over a real control plane, without a browser."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from typing import Any
from unittest.mock import patch
from urllib.parse import urlencode

from fastapi import Request
from nicegui import Client, ui
from nicegui.element import Element
from nicegui.events import GenericEventArguments

from hetertrain_cloud.console.client import ApiClient
from hetertrain_cloud.console.view import Screen, View
from hetertrain_cloud.console.widgets.forms import FormField
from hetertrain_cloud.console.widgets.list_screen import ListTable
from hetertrain_cloud.control.api.convention import SESSION_COOKIE
from tests.support.cloud.control import Bench


def text_of(element: Element) -> str:
    """Return the visible text of an element."""
    own = getattr(element, "text", "") or element.props.get("text", "")
    return own + "".join(text_of(each) for each in element if each.visible)


class Visit:
    """A page that has been built."""

    def __init__(self, client: Client) -> None:
        self.content = client.content

    @property
    def text(self) -> str:
        return text_of(self.content)

    def having(self, style: str) -> list[Element]:
        """Return the elements of a CSS class."""
        return [each for each in self.content.descendants() if style in each.classes]

    async def click(self, label: str, style: str = "button") -> None:
        """Click the last button with a label, which is a dialog's if one is open."""
        button = [each for each in self.having(style) if text_of(each) == label][-1]
        (listener,) = button._event_listeners.values()
        if inspect.isawaitable(result := listener.handler()):
            await result

    async def unfold(self, summary: str) -> None:
        """Open the ``details`` element with this summary."""
        folds = (each for each in self.content.descendants() if each.tag == "details")
        fold = next(each for each in folds if text_of(each).startswith(summary))
        (listener,) = fold._event_listeners.values()
        opened = GenericEventArguments(sender=fold, client=fold.client, args={"newState": "open"})
        await listener.handler(opened)

    def field(self, label: str) -> FormField:
        fields = (each for each in self.content.descendants() if isinstance(each, FormField))
        return next(each for each in fields if each.props["label"] == label)

    def fill(self, label: str, value: str) -> None:
        """Enter a value into a field."""
        field = self.field(label)
        field._take(GenericEventArguments(sender=field, client=field.client, args=value))


def cells_of(page: Visit, caption: str) -> list[dict[str, Any]]:
    """Return the rows of a table, each by its columns' heads."""
    tables = (each.props for each in page.content.descendants() if isinstance(each, ListTable))
    table = next(each for each in tables if each["caption"] == caption)
    heads = [column["label"] for column in table["columns"]]
    return [dict(zip(heads, row["cells"], strict=True)) for row in table["rows"]]


def visit(
    bench: Bench,
    screen: Screen,
    act: Callable[[Visit], Awaitable[None]] | None = None,
    role: str = "admin",
    query: dict[str, object] | None = None,
    **path: str,
) -> str:
    """Build a screen as a user of a role, ``act`` on it, and return its text."""
    api = ApiClient(bench.app, bench.log_in(role).cookies[SESSION_COOKIE], "192.0.2.1")
    scope = {"type": "http", "path": "/", "headers": [], "path_params": path}
    scope["query_string"] = urlencode(query or {}, doseq=True).encode()

    async def run() -> str:
        with Client(ui.page("/visit")) as client, patch.object(ui, "timer"):
            await View(screen, api, Request(scope)).open()
            if act is not None:
                await act(Visit(client))
            text = text_of(client.content)
        client.delete()
        return text

    return asyncio.run(run())
