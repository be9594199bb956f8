"""Which updates may be merged: the admission gate, and the memory of what was merged already.

The same gate stands wherever updates are merged, at a gateway and in the cloud. It returns a
verdict with a reason for each update, good or bad; nothing that a node sends can raise past it.
"""

from bisect import bisect_right
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from operator import itemgetter

from hetertrain_core import codec
from hetertrain_core.base.errors import NonFiniteError, PayloadError
from hetertrain_core.learning.layout import LAYOUT_OF_RUN, WHOLE
from hetertrain_core.learning.policy import Statistics
from hetertrain_core.protocol.messages import (
    DETAIL_CHARACTERS_MAX,
    Begin,
    Content,
    Reason,
    Update,
    UpdateOutcome,
    Verdict,
)

EXAMPLES_MAX = 1 << 40
STEPS_MAX = 1 << 32
GAPS_NODE_MAX = 1 << 13
"""So many of one node."""
GAPS_MAX = 1 << 17
"""So many gaps in the numbers of all nodes together are remembered: 20 MiB of memory, and 4 MiB
beside a checkpoint.
"""


@dataclass(slots=True)
class Seen:
    """The (node, seq) pairs that were merged: per node a floor below which all count as seen, and
    the runs of numbers above it.

    A node counts without gaps, so what it sent one gateway in a day without the cloud is one run,
    and another's work of it between leaves just two: late work is told from repeated work. A node
    that passes a stop without its cloud each round leaves a gap each time, until that stop is back.

    Beyond ``GAPS_NODE_MAX`` a node gives up its oldest gap, and beyond ``GAPS_MAX`` in all the node
    with the most does: what would have filled the gap counts as merged. Work can be lost there, and
    is never counted twice. So nodes that leave gaps on purpose cost the others none of theirs.
    """

    floors: dict[str, int] = field(default_factory=dict)
    above: dict[str, list[list[int]]] = field(default_factory=dict)
    """By node: [first, last] of each run, in order, with a gap between any two."""
    num_gaps: int = 0
    refused: dict[str, int] = field(default_factory=dict)
    """By node, the newest number that was refused."""

    def __contains__(self, key: tuple[str, int]) -> bool:
        node, seq = key
        if seq <= self.floors.get(node, -1):
            return True
        runs = self.above.get(node, ())
        place = bisect_right(runs, seq, key=itemgetter(0))
        return place > 0 and seq <= runs[place - 1][1]

    def newest(self, node: str) -> int:
        """Return a node's highest number, or -1 if it has none."""
        runs = self.above.get(node)
        return runs[-1][1] if runs else self.floors.get(node, -1)

    def add(self, key: tuple[str, int]) -> None:
        """Remember one pair."""
        if key in self:
            return
        node, seq = key
        runs = self.above.setdefault(node, [])
        place = bisect_right(runs, seq, key=itemgetter(0))
        continues = place > 0 and runs[place - 1][1] == seq - 1
        leads_on = place < len(runs) and runs[place][0] == seq + 1
        if continues and leads_on:
            runs[place - 1][1] = runs.pop(place)[1]
            self.num_gaps -= 1
        elif continues:
            runs[place - 1][1] = seq
        elif leads_on:
            runs[place][0] = seq
        else:
            runs.insert(place, [seq, seq])
            self.num_gaps += len(runs) > 1
            if len(runs) > GAPS_NODE_MAX:
                self._give_up_oldest(node)
            elif self.num_gaps > GAPS_MAX:
                self._give_up_oldest(max(self.above, key=lambda name: len(self.above[name])))

    def _give_up_oldest(self, node: str) -> None:
        self.floors[node] = self.above[node].pop(0)[1]
        self.num_gaps -= 1

    def note(self, verdict: Verdict) -> None:
        """Remember what became of an update or partial."""
        key = (verdict.node, verdict.seq)
        if verdict.is_refusal:
            self.refuse(key)
        else:
            self.add(key)

    def refuse(self, key: tuple[str, int]) -> None:
        """Note a refusal. Until the node's next one, a gateway to which it offered the same update
        may still bring it; from then on it counts as merged, or each refusal would leave a gap for
        good.
        """
        node, seq = key
        before = self.refused.get(node, seq)
        if before != seq:
            self.add((node, before))
        self.refused[node] = seq

    def to_plain(self) -> dict[str, tuple[int, list[list[int]]]]:
        """Return as plain data: per node the floor, and the runs above it."""
        return {
            node: (self.floors.get(node, -1), [[*run] for run in runs])
            for node, runs in self.above.items()
        }

    @classmethod
    def from_plain(cls, plain: Mapping[str, tuple[int, list[list[int]]]]) -> Seen:
        """Rebuild from ``to_plain``."""
        seen = cls()
        for node, (floor, runs) in plain.items():
            seen.floors[node], seen.above[node] = floor, [[*run] for run in runs]
        seen.num_gaps = sum(max(len(runs) - 1, 0) for runs in seen.above.values())
        return seen


@dataclass(frozen=True, slots=True)
class Gate:
    """Admits updates of one layout and one run."""

    layout: str
    size: int
    integer_size: int
    max_lag: int
    run_id: str = ""
    """Names the run of versions. A job that starts again, or from an older version, starts another
    run, in which the same numbers mean other models."""
    name_at: Callable[[int], str] = field(default=lambda _index: "", compare=False, repr=False)
    """Returns the name of the tensor at a place of the vector; empty: it is not known."""

    def examine(
        self,
        update: Update,
        version: int,
        statistics: Mapping[int, Statistics],
        seen: Seen,
    ) -> codec.Decoded | Verdict:
        """Return the decoded delta of an update that can be merged, or the verdict that refuses it.
        ``aggregation.norm_budget`` tells whether it may.

        ``version`` is the current one; ``statistics`` are those of the versions that an update may
        start from.
        """
        refusal = self._refuse_header(update, version, statistics, seen)
        if refusal is not None:
            return refusal
        try:
            delta = codec.parse(update.payload, self.size)
        except NonFiniteError as error:
            return quarantine(update, Reason.NON_FINITE, f"payload: {error}")
        except PayloadError as error:
            return quarantine(update, Reason.PAYLOAD, f"payload: {error}")
        peak, limit = delta.peak(), statistics[update.base_version].value_limit
        if not peak <= limit:
            name = self.name_at(int(abs(delta.dense()).argmax()))
            where = f" in tensor {name!r}" if name else ""
            detail = f"a delta of {peak:g}{where} is over {limit:g}, or not finite"
            return quarantine(update, Reason.TOO_LARGE, detail, measured=peak, limit=limit)
        start, end = update.covers
        is_range = start < end <= WHOLE[1]
        if not is_range or (update.covers != WHOLE and delta.reaches_beyond(start, end)):
            detail = f"there is more than the values {start} to {end} that it covers"
            return quarantine(update, Reason.PAYLOAD, detail)
        return delta

    def _refuse_header(
        self, update: Update, version: int, statistics: Mapping[int, Statistics], seen: Seen
    ) -> Verdict | None:
        base, lag = update.base_version, version - update.base_version
        if (update.node, update.seq) in seen:
            return duplicate(update)
        is_other = update.layout not in (self.layout, LAYOUT_OF_RUN)
        if is_other or len(update.integers) != self.integer_size:
            detail = f"layout {update.layout} is not the job's {self.layout}"
            return reject(update, Reason.LAYOUT, detail)
        if update.run_id != self.run_id:
            detail = f"base {update.run_id} is not of this run, {self.run_id}"
            return reject(update, Reason.RUN_ID, detail)
        if not 0 < update.examples <= EXAMPLES_MAX or not 0 < update.steps <= STEPS_MAX:
            detail = "examples and steps must be positive and plausible"
            return quarantine(update, Reason.COUNTS, detail)
        if lag < 0:
            return reject(update, Reason.BASE_AHEAD, f"base version {base} is ahead of {version}")
        if lag > self.max_lag or base not in statistics:
            detail = f"staleness {lag} is over {self.max_lag}"
            return reject(update, Reason.LAG, detail, measured=lag, limit=self.max_lag)
        return None


def _refuse(
    outcome: UpdateOutcome,
    content: Content | Begin,
    reason: Reason,
    detail: str,
    base_version: int | None = None,
    measured: float | None = None,
    limit: float | None = None,
) -> Verdict:
    if base_version is None and isinstance(content, Update):
        base_version = content.base_version
    return Verdict(
        node=content.node,
        seq=content.seq,
        outcome=outcome,
        reason=reason,
        detail=detail[:DETAIL_CHARACTERS_MAX],
        base_version=base_version,
        measured=measured,
        limit=limit,
    )


reject = partial(_refuse, UpdateOutcome.REJECTED)
quarantine = partial(_refuse, UpdateOutcome.QUARANTINED)


def accept(content: Content) -> Verdict:
    """Return the verdict on what was merged."""
    return Verdict(node=content.node, seq=content.seq, outcome=UpdateOutcome.MERGED)


def duplicate(content: Content) -> Verdict:
    """Return the verdict on what was merged before."""
    return Verdict(node=content.node, seq=content.seq, outcome=UpdateOutcome.DUPLICATE)
