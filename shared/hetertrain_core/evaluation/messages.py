"""The messages with which a fleet evaluates a model.

What a node trains on is compressed and mixed with its own progress, and a parked car misses it
altogether. So nodes evaluate *candidates*: exact models that stay on offer, named by SHA-256::

    node (``evaluation_client``)                      aggregator (``evaluation_server``)
      | NodeState(plan) ---------------------------------> |
      | <---------------- EvaluationPlan, if it is another |   what this node still owes
      | FileRequest -------------------------------------> |
      | <--------------------------------------- BlobChunk |
      | EvaluationReport, until it is acknowledged ------> |
      | <------------------------------------- ReportTaken |

A large candidate is rebuilt from the version that the node holds (``planes``).
A gateway is both. A node that names no plan in its heartbeat is sent none of this.
In a large fleet, a gateway gets a ``SampledPlan``, and most vehicles get a plan without candidates.

Before a node sends statistics, it asks with an empty ``EvaluationReport``. ``StatisticsWanted``
answers with the kinds that a ``PooledReport`` may have.
"""

import hashlib
from bisect import bisect_left
from dataclasses import dataclass, field, replace
from math import nan
from typing import Annotated

import numpy as np
from pydantic import Field

from hetertrain_core.base.errors import FrameError
from hetertrain_core.codec.payload import Memory, array
from hetertrain_core.evaluation.evaluation import Result
from hetertrain_core.evaluation.pooling import Kind, Statistic
from hetertrain_core.evaluation.sample import PLACES, distance, place_of
from hetertrain_core.learning.metrics import statistics_of, with_statistics
from hetertrain_core.protocol.exchanges.files import FileChunk, FileName
from hetertrain_core.protocol.frames import SPARSE, Message, message
from hetertrain_core.protocol.messages import Certificate, Count, EncodedStatistics, Name, Signature
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.protocol.traffic import FLOAT_BYTES

RESULTS_MAX = 24
"""In one report: it stays under 100 kB."""
WATCHED_MAX = 4096
Place = Annotated[int, Field(ge=0, lt=PLACES)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidate:
    """A model to evaluate."""

    request: Count
    """Rises with each request, and is echoed with ``version``. A model is requested again when its
    results are old, and must then be evaluated again."""
    version: Count
    blob: FileName
    """The file with the exact model: the float32 vector, then the int64 vector."""
    parameters: str = "{}"
    """The task's parameters with which it was trained, as JSON."""


@message(25)
class EvaluationPlan(Message):
    """What a node is to fetch and evaluate.

    A node that evaluates sets ``NodeState.plan`` to an empty string, and then gets a plan whenever
    its own is outdated. It echoes the plan's digest there: BLAKE2b-32 of ``description`` and each
    candidate's ``REQUEST:BLOB``, joined by spaces.

    It fetches the description and each blob with a ``FileRequest`` on the topic of updates, which
    is answered by ``BlobChunk``. It evaluates all candidates of a plan on the same held-out data,
    and sends an ``EvaluationReport``.
    """

    description: FileName
    """The blob that has the job's ``ModelDescription``."""
    candidates: Annotated[tuple[Candidate, ...], Field(max_length=4)] = ()
    """Those that this node has yet to evaluate."""
    signature: Signature = b""
    certificate: Certificate = b""

    @property
    def digest(self) -> str:
        """A short name, for heartbeats."""
        text = " ".join([self.description, *(f"{c.request}:{c.blob}" for c in self.candidates)])
        return hashlib.blake2b(text.encode(), digest_size=4).hexdigest()


@message(39)
class SampledPlan(EvaluationPlan):
    """A gateway's plan for a round in which only some vehicles are asked."""

    start: Place
    width: Place
    """The vehicles on this many places from ``start`` are asked; see ``evaluation.sample``."""
    watched: Annotated[tuple[Place, ...], Field(max_length=WATCHED_MAX)] = ()
    """The places of further vehicles that are asked, in ascending order."""

    @property
    def digest(self) -> str:
        """A short name, which also changes with the sample."""
        plain = EvaluationPlan(description=self.description, candidates=self.candidates)
        text = " ".join(map(str, (plain.digest, self.start, self.width, *self.watched)))
        return hashlib.blake2b(text.encode(), digest_size=4).hexdigest()

    def asks(self, node: str) -> bool:
        """Tell whether a vehicle is to evaluate the candidates."""
        place = place_of(node)
        index = bisect_left(self.watched, place)
        return distance(self.start, place) < self.width or place in self.watched[index : index + 1]


@message(26)
class BlobChunk(FileChunk):
    """A part of a blob that was asked for."""


@message(27)
class EvaluationReport(Message):
    """A vehicle's own results, or those of a gateway's cell.

    The node repeats it with a backoff from 5 to 300 seconds until ``ReportTaken`` names the result.
    A node that cannot evaluate reports a ``failure``, or the round waits for it.
    """

    node: Name
    results: Annotated[tuple[Result, ...], Field(max_length=RESULTS_MAX)]
    signature: Signature = b""
    certificate: Certificate = b""

    @property
    def relays(self) -> bool:
        """Whether it speaks for other nodes, which is a gateway's right."""
        return any(result.node != self.node for result in self.results)


@message(37)
class PooledReport(EvaluationReport):
    """A report with the statistics of each of its results.

    A node first sends an ``EvaluationReport`` without results, and uses this message only if
    ``StatisticsWanted`` answers. It asks again after a new connection or an unanswered report.
    """

    statistics: Annotated[tuple[EncodedStatistics, ...], Field(max_length=RESULTS_MAX)]
    """For each result, a ``Statistic`` by metric. One of more than 8,192 bytes in all is
    ignored."""

    def joined(self) -> EvaluationReport:
        """Return it with the statistics validated, and inside the results' metrics.

        Raises:
            FrameError: they do not match.
        """
        if len(self.statistics) != len(self.results):
            raise FrameError("header", "PooledReport.statistics: not one for each result")
        pairs = zip(self.results, self.statistics, strict=True)
        results = (replace(r, metrics=with_statistics(r.metrics, each)) for r, each in pairs)
        return EvaluationReport(node=self.node, results=tuple(map(checked, results)))


def checked(result: Result) -> Result:
    """Validate a received result's statistics. A metric with impossible ones becomes NaN."""
    for name, content in statistics_of(result.metrics).items():
        try:
            is_its_own = Statistic.from_bytes(content).admits(result.metrics[name])
            problem = "" if is_its_own else "they contradict its value"
        except ValueError as error:
            problem = str(error)
        if problem:
            failure = f"invalid statistics of {name}: {problem}"
            result = replace(result, metrics=result.metrics | {name: nan}, failure=failure)
    return result


@message(38)
class StatisticsWanted(Message):
    """The answer to an ``EvaluationReport`` without results: this aggregator takes a
    ``PooledReport``."""

    kind_max: Count = field(default=int(Kind.QUANTILE), metadata=SPARSE)
    """The highest ``Kind`` that it knows. A metric of a higher kind is sent as a number alone."""


ResultKey = tuple[Name, int, Count | None]


def key_of(result: Result) -> ResultKey:
    """Return what tells a result from all others."""
    return result.node, result.version, result.request


@message(28)
class ReportTaken(Message):
    """These results need not be sent again."""

    keys: Annotated[tuple[ResultKey, ...], Field(max_length=RESULTS_MAX)]
    """The node, version and request of each result."""


@dataclass(slots=True)
class Blob:
    """Bytes that begin with a float32 vector, which may lie in memory shared with a trainer. A
    candidate's ``tail`` has its int64 values; a description is all tail. Little-endian.
    """

    vector: Memory = field(default_factory=lambda: array(0))
    tail: bytes = b""
    _filled: int = 0

    @classmethod
    def of(cls, checkpoint: Checkpoint) -> Blob:
        """Wrap a model, without copying its vector."""
        return cls(checkpoint.vector, checkpoint.integers.astype("<i8").tobytes())

    @classmethod
    def filled(cls, vector: Memory) -> Blob:
        """Wrap a vector that has arrived; ``append`` then adds to the tail."""
        return cls(vector, b"", vector.size)

    @property
    def size_bytes(self) -> int:
        """Of the whole."""
        return FLOAT_BYTES * self.vector.size + len(self.tail)

    @property
    def integers(self) -> tuple[int, ...]:
        """A candidate's integer buffers."""
        return tuple(np.frombuffer(self.tail, "<i8", len(self.tail) // 8).tolist())

    def name(self) -> str:
        """Return its SHA-256."""
        hasher, step = hashlib.sha256(), 1 << 20
        for start in range(0, self.size_bytes, step):
            hasher.update(self.read(start, step))
        return hasher.hexdigest()

    def read(self, start: int, num_bytes: int) -> bytes:
        """Return a part; fewer bytes at the end."""
        first, skipped = divmod(start, FLOAT_BYTES)
        floats = self.vector[first : (start + num_bytes) // FLOAT_BYTES + 1].tobytes()
        part = floats[skipped : skipped + num_bytes]
        in_tail = max(0, start - FLOAT_BYTES * self.vector.size)
        return part + self.tail[in_tail : in_tail + num_bytes - len(part)]

    def append(self, content: bytes | memoryview) -> None:
        """Take the next bytes of a download."""
        pending = self.tail + bytes(content)
        count = min(len(pending) // FLOAT_BYTES, self.vector.size - self._filled)
        self.vector[self._filled : self._filled + count] = np.frombuffer(pending, "<f4", count)
        self._filled += count
        self.tail = pending[FLOAT_BYTES * count :]
