"""The fleet's disagreement of a release with its predecessor, and rules that lack evidence."""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from statistics import median

from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.control.jobs.spread import histogram
from hetertrain_cloud.control.releases.production_error import by_label
from hetertrain_cloud.control.releases.rollout.rollout_state import Fleet, Rollout
from hetertrain_cloud.decisions.canary import WORSE_SHARE_MAX
from hetertrain_cloud.decisions.lifecycle import Phase
from hetertrain_cloud.schemas.shadows import (
    HARMED_NAMED,
    ComparedVehicle,
    DifferenceShown,
    ShadowStatus,
    VehicleComparison,
    Verdict,
)
from hetertrain_cloud.schemas.spread import NAMED_MAX
from hetertrain_cloud.text.release_text import EXAMPLE_RULE
from hetertrain_core.base.text import many
from hetertrain_core.releases.canary.disagreement import FAULTY_VEHICLES, FLEET_MIN
from hetertrain_core.releases.canary.shadow import Paired
from hetertrain_core.releases.phrases import reworded
from hetertrain_core.releases.record import ReleaseRecord
from hetertrain_core.releases.release import DISAGREEMENT, WatchRule
from hetertrain_core.releases.standing import ReasonCode, Standing

PATIENCE_SECONDS = 600.0
"""A stage without any true value gets a warning after this time, or after its rule's."""
MISFIT = (
    "the disagreement is the distance from the previous model, so it has no current and needs an "
    f"upper limit, as in '{EXAMPLE_RULE}'"
)


def status_of(records: Mapping[str, ReleaseRecord], fleet: Fleet, rollout: Rollout) -> ShadowStatus:
    """Sum up the disagreements in some records of a release."""
    results = {node: own for node, each in records.items() if (own := each.disagreement)}
    rule, doubtful = rollout.rule, FAULTY_VEHICLES * (len(fleet) >= FLEET_MIN)
    num_willing = rollout.num_vehicles - sum(
        r.state == Standing.NO_SHADOW for r in records.values()
    )
    least = min(doubtful + 1, num_willing)
    groups = by_label({node: each for node, each in results.items() if node in fleet}, fleet)
    vehicles = [
        ComparedVehicle(name=node, value=None if each.has_failed else each.value, active=0.0)
        for node, each in results.items()
    ]
    beyond = [each for each in vehicles if _is_beyond(results[each.name], rule)]
    return ShadowStatus(
        **dict(_shown(results.values(), rule, doubtful, least)),
        metric=DISAGREEMENT,
        is_disagreement=True,
        bound=f"{rule.sign} {rule.limit_for(0):.4g}" if rule else "",
        groups={label: _shown(own, rule, 0, 1) for label, own in groups.items()},
        beyond=sorted(beyond, key=lambda each: -(each.value or 0))[:HARMED_NAMED],
        compared=vehicles * (len(vehicles) <= NAMED_MAX),
        disagreements=histogram([each.value for each in vehicles if each.value is not None]),
    )


def of_vehicle(own: Paired, rule: WatchRule | None) -> VehicleComparison:
    """Describe one vehicle's disagreement."""
    shown = _shown([own], rule, 0, 1)
    return VehicleComparison(
        verdict=shown.verdict, ratio=None, is_unpaired=False, disagreement=shown.value
    )


def _is_beyond(own: Paired, rule: WatchRule | None) -> bool:
    return rule is not None and not own.has_failed and not rule.allows(own.value, 0)


def _shown(
    results: Collection[Paired], rule: WatchRule | None, doubtful: int, least: int
) -> DifferenceShown:
    """Broken sensors can explain ``doubtful`` misses, and ``least`` vehicles must meet the rule."""
    sound = [each for each in results if not each.has_failed]
    failing, beyond = len(results) - len(sound), sum(_is_beyond(each, rule) for each in sound)
    verdict: Verdict
    if not results:
        verdict = "waiting"
    elif failing + beyond > WORSE_SHARE_MAX * len(results):
        verdict = "failing" if failing > beyond else "different"
        verdict = verdict if failing + beyond > doubtful else "undecided"
    elif rule is None:
        verdict = "compared"
    else:
        num_met = sum(e.seconds >= rule.seconds and not _is_beyond(e, rule) for e in sound)
        verdict = "similar" if num_met >= max(least, len(results) / 2) else "undecided"
    return DifferenceShown(
        verdict=verdict,
        vehicles=len(sound),
        failing=failing,
        seconds=sum(each.seconds for each in sound),
        value=median(each.value for each in sound) if sound else None,
        active=None,
        change=None,
        margin=None,
        num_beyond=beyond,
    )


def check_rule(watch: str, earlier: Iterable[ReleaseRecord]) -> None:
    """Refuse a rule on the disagreement that is no upper bound, unless the application may report
    a metric of that name. ``earlier`` has the records of the model's other releases.

    Raises:
        ProblemError: 422.
    """
    if not watch or not is_misfit(WatchRule.parse(watch)):
        return
    records = list(earlier)
    is_hidden = bool(records) and all(each.state == Standing.UNDISCLOSED for each in records)
    if not (is_hidden or any(DISAGREEMENT in each.metrics for each in records)):
        raise ProblemError(422, "options_contradict", f"the rule '{watch}' cannot work: {MISFIT}")


def is_misfit(rule: WatchRule) -> bool:
    """Tell whether a rule makes sense only for an application's own metric ``disagreement``."""
    return rule.metric == DISAGREEMENT and (rule.limit is None or rule.worse < 0)


def lacking_evidence(
    rollout: Rollout, records: Mapping[str, ReleaseRecord], now: float
) -> list[str]:
    """Warn if the vehicles of a shadow or a stage cannot measure what its rule watches."""
    rule, state = (
        rollout.rule,
        Standing.SHADOW if rollout.state == Phase.SHADOW else Standing.IN_USE,
    )
    running = {node: each for node, each in records.items() if each.state == state}
    waiting = {n: each for n, each in running.items() if each.is_good is None and not each.paired}
    if rule is None or rule.bounds_disagreement:
        codes = ReasonCode.SILENT | ReasonCode.DECLINED | ReasonCode.UNCHECKED
        whys = {node: each.why for node, each in sorted(waiting.items()) if each.codes & codes}
        return [
            f"no {DISAGREEMENT} is measured on {many(num, 'vehicle')}, such as "
            f"{min(node for node in whys if whys[node] == why)}: {reworded(why)}"
            for why, num in Counter(whys.values()).most_common(2)
        ]
    blank = [
        each
        for each in waiting.values()
        if rule.metric not in each.metrics and (each.metrics or not each.reports)
    ]
    is_late = now - rollout.since >= min(rule.seconds, PATIENCE_SECONDS)
    is_late |= any(ReasonCode.SILENT in each.codes for each in blank)
    if not is_late or 2 * len(blank) <= len(running):
        return []
    return [
        f"its rule waits for true values: {len(blank):,} of the {many(len(running), 'vehicle')} "
        f"that run it have no {rule.metric} yet. If the application gets no true values, roll it "
        "back, and create it again with its `--version` and `--watch none`. For its predecessor's "
        f"weights in another form, such as 8 bits, `--watch '{EXAMPLE_RULE}'` needs no true values"
    ]
