"""What the control plane checks, completes and warns of in a job's ``[privacy]``."""

import math
from collections.abc import Collection

from sqlalchemy import select
from sqlalchemy.orm import Session

from hetertrain._task.private import Suitability
from hetertrain_cloud.control.db.declaration import record_of
from hetertrain_cloud.control.db.problems import ProblemError, conflict
from hetertrain_cloud.control.db.tables import Job, Node, Shard
from hetertrain_cloud.control.nodes.fleet import Census
from hetertrain_cloud.key_holder.key_holders import OWN, KeyHolders
from hetertrain_cloud.key_holder.noise import check_sampler
from hetertrain_cloud.schemas.job_specification import JobSpecification
from hetertrain_cloud.schemas.options.job_options import DEADLINE_DAYS
from hetertrain_cloud.schemas.options.privacy_options import (
    VEHICLES_MAX,
    PrivacyOptions,
    length_warnings,
)
from hetertrain_cloud.schemas.options.record_options import TRIPS_PER_DAY
from hetertrain_core.base.acceptance import Finding, refusal_text
from hetertrain_core.base.errors import HetertrainError, PrivacyError, SettingsError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.privacy.accounting import mu_of
from hetertrain_core.privacy.plan import NOISE_MAX, read_plan
from hetertrain_core.protocol.messages import GATEWAY_ROLE
from hetertrain_core.protocol.rules.eligibility import RULES_MAX, Rule

SIGNAL_MIN = 400.0
"""Vehicles times μ. The driving task, with 5,889 weights, reaches R² 0.88 at 450 and half at 85."""
SAFE_NOISE, NOISE_SHARE_MAX, TUNED_NOISE_MAX = 0.1, 0.5, 1.0
"""Noise over the size of pretrained weights: what is advised, and what is refused with the default
server rate and with a chosen one. Training undoes some noise, as a trial may have shown."""
POISONING = (
    "masked updates cannot be checked for poisoning: one hostile vehicle can spoil or steer each "
    "version that it reports to"
)


def completed(transaction: Session, name: str, wanted: JobSpecification) -> JobSpecification:
    """Return a specification with the size of its fleet, its defaults and its reserve for
    evaluation, which a job keeps from its creation.

    Raises:
        ProblemError: 422, the terms are impossible.
    """
    privacy = wanted.privacy
    if privacy is None:
        return wanted
    if len(wanted.needs) >= RULES_MAX:  # One more marks the job as private.
        text = f"a private job has {RULES_MAX - 1} needs at most"
        raise ProblemError(422, "privacy_invalid", text)
    known = privacy_of(transaction.get(Job, name))
    if privacy.vehicles is None:
        vehicles = known.vehicles if known else _count_vehicles(transaction, wanted.eligible_labels)
        privacy = privacy.model_copy(update={"vehicles": vehicles})
    if known is not None and privacy.evaluation_share is None:
        privacy = privacy.model_copy(update={"evaluation_share": known.evaluation_share})
    privacy = privacy.for_new_job() if known is None else privacy.with_defaults(known.defaults)
    if 0 < privacy.evaluation_mu < 1.01 / NOISE_MAX:
        text = "the evaluation's noise would overflow 32 bits: raise epsilon or evaluation_share"
        raise ProblemError(422, "privacy_invalid", text)
    try:
        privacy.terms_for(name, size=1, digest="0" * 32)
    except PrivacyError as error:
        raise ProblemError(422, "privacy_invalid", str(error)) from error
    return wanted.model_copy(update={"privacy": privacy})


def check_unchanged(job: Job, wanted: JobSpecification) -> None:
    """Raise a ``ProblemError`` (409) unless a job keeps its privacy, whose plan is immutable."""
    if wanted.privacy != privacy_of(job):
        raise conflict("privacy_fixed", "a job's [privacy] cannot change: create another job")


def check_noise(job: Job, model: Suitability, accept: Collection[str]) -> list[str]:
    """Refuse a private job whose noise would drown its pretrained weights; return warnings.

    Raises:
        ProblemError: 422, unless ``accept`` has its code.
    """
    privacy, own_rate = privacy_of(job), job.specification.get("server_rate")
    if privacy is None or not model.is_pretrained or not model.weight_rms:
        return []
    rate, noise = privacy.final_noise(own_rate)
    if (share := noise / model.weight_rms) < (TUNED_NOISE_MAX if own_rate else NOISE_SHARE_MAX):
        doubt = (
            "the default server_rate can make a well pretrained model worse: try a quarter of it"
        )
        return [] if own_rate else [f"{doubt}, {rate / 4:.2g}, or the one from hetertrain try"]
    finding = Finding(
        "noise_exceeds_weights",
        f"the job would make its pretrained model worse: at a server_rate of {rate:g}, it adds "
        f"noise of {share:.0%} of the size of the weights that it trains",
        f"Set server_rate = {rate * SAFE_NOISE / share:.2g} or the one from hetertrain try "
        "--epsilon, or use more vehicles or a higher epsilon",
    )
    if finding.code not in accept:
        raise ProblemError(422, "noise_exceeds_weights", refusal_text([finding]))
    return [finding.text]


def check_key_holder(key_holders: KeyHolders, privacy: PrivacyOptions) -> None:
    """Raise a ``ProblemError`` (422) if the job's key holder is unknown or cannot add noise."""
    try:
        key_holders.reach(privacy.key_holder)
        if privacy.epsilon and (privacy.key_holder or OWN) not in key_holders.addresses():
            check_sampler()
    except SettingsError as error:
        raise ProblemError(422, "key_holder_unusable", str(error)) from error


def end_plan(key_holders: KeyHolders, privacy: PrivacyOptions, plan: bytes) -> None:
    """Have the key holder delete the key of a deleted job's plan; a failure is logged."""
    try:
        key_holders.reach(privacy.key_holder).port.end(read_plan(plan))
    except HetertrainError as error:
        advice = "its operator can run hetertrain key-holder end"
        get_logger().error("plan_not_ended", error=str(error), advice=advice)


def privacy_of(job: Job | None) -> PrivacyOptions | None:
    """Return a job's privacy options; None: it is plain, or there is none."""
    stored = None if job is None else job.specification.get("privacy")
    return None if stored is None else PrivacyOptions(**stored).with_defaults(None)


def privacy_warnings(job: Job, num_eligible: int, key_holders: KeyHolders) -> list[str]:
    """Say what an operator should know before a private job spends its budget."""
    privacy = privacy_of(job)
    if privacy is None:
        return []
    vehicles = max(privacy.vehicles or 0, privacy.batch_min)
    found = _schedule_warnings(privacy, num_eligible, job.specification.get("deadline_days"))
    found += length_warnings(privacy, *map(job.specification.get, ("pace_steps", "max_versions")))
    if (record := record_of(job)) is not None and record.wait_days:
        found.append(
            f"each vehicle records for {record.wait_days:g} days before its first report, so that "
            "it spends no budget without data: set record.wait_days to change that"
        )
    if privacy.epsilon is None:
        found.append("without epsilon, a dishonest cloud can still read single updates")
    elif vehicles < (least := _vehicles_needed(privacy.epsilon, privacy)):
        found.append(
            f"{vehicles:,} vehicles are too few for ε = {privacy.epsilon:g}: even a model of a few "
            f"thousand weights needs about {least:,}. Measure yours with hetertrain try "
            f"--vehicles {vehicles} --epsilon {privacy.epsilon:g}"
        )
    if rules := [name for name in ("max_versions", "stop_when") if job.specification.get(name)]:
        found.append(f"once {' or '.join(rules)} has ended the job, it cannot be continued")
    if (job.specification.get("max_versions") or math.inf) < privacy.schedule().versions:
        found.append(
            "max_versions ends the job before its server rate has decayed, which usually leaves a "
            "poor model: set privacy.versions instead"
        )
    texts = (
        each for name in ("train_when", "send_when") for each in job.specification.get(name, ())
    )
    conditions = (each for text in texts for each in Rule.parse(text).conditions)
    if names := sorted({each.signal for each in conditions if not each.is_ordinary}):
        found.append(
            f"its rules would reveal {', '.join(names)}: a pinned vehicle does not train under "
            "them unless its owner's job_rule_signals allow that"
        )
    if not _is_independent(key_holders, privacy.key_holder):
        found.append("the cloud is trusted: the job has no independent key holder")
    return [*found, POISONING]


def _schedule_warnings(privacy: PrivacyOptions, num_eligible: int, days: float | None) -> list[str]:
    """Say why a job cannot make all its versions. ``days``: its ``deadline_days``."""
    schedule, vehicles = privacy.schedule(), max(privacy.vehicles or 0, privacy.batch_min)
    found, planned = [], f"the job is planned for {vehicles:,} vehicles"
    if num_eligible < privacy.batch_min:
        found.append(f"a version needs {privacy.batch_min} vehicles; {num_eligible} are eligible")
    elif num_eligible < schedule.batch:
        found.append(
            f"{planned}, in batches of {schedule.batch:,}; the {num_eligible:,} eligible ones can "
            "make only one short batch, at its deadline: set privacy.vehicles to their number"
        )
    elif (most := num_eligible * privacy.num_reports // schedule.batch) < schedule.versions:
        found.append(
            f"{planned}; the reports of the {num_eligible:,} eligible ones will run out before its "
            f"last version, after {most} of {schedule.versions}, and it will wait for its deadline"
        )
    reports = schedule.versions * schedule.batch / vehicles
    needed = reports / TRIPS_PER_DAY * (1 if schedule.gap is None else 2)
    if (days := days or DEADLINE_DAYS) < needed:
        found.append(
            f"deadline_days = {days:g} may end the job early: vehicles that make {TRIPS_PER_DAY} "
            f"trips a day need about {needed:.2g} days for its {schedule.versions} versions"
        )
    return found


def depot_warnings(transaction: Session, job: Job) -> list[str]:
    """Warn that a private job may never hear the vehicles behind the fleet's depots."""
    depots = select(Shard.name).where(Shard.is_depot).limit(1)
    if job.specification.get("privacy") is None or transaction.scalar(depots) is None:
        return []
    return [
        "a vehicle behind a depot reports only while the depot's uplink is up: leave those that "
        "are never there at such a time out of privacy.vehicles"
    ]


def budget_warnings(job: Job, census: Census) -> list[str]:
    """Say how many of a private job's vehicles cannot afford it, by their last heartbeats. Each
    states its budget at its owner's δ, which is taken for the job's.
    """
    privacy = privacy_of(job)
    if privacy is None or not (num := census.num_short_of(job, privacy.epsilon or math.inf)):
        return []
    who = f"{num:,} of the {census.num_vehicles(job):,} eligible vehicles"
    has = "has" if num == 1 else "have"
    if privacy.epsilon is None:
        return [f"{who} {has} a privacy budget, and will refuse a job without epsilon"]
    return [
        f"{who} {has} less than ε = {privacy.epsilon:g} of the owner's budget left, and will send "
        "fewer reports or none"
    ]


def _vehicles_needed(epsilon: float, privacy: PrivacyOptions) -> int:
    gain = 2 if privacy.noise == "correlated" else 1
    return 10 * math.ceil(SIGNAL_MIN / gain / mu_of(epsilon, privacy.delta) / 10)


def _is_independent(key_holders: KeyHolders, name: str | None) -> bool:
    try:
        address = key_holders.addresses().get(name or OWN)
    except SettingsError:
        return False
    return address is not None and address.independent


def _count_vehicles(transaction: Session, labels: dict[str, str]) -> int:
    query = select(Node.labels).where(Node.state == "active", Node.role != GATEWAY_ROLE)
    count = sum(labels.items() <= own.items() for own in transaction.scalars(query))
    return min(max(count, 1), VEHICLES_MAX)
