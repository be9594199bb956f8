"""Which nodes of a cell train now. The fleet is whoever took part in the last week.

::

                      still learning                     plateau
    together    continuous, a cohort at a time     turns, ever further apart
    apart       one turn, long while that pays,    short turns, ever further apart
                until others have had theirs

A fleet is *together* while most of it can train. Otherwise the few that are
online would overwrite what the others have learnt. A *turn* is one update, whose length the node
chooses within its invitation (``worker.turn``). The cloud tells gateways how the fleet stands, and
each schedules its own cell. In a *large* fleet, a node that is due also needs ``admission``, which
goes to the one that has waited longest.

No replay depends on this state: what it changes of the weights goes through the journal.
"""

from collections.abc import Collection, Iterable, Iterator
from dataclasses import astuple, dataclass, field, replace
from math import ceil, inf

from hetertrain_core.aggregation.pacing.admission import AdmissionBucket, Headcount
from hetertrain_core.aggregation.pacing.budget import Budget, Spending
from hetertrain_core.aggregation.pacing.fleet_view import FleetView
from hetertrain_core.aggregation.pacing.meeting import Meeting
from hetertrain_core.aggregation.pacing.progress import JobProgress, ProgressEvidence
from hetertrain_core.aggregation.pacing.roster import Member, Roster, Votes, quorum_of
from hetertrain_core.learning import algorithm
from hetertrain_core.learning.recipe import DAY, HOUR, RECIPE, Recipe, Schedule
from hetertrain_core.protocol.events import Waiting
from hetertrain_core.protocol.exclusions import Exclusions
from hetertrain_core.protocol.messages import (
    GATEWAY_ROLE,
    LEFT_OUT_MAX,
    Invitation,
    Mode,
    Need,
    NodeState,
)

STUCK_SECONDS = 600.0
"""An invited node that delivers nothing for so long keeps its invitation, but blocks no other."""
HEARTBEATS_PER_SECOND, QUIET_SECONDS = 200, 240.0
REVIEW_SECONDS, REVIEW_NODES = 0.25, 500
"""A review walks over the nodes that are online, so a larger cell has fewer."""
EXTRA_UPDATES = 3
"""A node may be this many updates ahead of its turns."""
NUMBER_MAX, NUMBER_LEAD_MAX = (1 << 61) - 1, 1 << 16
"""The greatest number of an invitation, and how far it may be ahead of the node's own."""

AWAITS_OTHERS = "its next turn: most of the fleet is away, and is to be heard first"
AWAITS_DATA = "its next turn, or new data: the job has stopped improving"
AWAITS_INCLUSION = "its inclusion: it is excluded or suspended, or has left the job"
AWAITS_BUDGET = "another day: it has used its share of the job's megabytes_per_month"
AWAITS_ROOM = "its next turn: enough others are training"


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingRules:
    """How a job's nodes and gateways train in turns. The fields are those of ``Invitation``."""

    follows_loss: bool = False
    """Passed on to nodes while the fleet lacks steps."""
    offsets_classes: bool = False
    """Passed on to nodes while the fleet is apart."""
    pushes_batch_norm: bool = False
    """Passed on to gateways at all times."""
    merges_chains: bool = False
    """Passed on to gateways likewise."""


@dataclass(slots=True)
class _Guest:
    """A node that is online."""

    state: NodeState
    invitation: Invitation | None = None
    moved_at: float = 0.0
    """When it was invited, or last delivered an update."""
    num_updates: int = 0
    basis: object = None
    """What its invitation was last built from, so that a review need not build it again."""

    @property
    def mode(self) -> str:
        return Mode.REST if self.invitation is None else self.invitation.mode


@dataclass(slots=True)
class Turns:
    """One aggregator's schedule. Times are seconds of any monotonic clock.

    The cloud's schedule gets its job's rules with ``begin``, and a gateway's with ``follow``.
    """

    steps: int = 0
    """The local steps of a short turn. 0 disables turns, and all nodes train all the time."""
    steps_max: int = field(default=0, kw_only=True)
    """The most steps of a long turn; 0: there are none."""
    recipe: Recipe = field(default=RECIPE, kw_only=True)
    spending: Spending = field(default_factory=Spending, kw_only=True)
    training: TrainingRules = field(default_factory=TrainingRules, init=False)
    above: Invitation | None = None
    """In a gateway: how the fleet stands, by the cloud's last word."""
    present: Votes = field(default_factory=Votes)
    wake_at: float = inf
    decayed_at: int = field(default=0, init=False)
    """Passed on to nodes, as in ``Invitation``."""
    terms: str = field(default="", init=False)
    """Passed on to gateways, likewise."""
    exclusions: Exclusions = field(default_factory=Exclusions, init=False)
    left_out: frozenset[str] = field(default=frozenset(), init=False)
    """Those that ``exclusions`` leaves out: they rest, and are no part of the fleet."""
    _named: tuple[str, ...] = ()
    """Those of them that gateways are told of."""
    roster: Roster = field(default_factory=Roster, init=False)
    progress: JobProgress = field(default_factory=JobProgress, init=False)
    """Only the cloud's gets evidence."""
    epoch: float | None = field(default=None, init=False)
    """The cloud's time, in seconds since 1970, when our clock showed 0; None: it is not known."""
    _guests: dict[str, _Guest] = field(default_factory=dict)
    _cohort: set[str] = field(default_factory=set)
    _untold: dict[str, None] = field(default_factory=dict)
    _num_queued: int = 0
    _crowd: int = 0
    _unscheduled: set[str] = field(default_factory=set)
    """Nodes that train, and take no turns."""
    _meeting: Meeting = field(default_factory=Meeting)
    _plateau_at: float | None = None
    _review_after: float = -inf
    _admission: AdmissionBucket = field(default_factory=AdmissionBucket)
    _turns_max: int = 0
    """This cell's share of the turns that may run at once."""
    _num_relayed: int = 0
    """How many of the nodes that can train are behind gateways."""
    _headcount: Headcount = field(default_factory=Headcount)
    _has_new_data: bool = False
    """Whether any node had something to learn at the last review."""
    _renewed_at: float = -inf
    _offline_at: float = inf
    """When a gateway lost its cloud."""
    is_cut_off: bool = field(default=False, init=False)
    """That is no short outage. Only the cloud can declare a plateau, so the cell takes turns."""

    @property
    def _rules(self) -> Schedule:
        return self.recipe.schedule

    @property
    def fleet_size(self) -> int:
        """How many nodes took part in the last week."""
        return max(self.roster.size, self.present.able, self.above.fleet if self.above else 0)

    @property
    def is_large(self) -> bool:
        """Whether the fleet could take more turns than the job can use."""
        return bool(self.steps) and self.fleet_size > self._rules.turn_nodes

    def stamp(self, now: float) -> int:
        """Return ``Invitation.sent_at``."""
        is_needed = self.is_large or self.spending.budget is not None
        return max(0, int(self.epoch + now)) if is_needed and self.epoch is not None else 0

    @property
    def is_apart(self) -> bool:
        """Whether most of the fleet is away, and all work comes in turns."""
        return bool(self.steps) and not self._meeting.is_together and not self._unscheduled

    @property
    def is_settled(self) -> bool:
        """The cloud's verdict that the job has stopped improving."""
        return (self.above or self.progress).is_settled

    def view(self, sender: str | None, now: float) -> FleetView:
        """Return how the fleet stands for an event. ``sender`` is the node whose work the event
        brings; None: it brings none.
        """
        return FleetView(
            size=self.fleet_size,
            is_apart=self.is_apart,
            is_large=self.is_large,
            left_out=self.left_out,
            is_flooded=sender is not None and self.is_flooding(sender, now),
            share_of=self.roster.share_of,
        )

    def begin(self, training: TrainingRules, progress: JobProgress) -> None:
        """Schedule the cloud's cell for a job that has made this ``progress`` so far."""
        self.training, self.progress = training, progress

    def start_clock(self, now: float, wall_seconds: float, former: tuple[int, float]) -> None:
        """Date the cloud's turns, and count the fleet as it was before a restart.

        Args:
            now: the present time.
            wall_seconds: the same moment, in seconds since 1970.
            former: the fleet's size before the restart, and the hours for which it still counts.
        """
        self.epoch = wall_seconds - now
        self.roster.former_size, hours = former
        self.roster.former_until = now + hours * HOUR

    def on_terms(self, digest: str, now: float) -> None:
        """Take a version's ``JobConfig.terms_digest``; a changed one gives every node a turn."""
        before, self.terms = self.terms, digest
        if before and before != digest:
            self.renew(now)

    def restart_progress(self, now: float) -> None:
        """Judge progress afresh, because losses around a BatchNorm decision do not compare."""
        was_settled = self.is_settled
        self.progress = JobProgress(self.progress.terms, recipe=self.recipe)
        if was_settled:
            self.renew(now)

    def on_evidence(self, updates: Iterable[ProgressEvidence], now: float) -> None:
        """Judge the job's progress by merged updates."""
        before, is_together = self._verdicts, self._meeting.is_together or not self.steps
        # A fleet stays together during an outage, but the nodes that remain are not all of it.
        fleet = max(self.present.able if is_together else self.fleet_size, self.fleet_size // 2 + 1)
        for update in updates:
            self.progress.on_update(update, fleet, is_together=is_together)
        if self._verdicts != before:
            self._changed(now)

    def on_result(self, gain: float, now: float) -> None:
        """Judge the job's progress by a held-out result, as ``JobProgress.on_result`` does."""
        before = self._verdicts
        self.progress.on_result(gain)
        if self._verdicts != before:
            self._changed(now)

    @property
    def _verdicts(self) -> tuple[bool, bool]:
        """What invitations say of the job's progress: ``is_settled`` and ``follows_loss``."""
        lacks_steps = algorithm.lacks_steps(self.fleet_size, self.progress.is_slow, self._rules)
        return self.is_settled, self.training.follows_loss and lacks_steps

    def plateau_seconds(self, now: float) -> float:
        """Return for how long nodes have rested because the job has stopped improving, or 0."""
        return 0.0 if self._plateau_at is None or not self.steps else now - self._plateau_at

    def follow(self, above: Invitation, now: float) -> None:
        """Schedule a gateway's cell by what the cloud says."""
        self.above, self.steps, self.steps_max = above, above.steps, above.steps_max
        self.training = TrainingRules(
            follows_loss=above.follows_loss,
            offsets_classes=above.offsets_classes,
            pushes_batch_norm=above.pushes_batch_norm,
        )
        self.spending.budget = Budget(*above.budget) if above.budget else None
        if above.sent_at:
            self.epoch = above.sent_at - now
        self.on_degradation(above.decayed_at, now)
        self._changed(now)

    def on_uplink(self, now: float, *, is_up: bool) -> None:
        """Note whether a gateway has its cloud."""
        self._offline_at = inf if is_up else min(self._offline_at, now)
        self._changed(now)

    def leave_out(self, exclusions: Exclusions, now: float) -> None:
        """Count the fleet without these nodes. Those that are online and for which this changes
        something must be ``gone`` before, and be heard again after.
        """
        self.exclusions, self.left_out = exclusions, exclusions.left_out()
        moved = exclusions.elsewhere - self._guests.keys()
        self.roster.leave_out((self.left_out | moved) & self.roster.members.keys())
        self.tell_gateways(sorted(exclusions.distrusted()), now)

    def tell_gateways(self, nodes: Iterable[str], now: float) -> None:
        """Name these first to gateways, if they are left out. All that have left are too many."""
        named = [node for node in dict.fromkeys((*nodes, *self._named)) if node in self.left_out]
        self._named = tuple(sorted(named[:LEFT_OUT_MAX]))
        self._changed(now)

    def expect(self, nodes: Iterable[str], now: float) -> None:
        """Count parked nodes into the fleet: else a job's first few would pass for all of it."""
        for node in nodes:
            self._member(node, now)

    def renew(self, now: float) -> None:
        """Give every node a turn: those that rest have not seen a rollback, or new parameters."""
        self._plateau_at, self._renewed_at = None, now
        for member in self.roster.members.values():
            member.is_outdated = True
            member.worked_at, member.votes = -inf, replace(member.votes, short=0)
        self.roster.votes = replace(self.roster.votes, short=0)
        self._changed(now)

    def on_degradation(self, decayed_at: int, now: float) -> None:
        """Resume training if the job's release has newly decayed.

        Args:
            decayed_at: when the decay began, in seconds since 1970; 0 if there is none.
            now: the present time.
        """
        before, self.decayed_at = self.decayed_at, decayed_at
        if decayed_at and decayed_at != before:
            # Parked nodes will resume when they hear of it, so their last votes are outdated.
            for member in self.roster.members.values():
                member.votes = Votes(member.votes.able, member.votes.able)
            self.roster.votes = Votes(self.roster.votes.able, self.roster.votes.able)
            self.renew(now)

    def on_heartbeat(self, state: NodeState, now: float) -> bool:
        """Take a heartbeat; return whether the node may train."""
        guest = self._guests.get(state.node)
        before = None if guest is None else guest.state
        guest = self._guests[state.node] = guest or _Guest(state)
        guest.state = state
        has_crossed = self._judge_spending(state, now)
        self._count(before, state, now)
        if has_crossed:
            self._changed(now)
        if (member := self.roster.members.get(state.node)) is not None:
            member.is_direct = True
            self._recall_turn(member, state, now)
        held = guest.invitation
        if state.mode == Mode.DONE and (
            held is None or (held.number, held.mode) == (state.invitation, Mode.TURN)
        ):
            member = self._member(state.node, now)
            member.worked_at, member.is_outdated = now, False
            self._invite(guest, Mode.REST, now, self._due(guest)[1])
            self._changed(now)
        elif held is None or has_crossed or (before is not None and before.need != state.need):
            self._decide(guest, now, has_room=not self._num_queued)
        elif (held.number, held.mode) != (state.invitation, state.mode):
            # A greater number is that of an aggregator before this one.
            guest.invitation = replace(held, number=_number(held.number, state.invitation or 0))
            self._untold[state.node] = None
        rests = guest.invitation is not None and guest.mode == Mode.REST and state.takes_turns
        return not rests and state.node not in self.left_out

    def _judge_spending(self, state: NodeState, now: float) -> bool:
        if self.spending.budget is None and not self.spending.num_held:
            return False
        wall_seconds = None if self.epoch is None else self.epoch + now
        return self.spending.judge(state, self._votes(state).able, wall_seconds)

    def _recall_turn(self, member: Member, state: NodeState, now: float) -> None:
        """Count a turn that the node had in another cell, or before a restart."""
        if state.worked_at and self.epoch is not None:
            at = state.worked_at - self.epoch
            # A time in the future is from a wrong clock, and would bar the node until then.
            if max(self._renewed_at, member.worked_at) < at < now + self._rules.outage_seconds:
                member.worked_at, member.is_outdated = at, False

    def _relayed(self, state: NodeState | None) -> int:
        return self._votes(state).able if state and state.role == GATEWAY_ROLE else 0

    def _votes(self, state: NodeState | None) -> Votes:
        return Votes() if state is None or state.node in self.left_out else Votes.of(state)

    def _count(self, before: NodeState | None, state: NodeState, now: float) -> None:
        old, new = self._votes(before), self._votes(state)
        self._num_relayed += self._relayed(state) - self._relayed(before)
        if new.able and not (state.takes_turns or state.votes is not None):
            self._unscheduled.add(state.node)
        else:
            self._unscheduled.discard(state.node)
        if new.able and state.role != GATEWAY_ROLE:
            member = self._member(state.node, now)
            self.roster.votes, member.votes = self.roster.votes.replaced(member.votes, new), new
        if before is None or old != new or before.need != state.need:
            self.present = self.present.replaced(old, new)
            self._changed(now)

    def gone(self, node: str, now: float) -> None:
        """A node is offline; it stays a member of the fleet, unless another job has it now."""
        if node in self.exclusions.elsewhere:
            self.roster.drop(node)
        if (guest := self._guests.pop(node, None)) is not None:
            self.present = self.present.replaced(self._votes(guest.state), Votes())
            self.spending.forget(node)
            self._num_relayed -= self._relayed(guest.state)
            self._cohort.discard(node)
            self._unscheduled.discard(node)
            self._untold.pop(node, None)
            self._changed(now)

    def worked(
        self,
        nodes: Iterable[str],
        at: float,
        *,
        is_relayed: bool = False,
        via: Collection[str] = (),
    ) -> None:
        """Note whose updates were accepted, also through gateways or before a restart.

        A gateway can name any node, so what ``is_relayed`` postpones no turn that is given here.
        ``via`` names such gateways.
        """
        for node in nodes:
            member = self._member(node, at)
            if via or member.cells:
                member.note_cells(via, at, self._rules.fleet_seconds)
            self._meeting.on_work(at, self._rules)
            if is_relayed and member.is_direct:
                member.relayed_at = at
                continue
            member.worked_at, member.is_outdated = at, False
            if not is_relayed:
                member.ahead_until = max(member.ahead_until, at) + self._interval_of(node)
            if (guest := self._guests.get(node)) is not None:
                guest.moved_at, guest.num_updates = at, guest.num_updates + 1
        if self.steps:
            self.wake_at = min(self.wake_at, max(at, self._review_after))

    def is_flooding(self, node: str, now: float) -> bool:
        """Tell whether a node of a large, mostly offline fleet sends updates far beyond its turns.

        Each would make a version, and so renew the node's share. A few are allowed, because a
        vehicle may bring work from another cell or trip.
        """
        member, interval = self.roster.members.get(node), self._interval_of(node)
        return bool(member and interval and member.ahead_until > now + EXTRA_UPDATES * interval)

    def _interval_of(self, node: str) -> float:
        """Return the seconds between a node's turns, or 0 if its updates may come at any rate."""
        if not self.is_large or self._meeting.is_together or node in self._unscheduled:
            return 0.0
        return algorithm.turn_interval(self.fleet_size, self._rules)

    def takes_turn(self, node: str) -> bool:
        """Tell whether a node is invited for one update only."""
        return node in self._guests and self._guests[node].mode == Mode.TURN

    def awaits_room(self, node: str) -> bool:
        """Tell whether a node could train, and rests only because the cohort is full."""
        guest = self._guests.get(node)
        if guest is None or guest.invitation is None or guest.state.need == Need.NOTHING:
            return False
        return guest.invitation.reason == AWAITS_ROOM

    def waiting_for(self, now: float) -> Waiting | None:
        """Say why nodes that could train rest; None: they do not, or all are stuck in a turn."""
        able, size = self.present.able, self.fleet_size
        if (budget := self.spending.budget) is not None and self.spending.num_held:
            limit = f"megabytes_per_month = {budget.month_bytes / 1e6:g}"
            text = f"{limit} holds back {self.spending.num_held} of {able} nodes until another day"
            return Waiting("budget", text)
        obedient = (g for g in self._guests.values() if g.state.need or g.state.votes)
        are_well = any(g.mode != Mode.TURN or now < g.moved_at + STUCK_SECONDS for g in obedient)
        if not self.steps or not able or not are_well:
            return None
        if self._plateau_at is not None:
            return Waiting("turns", "the job has stopped improving: nodes are idle between turns")
        text = f"nodes take turns: {able} of the {size} seen in the last week can train now"
        if budget is not None and not budget.pays_continuous and algorithm.are_together(able, size):
            text = "nodes take turns: megabytes_per_month is too low for continuous training"
        return None if self._meeting.is_together else Waiting("turns", text)

    def due(self, now: float) -> Iterator[tuple[str, Invitation]]:
        """Yield the invitations to send now, each with its node."""
        if now >= self.wake_at:
            self._review(now)
        untold, self._untold = self._untold, {}
        for node in untold:
            invitation = self._guests[node].invitation
            assert invitation is not None, "there is something to tell"
            yield node, invitation

    def _member(self, node: str, at: float) -> Member:
        has_moved = node in self.exclusions.elsewhere and node not in self._guests
        if node in self.left_out or has_moved:
            return Member(at)
        member = self.roster.members[node] = self.roster.members.get(node) or Member(at)
        member.seen_at = max(member.seen_at, at)
        return member

    def _changed(self, now: float) -> None:
        self._judge(now)
        self.wake_at = min(self.wake_at, max(now, self._review_after))

    def _judge(self, now: float) -> None:
        """Decide whether the fleet is together, and whether it still learns."""
        able, size, above = self.present.able, self.fleet_size, self.above
        is_paid = self.spending.budget is None or self.spending.budget.pays_continuous
        are_enough = is_paid and algorithm.are_together(able - self.spending.num_held, size)
        is_told_so = above is not None and above.is_together
        self.is_cut_off = now >= self._offline_at + self._rules.outage_seconds
        if self.is_cut_off:
            are_enough = is_told_so = False
        self._meeting.judge(
            now, self._rules, are_enough=are_enough, is_alone=size == 1, is_told_so=is_told_so
        )
        votes = self.present if self._meeting.is_together and able else self.roster.votes
        # Most of a fleet may vote in other cells, whereas a gateway decides only for its own.
        quorum = quorum_of(size) if self.is_large and above is None else 1
        learns = not votes.is_plateau(is_settled=self.is_settled, quorum=quorum)
        if learns or (is_told_so and above is not None and above.is_learning):
            self._plateau_at = None
        elif self._plateau_at is None:
            self._plateau_at = now
        self._share_turns(now)

    def _share_turns(self, now: float) -> None:
        """Give this cell its share of the fleet's turns."""
        able, rules = self.present.able, self._rules
        self._headcount.update(able, now)
        everywhere = max(able, self.above.able if self.above else 0)
        # While nobody can train, only the cloud saves up for a turn.
        share = (able - self._num_relayed) / everywhere if everywhere else float(not self.above)
        self._turns_max = max(1, ceil(share * rules.cohort_nodes))
        pause = self._pause(now, has_new_data=self._has_new_data)
        rate = share * algorithm.turns_per_second(pause, self._meeting.is_together, rules)
        self._admission.set_rate(rate, 1 if pause else self._turns_max, now)

    def _pause(self, at: float, *, has_new_data: bool) -> float:
        """Return the plateau's pause after a turn at this time; 0 while the job improves."""
        if self._plateau_at is None:
            return 0.0
        return algorithm.plateau_pause(max(0.0, at - self._plateau_at), has_new_data, self._rules)

    def _review(self, now: float) -> None:
        """Reschedule all nodes, starting with those that have waited longest."""
        self._review_after = now + REVIEW_SECONDS * (1 + len(self._guests) / REVIEW_NODES)
        self._prune(now)
        for guest in self._guests.values():
            self._judge_spending(guest.state, now)
        needs = (guest.state.need for guest in self._guests.values())
        self._has_new_data = any(need in (Need.LEARNING, Need.NEW_DATA) for need in needs)
        self._judge(now)
        self.wake_at = self._meeting.changes_at(now)
        if not self.is_cut_off:
            self.wake_at = min(self.wake_at, self._offline_at + self._rules.outage_seconds)
        if self._num_relayed:
            self.wake_at = min(self.wake_at, self._headcount.due_at)
        if self.spending.num_held and self.epoch is not None:
            self.wake_at = min(self.wake_at, now + DAY - (self.epoch + now) % DAY)
        self._make_room(now)
        self._num_queued = 0
        for guest in sorted(self._guests.values(), key=self._waits_since):
            self._decide(guest, now, has_room=True)
        if self._num_queued:
            self.wake_at = min(self.wake_at, now + self._rules.outage_seconds)
        self.wake_at = max(self.wake_at, self._review_after)

    def _prune(self, now: float) -> None:
        if now < self.roster.pruned_at + HOUR:
            return
        cells_rest, rules = self.present.is_plateau(is_settled=self.is_settled), self._rules
        is_sampled = self.is_large and (cells_rest or self._plateau_at is not None)
        has_cells = any(guest.state.role == GATEWAY_ROLE for guest in self._guests.values())
        self.roster.prune(now, rules.fleet_seconds, hears_all=not (is_sampled and has_cells))
        if not self.roster.former_size:
            self.progress.keep(self.roster.members.keys() | self.exclusions.elsewhere)

    def _make_room(self, now: float) -> None:
        for node in sorted(self._cohort):
            guest = self._guests[node]
            is_wanted = self._num_queued > self._rules.cohort_nodes - len(self._cohort)
            if now > guest.moved_at + STUCK_SECONDS:
                self._cohort.discard(node)
            elif is_wanted and guest.num_updates >= self._rules.shift_updates:
                self._invite(guest, Mode.REST, now, AWAITS_ROOM)

    def _worked_at(self, guest: _Guest) -> float:
        member = self.roster.members.get(guest.state.node)
        return -inf if member is None else member.worked_at

    def _waits_since(self, guest: _Guest) -> float:
        member = self.roster.members.get(guest.state.node)
        return -inf if member is None else max(member.worked_at, member.admitted_at)

    def _decide(self, guest: _Guest, now: float, *, has_room: bool) -> None:
        state, learns = guest.state, self._meeting.is_together and self._plateau_at is None
        if state.takes_turns and state.node in self.left_out:
            self._invite(guest, Mode.REST, now, AWAITS_INCLUSION)
        elif not (state.takes_turns and self.steps):
            self._invite(guest, Mode.FIXED, now)
        elif state.need == Need.NOTHING:
            self._invite(guest, Mode.REST, now, AWAITS_ROOM)
        elif self.spending.holds(state.node):
            if guest.mode != Mode.TURN:  # A turn that has begun has paid for its model.
                is_resumed = guest.invitation is None and state.mode == Mode.TURN
                mode, reason = (Mode.TURN, "") if is_resumed else (Mode.REST, AWAITS_BUDGET)
                self._invite(guest, mode, now, reason)
        elif learns and guest.mode in (Mode.TURN, Mode.CONTINUOUS):
            self._invite(guest, Mode.CONTINUOUS, now)
        elif guest.mode != Mode.TURN:
            due_at, reason = (now, "") if learns else self._due(guest)
            if now < due_at:
                self.wake_at = min(self.wake_at, due_at)
                self._invite(guest, Mode.REST, now, reason)
            elif self._admit(guest, now, has_room=has_room, is_turn=not learns):
                self._invite(guest, Mode.CONTINUOUS if learns else Mode.TURN, now)
            else:
                self._num_queued += 1
                is_resting = self.is_large and self._plateau_at is not None
                self._invite(guest, Mode.REST, now, AWAITS_DATA if is_resting else AWAITS_ROOM)

    def _admit(self, guest: _Guest, now: float, *, has_room: bool, is_turn: bool) -> bool:
        """Let a node that is due begin, if the job can use it now."""
        fits = len(self._cohort) < self._rules.cohort_nodes
        if not (is_turn and self.is_large):
            return has_room and fits
        if guest.invitation is None and guest.state.mode == Mode.TURN:
            return fits  # It was admitted before a tunnel or a restart.
        if not has_room or len(self._cohort) >= self._turns_max:
            return False
        member = self.roster.members.get(guest.state.node)
        must_vote = self._plateau_at is not None and member is not None and member.is_outdated
        if must_vote or self._admission.admit(now):
            member = self._member(guest.state.node, now)
            member.admitted_at, member.ahead_until = now, -inf
            return True
        self.wake_at = min(self.wake_at, self._admission.opens_at)
        return False

    def _due(self, guest: _Guest) -> tuple[float, str]:
        """Return when a node's next turn is due, and what it waits for until then."""
        worked_at, rules = self._worked_at(guest), self._rules
        is_free = self._meeting.is_together or self._were_others_heard(guest)
        fair = 0.0 if is_free else algorithm.turn_interval(self.fleet_size, rules)
        is_gathered = algorithm.are_together(self.present.able, self.roster.size)
        if self.is_cut_off and is_gathered and worked_at > -inf:
            fair = algorithm.cut_off_pause(worked_at - self._offline_at, rules)
        pause = self._pause(worked_at, has_new_data=guest.state.need != Need.SETTLED)
        # If turns before the plateau counted, no node of a large fleet would be due for days.
        if self.is_large and self._plateau_at is not None and worked_at > self._plateau_at:
            rate = algorithm.turns_per_second(pause, self._meeting.is_together, rules)
            pause = max(pause, algorithm.fair_interval(self.fleet_size, rate))
        return worked_at + max(fair, pause), AWAITS_DATA if pause > fair else AWAITS_OTHERS

    def _were_others_heard(self, guest: _Guest) -> bool:
        """Tell whether those who have worked since this node make a majority with it."""
        # A majority that meets by chance would otherwise take turns without a pause.
        if self.is_large or self._meeting.confirmed_at is not None:
            return False
        since = self._worked_at(guest)
        rest = (member for node, member in self.roster.members.items() if node != guest.state.node)
        others = sum(max(member.worked_at, member.relayed_at) > since for member in rest)
        return 2 * (others + 1) > self.fleet_size

    def _invite(self, guest: _Guest, mode: Mode, now: float, reason: str = "") -> None:
        state, held, heard = guest.state, guest.invitation, guest.state.invitation or 0
        if state.invitation is None:
            return
        job = self.steps, self.is_settled, self.decayed_at, self.spending.budget
        basis = mode, reason, state.need, job
        if basis == guest.basis and mode == Mode.REST:
            return
        guest.basis = basis
        wanted = self._invitation(state, mode, reason, held.number if held else heard)
        if state.role == GATEWAY_ROLE:
            wanted = replace(wanted, left_out=self._named)
        if self.spending.budget is not None:
            wanted = replace(wanted, budget=astuple(self.spending.budget))
        # A gateway may remember another one from before its restart.
        is_default = wanted == Invitation(number=0, mode=Mode.FIXED)
        if wanted == held or (is_default and state.votes is None):
            return
        if mode not in (Mode.TURN, Mode.CONTINUOUS):
            self._cohort.discard(state.node)
        elif mode != guest.mode:
            self._cohort.add(state.node)
            guest.moved_at, guest.num_updates = now, 0
        guest.invitation = replace(wanted, number=_number(wanted.number + 1, heard))
        self._untold[state.node] = None

    def _invitation(self, state: NodeState, mode: Mode, reason: str, number: int) -> Invitation:
        _, follows_loss = self._verdicts
        if state.role == GATEWAY_ROLE and self.steps:
            return Invitation(
                number=number,
                mode=mode,
                steps=self.steps,
                steps_max=self._paying_steps,
                fleet=self.fleet_size,
                able=self._headcount.told if self.is_large else 0,
                is_together=self._meeting.is_together,
                is_learning=self._plateau_at is None,
                merges_chains=self.training.merges_chains,
                is_settled=self.is_settled,
                decayed_at=self.decayed_at,
                terms=self.terms,
                follows_loss=follows_loss,
                pushes_batch_norm=self.training.pushes_batch_norm,
                offsets_classes=self.training.offsets_classes,
            )
        if mode == Mode.FIXED:
            # In powers of two, with hysteresis: each change is a message to every node.
            online = len(self._guests)
            self._crowd = online if 2 * online < self._crowd else max(online, self._crowd)
            crowd = self._crowd // HEARTBEATS_PER_SECOND
            seconds = min(1 << crowd.bit_length(), QUIET_SECONDS) if crowd > 1 else 0.0
            return Invitation(number=number, mode=mode, heartbeat_seconds=seconds)
        is_quiet = mode == Mode.REST and state.need != Need.NOTHING
        steps_max = self._allowed_steps if mode == Mode.TURN else 0
        return Invitation(
            number=number,
            mode=mode,
            steps=self.steps,
            steps_max=steps_max,
            follows_loss=follows_loss and steps_max > 0,
            offsets_classes=self.training.offsets_classes and steps_max > 0,
            reason=reason,
            heartbeat_seconds=QUIET_SECONDS if is_quiet else 0.0,
            is_settled=self.is_settled,
            decayed_at=self.decayed_at,
        )

    @property
    def _allowed_steps(self) -> int:
        """The ``Invitation.steps_max`` of a turn that begins now. It is the same for all nodes:
        if each chose for itself, the model would lean towards those with the hardest data.
        """
        if not self.is_apart:
            return 0
        votes = self.roster.votes
        do_not_pay = algorithm.is_plateau(votes.able - votes.short, votes.able)
        is_short = do_not_pay or self._plateau_at is not None
        return min(self.steps, self.steps_max) if is_short else self._paying_steps

    @property
    def _paying_steps(self) -> int:
        """The most steps of a turn in any cell. Turns are short after a window without a gain."""
        most = self.steps_max if self.is_apart else 0
        return min(self.steps, most) if self.progress.num_flat else most


def _number(wanted: int, heard: int) -> int:
    """Return a valid number for an invitation to a node that holds the number ``heard``.

    A ``wanted`` one far ahead has followed a forgery, which the node has forgotten since.
    """
    return min(wanted if heard < wanted <= heard + NUMBER_LEAD_MAX else heard + 1, NUMBER_MAX)
