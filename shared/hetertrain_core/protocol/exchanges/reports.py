"""What parts of a fleet tell people who watch, and the control plane."""

from typing import Annotated

from pydantic import Field

from hetertrain_core.protocol.frames import Message, message
from hetertrain_core.protocol.messages import Certificate, Count, Name, Seconds, Signature, Text

LAST_SECOND = 253_402_300_799
"""Of the year 9999: no certificate ends later."""
LOG_LINES_MAX, LOG_LINE_CHARACTERS_MAX = 100, 500


@message(11)
class LogRequest(Message):
    """Asks a node for the end of its log; the control plane signs it."""

    node: Name
    number: Count
    """A later request has a greater one."""
    signature: Signature = b""
    certificate: Certificate = b""


@message(12)
class LogLines(Message):
    """A node's answer to a ``LogRequest``, at most every 2 seconds: the end of its log."""

    node: Name
    number: Count
    """The request's number."""
    is_shared: bool
    """False: its owner keeps the log private."""
    lines: Annotated[
        tuple[Annotated[str, Field(max_length=LOG_LINE_CHARACTERS_MAX)], ...],
        Field(max_length=LOG_LINES_MAX),
    ] = ()
    """The newest last."""


@message(32)
class AggregatorStatus(Message):
    """What an aggregator does right now."""

    job: Name
    cell: Name
    version: Annotated[int, Field(ge=-1)]
    elapsed_seconds: Seconds
    sync: Count
    sync_in_seconds: Seconds | None
    is_syncing: bool
    active: Count
    open_updates: Count
    metrics: dict[str, float]
    updates_by_lag: dict[int, int]
    refused: dict[str, int]
    waiting_code: Name
    waiting_for: Text
    num_parameters: Count = 0
    """Of the job's model; 0: not said."""
    cut_in_seconds: Seconds | None = None
    """Until the open version is cut, however few its updates; None: it has none, or not said."""
    nodes_for_cut: Count = 0
    """How many nodes' updates cut it at once; 0: not said."""
    nodes_in_cut: Count = 0
    """How many have sent theirs."""
    uplink_bytes: Count = 0
    """Updates and partials that came (``protocol.traffic``)."""
    uplink_dense_bytes: Count = 0
    """The same updates as float32 without compression."""
    downlink_bytes: Count = 0
    """Versions that went out, each once for all nodes of a tier."""
    downlink_dense_bytes: Count = 0
    """The same versions as float32 without compression."""
    local: Count = 0
    """Models that a gateway without its cloud has made on the version; 0: it serves the cloud's."""
    deadline_in_seconds: Seconds | None = None
    """Until a private job's deadline; None: it has none."""
    plateau_seconds: Seconds = 0.0
    """Since the job stopped improving; 0: it has not."""
