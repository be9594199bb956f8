"""What a node can do, which depends on its release. A fleet is never upgraded all at once.

A heartbeat shows an ability by a field that earlier releases do not send. ``NodeState.peer``
translates these fields, and all other code asks the ``Peer`` that it returns.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Peer:
    """The abilities of one vehicle or gateway. A node of release 0.2.0 has none of them."""

    fetches_candidates: bool
    """From 0.3.0 on, a node follows an ``EvaluationPlan`` and fetches the models that it names.
    An earlier one evaluates its own copy of each synchronisation's model."""
    gets_invitations: bool
    """From 0.3.0 on, a node reads an ``Invitation``, and recognises a private job."""
    takes_turns: bool
    """From 0.3.0 on, a vehicle says what it has to learn, and rests when it is told to, unless its
    setting ``takes_turns`` is off."""
    schedules_cell: bool
    """From 0.3.0 on, a gateway gives its own vehicles their turns, and reports their votes."""
    gets_receipts: bool
    """From 0.4.0 on, a node reads a ``Receipt``, which names the version that holds its update."""
    gives_reasons: bool
    """From 0.4.0 on, a node says why it waits in codes, and not only in words."""
    reads_scales: bool
    """From 0.5.0 on, a node reads payloads with a scale for each tensor, and is told by
    ``CodecAccepted`` whether it may write them."""
    rebuilds_models: bool
    """From 0.5.0 on, a node can rebuild a large model from bit planes, in place of a download."""
    takes_moments: bool = False
    """From 0.7.0 on, a node reads ``FleetMoments``."""
    relays_logs: bool = False
    """From 0.9.0 on, each gateway with its own broker relays requests for its vehicles' logs.
    Earlier ones do so only in a shard or depot."""
