"""Which nodes differ from the fleet. ``harm`` decides which of them are suspended. Pure.

::

    sound --differs twice in a row--> named --unrelated, and the others suffer--> suspended
      ^                                 |                                             |
      +--------------------------- two good results in a row -------------------------+

A round brings up to two results of a node: for the challenger and for the best version. The
latter repeats what is known, unless the node's last evidence is an hour old.
"""

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field, replace
from math import inf

from hetertrain_cloud.evaluation.rounds import FRESH_SECONDS, ROSTER_SECONDS, RoundEntry
from hetertrain_cloud.evaluation.routes import Routes
from hetertrain_cloud.store.suspects import Suspect
from hetertrain_core.evaluation.evaluation import Headline, Result
from hetertrain_core.evaluation.outliers import OutlierEvidence, compare

IN_A_ROW = 2
SPAN_UPDATES, LEARNT_SHARE = 3, 0.05
"""The model is learning a node's data if its error falls by this share in a *span*, which lasts
for two results and this many of the node's updates."""
SUSPECTS_MAX = 1000
"""The most outliers that are tracked. More would indicate a faulty task, not faulty nodes."""
VERSIONS_KEPT = 8


@dataclass(slots=True)
class OutlierWatch:
    """Tracks the outliers among one job's nodes. Only ``suspects`` must survive a restart."""

    suspects: dict[str, Suspect] = field(default_factory=dict)
    routes: Routes = field(default_factory=Routes)
    is_watched: Callable[[Result], bool] = field(default=lambda _result: False)
    """Tells whether a result is from outside its round's sample."""
    memory_seconds: float = ROSTER_SECONDS
    """A suspect that is not suspended is forgotten after this time without new evidence."""
    _sound: dict[str, int] = field(default_factory=dict)
    """For each node, the newest evaluated version that the node cannot have harmed."""
    _newest: dict[str, tuple[int, int]] = field(default_factory=dict)
    _judged_at: dict[str, float] = field(default_factory=dict)
    _trained_in: dict[str, tuple[int, ...]] = field(default_factory=dict)
    """For each node, the versions with its last ``SPAN_UPDATES`` updates."""

    def __post_init__(self) -> None:
        self._newest = {node: each.newest for node, each in self.suspects.items()}
        self._judged_at = {node: each.at for node, each in self.suspects.items()}

    @property
    def suspended(self) -> frozenset[str]:
        """The names of the suspended nodes, whose updates and results do not count."""
        return frozenset(node for node, each in self.suspects.items() if each.is_suspended)

    @property
    def doubted(self) -> frozenset[str]:
        """The names of the nodes that may be faulty, since their newest result was unrelated."""
        found = self.suspects.items()
        return frozenset(n for n, each in found if each.num_unrelated and each.trial != "passed")

    @property
    def kept(self) -> set[int]:
        """The versions from before each outlier began to differ, which are kept for a rollback."""
        versions = {s.sound_version for s in self.suspects.values() if s.sound_version is not None}
        return set(sorted(versions)[:VERSIONS_KEPT])

    def meet(self, node: str, version: int) -> None:
        """Note that a node joins when ``version`` is the newest candidate."""
        self._sound.setdefault(node, version)

    def count(self, nodes: Iterable[str], version: int) -> None:
        """Note that a version has an update for each of these names."""
        for node in nodes:
            self._trained_in[node] = (*self._trained_in.get(node, ()), version)[-SPAN_UPDATES:]

    def judge(
        self,
        entries: Iterable[RoundEntry],
        headline: Headline,
        now: float,
        trusted: Collection[str],
        untrained: Collection[int] = (0,),
    ) -> None:
        """Update ``suspects`` with the results that have not been judged yet.

        Args:
            entries: the evaluated versions. Incomplete evaluations are skipped.
            headline: the job's metric.
            now: the job's elapsed seconds.
            trusted: nodes that the operator has included, and that are never suspects.
            untrained: the versions with an initial model. Only an agreement says something about a
                node there, as that of a pretrained model does.
        """
        ranked = sorted(entries, key=lambda each: each.candidate.version)
        for place, entry in enumerate(ranked, 1):
            if not entry.is_complete:
                continue
            # A round also evaluates the best version again, which may be from before the model
            # learnt a node's data. The round's newer version then speaks for the node.
            is_superseded = any(each.requested_at >= entry.requested_at for each in ranked[place:])
            watched = {node for node, each in entry.results.items() if self.is_watched(each)}
            for node, evidence in compare(headline, entry.results.values(), watched).items():
                if evidence.version in untrained and evidence.agreement is None:
                    continue
                # Any gateway can name a vehicle, so only the usual route suspends or readmits it.
                is_usual = self.routes.is_usual(node, entry.route(node))
                if not is_usual and node in self.suspects and self.suspects[node].is_suspended:
                    continue
                request, version = before = self._newest.get(node, (0, 0))
                newest = (
                    max(request, entry.results[node].request or 0),
                    max(version, evidence.version),
                )
                self._newest[node] = newest
                is_recent = now - self._judged_at.get(node, -inf) <= FRESH_SECONDS
                is_repeat = is_recent or is_superseded
                if newest != before and (evidence.version > version or not is_repeat):
                    self._judged_at[node] = now
                    self._on_evidence(node, evidence, now, is_usual=is_usual)
        self.suspects = {
            node: each
            for node, each in self.suspects.items()
            if node not in trusted and (each.is_suspended or now - each.at <= self.memory_seconds)
        }

    def _on_evidence(
        self, node: str, evidence: OutlierEvidence, now: float, *, is_usual: bool
    ) -> None:
        known, newest = self.suspects.get(node), self._newest[node]
        if evidence.differs:
            if known is None and len(self.suspects) >= SUSPECTS_MAX:
                return
            sound = self._sound.get(node)
            known = known or Suspect(evidence=evidence, sound_version=sound, at=now, newest=newest)
            differing = known.num_differing + 1
            unrelated = known.num_unrelated
            if is_usual and (evidence.agreement is not None or evidence.is_unrelated):
                unrelated = unrelated + 1 if evidence.is_unrelated else 0
            self.suspects[node] = replace(
                self._follow_learning(node, known, evidence),
                evidence=evidence,
                at=now,
                newest=newest,
                num_differing=differing,
                num_unrelated=unrelated,
                num_good=0,
                is_named=known.is_named or differing >= IN_A_ROW,
            )
        elif known is None:
            if evidence.agreement is not None or not evidence.is_worse:
                self._sound[node] = max(self._sound.get(node, 0), evidence.version)
        elif _clears(evidence, known.evidence):
            self.suspects[node] = replace(
                known, newest=newest, num_differing=0, num_unrelated=0, num_good=known.num_good + 1
            )
            if known.num_good + 1 >= IN_A_ROW:
                del self.suspects[node]

    def _follow_learning(self, node: str, known: Suspect, evidence: OutlierEvidence) -> Suspect:
        """Begin the suspect's first span, or end its present one if that is long enough."""
        if known.span_start is not None:
            version, error = known.span_start
            num_updates = sum(each > version for each in self._trained_in.get(node, ()))
            if evidence.version <= version or num_updates < SPAN_UPDATES:
                return known
            is_stalled = evidence.error > (1 - LEARNT_SHARE) * error
            known = replace(known, is_stalled=is_stalled, num_spans=known.num_spans + 1)
        return replace(known, span_start=(evidence.version, evidence.error))


def _clears(evidence: OutlierEvidence, against: OutlierEvidence) -> bool:
    """Tell whether a normal result counts towards clearing a suspected node.

    If the evidence ``against`` the node has an agreement, a result without one does not refute it.
    """
    return evidence.agreement is not None or against.agreement is None
