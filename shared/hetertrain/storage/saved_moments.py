"""Keeps the fleet's second moment in a node's store, for a start without a link."""

from __future__ import annotations

from base64 import b64decode, b64encode

from hetertrain.core.frames import pack, unpack_as
from hetertrain.core.messages import FleetMoments, NodeState
from hetertrain.storage.store import Store

NOTE = "moments"


def save_moments(store: Store, state: NodeState, moments: FleetMoments) -> None:
    """Note the moments from a node's present job and cell, with the store's next commit."""
    text = b64encode(pack(moments)).decode()
    store.note(NOTE, f"{state.job} {state.cell} {text}", can_wait=True)


def load_moments(store: Store, state: NodeState) -> FleetMoments | None:
    """Return the noted moments, unless they came from another job or cell."""
    *source, text = (store.noted(NOTE) or "").split(" ")
    return unpack_as(FleetMoments, b64decode(text)) if source == [state.job, state.cell] else None
