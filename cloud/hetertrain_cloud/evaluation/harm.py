"""Decides whether a node's suspension also rolls the job back, and to which version.

A suspension does not undo the updates that were merged. The other nodes' results show whether those
updates did harm, in the round of the suspension and in the next round, which includes the last of
them. This module does no IO.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from hetertrain.core.results.evaluation import Headline, Result
from hetertrain.core.results.outliers import error_ratio
from hetertrain_cloud.evaluation.rounds import Rounds
from hetertrain_cloud.store.suspects import Rollback, Suspect

HARM_FACTOR = 2.0
"""A harmed version has at least this multiple of an earlier one's error."""
ROLLBACKS_MAX = 100
COMMON_SHARE_MIN = 0.25
"""An earlier version is compared only if this share of a sample has evaluated it too."""


def due_rollback(
    rounds: Rounds,
    headline: Headline,
    suspects: Mapping[str, Suspect],
    earlier: Sequence[Rollback],
    first_version: int,
    results_of: Callable[[int], Mapping[str, Result]],
) -> Rollback | None:
    """Return the rollback that the present round calls for, if any.

    Args:
        rounds: the job's evaluation rounds, whose ``left_out`` must include the suspended nodes.
        headline: the job's metric.
        suspects: the outlier records, keyed by node name.
        earlier: the job's earlier automatic rollbacks. Each node causes at most one, so the job
            cannot roll back in a loop.
        first_version: the first version since the last rollback of any kind, or since the last
            change of the code or of the headline metric.
        results_of: returns a version's results by node; none if its model is not kept.
    """
    newest = rounds.challenger
    if newest is None or newest <= first_version or rounds.is_open:
        return None
    if len(earlier) >= ROLLBACKS_MAX or any(each.is_pending for each in earlier):
        return None
    previous = max((version for version in rounds.entries if version < newest), default=0)
    recent = {n for n, s in suspects.items() if s.is_suspended and s.suspended_in >= previous}
    if not (nodes := recent.difference(*(each.nodes for each in earlier))):
        return None
    # The best version may have the harm too, or be much better than the last sound one.
    found = {rounds.incumbent, *(suspects[node].sound_version for node in nodes)}
    # An operator chose to leave what came before their rollback or change.
    targets = {v for v in found if v is not None and first_version <= v < newest}
    targets |= {each.to for each in earlier if each.version == first_version}
    # The error of a node that is about to be suspended too would hide the others'.
    ignored = rounds.left_out | {node for node, each in suspects.items() if each.num_unrelated}
    new = {n: each for n, each in rounds.entries[newest].results.items() if n not in ignored}
    olds = {version: results_of(version) for version in targets}
    if rounds.sample is not None:
        new = {node: each for node, each in new.items() if not rounds.is_watched(each)}
        least = COMMON_SHARE_MIN * len(new)
        olds = {v: old for v, old in olds.items() if len(new.keys() & old.keys()) >= least}
    ratio, to = max(
        ((error_ratio(headline, new, old), v) for v, old in olds.items()), default=(0, 0)
    )
    if ratio < HARM_FACTOR:
        return None
    return Rollback(nodes=tuple(sorted(nodes)), harmed=newest, to=to)
