"""The card that says where a rollout stands: who runs it, its stages, and what it waits for."""

from collections import Counter
from collections.abc import Iterator
from datetime import datetime
from typing import NamedTuple

from hetertrain_cloud.console import words
from hetertrain_cloud.console.widgets.elements import (
    Fill,
    Region,
    Tone,
    card,
    facts,
    moment,
    pill,
    shares,
    tag,
    with_code,
)
from hetertrain_cloud.decisions.lifecycle import ENDED, OFFERED, UNDER_WAY, Phase
from hetertrain_cloud.schemas.releases import Reach, ReleaseStory, StageEnded
from hetertrain_cloud.text import release_text
from hetertrain_cloud.text.release_text import TONES, VEHICLE_TONES, is_replaced
from hetertrain_core.releases.standing import Standing

_STOPPED = (*ENDED, Phase.SUPERSEDED)
"""In these phases, a rollout goes no further."""
UNHEARD = "offered, no answer yet"
LAST_REPORTS = (
    "These counts are from the vehicles' last reports. A vehicle that is offline, or behind an "
    "offline depot, gets the release and answers when the connection returns."
)
Part = tuple[str, int, Fill]


class CardStep(NamedTuple):
    """A stage, or the time as a shadow."""

    title: str
    state: str
    tone: Tone
    lines: tuple[str, ...]
    ended_at: str = ""


def headline(release: ReleaseStory) -> str:
    """Say how many of all target vehicles run a release."""
    if (reach := release.reach) is None:
        return ""
    if not reach.target:
        return "No active vehicle is in its target"
    num, how = reach.running, ""
    if _is_shadow(release):
        num, how = reach.others.get(Standing.SHADOW, 0), " as a shadow"
    verb = "still " * (bool(num) and _is_over(release)) + ("runs" if num == 1 else "run")
    if hidden := reach.others.get(Standing.UNDISCLOSED, 0):
        verb = f"{'is' if num == 1 else 'are'} known to run"
    text = f"{num:,} of {words.many(reach.target, 'target vehicle')} {verb} it{how}"
    text += f" ({words.percent(num / reach.target)})"
    return text + f"; {hidden:,} undisclosed" * bool(hidden)


def parts(release: ReleaseStory, reach: Reach) -> list[Part]:
    """Divide all target vehicles by what they do with a release. Only a pass is green."""
    unjudged = reach.running - reach.passed - reach.unchecked - reach.failed
    found: list[Part] = [
        ("in use, passed", reach.passed, "good"),
        ("in use, unchecked", reach.unchecked, "warning"),
        ("in use, no result yet", unjudged, "busy"),
        ("in use, failed or damaged", reach.failed, "bad"),
    ]
    tones = VEHICLE_TONES
    if _is_over(release):  # Then only the vehicles that still run it need attention.
        found = [("still in use", reach.running, "bad" if release.state in ENDED else "warning")]
        tones = {}
    others = Counter(reach.others)
    # The colour of a vehicle that runs the release must not be that of one which only loads it.
    loading = sum(others.pop(state, 0) for state in (Standing.DOWNLOADING, Standing.READY))
    found += [(words.label(s), num, tones.get(s, "quiet")) for s, num in others.items()]
    found.append(("downloading", loading, "quiet"))
    silent = reach.target - reach.running - sum(reach.others.values())
    if _is_over(release):
        return [*found, ("never reported it", silent, "empty")]
    offered = min(silent, release.vehicles.get("offered", 0))
    if release.state in (Phase.SHADOW, *OFFERED) and release.shares[release.stage] >= 1:
        offered = silent  # The last stage is open to vehicles that enrol later.
    return [*found, (UNHEARD, offered, "quiet"), ("not offered yet", silent - offered, "empty")]


def _is_over(release: ReleaseStory) -> bool:
    return release.state in _STOPPED or is_replaced(release)


def _is_shadow(release: ReleaseStory) -> bool:
    """Tell whether vehicles run a release as a shadow, as they do until its rollout is approved."""
    is_promoted = release.state == Phase.WAITING_FOR_APPROVAL and release.origin.promotion
    return release.state == Phase.SHADOW or bool(is_promoted)


def steps(release: ReleaseStory) -> Iterator[CardStep]:
    """Yield all of a release's stages, after its time as a shadow if it has one."""
    origin, planned = release.origin, release.shares
    if origin.is_shadow:
        yield _shadow_step(release)
    has_begun = release.state in (Phase.ROLLING_OUT, Phase.COMPLETE) or (
        release.state in (Phase.TAKEN_BACK, Phase.SUPERSEDED)
        and bool(release.num_vehicles)
        and not (origin.is_shadow and origin.promotion is None)
    )
    # The last stage ends a second time if a complete release is rolled back.
    ended = {each.share: each for each in release.stages}
    for index, share in enumerate(planned):
        title = f"Stage {index + 1} of {len(planned)}"
        lines: tuple[str, ...] = (release_text.stage_share(share),)
        if not has_begun or index > release.stage:
            yield CardStep(
                title, "not reached" if release.state in _STOPPED else "to come", "quiet", lines
            )
            continue
        is_current = index == release.stage and release.state != Phase.COMPLETE
        counts = release if is_current else ended.get(share, release)
        offered = f"offered to {words.many(counts.num_vehicles, 'vehicle')}"
        lines += (offered, release_text.verdicts(counts))
        if is_current:
            yield CardStep(title, *_current_state(release), lines)
        else:
            is_last = index + 1 == len(planned)
            state, tone = _ended_state(counts, is_kept=is_last and bool(release.field.kept))
            yield CardStep(
                title, state, tone, lines, ended[share].ended_at if share in ended else ""
            )


def _shadow_step(release: ReleaseStory) -> CardStep:
    lines = ("beside the active model", "its outputs are not used")
    if promotion := release.origin.promotion:
        return CardStep("Shadow", "promoted", "quiet", lines, promotion.at)
    if release.state == Phase.SHADOW:
        offered = f"offered to {words.many(release.num_vehicles, 'vehicle')}"
        share = release_text.stage_share(release.shares[0])
        return CardStep("Shadow", "under way", "busy", (share, offered, lines[1]))
    if release.state in _STOPPED:
        return CardStep("Shadow", words.label(release.state), TONES[release.state], lines)
    return CardStep("Shadow", "to come", "quiet", lines)


def _current_state(release: ReleaseStory) -> tuple[str, Tone]:
    if release.state in _STOPPED:
        return words.label(release.state), TONES[release.state]
    return ("stalled", "warning") if release.is_stalled else ("under way", "busy")


def _ended_state(counts: ReleaseStory | StageEnded, *, is_kept: bool) -> tuple[str, Tone]:
    passed = release_text.num_passed(counts)
    if is_kept or counts.worse > passed:
        return "ended with failures", "warning"
    return ("passed", "good") if passed else ("ended unchecked", "warning")


def awaited(release: ReleaseStory) -> str:
    """Say what a release waits for; empty if it is not under way."""
    texts: dict[str, str] = {
        Phase.EXPORTING: "The export of its model.",
        Phase.UNSIGNED: "A publisher's signature.",
        Phase.WAITING_FOR_APPROVAL: "A second user's approval.",
        Phase.SHADOW: f"A publisher to run `hetertrain release promote {release.name}`.",
        Phase.ROLLING_OUT: words.sentence(
            release.waiting_for or "the cloud's decision on this stage, within seconds",
            is_ours=True,
        ),
    }
    return texts.get(release.state, "")


def _terms(release: ReleaseStory) -> dict[str, str]:
    labels = ", ".join(words.label_texts(release.labels))
    is_watching = bool(release.watch) and release.state in UNDER_WAY
    return {
        "Waiting for": awaited(release),
        "To pass": release_text.rule(release) if is_watching else "",
        "Target": f"Active vehicles with {labels}" if labels else "All active vehicles",
    }


class RolloutCard:
    """Shows where a release stands among all the vehicles that it is meant for."""

    def __init__(self) -> None:
        with card("Rollout", "rollout"):
            self._reach = Region(_show_reach, "stack")
            self._steps = Region(_show_steps, "stages", "ol")
            self._terms = Region(_show_terms)
            self._note = tag("p", LAST_REPORTS, "note")

    def show(self, release: ReleaseStory) -> None:
        """Show a release as it is now."""
        found = parts(release, release.reach) if release.reach else []
        self._reach.show((headline(release), found))
        self._steps.show(list(steps(release)))
        self._terms.show(_terms(release))
        self._note.set_visibility(any(num for name, num, _ in found if name == UNHEARD))


def _show_reach(shown: tuple[str, list[Part]]) -> None:
    text, found = shown
    if text:
        tag("strong", text, "lead")
    if any(num for _, num, _ in found):
        with tag("div"):
            shares(found, "Target vehicles")


def _show_steps(found: list[CardStep]) -> None:
    for step in found:
        with tag("li", "", f"stage stage-{step.tone}"):
            with tag("div", "", "row"):
                tag("strong", step.title)
                pill(step.state, step.tone)
            for place, line in enumerate(step.lines):
                tag("div", line, "muted" if place else "")
            if step.ended_at:
                with tag("div", "", "muted"):
                    tag("span", "ended ")
                    moment(datetime.fromisoformat(step.ended_at), ago=False)


def _show_terms(terms: dict[str, str]) -> None:
    waits = terms["Waiting for"]
    facts(terms | {"Waiting for": waits and (lambda: with_code("strong", waits))})
