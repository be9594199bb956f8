"""Decides by the other nodes' results who is suspended, and whether the job rolls back. No IO.

A node whose data the model does not explain may be faulty, or the only one of its kind. It is
suspended only if the others suffer, which their error on earlier versions shows:

- It has doubled. The job then also rolls back, since a suspension undoes no update.
- It has risen, and the model has had time to learn the node's data. A node that contradicts the
  fleet gets no such time, and its harm is rolled back too.
- A fault that was there from the start raises no error, but keeps it from falling. That is assumed
  of a crowd of nodes whose own errors do not fall, unless the model was about as good before them.

A suspended node cannot teach the model its data. If it may be healthy, its first suspension is
therefore a *trial*: it returns once the others stop improving, when any harm shows as a rise.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from hetertrain_cloud.evaluation.rounds import Rounds
from hetertrain_cloud.evaluation.watch import IN_A_ROW
from hetertrain_cloud.store.suspects import OwnRollback, Suspect
from hetertrain_core.evaluation.evaluation import Headline, Result
from hetertrain_core.evaluation.outliers import error_ratio, has_learnt

HARM_FACTOR = 2.0
"""A harmed version has at least this multiple of an earlier one's error."""
CHANGE_FACTOR = 1.15
"""Two errors within this factor of each other count as equal."""
WEIGHT_SHARE_MIN = 1 / 32
"""Unrelated nodes that are a smaller share of the fleet are suspended only for a doubled error.
Clipping leaves them little influence, and the model learns a rare kind of vehicle slowly."""
CROWD_SHARE = 1 / 8
"""Unrelated nodes that are more than this share of the fleet hold the others back."""
RELATED_AGREEMENT_MIN = 0.01
"""A harmful node with less agreement than this is faulty beyond doubt."""
CONTRARY_AGREEMENT = -0.15
"""A node at or below this contradicts the fleet, and gets no time to be learnt. The model would
learn the fault for its kind of vehicle, and the sound ones of that kind would then seem faulty.
A reversed target gives an RMSE an agreement of only -0.4 to -0.2."""
LEARNING_SPANS = 3
"""For this many spans, a node whose error falls may raise the others' by less than double."""
TRIAL_ROUNDS = 2
"""A trial ends when the others' error has been steady for this many rounds."""
ROLLBACKS_MAX = 100
COMMON_SHARE_MIN = 0.25
"""An earlier version is compared only if this share of a sample has evaluated it too."""


@dataclass(frozen=True, slots=True)
class Harm:
    """What the results of a job's other nodes say about its suspects."""

    rounds: Rounds
    headline: Headline
    suspects: Mapping[str, Suspect]
    earlier: Sequence[OwnRollback]
    """The job's automatic rollbacks. Each node causes at most one, so there can be no loop."""
    first_version: int
    """The first version since the last rollback of any kind, or since the last change of the code
    or of the headline metric."""
    results_of: Callable[[int], Mapping[str, Result]]
    """Returns a version's results by node; none if its model is not kept."""

    def verdicts(self) -> dict[str, Suspect]:
        """Return the records of all suspects, with new suspensions and ended trials."""
        complete = sorted(v for v, entry in self.rounds.entries.items() if entry.is_complete)
        found, share = dict(self.suspects), self._unrelated_share()
        for node, each in self.suspects.items():
            # The others are judged on the same version as the node, which may be learnt by now.
            # A contrary node must not be learnt, so its harm counts in any version that shows it.
            judged = [v for v in complete if v <= each.evidence.version or _is_contrary(each)]
            if each.trial == "open":
                found[node] = self._after_suspension(each, complete)
            elif judged and each.num_unrelated >= IN_A_ROW and not each.is_suspended:
                found[node] = self._verdict(node, judged[-1], share)
        return found

    def _unrelated_share(self) -> float:
        """Return the unrelated nodes' share of the fleet, or of the present sample."""
        fleet, sample = [*self.rounds.roster], self.rounds.sample
        fleet = fleet if sample is None else [*filter(sample.counts, fleet)]
        unrelated = {node for node, each in self.suspects.items() if each.num_unrelated}
        return len(unrelated.intersection(fleet)) / max(len(fleet), 1)

    def _verdict(self, node: str, version: int, share: float) -> Suspect:
        suspect, evidence = self.suspects[node], self.suspects[node].evidence
        has_weight, is_new = share >= WEIGHT_SHARE_MIN, suspect.trial == "none"
        gets_time = not (evidence.is_stuck or _is_contrary(suspect))
        has_had_time = not gets_time or suspect.is_stalled or suspect.num_spans >= LEARNING_SPANS
        ratio, _ = self._worst(version, [node])
        is_harmful = ratio >= (CHANGE_FACTOR if has_weight and has_had_time else HARM_FACTOR)
        may_hinder = share > CROWD_SHARE or (has_weight and evidence.is_gross)
        if not is_harmful and (
            not (may_hinder and has_had_time and is_new)
            or self._is_steady(version, suspect.sound_version, least=1 / HARM_FACTOR)
        ):
            return suspect
        is_faulty = ratio >= HARM_FACTOR or (
            is_harmful and (suspect.is_stalled or _is_contrary(suspect))
        )
        is_faulty &= (evidence.agreement or 0) < RELATED_AGREEMENT_MIN
        suspended = replace(suspect, is_suspended=True, suspended_in=self.rounds.challenger or 0)
        is_final = is_faulty or evidence.is_gross or evidence.is_stuck or not is_new
        return replace(suspended, trial="none" if is_final else "open")

    def _after_suspension(self, suspect: Suspect, complete: Sequence[int]) -> Suspect:
        since = [version for version in complete if version >= suspect.suspended_in]
        if len(since) <= TRIAL_ROUNDS or not self._is_steady(since[-1], since[-1 - TRIAL_ROUNDS]):
            return suspect
        afresh = replace(suspect, span_start=None, num_spans=0, is_stalled=False)
        return replace(afresh, is_suspended=False, trial="passed")

    def due_rollback(self) -> OwnRollback | None:
        """Return the rollback that the present round calls for, if any.

        Harm counts in the round of a suspension, and in the next, which has the last updates.
        """
        rounds, earlier, newest = self.rounds, self.earlier, self.rounds.challenger
        if newest is None or newest <= self.first_version or rounds.is_open:
            return None
        if len(earlier) >= ROLLBACKS_MAX or any(each.is_pending for each in earlier):
            return None
        previous = max((version for version in rounds.entries if version < newest), default=0)
        suspended = ((node, each) for node, each in self.suspects.items() if each.is_suspended)
        recent = {node for node, each in suspended if each.suspended_in >= previous}
        if not (nodes := recent.difference(*(each.nodes for each in earlier))):
            return None
        ratio, to = self._worst(newest, nodes)
        # Clipping can keep a contrary node from doubling the error, but its work has no value.
        is_contrary = any(_is_contrary(self.suspects[node]) for node in nodes)
        if ratio < (CHANGE_FACTOR if is_contrary else HARM_FACTOR):
            return None
        return OwnRollback(nodes=tuple(sorted(nodes)), harmed=newest, to=to)

    def _is_steady(self, newest: int, older: int | None, least: float = 1 / CHANGE_FACTOR) -> bool:
        """Tell whether the others' error is about that of an older version that had learnt."""
        if older is None or not has_learnt(self.results_of(older).values()):
            return False
        return least < self._ratio(newest, older) < CHANGE_FACTOR

    def _worst(self, newest: int, nodes: Iterable[str]) -> tuple[float, int]:
        """Return the largest ``_ratio`` to a version from before these nodes' harm, and which."""
        # The best version may have the harm too, or be much better than the last sound one.
        found = {self.rounds.incumbent, *(self.suspects[node].sound_version for node in nodes)}
        # An operator chose to leave what came before their rollback or change.
        targets = {v for v in found if v is not None and self.first_version <= v < newest}
        if newest > self.first_version:
            targets |= {each.to for each in self.earlier if each.version == self.first_version}
        return max(((self._ratio(newest, v), v) for v in targets), default=(0.0, 0))

    def _ratio(self, newest: int, older: int) -> float:
        """Return the other nodes' error as a multiple of that on an older version; 0: unknown."""
        rounds, old = self.rounds, self.results_of(older)
        # The error of a node that is about to be suspended too would hide the others'.
        ignored = rounds.left_out | {n for n, each in self.suspects.items() if each.num_unrelated}
        new = {n: each for n, each in rounds.entries[newest].results.items() if n not in ignored}
        if rounds.sample is not None:
            new = {node: each for node, each in new.items() if not rounds.is_watched(each)}
            if len(new.keys() & old.keys()) < COMMON_SHARE_MIN * len(new):
                return 0.0
        return error_ratio(self.headline, new, old)


def _is_contrary(suspect: Suspect) -> bool:
    return (suspect.evidence.agreement or 0) <= CONTRARY_AGREEMENT
