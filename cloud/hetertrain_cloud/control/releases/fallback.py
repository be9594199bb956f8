"""What a release's vehicles would run without it, and what they do run after a take-back."""

from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

from sqlalchemy import select
from sqlalchemy.orm import Session as Transaction
from sqlalchemy.orm import load_only

from hetertrain_cloud.control.db.tables import AuditEntry, Node, Release, ReleaseVerdict
from hetertrain_cloud.control.releases.confirmation import unconfirmed_vehicles
from hetertrain_cloud.control.releases.releases import (
    IS_VEHICLE,
    active_vehicles,
    digest_of,
    rollout_of,
)
from hetertrain_cloud.control.releases.rollout.rollout_state import Labels
from hetertrain_cloud.decisions.lifecycle import ENDED, OFFERED, Phase
from hetertrain_core.base.text import many
from hetertrain_core.protocol.messages import NodeState
from hetertrain_core.releases.standing import PRESENT, Standing

UNKNOWN = "vehicle's model is", "vehicles' models are", " unknown since the restore"


def fallback_text(transaction: Transaction, release: Release) -> tuple[str, bool]:
    """Say what a take-back would leave a release's vehicles with, and whether any gets no model.

    The text is empty if the release has ended, or has no vehicles.
    """
    if release.state in ENDED or release.tally is not None:
        return "", False
    query = select(Release).where(
        Release.model == release.model,
        Release.number != release.number,
        (Release.state == Phase.COMPLETE)
        | (Release.state.in_(OFFERED) & (Release.number < release.number)),
        Release.frame.is_not(None),
        Release.tally.is_(None),
    )
    rows = transaction.scalars(query.order_by(Release.number.desc())).all()
    # Only a vehicle that has no complete release to return to gets an unproven one.
    others = sorted(map(rollout_of, rows), key=lambda each: each.state != Phase.COMPLETE)
    failures = select(ReleaseVerdict.release, ReleaseVerdict.node).where(
        ReleaseVerdict.release.in_([each.name for each in others]),
        ReleaseVerdict.is_good.is_(False),
    )
    failed = {(name, node) for name, node in transaction.execute(failures)}
    fits = rollout_of(release).fits

    def fallback(node: str, labels: Labels) -> str:
        for each in (r for r in others if r.fits(labels) and (r.name, node) not in failed):
            if each.state == Phase.COMPLETE:
                return each.name
            if each.reaches(node):
                return f"{each.name} (never complete)"
        return ""

    fleet = active_vehicles(transaction).items()
    names = Counter(fallback(node, labels) for node, labels in fleet if fits(labels))
    if num := names[""]:
        some = f"{num:,} of " * (num < names.total())
        who = "its vehicle" if names.total() == 1 else f"{some}its {names.total():,} vehicles"
        return f"a rollback would leave {who} without a model: there is no earlier release", True
    return f"its vehicles would return to {' or '.join(sorted(names))}" * bool(names), False


@dataclass(frozen=True, slots=True)
class HeardReleases:
    """What the vehicles' last heartbeats add to the stored verdicts, which a restore sets back."""

    nodes: set[str]
    """The vehicles whose releases they tell. A parked one behind a gateway is not among them."""
    ahead: set[str]
    """The active vehicles that use a release which the database lacks."""


def heard_from(transaction: Transaction, states: Iterable[NodeState]) -> HeardReleases:
    """Compare the vehicles' last heartbeats with the stored releases."""
    states = [each for each in states if each.releases]
    used = [
        (s.node, each.release)
        for s in states
        for each in s.releases
        if each.state == Standing.IN_USE
    ]
    rows = transaction.scalars(select(Release).options(load_only(Release.manifest))) if used else ()
    known = set(map(digest_of, rows))
    nodes = {node for node, digest in used if digest not in known}
    return HeardReleases(
        {s.node for s in states}, nodes and nodes & active_vehicles(transaction).keys()
    )


def _is_from_backup(transaction: Transaction, release: Release) -> bool:
    """Tell whether a release predates a restore, which may have lost its successors."""
    is_restore = (AuditEntry.kind == "backup") & (AuditEntry.action == "backup_restored")
    later = select(AuditEntry.number).where(is_restore, AuditEntry.at >= release.created_at)
    return transaction.scalar(later.limit(1)) is not None


def stranded(transaction: Transaction, release: Release, heard: HeardReleases) -> list[str]:
    """Name the active vehicles that have failed a release, and are known to have no other one under
    its model's name.
    """
    failed = select(ReleaseVerdict.node).where(
        ReleaseVerdict.release == release.name, ReleaseVerdict.is_good.is_(False)
    )
    served = select(ReleaseVerdict.node).join(Release).where(Release.model == release.model)
    served = served.where(ReleaseVerdict.state.in_(PRESENT), ReleaseVerdict.node.in_(failed))
    query = select(Node.name).where(IS_VEHICLE, Node.name.in_(failed), Node.name.not_in(served))
    bare = [n for n in transaction.scalars(query.order_by(Node.name)) if n not in heard.ahead]
    if bare and _is_from_backup(transaction, release):
        return [node for node in bare if node in heard.nodes]
    return bare


def aftermath(transaction: Transaction, release: Release, heard: HeardReleases) -> str:
    """Say what the active vehicles that had a taken-back release run now, by their last reports."""
    had_it = select(ReleaseVerdict.node).where(
        ReleaseVerdict.release == release.name,
        ReleaseVerdict.node.in_(select(Node.name).where(IS_VEHICLE)),
    )
    query = (
        select(ReleaseVerdict.node, Release.name, ReleaseVerdict.state)
        .join(Release)
        .where(Release.model == release.model, ReleaseVerdict.node.in_(had_it))
        .order_by(Release.number.desc())
    )
    states: defaultdict[str, dict[str, str]] = defaultdict(dict)
    for node, name, state in transaction.execute(query):
        states[node][name] = state
    unknown = states.keys() - heard.nodes if _is_from_backup(transaction, release) else set()
    unheard = unconfirmed_vehicles(transaction, release) - unknown
    unheard -= {node for node, own in states.items() if own[release.name] == Standing.UNDISCLOSED}
    counts = Counter(
        UNKNOWN if node in unknown else _running(own, release.name, is_ahead=node in heard.ahead)
        for node, own in states.items()
        if node not in unheard
    )
    if unheard:
        rest = f" not yet confirmed the rollback of {release.name}"
        counts["vehicle has", "vehicles have", rest] = len(unheard)
    parts = [many(num, *verbs) + rest for (*verbs, rest), num in counts.most_common()]
    return ", ".join(parts) or "no vehicle has reported that it had the release"


def _running(states: dict[str, str], taken_back: str, *, is_ahead: bool) -> tuple[str, str, str]:
    """Describe one vehicle by its state for each release: a singular, a plural and the rest."""
    if states[taken_back] == Standing.UNDISCLOSED:
        return "vehicle does", "vehicles do", " not disclose a model"
    active = [
        name for name, state in states.items() if state in (Standing.IN_USE, Standing.DAMAGED)
    ]
    if others := [name for name in active if name != taken_back]:
        newest_first = list(states)
        is_later = newest_first.index(others[0]) < newest_first.index(taken_back)
        how = "moved on" if is_later else "returned"
        return "vehicle has", "vehicles have", f" {how} to {others[0]}"
    if states[taken_back] in PRESENT:
        return "vehicle waits", "vehicles wait", f" to switch from {taken_back}"
    if is_ahead:
        return "vehicle runs", "vehicles run", " a release that this database lacks"
    return "vehicle has", "vehicles have", " no model"
