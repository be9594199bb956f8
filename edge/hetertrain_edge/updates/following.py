"""When a gateway takes the cloud's versions.

It follows them while a vehicle of its cell trains or the cloud lacks some of the cell's work. To
begin, it has the cloud repeat its invitation, which names the newest version. Until that version is
here the gateway is *behind*: it gives its vehicles no turn and no model, and sets aside the updates
that started from a version which it does not know.

A cell that can work without its uplink trains on the version that is here when the link breaks.
After an outage, its gateway therefore follows for as long as the outage lasted, up to an hour, in
which the cloud merges this cell's backlog and those of others. It then fetches the newest version
every hour, or every day once it has seen no vehicle for a day.
"""

from math import inf

from hetertrain_core.learning.recipe import DAY, HOUR
from hetertrain_core.link.cell import Cell
from hetertrain_core.link.upstream import Upstream
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.events import NodeGone
from hetertrain_core.protocol.messages import NodeState, Update
from hetertrain_core.protocol.private import PrivateState
from hetertrain_edge.updates.gateway import Gateway

LINGER_SECONDS = 30.0
"""A gateway follows this much longer than it must, because turns often come in a row."""
ANSWER_SECONDS, FETCH_SECONDS = 15.0, 300.0
"""The cell waits this long for the cloud to name its newest version, and for that version to
arrive. Then it works with the version that is here."""
ASIDE_MAX = 16
"""Further updates are not set aside. Their vehicles get no verdict, and send them again."""


class Following:
    """One gateway's subscription to versions; the thread that owns the driver owns it."""

    def __init__(self, north: Upstream, cell: Cell, *, works_offline: bool) -> None:
        """``works_offline``: the cell's vehicles reach the gateway while its uplink is down."""
        self._north, self._uplink, self._cell = north, north.uplink, cell
        self._works_offline = works_offline
        self.wakes_at = inf
        self._working: set[str] = set()
        """The vehicles that train, or wait for a version."""
        self._aside: dict[str, Update] = {}
        self._is_needed = False
        self._asked_at: float | None = None
        """When the cloud was asked for its newest version; None: that is no longer awaited."""
        self._until = self._fresh_at = self._visited_at = self._lost_at = -inf

    def on_vehicle(self, event: NodeState | NodeGone) -> None:
        """Note whether a vehicle of the cell needs versions."""
        is_working = isinstance(event, NodeState) and (event.follows or event.active)
        (self._working.add if is_working else self._working.discard)(event.node)

    def sets_aside(self, update: Update, machine: Gateway | None) -> bool:
        """Keep an update for ``tick`` to return, if its version may be one that was skipped."""
        if machine is None or not self._cell.downlink.is_behind:
            return False
        if (update.run_id, update.base_version) <= (machine.gate.run_id, machine.version):
            return False
        if len(self._aside) < ASIDE_MAX:
            self._aside[update.node] = update
        return True

    def connected(self, now: float) -> None:
        """Prepare a new connection, before its first heartbeat."""
        if self._works_offline:
            self._until = max(self._until, now + min(now - self._lost_at, HOUR))
        self._ask(now)

    def lost(self, now: float) -> None:
        """Note that the connection has broken."""
        self._lost_at = now

    def tick(self, now: float, *, has_backlog: bool, is_running: bool) -> list[Update]:
        """Begin or cease to follow; return the updates that need wait no longer."""
        uplink, downlink = self._uplink, self._cell.downlink
        if uplink.state.job == topics.NO_JOB:
            return []
        if downlink.nodes:
            self._visited_at = now
        was_needed, self._is_needed = self._is_needed, has_backlog or self._needs_versions()
        if was_needed or self._is_needed:
            self._until = max(self._until, now + LINGER_SECONDS)
        refreshes_at = self._refreshes_at(now) if is_running else inf
        if not uplink.state.follows and (now < self._until or now >= refreshes_at):
            self._ask(now)
        if self._asked_at is not None and not self._is_fetching(self._asked_at, now):
            self._asked_at = None
        follows = self._asked_at is not None or now < self._until
        if follows != uplink.state.follows:
            self._fresh_at = now
            self._north.apply(uplink.follow(follows, now), now)

        waits_until = -inf
        if self._asked_at is not None:
            waits_until = self._asked_at + (FETCH_SECONDS if uplink.state.mode else ANSWER_SECONDS)
        ends = (waits_until, inf if self._is_needed else self._until)
        self.wakes_at = min((at for at in ends if at > now), default=inf)
        if is_running and not follows:
            self.wakes_at = self._refreshes_at(now)
        was_behind, downlink.is_behind = downlink.is_behind, not follows or now < waits_until
        if not was_behind or downlink.is_behind:
            return []
        self._cell.tick(now)
        aside, self._aside = self._aside, {}
        return list(aside.values())

    def _needs_versions(self) -> bool:
        uplink, downlink = self._uplink, self._cell.downlink
        model, invitation = uplink.model, uplink.invitation
        if self._working or self._aside or downlink.withheld or not uplink.is_connected:
            return True
        if model is None or invitation is None or isinstance(uplink.state, PrivateState):
            return True
        return invitation.terms != model.config.terms_digest

    def _refreshes_at(self, now: float) -> float:
        if not self._works_offline:
            return inf
        return self._fresh_at + (HOUR if now < self._visited_at + DAY else DAY)

    def _ask(self, now: float) -> None:
        self._asked_at = now
        self._uplink.ask_for_invitation()

    def _is_fetching(self, asked_at: float, now: float) -> bool:
        """Tell whether the cloud's answer, or the version that it names, is still to come."""
        uplink = self._uplink
        if not uplink.is_connected or isinstance(uplink.state, PrivateState):
            return False  # A private job has no invitations.
        model, named = uplink.model, uplink.invitation
        if named is None or not uplink.state.mode:
            return now < asked_at + ANSWER_SECONDS
        return not model or (model.config.run_id, model.version) < (named.run_id, named.version)
