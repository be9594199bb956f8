"""Keeps a page and its user's actions through a lost connection.

NiceGUI sends each event once without confirmation, and cannot tell a closed page from a stalled
one. Here the browser (``static/connection.js``) numbers its events, repeats them until they are
confirmed, and reports when it leaves. This relies on NiceGUI's internals.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, cast

from nicegui import core
from nicegui.element import Element

KEEP_SECONDS = 600.0
"""How long the server keeps a page whose browser is unreachable."""
LEFT_SECONDS = 30.0
"""How long the server keeps a page that its user has left, so that running actions can finish."""
ABSENT_MAX = 100
"""The number of disconnected pages that are kept; beyond it, the longest absent one is deleted."""
_PRUNE_SECONDS = 60.0
"""The age at which NiceGUI deletes a page that has never connected."""
_STABLE = "region "
"""The prefix of listener IDs that stay the same when a region is rebuilt.

NiceGUI's own IDs are numbers, but it only looks them up, so these texts can stand among them.
"""
_connections: dict[str, PageConnection] = {}
_absent: dict[str, PageConnection] = {}


class PageConnection(Element, component="static/connection.js"):
    """The server's end of one page's connection."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        """``warn`` tells the user about a click that could not be carried out."""
        super().__init__()
        client = self.client
        self._warn = warn
        self._page_id = client.id
        self._num_events = 0
        self._has_connected = False
        _connections[client.id] = self
        client.created += KEEP_SECONDS - _PRUNE_SECONDS
        client.outbox.try_rewind = self._resume  # type: ignore[method-assign]
        client.on_disconnect(self._note_absence)
        client.on_delete(self._unregister)
        self._note_absence()

    def receive(self, number: int, event: dict[str, Any]) -> int:
        """Handle an event if it is the next in order; return the number of the last one handled."""
        if number == self._num_events + 1:
            self._num_events = number
            self._dispatch(event)
        return self._num_events

    def discard(self) -> None:
        """Delete the page, unless its browser is connected."""
        if self._page_id in _absent:
            for task in self.client._delete_tasks.values():
                task.cancel()
            self.client.delete()

    def _dispatch(self, event: dict[str, Any]) -> None:
        elements, listener = self.client.elements, event.get("listener_id", "")
        if event["id"] not in elements and str(listener).startswith(_STABLE):
            successor = next((e for e in elements.values() if listener in e._event_listeners), None)
            if successor is not None:
                event = event | {"id": successor.id}
            elif listener.endswith(" click"):
                self._warn("The page has changed, and that action is no longer available.")
        self.client.handle_event(event)

    def _resume(self, target_message_id: int) -> None:
        """Send a returning browser the whole page, and the other messages that it has missed.

        NiceGUI's own replay sends old updates after newer ones. If its history has a gap, it asks
        for a reload with a script that our content security policy blocks.
        """
        _absent.pop(self._page_id, None)
        if not self._has_connected:
            self._has_connected = True
            return
        outbox = self.client.outbox
        while outbox.message_history:
            number, _, message = outbox.message_history.pop()
            if number >= target_message_id and message[1] != "update":
                outbox.messages.appendleft(message)
        outbox._loaded_components.clear()
        for element in self.client.elements.values():
            outbox.enqueue_update(element)

    def _note_absence(self) -> None:
        if not self.client.has_socket_connection:
            _absent[self._page_id] = self
        if len(_absent) > ABSENT_MAX:
            next(iter(_absent.values())).discard()

    def _unregister(self) -> None:
        del _connections[self._page_id]
        _absent.pop(self._page_id, None)


def keep_listeners(region: Element, controls: Sequence[tuple[str, Element]]) -> None:
    """Derive the IDs of listeners from their controls' labels, where a label is unique.

    An event that is in flight while the region is rebuilt then reaches the control's successor.
    """
    counts = Counter(label for label, _ in controls)
    for label, control in controls:
        if label and counts[label] == 1:
            listeners = list(control._event_listeners.values())
            for index, listener in enumerate(listeners):
                listener.id = cast("int", f"{_STABLE}{region.id} {label} {index} {listener.type}")
                listener._dict = None  # It caches the former ID.
            control._event_listeners = {listener.id: listener for listener in listeners}


def listen() -> None:
    """Register the messages of ``static/connection.js`` with NiceGUI's socket server."""
    core.sio.on("numbered_event", _on_event)
    core.sio.on("leave", _on_leave)


def _on_event(_socket_id: str, number: int, event: dict[str, Any]) -> int:
    connection = _connections.get(event["client_id"])
    return 0 if connection is None else connection.receive(number, event)


def _on_leave(_socket_id: str, page_id: str) -> None:
    if (connection := _connections.get(page_id)) is not None:
        asyncio.get_running_loop().call_later(LEFT_SECONDS, connection.discard)
