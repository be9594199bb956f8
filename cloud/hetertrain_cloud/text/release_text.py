"""Describes a release: its state, its facts, its verdicts and its comparisons."""

from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING

from hetertrain_cloud.client.parsing import time_as_sent
from hetertrain_cloud.decisions.lifecycle import OFFERED, Phase
from hetertrain_cloud.text import figure_text
from hetertrain_cloud.text.description import Line, State, Tone, listed, pairs
from hetertrain_cloud.text.figure_text import number
from hetertrain_cloud.text.input_text import input_facts
from hetertrain_cloud.text.labels import label
from hetertrain_core.base.text import first_of, many
from hetertrain_core.releases.interface import FILE
from hetertrain_core.releases.standing import Standing

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.acceptance import Accepted
    from hetertrain_cloud.schemas.jobs import JobShown
    from hetertrain_cloud.schemas.releases import (
        ReleaseInUse,
        ReleaseShown,
        ReleaseStory,
        StageEnded,
        VehicleShown,
    )
    from hetertrain_cloud.schemas.shadows import DifferenceShown, ShadowStatus


NO_PAIRS = (
    "no vehicle has compared it yet: each needs an active release, and "
    "an application that runs the shadow and reports the rule's metric, as hetertrain.runner does"
)
NO_DISAGREEMENTS = (
    "no vehicle has measured its disagreement yet: each needs an active release, and an "
    "application that reports the disagreement, as hetertrain.runner does"
)
ONLY_A_CHANGE = "the disagreement shows how much the outputs change, not which model is better"
EXAMPLE_RULE = "disagreement <= 0.1 for 10m"
IF_INTENDED = (
    "If the change is intended, as when the old model is the faulty one, release this version "
    "again with a higher limit or another rule. Otherwise check its export and its training."
)
HARMED_SHARE = 0.05
"""A release that is clearly worse on this share of the vehicles needs a look. Chance alone puts a
few vehicles of a large fleet there, and only a part of a harmed tenth has a clear result."""
NAMES_SHOWN = 12
NO_RULE = "none, so nothing watches this release"
STILL_RUN = "Vehicles that run it keep it until a later release reaches them."
PERIODS = {"shadow": "As a shadow", "canary": "As a canary"}
UNVERIFIED = "not verified"
BEFORE_EXPORT = "measured before the export"
TONES: dict[str, Tone] = {
    Phase.EXPORTING: "busy",
    Phase.UNSIGNED: "warning",
    Phase.WAITING_FOR_APPROVAL: "warning",
    Phase.SHADOW: "busy",
    Phase.ROLLING_OUT: "busy",
    Phase.COMPLETE: "good",
    Phase.SUPERSEDED: "quiet",
    Phase.TAKEN_BACK: "bad",
    Phase.FAILED: "bad",
}
VEHICLE_TONES: dict[str, Tone] = {
    Standing.DOWNLOADING: "busy",
    Standing.READY: "busy",
    Standing.WAITING: "warning",
    Standing.SHADOW: "busy",
    Standing.NO_SHADOW: "quiet",
    Standing.IN_USE: "good",
    Standing.UNDISCLOSED: "quiet",
    Standing.DAMAGED: "bad",
    Standing.REPLACED: "quiet",
    Standing.TAKEN_BACK: "bad",
    Standing.REFUSED: "bad",
}
_CHANGES = {
    "similar": "it meets the rule, which requires {}",
    "different": "over a fifth of the vehicles break the rule, which requires {}",
    "undecided": "there is too little evidence to judge it",
    "compared": "it has no rule that bounds this",
}


def is_replaced(release: ReleaseShown | ReleaseInUse) -> bool:
    """Tell whether later releases have taken a release's place in all its vehicles."""
    return release.state in (Phase.COMPLETE, Phase.SUPERSEDED) and release.field.state == "ended"


def phase(release: ReleaseShown | ReleaseInUse) -> str:
    """Write a release's phase. The API calls a replaced release complete."""
    is_over = release.state == Phase.COMPLETE and is_replaced(release)
    return "replaced" if is_over else label(release.state)


def state(release: ReleaseShown) -> State:
    """Return a release's phase, with whatever makes it less good than that sounds."""
    note = f"a file is {UNVERIFIED}" * bool(release.export_caveat)
    if is_replaced(release):
        return State(phase(release), "quiet", note)
    faults = [f"{release.unfit:,} unfit"] * bool(release.unfit)
    faults += ["degraded"] * (release.field.state == "decayed")
    tone = "warning" if faults else TONES.get(release.state, "quiet")
    if release.state in OFFERED and release.unchecked and not num_passed(release):
        faults.append("unchecked")
        if tone == "good":
            tone = "warning" if release.watch else "quiet"
    return State(", ".join((phase(release), *faults)), tone, note)


def vehicle_state(vehicle: VehicleShown) -> State:
    """Return a release's state in a vehicle. It is not good while the vehicle has no result."""
    if vehicle.is_unfit:
        return State(f"{label(vehicle.state)}, unfit", "warning")
    is_open = vehicle.state == Standing.IN_USE and vehicle.is_good is None
    return State(
        label(vehicle.state), "busy" if is_open else VEHICLE_TONES.get(vehicle.state, "quiet")
    )


def model_facts(release: ReleaseStory) -> Iterator[Line]:
    """Yield which model a release is, and what that reads and returns."""
    deleted = "; the job is deleted" * release.is_job_deleted
    yield "Model", f"{release.job}, version {release.version}{deleted}"
    yield "Model name", release.model * (release.model != release.job)
    yield "Began from", release.origin.parent or ""
    yield from (input_facts(release.input) | _interface_facts(release)).items()


def file_facts(release: ReleaseStory) -> Iterator[Line]:
    """Yield what a release's files were made with, and what vehicles download."""
    origin = release.origin
    yield "Parameters", pairs(origin.parameters)
    yield "Package", origin.package or ""
    yield from listed("Download", map(figure_text.download, origin.downloads))


def people_facts(release: ReleaseStory) -> Iterator[Line]:
    """Yield who answers for a release."""
    origin = release.origin
    yield "Created", f"{time_as_sent(release.created_at)} by {release.created_by}"
    yield "Signed by", release.publisher or ""
    for heading, done in (("Promoted", origin.promotion), ("Retried", origin.retry)):
        yield heading, f"{done.at} by {done.by}" if done else ""
    yield "Approved by", release.approved_by or ""


def num_passed(counts: ReleaseShown | StageEnded) -> int:
    """Return how many vehicles of a release or a stage have checked it, and found it good."""
    return counts.good - counts.unchecked


def verdicts(counts: ReleaseShown | StageEnded) -> str:
    """Count the verdicts of a release or a stage."""
    unchecked = f", {num:,} unchecked" if (num := counts.unchecked) else ""
    return f"{num_passed(counts):,} passed, {counts.worse:,} failed{unchecked}"


def unfit(release: ReleaseShown) -> str:
    """Count the vehicles whose applications cannot run a release; empty if there are none."""
    who = many(release.unfit, "vehicle's application", "vehicles' applications")
    return f"{who} cannot run it" if release.unfit else ""


def can_retry(release: ReleaseShown) -> bool:
    """Tell whether vehicles have rolled back a release that is still on offer."""
    is_offered = release.state in (Phase.ROLLING_OUT, Phase.COMPLETE)
    return bool(release.worse) and is_offered and release.field.state != "ended"


def _interface_facts(release: ReleaseStory) -> dict[str, str]:
    """Return a release's named signals and classes by heading, beyond those of its ``input``."""

    def named(key: str) -> str:
        names = (release.interface or {}).get(key, [])
        return f"see its file {FILE}" if isinstance(names, str) else first_of(names, NAMES_SHOWN)

    return {"Classes": named("classes")} | ({} if release.input else {"Signals": named("signals")})


def stage_share(share: float) -> str:
    """Write a stage's share, which in a large fleet may be a fraction of a percent."""
    return f"{100 * share:g}% of the target vehicles"


def stage(release: ReleaseShown) -> str:
    """Write a release's current stage and all of its shares, as in ``1 of 2 (30%, 100%)``."""
    shares = [f"{100 * share:g}%" for share in release.shares]
    return f"{release.stage + 1} of {len(shares)} ({', '.join(shares)})"


def verdict(vehicle: VehicleShown) -> State | None:
    """Return one vehicle's verdict; None if it has none yet."""
    if vehicle.is_good is None:
        return None
    if not vehicle.is_good:
        return State("failed", "bad")
    return State("unchecked", "warning") if vehicle.is_unchecked else State("passed", "good")


def rule(release: ReleaseStory) -> str:
    """Write a release's rule, and what a stage needs to end."""
    from hetertrain_cloud.decisions.default_rule import for_pairs
    from hetertrain_core.releases.release import WatchRule

    if not release.watch:
        return NO_RULE
    least = f"{many(release.reports_min, 'report')} per vehicle, from half of a stage's vehicles"
    text = f"{release.watch} (needs {least} and at least {release.vehicles_min})"
    if release.origin.has_default_rule:
        with suppress(ValueError):  # A newer cloud may write rules in another form.
            factor = for_pairs(WatchRule.parse(release.watch)).factor
            text += f"; as a default rule, it holds the fleet's pairs to {factor:g} * current"
    elif release.canary and not release.canary.is_disagreement:
        text += "; the fleet's comparison decides, so a vehicle can pass despite a small miss"
    return text


def confirmation(release: ReleaseStory) -> str:
    """Say whether a release's rollback is confirmed; empty if it was not rolled back."""
    if release.is_rollback_confirmed is None:
        return ""
    if release.is_rollback_confirmed:
        return "yes, by every vehicle that may have had the release"
    counts = (release.unconfirmed_vehicles, "vehicle"), (len(release.unconfirmed_by), "depot")
    return "not yet: it waits for " + " and ".join(many(*each) for each in counts if each[0])


def vehicle_ratio(vehicle: VehicleShown) -> str:
    """Write one vehicle's comparison, as ``0.900, better``; empty if it has none."""
    if not (own := vehicle.comparison) or own.disagreement is not None:
        return ""
    parts = (
        "" if own.ratio is None else f"{own.ratio:.3f}",
        own.verdict != "undecided" and own.verdict,
        own.is_unpaired and "different drives",
    )
    return ", ".join(part for part in parts if part)


def vehicle_disagreement(vehicle: VehicleShown) -> str:
    """Write one vehicle's disagreement; empty if it has none."""
    value = vehicle.comparison.disagreement if vehicle.comparison else None
    return "" if value is None else number(value)


def interval(found: DifferenceShown) -> str:
    """Write the confidence interval of a ratio."""
    from hetertrain_cloud.decisions.fleet_comparison import describe_interval

    return describe_interval(*found.interval or ())


def change(found: DifferenceShown) -> str:
    """Write a ratio with its interval, or a stored ``-4.2% ± 1.1%``; empty if it is unknown."""
    if found.ratio is not None:
        return f"{found.ratio:.3f} ({interval(found)})"
    return "" if found.change is None else f"{found.change:+.1%} ± {found.margin:.1%}"


def duration(seconds: float) -> str:
    """Write a time of driving."""
    if seconds < 120:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 7200 else f"{seconds / 3600:,.0f} h"


def comparison(status: ShadowStatus, group: DifferenceShown | None = None) -> list[str]:
    """Describe a shadow's or a canary's comparison, in the fleet or in one group, as lines."""
    found, metric = group or status, status.metric or "error"
    if status.is_disagreement:
        return _disagreement(status, group)
    if found.change is None:
        return [meaning(status, found) or NO_PAIRS]
    if found.is_pooled:
        other = "the limit " * found.has_limit + number(found.active)
        metric = f"pooled {metric} {number(found.value)} against {other},"
    figure = f"{metric}{' ratio' * (found.ratio is not None)} {change(found)}"
    basis = sides(status, found) or many(found.vehicles, "vehicle")
    return [
        f"{figure}: {meaning(status, found)}",
        f"{basis}, {duration(found.seconds)} in all",
        *(_ratio_notes(group) if group else notes(status)),
    ]


def _disagreement(status: ShadowStatus, group: DifferenceShown | None) -> list[str]:
    found = group or status
    if found.value is None:
        return [meaning(status, found) or NO_DISAGREEMENTS]
    basis = many(found.vehicles, "vehicle")
    if status.bound:
        basis = f"within the limit on {found.vehicles - found.num_beyond:,} of {basis}"
    figure = f"{'median ' * (found.vehicles > 1)}disagreement {number(found.value)}"
    return [
        f"{figure}: {meaning(status, found)}",
        f"{basis}, {duration(found.seconds)} in all",
        *(() if group else notes(status)),
    ]


def side_counts(status: ShadowStatus, found: DifferenceShown) -> dict[str, int]:
    """Count the vehicles on which a release is clearly better and worse (or lower and higher).

    It is empty unless vehicles have compared two models on the same inputs.
    """
    if found.ratio is None or found.has_limit or found.num_unpaired == found.vehicles:
        return {}
    return {
        "min": {"better": found.num_lower, "worse": found.num_higher},
        "max": {"better": found.num_higher, "worse": found.num_lower},
        None: {"lower": found.num_lower, "higher": found.num_higher},
    }[status.direction]


def sides(status: ShadowStatus, found: DifferenceShown) -> str:
    """Write ``side_counts``, as ``clearly better on 3 of 3 vehicles and worse on 0``."""
    if not (counts := side_counts(status, found)):
        return ""
    first, second = (f"{word} on {num:,}" for word, num in counts.items())
    return f"clearly {first} of {many(found.vehicles, 'vehicle')} and {second}"


def harms_many(status: ShadowStatus, found: DifferenceShown) -> bool:
    """Tell whether a release fails or is clearly worse on at least ``HARMED_SHARE``."""
    num = side_counts(status, found).get("worse", 0) + found.failing
    return bool(num and num >= HARMED_SHARE * (found.vehicles + found.failing))


def accepted(refusal: Accepted) -> str:
    """Write which refusal was accepted, by whom, and what was known."""
    return f"{refusal.code}, by {refusal.by}: {refusal.text}"


def is_convincing(status: ShadowStatus) -> bool:
    """Tell whether a comparison speaks for a release without reservation."""
    return status.verdict in ("better", "similar") and not harms_many(status, status)


def meaning(status: ShadowStatus, found: DifferenceShown) -> str:
    """Say what a comparison shows; empty if no vehicle has compared."""
    word, text = found.verdict, ""
    if status.is_disagreement:
        text = _CHANGES.get(word, "").format(status.bound)
    elif word == "undecided" and found.interval == [1, 1]:
        text = "both models have the same results"
    elif word == "undecided":
        text = _why_undecided(found.lacks, is_open=status.is_open)
    elif word == "better" and (harmed := side_counts(status, found).get("worse")):
        text = f"it is better overall, but worse on {many(harmed, 'vehicle')}"
    elif word not in ("waiting", "failing"):
        verb = "seems" if found.num_unpaired else "is"
        text = f"it {verb} {word}" + " than the limit" * found.has_limit
    num = found.failing
    failing = f"it crashes or gives no finite result in {many(num, 'vehicle')}" if num else ""
    return "; ".join(filter(None, (text, failing)))


def _why_undecided(lacks: str | None, *, is_open: bool) -> str:
    text = "it may be better or worse"
    if lacks == "vehicles":
        return f"{text}; a narrower interval needs more vehicles, not more driving"
    if lacks == "time" and is_open:
        return f"{text}; more driving narrows the interval"
    return text + "; there was too little driving to tell" * (lacks == "time")


def notes(status: ShadowStatus) -> Iterator[str]:
    """Yield what the fleet's ratio does not show, beginning with the harmed vehicles."""
    if beyond := status.beyond:
        named = ", ".join(f"{each.name} ({number(each.value)})" for each in beyond)
        more = status.num_beyond - len(beyond)
        yield f"beyond the limit on {named}" + f" and {more:,} more" * (more > 0)
    if status.is_disagreement:
        yield ONLY_A_CHANGE
    if harmed := status.harmed:
        ratios = ("false alarms" if e.ratio is None else f"{e.ratio:.3f}" for e in harmed)
        named = ", ".join(f"{e.name} ({r})" for e, r in zip(harmed, ratios, strict=True))
        more = side_counts(status, status).get("worse", 0) - len(harmed)
        yield f"worse on {named}" + f" and {more:,} more" * (more > 0)
    yield from _ratio_notes(status)
    if num := status.num_unpaired:
        from hetertrain_cloud.decisions.canary import (
            WEATHER,  # Too slow to import for every command.
        )

        yield f"on {many(num, 'vehicle')}, {WEATHER}; hetertrain.runner compares the same inputs"
    if num := status.num_excused:
        yield (
            f"{many(num, 'vehicle')} rolled it back for a miss that different drives can "
            "explain, which does not count as a failure of the stage"
        )


def canary_notes(release: ReleaseStory) -> Iterator[str]:
    """Explain where a canary's result seems to contradict the release's state or its rule."""
    from hetertrain_cloud.decisions.default_rule import for_pairs
    from hetertrain_core.releases.release import WatchRule

    canary, field = release.canary, release.field
    if canary is None or canary.is_disagreement or canary.ratio is None:
        return
    is_met = canary.verdict == "better"
    with suppress(ValueError):  # A newer cloud may write rules in another form.
        rule = WatchRule.parse(release.watch)
        if release.origin.has_default_rule and not canary.num_unpaired:
            rule = for_pairs(rule)
        if rule.limit is None:
            is_met = rule.allows(canary.ratio, 1.0)
            asked = f"the rule, which requires a ratio {rule.sign} {rule.factor:g}"
            if is_met and canary.verdict == "worse":
                yield f"that still meets {asked}"
            elif not is_met and release.state == Phase.COMPLETE:
                yield f"that misses {asked}, but by too little or too late for a rollback"
            elif not is_met and canary.verdict == "better":
                yield f"that still misses {asked}"
    if is_met and release.state == Phase.TAKEN_BACK:
        yield "the release was rolled back for another reason than this ratio"
    if is_met and (field.state in ("uncertain", "decayed") or field.shortfall):
        what = "the canary period" if canary.has_limit else "the two models in the canary period"
        yield f"this judges only {what}, and the production error can be high nevertheless"


def production_notes(release: ReleaseShown) -> Iterator[str]:
    """Explain why a rule can be met in production although vehicles have not passed it."""
    if release.field.state == "holds" and release.worse:
        yield f"this leaves out {many(release.worse, 'vehicle')} on which the release has failed"
    if release.field.limit is not None and release.unchecked:
        yield "an unchecked vehicle takes its limit from the release's own first results"


def _ratio_notes(found: DifferenceShown) -> Iterator[str]:
    if num := found.num_outliers:
        overall = found.ratio_with_outliers
        yield f"the ratio leaves out {many(num, 'outlier')}, and is {overall:.3f} with all vehicles"
    if found.is_pooled and not (found.value or found.active):
        yield "neither model has a hit, so this is the ratio of the old model's mistakes to its own"


def deletion_warning(job: JobShown) -> str:
    """Say what deleting a job means for its releases in use; empty if it has none."""
    if not (names := job.releases_in_use):
        return ""
    return (
        f"vehicles run {', '.join(names)} of this job, and will keep doing so. The job's history "
        "and versions are lost, and only another job can retrain the model (release create --as)"
    )
