"""An aggregator's end of ``evaluation``: tells each node what it owes, and serves the blobs."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from math import inf

from hetertrain_core.aggregation.pacing.roster import Votes
from hetertrain_core.codec.planes import PlaneSource
from hetertrain_core.evaluation.evaluation import Result
from hetertrain_core.evaluation.messages import (
    Blob,
    BlobChunk,
    Candidate,
    EvaluationPlan,
    EvaluationReport,
    ReportTaken,
    SampledPlan,
    StatisticsWanted,
    key_of,
)
from hetertrain_core.evaluation.pooling import Kind
from hetertrain_core.link.bursts import BURST_BYTES
from hetertrain_core.link.downlink.broadcast import SERVE_SECONDS
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.files import FileRequest
from hetertrain_core.protocol.exchanges.planes import PlaneRequest, check_request, serve
from hetertrain_core.protocol.frames import Message
from hetertrain_core.protocol.messages import GATEWAY_ROLE, STANDBY, NodeState
from hetertrain_core.protocol.traffic import Traffic
from hetertrain_core.protocol.transfer import RETRY_SECONDS_MIN


@dataclass(slots=True)
class EvaluationServer:
    """The plan of one cell, and the nodes that have answered it."""

    nodes: Mapping[str, NodeState]
    """Those that are online; their owner keeps them."""
    publish: Callable[[str, Message], None]
    sign: Callable[[EvaluationPlan], EvaluationPlan]
    traffic: Traffic
    plan: EvaluationPlan | None = None
    may_ask: Callable[[str, bool], bool] = field(default=lambda _node, _has_begun: True)
    """Tells whether a vehicle has the budget for the plan, given whether it was asked before."""
    is_considered: Callable[[str], bool] = field(default=lambda _node: True)
    """Tells whether the plan was made with a vehicle in mind. If not, it waits for the next."""
    _blobs: Mapping[str, Blob] = field(default_factory=dict)
    _answered: dict[Candidate, set[str]] = field(default_factory=dict)
    _asked: set[str] = field(default_factory=set)
    """The nodes that were sent the present candidates."""
    _variants: dict[tuple[Candidate, ...] | None, tuple[str, EvaluationPlan]] = field(
        default_factory=dict
    )
    """Signed plans and their digests, by what a node owes; None stands for the sampled plan."""
    _told: dict[str, tuple[str, float]] = field(default_factory=dict)
    _sources: dict[str, PlaneSource] = field(default_factory=dict)
    _asking: dict[str, FileRequest | PlaneRequest] = field(default_factory=dict)
    _serve_at: float = 0.0
    _is_new: bool = False
    _is_resampled: bool = False

    def offer(self, plan: EvaluationPlan, blobs: Mapping[str, Blob]) -> None:
        """Replace the plan; each node gets it in reply to its next heartbeat, or with the next
        ``tick`` if it is on standby or a gateway, or if the plan has a sample.
        """
        self._is_new = True
        self._is_resampled = isinstance(plan, SampledPlan) or isinstance(self.plan, SampledPlan)
        if self.plan is not None and plan.candidates != self.plan.candidates:
            self._asked.clear()
        self.plan, self._blobs, self._variants = plan, dict(blobs), {}
        self._sources = {n: self._sources.get(n) or PlaneSource(b.vector) for n, b in blobs.items()}
        self._answered = {c: self._answered.get(c, set()) for c in plan.candidates}

    def note(self, results: Iterable[Result]) -> None:
        """Do not ask for these results again."""
        for result in results:
            for candidate, nodes in self._answered.items():
                if (result.version, result.request) == (candidate.version, candidate.request):
                    nodes.add(result.node)

    def acknowledge(self, report: EvaluationReport) -> None:
        """Tell a report's sender that it is taken care of.

        A node that is connected here is still asked if a gateway has answered in its name.
        """
        self.note(result for result in report.results if result.node == report.node)
        if not report.results:
            self.publish(topics.inbox(report.node), StatisticsWanted(kind_max=int(max(Kind))))
        elif report.relays or all(result.request is not None for result in report.results):
            keys = tuple(map(key_of, report.results))
            self.publish(topics.inbox(report.node), ReportTaken(keys=keys))

    def awaited(self) -> list[str]:
        """Name the nodes that are at work, or about to be, and have yet to answer."""
        if (plan := self.plan) is None:
            return []
        plain = EvaluationPlan(description=plan.description, candidates=plan.candidates)
        digests = plan.digest, plain.digest

        def owes(state: NodeState) -> bool:
            if state.role == GATEWAY_ROLE:
                return state.owes or (Votes.of(state).able > 0 and state.plan not in digests)
            return bool((state.active or state.doing in ("loading", STANDBY)) and self._owed(state))

        return [name for name, s in self.nodes.items() if s.plan is not None and owes(s)]

    def _owed(self, state: NodeState) -> tuple[Candidate, ...]:
        node, plan = state.node, self.plan
        is_asked = not isinstance(plan, SampledPlan) or plan.asks(node)
        is_asked = is_asked and self.is_considered(node) and self.may_ask(node, node in self._asked)
        if state.role != GATEWAY_ROLE and not is_asked:
            return ()
        return tuple(each for each, nodes in self._answered.items() if node not in nodes)

    def on_heartbeat(self, state: NodeState, now: float) -> None:
        """Tell a node of the plan, if it wants plans and lacks this one."""
        if state.plan is not None:
            self._tell(state, now)

    def _tell(self, state: NodeState, now: float, *, may_repeat: bool = True) -> None:
        if self.plan is None or not state.evaluates:
            return
        passes_sample = state.role == GATEWAY_ROLE and isinstance(self.plan, SampledPlan)
        owed = None if passes_sample else self._owed(state)
        if owed:
            self._asked.add(state.node)
        if owed not in self._variants:
            plan = self.plan
            if owed is not None:
                plan = EvaluationPlan(description=plan.description, candidates=owed)
            self._variants[owed] = plan.digest, self.sign(plan)
        digest, plan = self._variants[owed]
        told, again_at = self._told.get(state.node, ("", 0.0))
        # Without a new heartbeat, the plan that was sent last says more than the one echoed.
        held = state.plan if may_repeat else told or state.plan
        if held != digest and (told != digest or now >= again_at):
            self._told[state.node] = digest, now + RETRY_SECONDS_MIN
            self.publish(topics.inbox(state.node), plan)

    def ask(self, request: FileRequest | PlaneRequest) -> None:
        """Queue a node's request for a piece of a blob.

        Raises:
            FrameError: it asks for planes that the blob does not have, or for too many.
        """
        if isinstance(request, PlaneRequest):
            if request.model not in self._sources:
                return
            check_request(request, self._sources[request.model])
        if request.node in self.nodes:
            self._asking[request.node] = request

    def forget_signed(self) -> None:
        """Sign each plan again when it is next sent."""
        self._variants.clear()

    def forget(self, node: str) -> None:
        """A node is gone."""
        self._told.pop(node, None)
        self._asking.pop(node, None)

    def tick(self, now: float) -> float:
        """Serve requests in turn, at most a burst in ``SERVE_SECONDS``; return when to go on."""
        if self._is_new:
            self._is_new = False
            for state in self.nodes.values():
                is_quiet = state.role == GATEWAY_ROLE and state.plan is not None
                if self._is_resampled and state.plan is not None:
                    self._tell(state, now, may_repeat=False)
                elif state.doing == STANDBY or is_quiet:
                    self._tell(state, now)
        while self._asking and self._serve_at < now + SERVE_SECONDS:
            num_bytes = self._serve(self._asking.pop(next(iter(self._asking))))
            self._serve_at = max(self._serve_at, now) + SERVE_SECONDS * num_bytes / BURST_BYTES
        return self._serve_at if self._asking else inf

    def _serve_planes(self, asked: PlaneRequest) -> int:
        if (source := self._sources.get(asked.model)) is None:
            return 0
        return serve(asked, source, self.publish, self.traffic)

    def _serve(self, asked: FileRequest | PlaneRequest) -> int:
        if isinstance(asked, PlaneRequest):
            return self._serve_planes(asked)
        blob = self._blobs.get(asked.file)
        if blob is None:
            return 0  # Its next heartbeat brings it the present plan.
        piece = memoryview(blob.read(asked.start, asked.num_bytes))
        for start in range(0, len(piece), asked.chunk_bytes):
            chunk = BlobChunk(
                file=asked.file,
                start=asked.start + start,
                size_bytes=blob.size_bytes,
                payload=piece[start : start + asked.chunk_bytes],
            )
            self.publish(topics.inbox(asked.node), chunk)
        self.traffic.went(len(piece), blob.size_bytes, blob.vector.size)
        return len(piece)
