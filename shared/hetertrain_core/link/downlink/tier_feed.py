"""What the nodes of one tier hold, and how a node that holds something else gets there.

A tier's models are a chain: each broadcast goes on from the one before, by a difference or, where
that is less, by a whole model. Differences are remembered, up to the bytes of one model, so a node
that missed some is given just those; one that is further behind, or new, is given the model that
the tier holds, and from there the differences since. Both go to that node alone, a window of chunks
at a time as it asks for them, so they crowd out nobody's link and pass any queue.

Of a large model, only the head is given, and the node rebuilds the values from those that it holds
(``exchanges.planes``). The model stays *pinned* meanwhile.
"""

from dataclasses import dataclass, field
from math import inf

from hetertrain_core.codec.planes import PlaneSource
from hetertrain_core.learning.tiers import Tier
from hetertrain_core.link.bursts import Bursts, ContentOffer
from hetertrain_core.link.downlink.difference import SettledTensors
from hetertrain_core.protocol.model import Checkpoint

FLOAT_BYTES = 4
REBUILD_SHARE = 0.15
"""Rebuilding a model from a recent one costs about this share of its size."""
PINNED_MAX = 3
VersionKey = tuple[str, int, int]
"""Run, version, and number of a gateway's own model on it; 0: the cloud's."""
ABSENT_SECONDS = 3 * 86_400.0
"""Such a node still counts for so long after it was last heard. A parked one then finds
differences that it can read, and needs no whole model for each trip."""


@dataclass(slots=True)
class Readers:
    """The nodes that read only version 1, as the protocol permits. A broadcast has to suit them."""

    _heard_at: dict[str, float] = field(default_factory=dict)
    """When each was last heard, the earliest first."""

    @property
    def are_current(self) -> bool:
        """Whether there are none."""
        return not self._heard_at

    def add(self, node: str, now: float) -> None:
        """Note that such a node was heard; call ``forget`` first."""
        self._heard_at[node] = now

    def forget(self, node: str, now: float) -> None:
        """Forget a node, and all that have been absent for long."""
        self._heard_at.pop(node, None)
        while (
            self._heard_at
            and self._heard_at[first := next(iter(self._heard_at))] < now - ABSENT_SECONDS
        ):
            del self._heard_at[first]


@dataclass(slots=True)
class Pinned:
    """A model of the tier that nodes are rebuilding."""

    head: ContentOffer
    source: PlaneSource
    used_at: float


@dataclass(slots=True)
class TierFeed:
    """The models of one tier's nodes."""

    tier: Tier
    held: Checkpoint | None = None
    digest: str = ""
    newest: VersionKey | None = None
    """What ``held`` stands for."""
    sent_at: float = -1e9
    free_at: float = 0.0
    """When the link has had time for what was sent."""
    needs_snapshot: bool = True
    """The next broadcast is a whole model."""
    snapshot_until: float = 0.0
    """Until then a broadcast of a whole model is on its way; nobody needs to be given one."""
    snapshot_airtime: float = 0.0
    """How long that broadcast takes on the tier's link."""
    behind: dict[str, None] = field(default_factory=dict)
    """Nodes that hold nothing from which differences go on, in the order of their need."""
    is_overtaken: bool = False
    """A node was so slow to take a whole model that no difference goes on from it any more: only a
    broadcast, for which the differences pause, ever brings it up."""
    serve_at: float = 0.0
    """When they are served, together."""
    sending: Bursts | None = None
    """The broadcast that is under way."""
    sync: int | None = None
    """The next broadcast is due at once, and ends this synchronisation."""
    sent_snapshot: ContentOffer | None = None
    """The last whole model that was broadcast, for those who miss chunks of it."""
    snapshot: ContentOffer | None = None
    """What they are given, while somebody takes it."""
    snapshot_used_at: float = 0.0
    pinned: dict[str, Pinned] = field(default_factory=dict)
    """By digest, the oldest first."""
    readers: Readers = field(default_factory=Readers)
    settled: SettledTensors = field(default_factory=SettledTensors)
    is_relayed: bool = False
    """The last difference went to a gateway."""
    is_scaled: bool = False
    """Some of the differences may be unreadable for ``readers``."""
    _differences: dict[str, ContentOffer] = field(default_factory=dict)
    """By the model that each leads on from, the oldest first."""
    _bytes: int = 0

    def hold(self, checkpoint: Checkpoint, digest: str, newest: VersionKey) -> None:
        """Note what the tier's nodes hold from now on."""
        self.held, self.digest, self.newest = checkpoint, digest, newest

    def remember(self, difference: ContentOffer) -> None:
        """Keep a difference that was broadcast, and as many before as one model has bytes.

        A budget that holds no value gives a difference that leads nowhere; the next one from the
        same model takes its place, else a node would be led in a circle.
        """
        assert self.held is not None, "a difference leads to a model"
        self._drop(difference.base)
        self._differences[difference.base] = difference
        self._bytes += len(difference.content)
        while self._bytes > FLOAT_BYTES * self.held.vector.size and len(self._differences) > 1:
            self._drop(next(iter(self._differences)))

    def _drop(self, base: str) -> None:
        dropped = self._differences.pop(base, None)
        self._bytes -= 0 if dropped is None else len(dropped.content)

    def restart(self) -> None:
        """Forget the differences: the tier starts again from a whole model."""
        self._differences.clear()
        self._bytes, self.is_scaled = 0, False
        self.pinned.clear()
        if self.snapshot is not None and self.snapshot.model != self.digest:
            self.snapshot = None

    def after(self, model: str) -> ContentOffer | None:
        """Return the difference that leads on from ``model``."""
        return self._differences.get(model)

    def window_from(self, model: str, goal: str) -> list[ContentOffer]:
        """Return the differences since ``model`` that fit into one window of bytes together. They
        end at the model ``goal``, if they pass it.
        """
        offers: list[ContentOffer] = []
        num_bytes = 0
        while model not in (goal, self.digest) and (offer := self.after(model)) is not None:
            num_bytes += len(offer.content)
            if num_bytes > self.tier.window_chunks * offer.begin.chunk_bytes:
                break
            offers.append(offer)
            model = offer.model
        return offers

    def leads_on(self, model: str) -> bool:
        """Whether differences lead from this model to what the tier holds, if it is not that."""
        return model == self.digest or model in self._differences

    def share_from(self, model: str) -> float:
        """Return the size of the differences since ``model``, in model sizes; infinite: none."""
        assert self.held is not None, "the tier holds a model"
        num_bytes = 0
        for _ in self._differences:
            if model == self.digest or (difference := self.after(model)) is None:
                break
            num_bytes, model = num_bytes + len(difference.content), difference.model
        return num_bytes / self.held.vector.nbytes if model == self.digest else inf

    def pin(self, head: ContentOffer, now: float) -> Pinned:
        """Keep the tier's current model in memory while nodes rebuild it from ``head``."""
        assert self.held is not None, "the tier holds a model"
        if len(self.pinned) >= PINNED_MAX:
            del self.pinned[min(self.pinned, key=lambda model: self.pinned[model].used_at)]
        self.pinned[self.digest] = Pinned(head, PlaneSource(self.held.vector), now)
        return self.pinned[self.digest]

    @property
    def to_rebuild(self) -> str:
        """The model for the next node that is behind: the tier's, unless too many are pinned."""
        newest = next(reversed(self.pinned), "")
        return newest if len(self.pinned) >= PINNED_MAX and self.leads_on(newest) else self.digest

    def is_far(self, model: str) -> bool:
        """Tell whether rebuilding is cheaper than the differences since ``model``."""
        return self.share_from(model) > REBUILD_SHARE + self.share_from(self.to_rebuild)

    def find(self, seq: int) -> ContentOffer | None:
        """Return what is on offer under this number."""
        heads = (each.head for each in self.pinned.values())
        offers = (self.snapshot, self.sent_snapshot, *heads, *self._differences.values())
        found = (each for each in offers if each is not None and each.begin.seq == seq)
        return next(found, None)

    @property
    def offers_snapshot(self) -> bool:
        """Whether ``snapshot`` still leads to what the tier holds."""
        return self.snapshot is not None and self.leads_on(self.snapshot.model)
