"""A node's end of ``evaluation``: fetches what its plan names, and delivers results.

All of it is in memory, so evaluating writes nothing to a vehicle's flash. After a restart the
aggregator asks again for what it has not stored. An evaluated model stays for a while, because the
next round asks for the best one again. A gateway that works offline saves its state itself.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import accumulate, islice
from math import inf

from hetertrain_core.base.errors import FrameError
from hetertrain_core.base.retry import retry_seconds
from hetertrain_core.codec import Tensor
from hetertrain_core.codec.payload import Memory, array
from hetertrain_core.codec.planes import MODEL_VALUES_MIN
from hetertrain_core.evaluation.evaluation import Result
from hetertrain_core.evaluation.messages import (
    RESULTS_MAX,
    Blob,
    BlobChunk,
    Candidate,
    EvaluationPlan,
    EvaluationReport,
    PooledReport,
    ReportTaken,
    ResultKey,
    StatisticsWanted,
    key_of,
)
from hetertrain_core.evaluation.pooling import Kind
from hetertrain_core.learning.metrics import statistics_of
from hetertrain_core.learning.tiers import Tier
from hetertrain_core.protocol.description import TEXT_BYTES_MAX, ModelDescription
from hetertrain_core.protocol.exchanges.files import Download
from hetertrain_core.protocol.exchanges.planes import CandidatePlanes, Fetch, replica_of
from hetertrain_core.protocol.frames import Message
from hetertrain_core.protocol.messages import CELL_NODES_MAX, NodeState
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.protocol.transfer import RETRY_SECONDS_MIN

UNSENT_MAX = 4 * CELL_NODES_MAX
RETRY_SECONDS_MAX = 300.0
KEEP_SECONDS = 3600.0
"""An evaluated model stays in memory for so long, unless a round begins that does not have it."""
REPORT_STATISTICS_BYTES_MAX = 32 << 10
Notice = EvaluationPlan | BlobChunk | CandidatePlanes | ReportTaken | StatisticsWanted


@dataclass(frozen=True, slots=True)
class Fetched:
    """The plan, its blobs, the codec or pooled values have changed, or a fetch awaits its base."""


@dataclass(frozen=True, slots=True)
class Base:
    """What a node can rebuild a large candidate from."""

    held: Checkpoint | None = None
    has_planes: bool = False
    """Whether the aggregator serves planes."""
    is_behind: bool = False
    """Whether a much newer version is on its way."""


@dataclass(slots=True)
class EvaluationClient:
    """One node's plan, blobs and undelivered results."""

    new_memory: Callable[[int], Memory] = array
    plan: EvaluationPlan | None = None
    description: ModelDescription | None = None
    blobs: dict[str, Blob] = field(default_factory=dict)
    """Those that are complete and verified."""
    unsent: dict[ResultKey, Result] = field(default_factory=dict)
    has_trainer: bool = False
    """Whether the driver supplies the task's initial weights to a fetch that awaits its base."""
    tensors: tuple[Tensor, ...] = ()
    """Those of the newest description; empty: there was none."""
    fetch: Fetch | None = None
    """The vector of a large candidate. Its integers follow as the end of the blob."""
    _answered: dict[Candidate, Result] = field(default_factory=dict)
    """The node's own newest results: another cell's aggregator may ask for them again."""
    _kept: dict[str, Blob] = field(default_factory=dict)
    """The models of this round that are evaluated already."""
    _kept_until: float | None = None
    """When they are freed; None: ``due`` has not been called since the last one was added."""
    _download: tuple[Download, Blob] | None = None
    _lacked_planes: bool = False
    """A large candidate was begun whole, before the aggregator had shown that it serves planes."""
    _report_at: float = 0.0
    _num_unanswered: int = 0
    _kind_max: int | None = None
    """The highest kind of statistics that the aggregator takes; None: it is to be asked."""

    @property
    def open(self) -> list[Candidate]:
        """The plan's candidates that this node has not evaluated."""
        return [c for c in self.plan.candidates if c not in self._answered] if self.plan else []

    @property
    def lacks(self) -> str | None:
        """The next blob to fetch."""
        return next((name for name in self._wanted() if name not in self.blobs), None)

    def _wanted(self) -> list[str]:
        return [] if self.plan is None else [self.plan.description, *(c.blob for c in self.open)]

    def answer(self, candidate: Candidate, result: Result) -> None:
        """Deliver the node's own result."""
        self._answered = dict(list(self._answered.items())[-3:]) | {candidate: result}
        blob = self.blobs.pop(candidate.blob, None)
        # A failure may have been for want of memory.
        if blob is not None and not result.failure:
            self._kept[candidate.blob], self._kept_until = blob, None
        self.deliver(result)

    def deliver(self, result: Result) -> None:
        """Send a result until it is acknowledged."""
        self.unsent[key_of(result)] = result
        if len(self.unsent) > UNSENT_MAX:
            del self.unsent[next(iter(self.unsent))]

    def restore(self, plan: EvaluationPlan, read: Callable[[str], bytes]) -> None:
        """Begin with a plan that a gateway has saved; ``read`` returns a blob by its name.

        Raises:
            FrameError, LayoutError: a blob is damaged. It is fetched again with those after it.
        """
        self.plan = plan
        while (name := self.lacks) is not None:
            blob = Blob(self.new_memory(self.description.layout.size if self.description else 0))
            blob.append(read(name))
            self._complete(Download(name), blob, plan, -inf)

    def resume(self) -> None:
        """Repeat at once what may have been lost with a connection."""
        self._kind_max = None
        self._report_at, self._num_unanswered = 0.0, 0
        if self._download is not None:
            self._download[0].ask_at = 0.0
        if self.fetch is not None:
            self.fetch.resume(0.0)

    def handle(self, message: Notice, now: float) -> bool:
        """Take what the aggregator says; return whether that is a ``Fetched``.

        Raises:
            FrameError, LayoutError: a blob is not what the plan names.
        """
        match message:
            case EvaluationPlan():
                self._handle_plan(message)
                return True
            case BlobChunk():
                return self._handle_chunk(message, now)
            case CandidatePlanes():
                return self._handle_planes(message, now)
            case StatisticsWanted():
                if self._kind_max is None:
                    self._kind_max = message.kind_max
                    self._report_at, self._num_unanswered = 0.0, 0
                return False
            case ReportTaken():
                for key in message.keys:
                    if self.unsent.pop(key, None) is not None:
                        self._report_at, self._num_unanswered = 0.0, 0
                if not self.unsent and (self._kind_max or 0) < max(Kind):
                    self._kind_max = None  # It may be updated meanwhile.
                return False

    def _handle_plan(self, plan: EvaluationPlan) -> None:
        before, self.plan = self.plan.candidates if self.plan else (), plan
        if any(each not in before for each in self.open):  # Else it is the rest of the same round.
            self._take_up_kept()
        self.blobs = {name: self.blobs[name] for name in self._wanted() if name in self.blobs}
        if plan.description not in self.blobs:
            self.description = None
        if self._download is not None and self._download[0].file not in self._wanted():
            self._download = None
        if self.fetch and (self.fetch.model not in self._wanted() or self.description is None):
            self.fetch = None
        for candidate in plan.candidates:
            if candidate in self._answered:
                self.deliver(self._answered[candidate])

    def _take_up_kept(self) -> None:
        """Use the kept models that the plan asks for again, and free those of an earlier round."""
        kept, self._kept = self._kept, {}
        for name in kept.keys() & self._wanted():
            if kept[name].name() == name:  # A trainer may have written to it.
                self.blobs[name] = kept[name]

    def _handle_planes(self, planes: CandidatePlanes, now: float) -> bool:
        fetch, job = self.fetch, self.description
        if fetch is None or job is None or self.plan is None or not fetch.on_planes(planes, now):
            return False
        blob = Blob.filled(fetch.replica.vector)
        self.fetch, self._download = None, (Download(fetch.model, blob.size_bytes), blob)
        return not job.layout.integer_size and self._complete(*self._download, self.plan, now)

    def _handle_chunk(self, chunk: BlobChunk, now: float) -> bool:
        if self._download is None or self.plan is None:
            return False
        download, blob = self._download
        blob.append(download.take(chunk, now))
        is_over = download.size_bytes is not None and download.num_bytes >= download.size_bytes
        if not is_over and len(blob.tail) <= TEXT_BYTES_MAX:
            return False
        return self._complete(download, blob, self.plan, now)

    def _complete(self, download: Download, blob: Blob, plan: EvaluationPlan, now: float) -> bool:
        # Unless all is well, it begins again after a pause: a node pays for each attempt.
        self._download = Download(download.file, ask_at=now + RETRY_SECONDS_MAX), Blob(blob.vector)
        if blob.name() != download.file:
            raise FrameError("digest", f"blob {download.file} was damaged in transit")
        if download.file == plan.description:
            described = ModelDescription.from_bytes(blob.tail)
            try:
                self.new_memory(described.layout.size)  # It costs nothing until it is written to.
            except MemoryError:
                raise FrameError("size", "there is no memory for the described model") from None
            self.description, self.tensors = described, described.layout.tensors()
        self.blobs[download.file], self._download = blob, None
        return True

    def due(
        self,
        state: NodeState,
        tier: Tier,
        packet_bytes_max: int | None,
        now: float,
        base: Base | None = None,
    ) -> Iterator[Message]:
        """Yield what to send now; a node that may not train fetches nothing."""
        self._expire_kept(now)
        if self.unsent and now >= self._report_at:
            if self._num_unanswered:
                self._kind_max = None  # No answer came: it may be another aggregator by now.
            self._num_unanswered += 1
            seconds = retry_seconds(self._num_unanswered, RETRY_SECONDS_MIN, RETRY_SECONDS_MAX)
            self._report_at = now + seconds
            yield self._report(state.node, packet_bytes_max)
        if not state.evaluates:
            return
        base = base or Base()
        if not base.has_planes:
            self.fetch = None
        elif self._lacked_planes and self.description is not None:
            self._download, self._lacked_planes = None, False
        if self._download is None and self.fetch is None and (name := self.lacks) is not None:
            self._begin(name, base)
        if self.fetch is not None and now >= self.fetch.ask_at:
            yield self.fetch.request(state.node, tier, packet_bytes_max, now)
        if self._download is not None and now >= self._download[0].ask_at:
            yield self._download[0].request(state.node, tier, packet_bytes_max, now)

    def _expire_kept(self, now: float) -> None:
        if self._kept_until is None:
            self._kept_until = now + KEEP_SECONDS
        elif now >= self._kept_until:
            self._kept.clear()

    def _begin(self, name: str, base: Base) -> None:
        if self.description is None:
            self._download = Download(name), Blob()
        elif (size := self.description.layout.size) < MODEL_VALUES_MIN or not base.has_planes:
            self._download = Download(name), Blob(self.new_memory(size))
            self._lacked_planes = size >= MODEL_VALUES_MIN
        elif not base.is_behind:
            held, is_initial = base.held, any(c.blob == name and not c.version for c in self.open)
            replica = replica_of(held.vector if held else None, self.new_memory(size))
            awaits_base = self.has_trainer and (held is None or (is_initial and held.version > 0))
            self.fetch = Fetch(name, replica, is_candidate=True, awaits_base=awaits_base)

    def _report(self, node: str, packet_bytes_max: int | None) -> EvaluationReport:
        results = tuple(islice(self.unsent.values(), RESULTS_MAX))
        statistics = tuple(statistics_of(result.metrics) for result in results)
        if self._kind_max is not None:  # An unknown kind would cost the node its value.
            known = [bytes([kind]) for kind in Kind if kind <= self._kind_max]
            statistics = tuple({n: s for n, s in e.items() if s[:1] in known} for e in statistics)
        if not any(statistics):
            return EvaluationReport(node=node, results=results)
        if self._kind_max is None:
            return EvaluationReport(node=node, results=())
        room = min(REPORT_STATISTICS_BYTES_MAX, (packet_bytes_max or inf) / 2)
        sizes = accumulate(sum(map(len, each.values())) for each in statistics)
        count = max(sum(size <= room for size in sizes), 1)
        return PooledReport(node=node, results=results[:count], statistics=statistics[:count])

    def wake_at(self, state: NodeState) -> float:
        """Return when to call ``due``."""
        transfer = self._download[0] if self._download else self.fetch
        asks_at = transfer.ask_at if transfer and state.evaluates else inf
        return min(asks_at, self._report_at if self.unsent else inf)
