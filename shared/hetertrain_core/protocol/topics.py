"""Every topic name, in one place.

A *cell* is the part of a fleet that speaks to one aggregator: ``cloud``, or a gateway's id. It is a
level of its own so that gateways which share a broker hear their own vehicles only.
"""

import re

from hetertrain_core.base.errors import SettingsError
from hetertrain_core.protocol.messages import NAME_PATTERN

ROOT = "ht/1"
CLOUD_CELL = "cloud"
NO_JOB = "none"
"""Stands for the job of a node that has none."""
ANY = "+"
"""Stands for every name in what is listened to."""
CELLS = f"{ROOT}/cells"
"""The signed list of a data centre's cells, retained."""
CHECK_PREFIX = "_check-"
"""Begins a level in the topics of ``hetertrain broker check``; no name begins so."""
_NAME = re.compile(NAME_PATTERN)


def is_name(name: str) -> bool:
    """Tell whether ``name`` can stand in topics, paths and file names."""
    return _NAME.fullmatch(name) is not None


def check_name(kind: str, name: str) -> str:
    """Return ``name`` if it can stand in topics, paths and file names.

    Raises:
        SettingsError: it cannot.
    """
    if not is_name(name):
        raise SettingsError(
            f"{kind} {name!r} must be 1 to 64 letters, digits, dots, dashes or underscores, and "
            "begin with a letter or digit"
        )
    return name


def sender_of(topic: str) -> str:
    """Return the node that alone may publish on a topic to its aggregator; empty: there is none.

    The topic's structure decides, since a node may have the name of a level.
    """
    match topic.removeprefix(f"{ROOT}/").split("/"):
        case ["node", sender, "state", _, _] | [_, _, "up", _, sender]:
            return sender
        case ["node", sender, "files", _]:
            return sender
    return ""


def up(job: str, cell: str, tier: str, node: str) -> str:
    """A node's transfers to its aggregator."""
    return f"{ROOT}/{job}/{cell}/up/{tier}/{node}"


def down(job: str, cell: str, tier: str) -> str:
    """An aggregator's versions for the nodes of one tier."""
    return f"{ROOT}/{job}/{cell}/down/{tier}"


def sync(job: str, cell: str) -> str:
    """An aggregator's synchronisation notices."""
    return f"{ROOT}/{job}/{cell}/sync"


def order(job: str) -> str:
    """What an operator wants of a job, retained: whether its nodes train."""
    return f"{ROOT}/{job}/order"


def status(job: str, cell: str) -> str:
    """An aggregator's own state, for people who watch."""
    return f"{ROOT}/{job}/{cell}/status"


def members(job: str, cell: str) -> str:
    """Who is in a cell with a broker of its own, told by its gateway."""
    return f"{ROOT}/{job}/{cell}/members"


def presence(job: str, cell: str) -> str:
    """Whether the gateway of a data centre's cell serves, retained; its last will says no."""
    return f"{ROOT}/{job}/{cell}/presence"


def inbox(node: str, cell: str = CLOUD_CELL) -> str:
    """Return the topic for one node's verdicts, invitations, missing chunks and whole models.

    Without ``cell``, it is the node's general inbox. A gateway on the cloud's broker publishes to
    an inbox with its cell's name, so it reaches only the vehicles that have joined that cell.
    """
    return f"{ROOT}/node/{node}/in" if cell == CLOUD_CELL else f"{ROOT}/node/{node}/in/{cell}"


def recipient_of(topic: str) -> str:
    """Return the node whose ``inbox`` a topic is, or empty for any other topic."""
    match topic.removeprefix(f"{ROOT}/").split("/"):
        case ["node", node, "in"] | ["node", node, "in", _]:
            return node
    return ""


def jobs(node: str) -> str:
    """The jobs that a vehicle is wanted for, retained."""
    return f"{ROOT}/node/{node}/jobs"


def log(node: str) -> str:
    """What a node tells the control plane: the end of its log, a reply, or a renewal."""
    return f"{ROOT}/node/{node}/log"


def log_owner(topic: str) -> str:
    """Return the node whose ``log`` a topic is, or empty for any other topic."""
    match topic.removeprefix(f"{ROOT}/").split("/"):
        case ["node", node, "log"] if is_name(node):
            return node
    return ""


def files(node: str, cell: str) -> str:
    """What a node asks its cell for, of files that it fetches."""
    return f"{ROOT}/node/{node}/files/{cell}"


def is_files(topic: str) -> bool:
    """Tell whether a node asks there for a file."""
    return topic.startswith(f"{ROOT}/node/") and topic.split("/")[4:5] == ["files"]


def state(node: str, job: str = ANY, cell: str = ANY) -> str:
    """A node's presence and state in a cell, retained; its last will says offline. Without a job
    and a cell: in whatever it is.
    """
    return f"{ROOT}/node/{node}/state/{job}/{cell}"


def is_check(topic: str) -> bool:
    """Tell whether a topic is one of a check of the broker, whose messages are no frames."""
    return f"/{CHECK_PREFIX}" in topic


def is_down(topic: str) -> bool:
    """Tell whether a topic is some cell's ``down``."""
    return topic.startswith(f"{ROOT}/") and topic.split("/")[4:-1] == ["down"]


def burst(user: str, level: str = ANY) -> str:
    """Return a topic for the bursts of ``broker check``, to which no part of a fleet subscribes."""
    return f"{ROOT}/_burst/{user}/{level}"


def probe(node: str, cell: str) -> str:
    """An empty message here asks a resting node for a heartbeat: is its name in use?"""
    return state(node, "_probe", cell)  # No job has such a name.
