"""Which messages are signed, over what bytes, and whose signature counts.

A node acts on versions and notices of its own cell's aggregator only: the cloud's, known as
``CLOUD_SIGNER``, or the gateway whose name the cell has, if its certificate says that it is one;
and on orders of the control plane, ``CONTROL_SIGNER``, which alone may ask for its log. An
aggregator takes from a node what that node has announced with its own signature, and other nodes'
work from gateways only: the announcement has the content's digest. The signature covers the whole
head but itself, and with it the digest of the model that results; the certificate that shows whose
key it is goes along. Keys and certificates are the business of ``security``; here they are
functions.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace

from hetertrain_core.base.errors import FrameError
from hetertrain_core.evaluation.messages import EvaluationPlan, EvaluationReport
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.queries import Question, Reply
from hetertrain_core.protocol.exchanges.reports import LogRequest
from hetertrain_core.protocol.exchanges.shards import CellList
from hetertrain_core.protocol.frames import header_bytes, normal
from hetertrain_core.protocol.messages import (
    GATEWAY_ROLE,
    Assignment,
    Begin,
    FleetClasses,
    FleetMoments,
    JobOrder,
    ModelContent,
    Sync,
)
from hetertrain_core.protocol.private import Call, MaskedReport

CLOUD_SIGNER = "aggregator"
CONTROL_SIGNER = "control"
CLOUD_ROLE = ""
"""The certificates of the cloud's own parts have no role, and those of all nodes have one."""
RESERVED_NAMES = frozenset({CLOUD_SIGNER, CONTROL_SIGNER, topics.CLOUD_CELL, "state"})
"""No node may have them: the cloud's own parts do, and ``state`` is a level of topics."""
Sign = Callable[[bytes], tuple[bytes, bytes]]
"""Returns the signature of some bytes, and the certificate of the key. That of a vehicle may raise
``SignaturePendingError`` instead of blocking."""
POLL_SECONDS = 0.05
"""How soon a sender asks again for a signature that is pending."""
UNSIGNED_MAX = 16
Check = Callable[[str, str | None, bytes, bytes, bytes], bool]
"""Tells whether a signer, of a role (None: of any), signed bytes, by signature and certificate.
Raises ``FrameError`` where nothing but our clock is against that certificate."""

Signable = (
    ModelContent
    | FleetMoments
    | FleetClasses
    | Sync
    | JobOrder
    | Assignment
    | LogRequest
    | CellList
    | Begin
    | EvaluationPlan
    | EvaluationReport
    | Question
    | Reply
    | Call
    | MaskedReport
)


class SignaturePendingError(Exception):
    """A signature is being made, so ask again. The text says what is wrong; empty: nothing is."""


@dataclass(slots=True)
class Unsigned[S: Signable]:
    """Messages that wait for their signatures, in order."""

    waiting: list[S] = field(default_factory=list)

    def add(self, message: S) -> None:
        """Queue a message, unless it is a repeat or the queue is full: senders repeat."""
        if message not in self.waiting and len(self.waiting) < UNSIGNED_MAX:
            self.waiting.append(message)

    def take(self, sign: Callable[[S], S]) -> list[S]:
        """Remove and return the messages whose signatures are ready."""
        ready = []
        with suppress(SignaturePendingError):
            while self.waiting:
                ready.append(sign(self.waiting[0]))
                del self.waiting[0]
        return ready


def signed[S: Signable](message: S, job: str, cell: str, sign: Sign | None) -> S:
    """Return a message with its signature; where there is no key, as it is."""
    if sign is None:
        return message
    # As its receiver will read it: a whole number may stand for a fraction until then.
    message = normal(message)
    signature, certificate = sign(_covered(message, job, cell))
    return replace(message, signature=signature, certificate=certificate)


def check_signature(message: Signable, job: str, cell: str, check: Check | None) -> None:
    """Insist on the right signature, where signatures are asked for.

    Raises:
        FrameError: there is none, another's, or one that is not valid now (reason ``signature``).
    """
    if check is None:
        return
    role: str | None = None
    match message:
        case JobOrder() | Assignment() | LogRequest() | CellList() | Question():
            signer, role = CONTROL_SIGNER, CLOUD_ROLE
        case Reply():
            signer = message.node
        case MaskedReport():  # A shard has many names, with which it could fill a batch.
            signer, role = message.node, "vehicle"
        case Begin() | EvaluationReport():
            signer, role = message.node, GATEWAY_ROLE if message.relays else None
        case ModelContent() | FleetMoments() | FleetClasses() | Sync() | EvaluationPlan() | Call():
            is_cloud = cell == topics.CLOUD_CELL
            signer, role = (CLOUD_SIGNER, CLOUD_ROLE) if is_cloud else (cell, GATEWAY_ROLE)
    covered = _covered(message, job, cell)
    # A vehicle's certificate has no role if the operator has issued it without the control plane.
    roles = (role, "") if role == "vehicle" else (role,)
    if not any(check(signer, r, covered, message.signature, message.certificate) for r in roles):
        which = f"{type(message).__name__} is not signed by {signer}"
        raise FrameError("signature", f"{which} as {role}" if role else which)


def _covered(message: Signable, job: str, cell: str) -> bytes:
    bare = replace(message, signature=b"", certificate=b"")
    match message:
        case JobOrder() | MaskedReport():  # For all cells of a job.
            place = job
        case Assignment() | LogRequest() | Question() | Reply():  # Wherever the node is.
            place = message.node
        case CellList():
            place = "all"
        case _:
            place = f"{job} {cell}"
    return f"hetertrain {type(message).__name__} {place}\n".encode() + header_bytes(bare)
