"""Keeps the fleet's second moment and class shares on a node, for a start without a link."""

from base64 import b64decode, b64encode

from hetertrain_core.aggregation.moment_share import Pooled
from hetertrain_core.protocol.frames import pack, unpack_as
from hetertrain_core.protocol.messages import FleetClasses, FleetMoments, NodeState
from hetertrain_core.storage.store import Store

NOTES = {FleetMoments: "moments", FleetClasses: "classes"}


def save_pooled(store: Store, state: NodeState, pooled: Pooled | None) -> None:
    """Note a message from a node's present job and cell, if any, with the store's next commit."""
    if pooled is not None:
        text = b64encode(pack(pooled)).decode()
        store.note(NOTES[type(pooled)], f"{state.job} {state.cell} {text}", can_wait=True)


def load_pooled[P: (FleetMoments, FleetClasses)](
    kind: type[P], store: Store, state: NodeState
) -> P | None:
    """Return the noted message of a ``kind``, unless it came from another job or cell."""
    *source, text = (store.noted(NOTES[kind]) or "").split(" ")
    return unpack_as(kind, b64decode(text)) if source == [state.job, state.cell] else None
