"""Protects a node against replays of the control plane's numbered messages.

A node stores the newest message of each kind with its signature, and refuses lower numbers. Two
rules keep that from locking a cloud out:

- A message that the node's present CA does not verify counts for nothing, as after an enrolment
  in another fleet.
- A node that refuses a message returns the one that it holds. A restored cloud recognises its own
  signature, and continues above that number, whatever its clock says.
"""

from contextlib import suppress

from hetertrain_core.base.errors import FrameError
from hetertrain_core.identity.signing import Check, check_signature
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.reports import LogRequest
from hetertrain_core.protocol.exchanges.shards import CellList
from hetertrain_core.protocol.frames import carries, pack, unpack_as
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import Assignment, JobOrder
from hetertrain_core.storage.store import Store

Numbered = Assignment | JobOrder | LogRequest | CellList


def is_authentic(order: Numbered, check: Check | None, job: str = "") -> bool:
    """Tell whether this fleet's control plane has signed an order, even if the certificate has
    expired since. A ``JobOrder`` needs its ``job``.
    """

    def at_any_time(signer: str, role: str | None, *signed: bytes) -> bool:
        try:
            return check is None or check(signer, role, *signed)
        except FrameError:  # A check raises only about the dates of a right signature.
            return True

    try:
        check_signature(order, job, "", at_any_time)
    except FrameError:
        return False
    return True


def returned(node: str, held: Numbered) -> tuple[Outgoing, ...]:
    """Return what a node publishes when it refuses an order that is older than the ``held`` one."""
    return (Outgoing(topics.log(node), pack(held)),)


class HeldOrders:
    """The newest job order and log request that a node has verified, in its job's store."""

    def __init__(self, store: Store, uplink: Uplink) -> None:
        self._store, self._uplink = store, uplink

    def move_to(self, store: Store) -> None:
        """Go on with a store that was opened again, and save there what the failed one has lost."""
        for kind in (JobOrder, LogRequest):
            name = f"{kind.__name__} {self._uplink.state.job}"
            if (text := self._store.noted(name)) and text != store.noted(name):
                store.note(name, text)
        self._store = store

    def screen(self, frame: bytes) -> JobOrder | LogRequest | None:
        """Return the held order that makes a frame a replay, if any. A newer order is stored."""
        if self._uplink.check is not None:
            with suppress(FrameError):  # The uplink refuses the frame, and says why.
                if carries(frame, JobOrder):
                    return self._compare(unpack_as(JobOrder, frame))
                if carries(frame, LogRequest):
                    return self._compare(unpack_as(LogRequest, frame))
        return None

    def job_order(self) -> JobOrder | None:
        """Return this fleet's held job order, whatever the clock shows."""
        job = self._uplink.state.job
        text = self._store.noted(f"JobOrder {job}")
        held = unpack_as(JobOrder, bytes.fromhex(text)) if text else None
        return held if held and is_authentic(held, self._uplink.check, job) else None

    def _compare(self, order: JobOrder | LogRequest) -> JobOrder | LogRequest | None:
        state, check = self._uplink.state, self._uplink.check
        if isinstance(order, LogRequest) and order.node != state.node:
            return None
        check_signature(order, state.job, state.cell, check)
        name = f"{type(order).__name__} {state.job}"
        text = self._store.noted(name)
        held = unpack_as(type(order), bytes.fromhex(text)) if text else None
        if held is None or order.number > held.number or not is_authentic(held, check, state.job):
            self._store.note(name, pack(order).hex())
            return None
        # A job's order is retained, and applies again after each start.
        return None if isinstance(order, JobOrder) and order.number == held.number else held
