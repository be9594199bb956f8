"""An aggregator's versions on their way to its nodes, tier by tier.

Per tier it keeps the model that the tier's nodes hold and broadcasts the compressed difference to
it, with error feedback: the kept model moves by what was decoded, so what a budget left out goes
with the next difference. All nodes of a tier hold bit-identical models, checked by digest
(``feed``). A whole model starts a tier's feed, and restarts it in a new run; a node whose
heartbeat shows that it fell behind is given what it lacks, alone.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice
from math import inf
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from hetertrain_core import codec
from hetertrain_core.base.errors import FrameError
from hetertrain_core.codec.balance import statistics_budget
from hetertrain_core.codec.payload import head as payload_head
from hetertrain_core.codec.planes import MODEL_VALUES_MIN, near
from hetertrain_core.identity.signing import Sign, signed
from hetertrain_core.learning.batch_norm.layers import is_fixed
from hetertrain_core.learning.layout import Vector
from hetertrain_core.learning.recipe import RECIPE, Recipe
from hetertrain_core.learning.tiers import SMALL_BYTES, Tier
from hetertrain_core.link.bursts import BURST_BYTES, Bursts, ContentOffer
from hetertrain_core.link.downlink.tier_feed import TierFeed, VersionKey
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.model_content import head_of, whole_content
from hetertrain_core.protocol.exchanges.planes import ANY_BASE, PlaneRequest, check_request, serve
from hetertrain_core.protocol.frames import Message, pack_head
from hetertrain_core.protocol.messages import (
    GATEWAY_ROLE,
    STANDBY,
    Begin,
    Missing,
    ModelContent,
    NodeState,
    TierConfirmed,
)
from hetertrain_core.protocol.model import Checkpoint, Model, model_digest
from hetertrain_core.protocol.private import PRIVATE
from hetertrain_core.protocol.traffic import Traffic
from hetertrain_core.protocol.transfer import (
    RETRY_SECONDS_MIN,
    SplitBytes,
    chunk_bytes_for,
    missing_chunks,
    transfer_timeout_seconds,
)

GATHER_SECONDS = 1.0
"""How long a whole model waits for more nodes that need it."""
DUE_HEARTBEATS = 2
"""A node that lacks a difference so many heartbeats after its broadcast has missed it."""
SNAPSHOT_IDLE_SECONDS = 60.0
"""A whole model that nobody asked for so long is no longer kept ready."""
IDLE_SECONDS = 1200.0
"""How long a machine sleeps that waits for nothing."""
SERVE_SECONDS = 0.1
"""A crowd that needs whole models is served a burst at a time, so often."""
SERVED_MAX = 32
"""Nodes in one burst, however small the model: each answers with a heartbeat."""
RESUMED_MAX = 256
"""At most this many requests wait for the first heartbeat of a node that has reconnected."""
ORIGIN_POINTS = 32
"""A feed that starts from nothing rounds the model to this fraction of what it has learnt."""
SPACING_PERIODS = 0.5
"""Versions of a large model are broadcast at least this share of a period apart. Each costs a node
several passes over the model, and it needs only the one with its last update."""
SPILLED_DIFFERENCE_BYTES_MIN = 1 << 20
"""A shorter difference stays in memory, so that a tier has at most a few hundred files."""


class Spills(Protocol):
    """Moves vectors out of memory, as ``storage.spill.Spill`` does."""

    def put[T: np.generic](self, vector: NDArray[T], bytes_min: int | None = None) -> NDArray[T]:
        """Return an equal vector, which is the same object if it stays in memory."""


@dataclass(frozen=True, slots=True)
class _Given:
    """The differences that a node was given last."""

    models: tuple[str, ...]
    """The digests of the models that they lead to, in order."""
    goal: str
    """Differences after this model reach the node by broadcast; empty: it is not known yet."""


@dataclass(slots=True)
class _Follower:
    """What is being sent to one node alone, because it is behind its tier."""

    served_until: float = 0.0
    """Until this time, what the node was given last is under way, and it is given nothing else."""
    given: _Given | None = None
    """Set while the node catches up by differences."""
    fetching: int | None = None
    """The number of the content whose chunks the node asked for last."""
    rebuilding: str = ""
    """The digest of the model whose planes the node asked for last."""


@dataclass(slots=True)
class Broadcaster:
    """Brings each node of one cell the model that its tier holds."""

    job: str
    cell: str
    tiers: Mapping[str, Tier]
    heartbeat_seconds: float
    nodes: Mapping[str, NodeState]
    """Those who are there, by name; their owner keeps them."""
    publish: Callable[[str, Message | bytes], None]
    """Sends a message, or a packed frame, on a topic."""
    traffic: Traffic
    sign: Sign | None = None
    takes_turn: Callable[[str], bool] = lambda _node: False
    awaits_room: Callable[[str], bool] = lambda _node: False
    model: Model | None = None
    """The newest version."""
    feeds: dict[str, TierFeed] = field(default_factory=dict)
    packet_bytes_max: int | None = None
    """The largest packet that the broker takes; None: it does not say."""
    tensors: Sequence[codec.Tensor] = ()
    """Those of the model; empty: they are not known."""
    origin: Vector | None = None
    """The job's initial model; None in a gateway, whose models come on a grid."""
    spill: Spills | None = None
    """Takes the large models that only a tier holds, and their differences."""
    recipe: Recipe = RECIPE
    _seq: int = 0
    """Numbers everything that goes out in chunks."""
    _followers: defaultdict[str, _Follower] = field(default_factory=lambda: defaultdict(_Follower))
    _resumed: dict[str, Missing] = field(default_factory=dict)
    """The requests of nodes that have reconnected amid a content, from before their heartbeats."""
    _queued: dict[str, None] = field(default_factory=dict)
    """Nodes that wait for room in the cohort, and have no model yet, in their order."""
    _queued_at: float = 0.0
    _has_gateways: bool = False
    """A gateway has sent a heartbeat. Only gateways need the statistics of earlier versions."""

    def describe_model(
        self,
        tensors: Sequence[codec.Tensor],
        *,
        origin: Vector | None = None,
        spill: Spills | None = None,
    ) -> None:
        """Learn how to encode and hold the job's models. The arguments are the fields so named."""
        self.tensors, self.origin, self.spill = tensors, origin, spill

    def connected(self, packet_bytes_max: int | None) -> None:
        """The connection stands; nothing larger than the broker takes is offered from now on."""
        if packet_bytes_max == self.packet_bytes_max:
            return
        self.packet_bytes_max = packet_bytes_max
        for feed in self.feeds.values():
            feed.restart()
            feed.sending = feed.sent_snapshot = feed.snapshot = None

    def announce(self, model: Model, now: float) -> None:
        """Announce a version: to each tier when its link is free, at once if it ends a sync."""
        self.model = model
        for feed in self.feeds.values():
            if feed.held is None:
                self._continue(feed, {s.model for s in self._nodes_of(feed)})
            if model.sync is not None:
                feed.sync = model.sync
                self._tick_feed(feed, now)

    def tick(self, now: float) -> float:
        """Send what is due; return when to come again."""
        wakes = [self._tick_feed(feed, now) for feed in self.feeds.values()]
        if self._queued:
            if now >= self._queued_at:
                self._serve_queued(now)
            wakes.append(self._queued_at)
        return min(wakes, default=now + IDLE_SECONDS)

    def _serve_queued(self, now: float) -> None:
        """Give nodes that wait a small model, on which they can take a turn without a link."""
        self._queued_at = now + SERVE_SECONDS
        for node in list(islice(self._queued, SERVED_MAX)):
            state = self.nodes[node]
            feed = self.feeds.get(state.tier)
            if feed is not None and feed.held is None:
                continue  # The tier's first broadcast is about to begin.
            del self._queued[node]
            if feed is not None and not state.model and not state.follows:
                self._give(feed, node, self._snapshot(feed, now), now)

    def on_heartbeat(self, state: NodeState, before: NodeState | None, now: float) -> None:
        """Take a node's heartbeat, and the one before it: is it in its tier, and does it hold what
        the tier holds?

        Raises:
            FrameError: it proposes a tier that there is not.
        """
        if before is not None and before.tier != state.tier:
            self._leave(before.tier)
        follower = self._followers[state.node]
        is_amid = follower.given is not None and state.model in follower.given.models[:-1]
        if before is not None and before.model != state.model and not is_amid:
            follower.served_until, follower.rebuilding = 0.0, ""  # It has what it was given.
        if state.role == GATEWAY_ROLE and not self._has_gateways:
            self._has_gateways = True
            self.forget_offers()  # They lack the statistics.
        if state.proposed_tier:
            self._confirm(state, now)
        feed = self.feeds.get(state.tier)
        if feed is None:
            # Those who join together share the first broadcast.
            feed = TierFeed(self.tiers[state.tier], free_at=now + GATHER_SECONDS)
            self.feeds[state.tier] = feed
            self._continue(feed, {state.model})
        self._note_reader(feed, state, now)
        if not state.follows:
            self._queue(state, now)
            return
        if state.model == feed.digest:
            feed.behind.pop(state.node, None)
            follower.served_until, follower.given = 0.0, None
            self._confirm_model(feed, state, now)
        elif now >= follower.served_until:
            self._catch_up(feed, state, now, is_back=before is None)

    def _note_reader(self, feed: TierFeed, state: NodeState, now: float) -> None:
        for each in self.feeds.values():
            each.readers.forget(state.node, now)
        if state.codec is None:
            feed.readers.add(state.node, now)
            if feed.is_scaled:
                feed.restart()

    @property
    def _has_planes(self) -> bool:
        """Whether the model is one that nodes rebuild, if they can."""
        if self.model is None or self.model.checkpoint.vector.size < MODEL_VALUES_MIN:
            return False
        return not self.model.config.policy.is_dense and self.model.config.policy.name != PRIVATE

    def _rebuilds(self, state: NodeState) -> bool:
        return self._has_planes and state.codec is not None

    def on_grid(self, checkpoint: Checkpoint) -> Checkpoint:
        """Return a large model rounded so that nodes can rebuild it cheaply; any other as it is."""
        rounded = self.rounding(checkpoint)
        return replace(checkpoint, vector=rounded(checkpoint.vector)) if rounded else checkpoint

    def rounding(self, checkpoint: Checkpoint) -> Callable[[Vector], Vector] | None:
        """Return what ``on_grid`` would now do to a model's vector, to be called at any later time;
        None: it would leave the model as it is.
        """
        if self.model is None or not self._has_planes or not checkpoint.version:
            return None
        vector, run_id = checkpoint.vector, self.model.config.run_id
        if sum(each.size for each in self.tensors) != vector.size:
            return None
        # The fastest tier's model is nearest to the truth, and so gives the finest grid. That of
        # gateways is far nearer than any vehicle's.
        feeds = self.feeds.values()
        for feed in sorted(feeds, key=lambda f: (f.is_relayed, -f.tier.rate_bits_per_second)):
            is_current = feed.newest is not None and feed.newest[0] == run_id
            if is_current and feed.held is not None and feed.held.vector is not vector:
                return partial(near, other=feed.held.vector, tensors=self.tensors)
        if self.origin is None or self.origin.size != vector.size:
            return None
        return partial(near, other=self.origin, tensors=self.tensors, points=ORIGIN_POINTS)

    def _queue(self, state: NodeState, now: float) -> None:
        is_small = self.model is not None and self.model.checkpoint.vector.nbytes <= SMALL_BYTES
        is_idle = state.doing == STANDBY and now >= self._followers[state.node].served_until
        if is_small and is_idle and not state.model and self.awaits_room(state.node):
            self._queued[state.node] = None

    def _confirm_model(self, feed: TierFeed, state: NodeState, now: float) -> None:
        """Send a signed head alone to a node that has the right values, but not their version: a
        node that waits for the next version would wait for ever.
        """
        if feed.held is not None and state.version < feed.held.version:
            nothing = payload_head(codec.Decoded(feed.held.vector.size))
            head = self._head(feed.held, feed.digest, None, feed.digest)
            content = SplitBytes(pack_head(head, nothing), memoryview(nothing))
            self._give(feed, state.node, self._offer(feed, content, feed.digest, now), now)

    def forget_offers(self) -> None:
        """Give nodes that are behind nothing that was prepared before now."""
        for feed in self.feeds.values():
            feed.restart()
            feed.snapshot = None

    def forget(self, node: str) -> None:
        """A node is gone."""
        self._followers.pop(node, None)
        self._queued.pop(node, None)
        for feed in self.feeds.values():
            if feed.sending is not None:
                feed.sending.forget(node)

    def _tick_feed(self, feed: TierFeed, now: float) -> float:
        """Do what is due in one tier; return when to come again."""
        wake_at = now + IDLE_SECONDS
        if feed.behind and self.model is not None:
            if now >= feed.serve_at:
                self._serve(feed, now)
            wake_at = min(wake_at, max(feed.serve_at, now + 0.05))
        if feed.sending is not None:
            self._go_on(feed, now)
        if feed.sending is not None:
            wake_at = min(wake_at, feed.sending.wake_at(now))
        elif self._has_news(feed):
            if now >= feed.free_at or feed.sync is not None:
                self._broadcast(feed, now)
            wake_at = min(wake_at, max(feed.free_at, now + 0.05))
        if feed.snapshot is not None and now > feed.snapshot_used_at + SNAPSHOT_IDLE_SECONDS:
            feed.snapshot = None
        if now > feed.snapshot_until + SNAPSHOT_IDLE_SECONDS:
            feed.sent_snapshot = None
        for model in [m for m, p in feed.pinned.items() if now > p.used_at + SNAPSHOT_IDLE_SECONDS]:
            del feed.pinned[model]
        return wake_at

    def _has_news(self, feed: TierFeed) -> bool:
        if self.model is None:
            return False
        is_asked = feed.needs_snapshot or feed.sync is not None
        return feed.held is None or feed.newest != _key(self.model) or is_asked

    def _catch_up(self, feed: TierFeed, state: NodeState, now: float, *, is_back: bool) -> None:
        """Give a node the differences that it misses, or see that it gets a whole model.

        The first difference goes alone, because the broker may still be delivering all of them.
        If the node stops there, the rest follow a window at
        a time: one for each round trip would not outpace the broadcasts.
        """
        node, difference = state.node, feed.after(state.model)
        follower = self._followers[node]
        given, follower.given = follower.given, None
        if difference is None:
            if now >= feed.snapshot_until and not feed.needs_snapshot:
                if not feed.behind:
                    feed.serve_at = now + GATHER_SECONDS
                feed.behind[node] = None
            return
        if given is not None and state.model == given.models[-1] != given.goal:
            goal, offers = given.goal, feed.window_from(state.model, given.goal)
        else:
            goal = feed.digest if is_back else ""
            offers = feed.window_from(state.model, difference.model) if is_back else []
        if not offers and now < difference.due_at:
            return
        if self._rebuilds(state) and feed.is_scaled and feed.is_far(state.model):
            self._give(feed, node, self._head_for(feed, node, now), now)
            return
        offers = offers or [difference]
        for offer in offers:
            self._give(feed, node, offer, now)
        airtime = feed.tier.seconds_for(sum(len(offer.content) for offer in offers[:-1]))
        follower.served_until += 2 * airtime
        models = tuple(offer.model for offer in offers)
        follower.given = _Given(models, feed.digest if models[-1] == feed.digest else goal)

    def _serve(self, feed: TierFeed, now: float) -> None:
        """Give those who need a whole model one: each alone, or by broadcast if most do."""
        behind = [node for node in feed.behind if node in self.nodes and self.nodes[node].follows]
        feed.behind.clear()
        num_nodes = len(self._nodes_of(feed))
        assert self.model is not None, "there is a version to give"
        is_current = feed.newest is not None and feed.newest[0] == self.model.config.run_id
        if is_current and (rebuilding := [n for n in behind if self._rebuilds(self.nodes[n])]):
            at_once = max(1, BURST_BYTES // (feed.tier.window_chunks * feed.tier.chunk_bytes))
            feed.behind, feed.serve_at = dict.fromkeys(behind), now + SERVE_SECONDS
            for node in rebuilding[:at_once]:
                del feed.behind[node]
                self._give(feed, node, self._head_for(feed, node, now), now)
            return
        # Those whom a broadcast has just not reached are not sent another one.
        may_broadcast = now > feed.snapshot_until + SNAPSHOT_IDLE_SECONDS
        # A broadcast ends the chain of differences on which parked nodes depend.
        are_most = may_broadcast and 2 * sum(not self.takes_turn(n) for n in behind) > num_nodes
        # Full models for nodes that cannot keep up take at most half of the link's time.
        is_due = feed.is_overtaken and now > feed.snapshot_until + feed.snapshot_airtime
        if feed.held is None or not is_current or are_most or is_due:
            feed.needs_snapshot = True
            feed.is_overtaken = False
            return
        whole = self._snapshot(feed, now)
        window_bytes = feed.tier.window_chunks * whole.begin.chunk_bytes
        at_once = max(1, BURST_BYTES // window_bytes)
        at_once = max(at_once, min(SERVED_MAX, BURST_BYTES // len(whole.content)))
        for node in behind[:at_once]:
            self._give(feed, node, whole, now)
        feed.behind.update(dict.fromkeys(behind[at_once:]))
        feed.serve_at = now + SERVE_SECONDS

    def _head_for(self, feed: TierFeed, node: str, now: float) -> ContentOffer:
        """Return the head of a model for a node to rebuild: the one it has begun, if possible."""
        assert feed.held is not None, "the tier holds a model"
        begun = self._followers[node].rebuilding
        pinned = feed.pinned.get(begun) or feed.pinned.get(feed.to_rebuild)
        if pinned is None:
            head = pack_head(self._head(feed.held, feed.digest, None, ANY_BASE))
            pinned = feed.pin(self._offer(feed, SplitBytes(head, memoryview(b"")), "", now), now)
        pinned.used_at = now
        return pinned.head

    def send_planes(self, request: PlaneRequest, now: float) -> None:
        """Answer a node that rebuilds a model. If that is gone, its heartbeat gets it another.

        Raises:
            FrameError: it asks for planes that the model does not have, or for too many.
        """
        node, state = request.node, self.nodes.get(request.node)
        feed = None if state is None else self.feeds.get(state.tier)
        if feed is None or (pinned := feed.pinned.get(request.model)) is None:
            return
        check_request(request, pinned.source)
        num_bytes = serve(request, pinned.source, self.publish, self.traffic)
        follower = self._followers[node]
        pinned.used_at, follower.rebuilding = now, request.model
        follower.served_until = now + transfer_timeout_seconds(feed.tier.seconds_for(num_bytes))
        feed.behind.pop(node, None)

    def _snapshot(self, feed: TierFeed, now: float) -> ContentOffer:
        """Return a whole model from which differences go on, made now if there is none."""
        assert feed.held is not None, "the tier holds a model"
        if not feed.offers_snapshot:
            head = self._head(feed.held, feed.digest, None, "")
            content = whole_content(head, feed.held.vector)
            feed.snapshot = self._offer(feed, content, "", now)
        assert feed.snapshot is not None, "it is on offer now"
        return feed.snapshot

    def _give(self, feed: TierFeed, node: str, offer: ContentOffer, now: float) -> None:
        """Offer a content to one node, with its first chunks unless it is fetching them already.

        A node asks for more after each window, so a repeated window would double all later ones.
        """
        self.publish(topics.inbox(node), offer.begin)
        indices: Sequence[int] = range(offer.num_chunks)
        if (asked := self._resumed.pop(node, None)) and asked.seq == offer.begin.seq:
            indices = missing_chunks(asked, offer.num_chunks)
        elif self._followers[node].fetching == offer.begin.seq:
            indices = ()
        self._send_to(feed, node, offer, indices, now)

    def resend(self, node: str, asked: Missing, now: float) -> None:
        """Send the next chunks that a node misses; it asks again when it has them."""
        state = self.nodes.get(node)
        feed = None if state is None else self.feeds.get(state.tier)
        self._resumed.pop(node, None)
        if state is None and asked.payload:
            self._resumed[node] = asked
            if len(self._resumed) > RESUMED_MAX:
                del self._resumed[next(iter(self._resumed))]
        if state is None or feed is None or feed.held is None:
            return  # Not heard yet; its heartbeat tells what it needs.
        if not asked.payload:
            airtime = feed.tier.seconds_for(BURST_BYTES)
            self._followers[node].served_until = now + RETRY_SECONDS_MIN + airtime
            if feed.sending is not None and feed.sending.offer.begin.seq == asked.seq:
                feed.sending.report(node, asked.first)
            return
        offer = feed.find(asked.seq)
        if feed.sending is not None and offer is feed.sending.offer:
            return  # Most of it is on its way; the node asks again.
        if offer is None:
            # A broadcast that has not reached it, or what it was given is long past.
            feed.behind[node] = None
            feed.is_overtaken |= not feed.leads_on(state.model) and not self._rebuilds(state)
            return
        self._followers[node].fetching = asked.seq
        missing = missing_chunks(asked, offer.num_chunks)
        self._send_to(feed, node, offer, missing, now)

    def _send_to(
        self, feed: TierFeed, node: str, offer: ContentOffer, indices: Sequence[int], now: float
    ) -> None:
        window = indices[: feed.tier.window_chunks]
        self._publish(topics.inbox(node), offer, window)
        airtime = feed.tier.seconds_for(len(window) * offer.begin.chunk_bytes)
        self._followers[node].served_until = now + transfer_timeout_seconds(airtime)
        if offer is feed.snapshot:
            feed.snapshot_used_at = now

    def _confirm(self, state: NodeState, now: float) -> None:
        """Let a node into the tier that it proposes.

        The first one to come takes the model along that it holds, so the new tier goes on from
        there; one that comes later is given what it lacks.
        """
        tier = self.tiers.get(state.proposed_tier)
        if tier is None:
            raise FrameError("tier", f"unknown bandwidth class {state.proposed_tier!r}")
        left = self.feeds.get(state.tier)
        if left is not None and left.held is not None and tier.name not in self.feeds:
            if left.after(state.model) is not None and now < left.free_at:
                return  # A difference is on its way; the proposal comes again.
            feed = TierFeed(tier, free_at=now, needs_snapshot=state.model != left.digest)
            if left.newest is not None and not feed.needs_snapshot:
                feed.hold(left.held, left.digest, left.newest)
            self.feeds[tier.name] = feed
        self._followers[state.node].served_until = 0.0
        self.publish(topics.inbox(state.node), TierConfirmed(tier=tier.name))

    def _leave(self, tier: str) -> None:
        """Forget what a tier holds when its last node has gone to another one."""
        feed = self.feeds.get(tier)
        if feed is not None and not self._nodes_of(feed):
            del self.feeds[tier]

    def _continue(self, feed: TierFeed, models: set[str]) -> None:
        """Begin a feed where its first nodes stand, if one of them has the newest model."""
        if self.model is None or not any(models):
            return
        checkpoint = self.model.checkpoint
        digest = model_digest(checkpoint.vector, checkpoint.integers, self.model.config.run_id)
        if digest in models:
            feed.hold(checkpoint, digest, _key(self.model))
            feed.needs_snapshot = False

    def _nodes_of(self, feed: TierFeed) -> list[NodeState]:
        return [state for state in self.nodes.values() if state.tier == feed.tier.name]

    def _broadcast(self, feed: TierFeed, now: float) -> None:
        """Send the newest version to one tier, as a difference where that is less."""
        sync, feed.sync = feed.sync, None
        assert self.model is not None, "there is a version to send"
        checkpoint, config = self.model.checkpoint, self.model.config
        nodes = [state for state in self._nodes_of(feed) if state.follows]
        if all(feed.leads_on(state.model) for state in nodes):
            feed.sent_snapshot = None  # Nobody misses chunks of it.
        policy, slowest = config.policy, min((s.goodput_bits_per_second for s in nodes), default=0)
        link = self.tiers[feed.tier.name].as_measured(slowest, checkpoint.vector.nbytes)
        # The window stays, because nodes expect their tier's.
        feed.tier = replace(feed.tier, rate_bits_per_second=link.rate_bits_per_second)
        size, waited = checkpoint.vector.size, now - feed.sent_at
        budget = policy.budget_bytes(feed.tier, size, waited, recipe=self.recipe)
        is_exact = budget is None or (sync is not None and _syncs_whole(self.model, feed.tier))
        is_whole = (
            is_exact
            or feed.held is None
            or feed.needs_snapshot
            or (feed.newest is not None and feed.newest[0] != config.run_id)
        )
        if not is_whole:
            base, (vector, payload) = feed.digest, self._difference(feed, budget, now)
        elif not is_exact and self._has_planes and all(map(self._rebuilds, nodes)):
            base, vector, payload = ANY_BASE, self.on_grid(checkpoint).vector, b""
        else:
            base, vector, payload = "", checkpoint.vector, b""
        digest = model_digest(vector, checkpoint.integers, config.run_id)
        body = memoryview(payload)
        if vector is not checkpoint.vector:
            vector, body = self._spilled(vector, body)
        held = Checkpoint(checkpoint.version, vector, checkpoint.integers)
        feed.hold(held, digest, _key(self.model))
        head = self._head(held, digest, sync, base)
        content = (
            SplitBytes(pack_head(head, payload), body) if base else whole_content(head, vector)
        )
        feed.sent_at = now
        feed.free_at = max(now, feed.free_at) + feed.tier.seconds_for(len(content))
        offer = self._offer(feed, content, "" if is_whole else base, inf)
        if is_whole:
            feed.restart()
            feed.sent_snapshot, feed.snapshot_until = offer, inf
            feed.needs_snapshot = False
            if base:
                feed.pin(offer, now)
        else:
            feed.remember(offer)
        self.publish(topics.down(self.job, self.cell, feed.tier.name), offer.begin)
        feed.sending = Bursts(offer, feed.tier, [state.node for state in nodes], now)
        self._go_on(feed, now)

    def _spilled(self, vector: Vector, payload: memoryview) -> tuple[Vector, memoryview]:
        """Move a tier's new model out of memory if it is large, and then its difference too."""
        if self.spill is None or (spilled := self.spill.put(vector)) is vector:
            return vector, payload
        code = np.frombuffer(payload, np.uint8)
        return spilled, self.spill.put(code, SPILLED_DIFFERENCE_BYTES_MIN).data

    def _difference(self, feed: TierFeed, budget: int | None, now: float) -> tuple[Vector, bytes]:
        """Encode the step from the tier's model towards the newest; return the result with it."""
        assert self.model is not None, "there is a version to send"
        assert feed.held is not None, "a difference has a base"
        policy = self.model.config.policy
        # A gateway compresses once more for its cell, and the errors would add up. One that does
        # not follow now will catch up with this tier's model.
        is_relayed = any(state.role == GATEWAY_ROLE for state in self._nodes_of(feed))
        is_scaled = feed.readers.are_current and policy.name != PRIVATE
        gridded = self.tensors if self._has_planes else ()
        tolerance = policy.tolerance(now - feed.sent_at, is_version=True, recipe=self.recipe)
        if budget and is_fixed(self.model.checkpoint.integers) and not is_fixed(feed.held.integers):
            # Nodes now divide by these variances, which a coarse step could take to zero.
            budget, tolerance = budget + statistics_budget(self.tensors), 0.0
        encoded = codec.encode(
            feed.settled.difference(self.model.checkpoint.vector, feed.held.vector, gridded),
            budget,
            0.0 if is_relayed else tolerance,
            tensors=self.tensors if is_scaled else None,
            with_grids=self._has_planes,
        )
        feed.settled.note(encoded.decoded)
        feed.is_relayed = is_relayed
        feed.is_scaled |= encoded.decoded.scales is not None
        return encoded.decoded.applied_to(feed.held.vector), encoded.payload

    def _offer(self, feed: TierFeed, content: SplitBytes, base: str, due_at: float) -> ContentOffer:
        """Wrap up a content that leads to what the tier holds."""
        self._seq += 1
        begin = Begin(
            node=self.cell,
            seq=self._seq,
            size_bytes=len(content),
            chunk_bytes=chunk_bytes_for(feed.tier.chunk_bytes, self.packet_bytes_max),
            digest=content.digest(),
        )
        return ContentOffer(begin, content, base, feed.digest, due_at)

    def _go_on(self, feed: TierFeed, now: float) -> None:
        """Send the next burst of a broadcast, if it is time; what is short is one burst."""
        sending = feed.sending
        assert sending is not None, "a broadcast is under way"
        indices = sending.take(now)
        if not indices:
            return
        self._publish(topics.down(self.job, self.cell, feed.tier.name), sending.offer, indices)
        if sending.is_done:
            feed.sending = None
            self._sent(feed, sending)

    def _sent(self, feed: TierFeed, sent: Bursts) -> None:
        """Note when a broadcast should be everywhere: its nodes may be slower than their tier."""
        feed.free_at = max(feed.free_at, sent.next_at)
        sent.offer.due_at = feed.free_at + DUE_HEARTBEATS * self.heartbeat_seconds
        airtime = feed.tier.seconds_for(len(sent.offer.content))
        if sent.offer.base:
            share = self.recipe.compression.budget_share
            feed.free_at = max(feed.free_at, feed.sent_at + airtime / share)
            if (
                self.model is not None
                and self._has_planes
                and self.model.config.policy.awaits_merge
            ):
                period = self.model.config.policy.pace_seconds or 0.0
                feed.free_at = max(feed.free_at, feed.sent_at + SPACING_PERIODS * period)
        else:
            feed.snapshot_until = feed.free_at + self.heartbeat_seconds
            feed.snapshot_airtime = airtime

    def _publish(self, topic: str, offer: ContentOffer, indices: Sequence[int]) -> None:
        """Send chunks of a content."""
        assert self.model is not None, "what is on offer is a version"
        num_bytes = 0
        for head, payload in offer.frames(indices):
            self.publish(topic, head + payload)
            num_bytes += len(payload)
        self.traffic.went(num_bytes, len(offer.content), self.model.checkpoint.vector.size)

    def _head(self, held: Checkpoint, digest: str, sync: int | None, base: str) -> ModelContent:
        assert self.model is not None, "what is on offer is a version"
        config = self.model.config
        if not self._has_gateways:
            # A gateway that listens before it is heard can still weigh updates of this version.
            own = {v: each for v, each in config.statistics.items() if v == held.version}
            config = replace(config, statistics=own)
        head = head_of(replace(self.model, checkpoint=held, config=config, sync=sync), base, digest)
        return signed(head, self.job, self.cell, self.sign)


def _syncs_whole(model: Model, tier: Tier) -> bool:
    """Tell whether a synchronisation ends with the exact model, because that is small."""
    num_bytes = model.checkpoint.vector.nbytes
    seconds = tier.seconds_for(num_bytes + codec.MINIMUM_BUDGET_BYTES)
    return num_bytes <= SMALL_BYTES and seconds <= model.config.policy.sync_deadline_seconds


def _key(model: Model) -> VersionKey:
    return model.config.run_id, model.version, model.local
