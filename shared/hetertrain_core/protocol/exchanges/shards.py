"""The shards of a data centre as vehicles know them: the control plane's signed list, each
gateway's presence, and which shard a vehicle prefers.
"""

import hashlib
from typing import Annotated

from pydantic import Field

from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import Message, message
from hetertrain_core.protocol.messages import Certificate, Count, Name, Signature

CELLS_MAX = 512
CANDIDATES = 3
"""Cells that a vehicle tries before the cloud's broker, which has the newest list."""
SPREAD_SECONDS_MAX = 600
HOST_PATTERN = r"[A-Za-z0-9:][A-Za-z0-9.:-]{0,252}"
_NAME_CHARACTERS_MAX = 64
Spread = Annotated[float, Field(ge=0, le=SPREAD_SECONDS_MAX)]


@message(44)
class CellAddress(Message):
    """The address of a shard's broker."""

    name: Name
    host: Annotated[str, Field(pattern=f"^{HOST_PATTERN}$", max_length=253)]
    port: Annotated[int, Field(ge=1, le=65535)]
    """For MQTT over TLS."""
    epoch: Count = 0
    """Changes whenever the shard begins to serve: vehicles that gave it up try it again."""
    is_draining: bool = False
    """Vehicles must not choose it."""


@message(45)
class CellList(Message):
    """The shards that vehicles choose from (retained); the control plane signs it.

    A vehicle keeps the list with the greatest ``number``. It ranks the shards that are not draining
    by the SHA-256 of ``NAME NODE``, smallest first, and connects to the first with its usual
    credential. On a shard, it subscribes to the list only while ``CellPresence.list_number`` is
    greater than its own.

    ``CELL`` in topics and signatures is then ``NAME_JOB``, or ``NAME`` for the job ``none``. If
    that has more than 64 characters, it is its first 47, ``_``, and the first 16 hexadecimal digits
    of its SHA-256.
    """

    number: Count
    """A later list has a greater one."""
    cells: Annotated[tuple[CellAddress, ...], Field(max_length=CELLS_MAX)] = ()
    spread_seconds: Spread = 0.0
    """Vehicles that are connected act on this list after a random time of up to this."""
    signature: Signature = b""
    certificate: Certificate = b""


@message(46)
class CellPresence(Message):
    """Whether a shard's gateway serves its job (retained, and as its last will).

    A vehicle goes to the next shard if this says ``is_draining``, or does not say ``is_serving``
    for 15 seconds. After three shards, it uses the cloud's broker. It offers an unacknowledged
    update in the new place with the same ``seq``.
    """

    is_serving: bool = False
    """False in the gateway's last will."""
    is_draining: bool = False
    """It takes no more updates, so vehicles move on."""
    list_number: Count = 0
    """Of the ``CellList`` that this broker retains."""
    spread_seconds: Spread = 0.0
    """Vehicles leave a draining shard, or fetch a newer list, after a random time of up to this."""


def gateway_name(cell: str, job: str) -> str:
    """Return the node that is a cell's gateway for a job; without a job, the cell itself.

    Each job needs a node of its own, since what arrives in a node's inbox names no job.
    """
    if job == topics.NO_JOB:
        return cell
    name = f"{cell}_{job}"
    if len(name) <= _NAME_CHARACTERS_MAX:
        return name
    return f"{name[:47]}_{hashlib.sha256(name.encode()).hexdigest()[:16]}"


def ranked(cells: CellList, node: str) -> list[CellAddress]:
    """Return the cells that serve, a node's favourite first (rendezvous hashing): a cell that
    comes or goes changes the favourite of its own share of the nodes only.
    """
    serving = (cell for cell in cells.cells if not cell.is_draining)
    return sorted(serving, key=lambda cell: rank_key(cell.name, node))


def rank_key(cell: str, node: str) -> bytes:
    """Return the value by which a node ranks a cell; it prefers the smallest."""
    return hashlib.sha256(f"{cell} {node}".encode()).digest()
