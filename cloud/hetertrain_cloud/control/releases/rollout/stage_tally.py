"""Counts the verdicts of a rollout's stage: whether too many are failures, and how many it lacks.

Failures arrive before passes, so they count against the stage and against all vehicles that run the
release, but never against the verdicts so far. A further healthy vehicle only raises both numbers.
"""

from collections.abc import Mapping, Sequence
from math import ceil, log

from hetertrain_cloud.control.releases.rollout.rollout_state import Rollout
from hetertrain_cloud.decisions.canary import (
    OUTVOTING_VEHICLES,
    WORSE_SHARE_MAX,
    judge_stage,
    missing_evidence,
)
from hetertrain_cloud.decisions.default_rule import for_pairs
from hetertrain_cloud.decisions.lifecycle import Phase
from hetertrain_core.evaluation.influence import CROWD_NODES
from hetertrain_core.releases.canary.canary_period import EARLY_ERRORS, EARLY_NOISE_MIN
from hetertrain_core.releases.canary.disagreement import FAULTY_VEHICLES
from hetertrain_core.releases.canary.shadow import Paired, Reference
from hetertrain_core.releases.phrases import reworded
from hetertrain_core.releases.record import ReleaseRecord
from hetertrain_core.releases.release import Judgement, WatchRule
from hetertrain_core.releases.standing import ReasonCode, Standing

FAILURE_ODDS = 1000.0
"""The first vehicles decide for their stage if their failures are this much likelier at their own
rate than at ``WORSE_SHARE_MAX``. Five failures of five are."""
GOOD_SHARE = 0.5
"""A stage can end when this share of its vehicles has passed the release."""


class RolloutStage:
    """The vehicles of a rollout's stages so far."""

    def __init__(
        self, rollout: Rollout, records: Mapping[str, ReleaseRecord], unchecked: set[str]
    ) -> None:
        """The ``unchecked`` vehicles keep the release, but their passes end no stage."""
        self.rollout, self.unchecked, rule = rollout, unchecked, rollout.rule
        self._all_records = records
        self._num_keeping = len(unchecked & records.keys())
        self.records = records = {n: each for n, each in records.items() if n not in unchecked}
        against = sorted(node for node, each in records.items() if each.is_against)
        self.failed = [node for node in against if not (rule and is_excused(rule, records[node]))]
        self.recalling = [node for node in against if records[node].is_recalled]
        if len(self.recalling) == 1 and rollout.num_vehicles >= CROWD_NODES:
            self.recalling = []  # Until a second vehicle confirms it, it is an ordinary failure.
        num_judged = sum(bool(each.is_good) or each.is_against for each in records.values())
        counted = records.values() if rollout.state == Phase.ROLLING_OUT else ()
        self.num_unproven = sum(_is_unproven(rule, each) for each in counted) if rule else 0
        self.num_passed = num_judged - len(self.failed) - self.num_unproven
        self.num_judged = max(num_judged, rollout.num_judged)
        absent = {node for node, each in records.items() if each.is_declined} | self.unchecked
        self.num_willing = rollout.num_vehicles - sum(map(rollout.reaches, absent))
        self.num_able = self.num_willing - sum(each.cannot_judge for each in records.values())
        self.quorum = max(1, min(rollout.vehicles_min, self.num_willing))

    def failure(self) -> str:
        """Say that too many vehicles have failed the release; empty if they have not."""
        failed, records = self.failed, self.records
        if self.recalling and len(failed) > WORSE_SHARE_MAX * max(self.num_judged, self.quorum):
            return self._blame(self.recalling, self.num_judged, "refused it after a restore")
        # Where only a part of a small fleet reports, two broken sensors are over a fifth of it.
        can_outvote = self.num_able >= 2 * FAULTY_VEHICLES
        if self.rollout.has_default_rule and can_outvote and len(failed) <= FAULTY_VEHICLES:
            return ""
        num_tried = max(sum(each.has_tried for each in records.values()), self.num_judged)
        # Any vehicle can see NaN or a silence, but an unchecked one cannot see a missed limit.
        missed = [node for node in failed if ReasonCode.CHECKED in records[node].codes]
        for nodes, more in ((failed, self._num_keeping), (missed, 0)):
            tried, able = num_tried + more, self.num_able + more
            is_outvoted = able >= OUTVOTING_VEHICLES or self.rollout.state == Phase.COMPLETE
            if len(nodes) > is_outvoted and are_too_many(len(nodes), max(tried, self.quorum), able):
                return self._blame(nodes, tried, "failed its rule")
        return ""

    def _blame(self, nodes: Sequence[str], num: int, what: str) -> str:
        record = self.records[nodes[0]]
        # What delays a vehicle's rollback will pass, but the reason stays.
        why = record.why.rpartition("; ")[2] if record.state == Standing.WAITING else record.why
        return (
            f"{len(nodes)} of {num} vehicle{'s' * (num != 1)} {what}; {nodes[0]}: {reworded(why)}"
        )

    def verdicts_needed(self, num_absent: int = 0) -> int:
        """Return how many more passes the stage needs: a share of its vehicles that disclose their
        verdicts. Those not heard yet are taken to disclose as often as the others. ``num_absent``
        vehicles are not waited for, as long as three others pass.
        """
        # A vehicle with a verdict has disclosed it, whatever state it claims.
        states = [
            record.state
            for record in self.records.values()
            if not (record.is_good or record.is_against or record.is_declined)
            if record.state != Standing.REFUSED
        ]
        num_failed = len(self.failed)
        num_heard = len(states) + self.num_passed + self.num_unproven + num_failed
        num_open = num_heard - states.count(Standing.UNDISCLOSED)
        needed, quorum = GOOD_SHARE * self.num_willing, self.quorum
        if num_open < num_heard:
            # The last stage guards no further vehicles, and would only block the next release.
            if self.rollout.is_last_stage and num_heard >= needed:
                quorum = min(quorum, num_open)
            needed = needed * num_open / num_heard
        present = 1 - num_absent / max(self.num_willing, 1)
        needed = max(needed * present, min(needed, OUTVOTING_VEHICLES))
        if num_failed > 1 and not self.rollout.is_last_stage:
            # A larger stage would dilute failures that may yet prove too many for this one.
            num_present = self.num_able - num_absent
            quorum = max(quorum, min(round(num_failed / WORSE_SHARE_MAX), num_present))
        return max(ceil(needed), quorum - num_failed) - self.num_passed

    def compare(self, num_fleet: int, *, is_due: bool) -> Judgement:
        """Judge the comparisons of a release that is meant for ``num_fleet`` vehicles.

        The last stage passes only once no evidence is missing.
        """
        if (rule := self.rollout.rule) is None:
            return Judgement(True, "")
        records = self.records
        if len(self.failed) > WORSE_SHARE_MAX * sum(bool(r.paired) for r in records.values()):
            # These came first, and are too many for outliers. They count as failures only.
            records = {node: records[node] for node in sorted(records.keys() - set(self.failed))}
        sizes = {"num_able": self.num_able, "num_fleet": num_fleet}
        is_last = self.rollout.is_last_stage
        is_default = self.rollout.has_default_rule
        found = judge_stage(
            rule, records, **sizes, is_due=is_due, is_last=is_last, is_default=is_default
        )
        if not (found.is_good and is_due and is_last):
            return found
        # Whoever has chosen a rule has also accepted that half of the vehicles end its stage.
        num_more = self.rollout.num_vehicles - sum(map(_has_answered, self._all_records.values()))
        # A default rule's factor is a guess from few events, and may allow over twice the error.
        rule = for_pairs(rule) if is_default else rule
        why = missing_evidence(rule, self.records, max(num_more, 0) * is_default)
        return Judgement(None, why) if why else found


def _has_answered(record: ReleaseRecord) -> bool:
    """Tell whether a vehicle has sent a comparison, or will never send one."""
    is_unable = record.is_declined or record.cannot_judge or record.is_failing
    return bool(record.paired) or record.is_good is not None or record.is_against or is_unable


def are_too_many(num_failed: int, num_tried: int, num_vehicles: int) -> bool:
    """Tell whether a release has failed, or clearly will fail, in over a fifth of a stage.

    Args:
        num_failed: the vehicles that have rolled it back.
        num_tried: those that have run it, with or without a verdict.
        num_vehicles: the stage's vehicles that can give a verdict.
    """
    if num_failed <= WORSE_SHARE_MAX * num_tried:
        return False
    outcomes = (num_failed, WORSE_SHARE_MAX), (num_tried - num_failed, 1 - WORSE_SHARE_MAX)
    evidence = sum(num * log(num / num_tried / share) for num, share in outcomes if num)
    return num_failed > WORSE_SHARE_MAX * num_vehicles or evidence > log(FAILURE_ODDS)


def is_excused(rule: WatchRule, record: ReleaseRecord) -> bool:
    """Tell whether a stored verdict is a rollback for a miss that two drives can explain.

    Agents before 0.7.0 gave such verdicts on a quarter of unchanged models. If these counted as
    failures, they could roll back a release that has been complete for months.
    """
    own = Paired.from_bytes(record.paired) if record.is_good is False else None
    if own is None or own.reference is not Reference.PHRASE:
        return False
    margin = EARLY_ERRORS * EARLY_NOISE_MIN * rule.allowed_error(own.active)
    return rule.allows(own.value - rule.worse * margin, own.active)


def _is_unproven(rule: WatchRule, record: ReleaseRecord) -> bool:
    """Tell whether a pass has a comparison that is not finite, or lacks one that it needs."""
    if not record.is_good or record.is_against:
        return False
    own = record.comparison(rule)
    return ReasonCode.DEFERRED in record.codes if own is None else own.has_failed
