"""Why does a node not train?

What must hold is checked in the order in which one thing causes the next. The first
check that fails is the answer, with what to do about it::

    enrolled → certificate → software → broker → labels of a job → job runs → aggregator responds
        → online → set to such a job → its gateway serves → knows that the job runs
        → rules allow it → trainer → model → takes part

What lies behind a check that fails cannot be known, or does not matter yet.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import partial

from hetertrain_cloud.control.db.problems import time_text
from hetertrain_cloud.control.db.tables import Job, Node
from hetertrain_cloud.control.findings.declined_jobs import advice_for
from hetertrain_cloud.control.jobs.jobs import is_new
from hetertrain_cloud.control.nodes.events import (
    LINK_CLOSED,
    doing_of,
    is_private_vehicle,
)
from hetertrain_cloud.control.nodes.live import STATUS_SECONDS_MAX, LiveFleet
from hetertrain_cloud.control.nodes.node_reasons import TRAIN_FAILED_PREFIX, reasons_of
from hetertrain_cloud.schemas.depots import DepotShown
from hetertrain_cloud.schemas.nodes import Check, CheckState, Explanation
from hetertrain_cloud.schemas.options.record_options import MEANINGS
from hetertrain_cloud.text import depot_text
from hetertrain_cloud.text.labels import label
from hetertrain_core.base.reasons import Code
from hetertrain_core.base.text import duration, first_of
from hetertrain_core.base.url_paths import url_path
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.messages import (
    GATEWAY_ROLE,
    NOT_ELIGIBLE,
    STANDBY,
    TRAIN_FAILED,
    NodeState,
)
from hetertrain_core.protocol.rules.eligibility import NETWORK, TIME, Rule
from hetertrain_core.protocol.rules.recording import AWAITED, RecordingStatus
from hetertrain_core.protocol.software import OLDEST_SUPPORTED, OUTDATED
from hetertrain_core.releases.phrases import reworded

JOBS_NAMED_MAX = 3
NEED_DEPOT = ("online", "assigned", "gateway", "ordered", "model", "taking_part")
"""The checks that a depot's problem can make fail."""
PHRASES = {
    ("IsCharging", "false"): "the vehicle is not charging",
    ("IsCharging", "true"): "the vehicle is charging",
    ("IsMoving", "true"): "the vehicle is moving",
    ("IsMoving", "false"): "the vehicle is not moving",
    ("IsIgnitionOn", "true"): "the ignition is on",
    ("IsIgnitionOn", "false"): "the ignition is off",
}
"""By the signal's last word and its value."""


@dataclass(frozen=True, slots=True)
class NodeCase:
    """What is known of a node: its row, all jobs, and what was heard."""

    node: Node
    jobs: Sequence[Job]
    live: LiveFleet
    now: datetime
    access_error: str = ""
    depot: DepotShown | None = None
    """The depot through which it has last reported."""

    @property
    def said(self) -> NodeState | None:
        """The node's newest heartbeat; None: none since the control plane's start."""
        seen = self.live.node(self.node.name)
        return None if seen is None else seen.state

    @property
    def is_online(self) -> bool:
        """Whether the node is online."""
        return self.live.is_online(self.node.name)

    @property
    def possible(self) -> list[Job]:
        """The jobs whose labels the node has."""
        return [job for job in self.jobs if not job.missing(self.node.labels)]

    @property
    def job(self) -> Job:
        """The job that the case is about: the node's own, else one that runs."""
        own = self.said.job if self.said else None

        def place(job: Job) -> tuple[bool, bool, bool, str]:
            is_silent = self.live.status(job.name) is None
            return job.name != own, job.wanted != "running", is_silent, job.name

        return min(self.possible, key=place)

    @property
    def has_own_work(self) -> bool:
        """Whether the node trains: of gateways, only those with data of their own do."""
        said = self.said
        return self.node.role != GATEWAY_ROLE or (said is not None and "; " in said.doing)

    @property
    def gateway(self) -> str:
        """The gateway that the node sends its updates to; empty: it sends them to the cloud."""
        said = self.said
        return "" if said is None or said.cell in (topics.CLOUD_CELL, said.node) else said.cell

    @property
    def is_training(self) -> bool:
        """Whether the node trains right now; of a gateway, whether it collects."""
        said = self.said
        is_well = self.node.state == "active" and self.is_online
        if not is_well or said is None:
            return False
        is_reporting = is_private_vehicle(said) and doing_of(said) == "flushing"
        return is_reporting or doing_of(said) in ("training", "collecting")


@dataclass(frozen=True, slots=True)
class Fault:
    """Why a check does not hold."""

    detail: str
    """What was found."""
    advice: str
    """What to do."""
    link: str | None = None
    """Path of the thing to look at in the API, below ``/api/v1``."""
    state: CheckState = "failing"


def explain(case: NodeCase) -> Explanation:
    """Say whether a node trains, and why not: the first check that does not hold is the reason."""
    checks: list[Check] = []
    summary = ""
    for code, (title, look) in CHECKS.items():
        if code in ("eligible", "trainer") and not case.has_own_work:
            continue
        if code == "gateway" and not case.gateway:
            continue
        check = partial(Check, code=code, title=title, advice="", link=None)
        if summary:
            checks.append(check(state="unknown", detail="not checked yet"))
        elif isinstance(found := look(case), str):
            checks.append(check(state="ok", detail=found))
        else:
            found = _with_depot(case.depot, found) if code in NEED_DEPOT else found
            summary = f"{found.detail.rstrip(' .:')}."  # What others say in it may end in any way.
            checks.append(Check.of(found, code=code, title=title, detail=summary))
    if summary and case.is_training and case.node.role != GATEWAY_ROLE:
        summary = f"The node still trains, but: {summary}"
    summary = summary or checks[-1].detail
    return Explanation(is_training=case.is_training, summary=summary, checks=checks)


def _with_depot(depot: DepotShown | None, fault: Fault) -> Fault:
    """Name a depot's problem, because waiting does not help then."""
    if depot is None or not depot.problem:
        return fault
    text = f"{fault.detail.rstrip(' .:')}. Its depot {depot.name} has a problem: {depot.problem}"
    return Fault(text, "repair the depot first", "/gateways")


def _enrolled(case: NodeCase) -> str | Fault:
    link = url_path("nodes", case.node.name)
    match case.node.state:
        case "active":
            return f"as {label(case.node.role)}"
        case "pending":
            text = "The node is waiting for approval"
            return Fault(text, "approve it, if you know the device", link, "waiting")
        case state:
            advice = "to readmit it, create an enrolment token for this node and enrol it again"
            return Fault(f"The node was {state}: it has no access", advice, link)


def _certificate(case: NodeCase) -> str | Fault:
    ends = case.node.expires_at
    if ends is not None and ends > case.now:
        return f"until {time_text(ends)}"
    text = f"Its certificate expired on {time_text(ends)}" if ends else "It has no certificate"
    advice = (
        "check with `hetertrain vehicle doctor` or `hetertrain gateway doctor` that the node "
        "reaches the control plane, which renews certificates; restart it, or enrol it again"
    )
    return Fault(text, advice, url_path("nodes", case.node.name))


def _software(case: NodeCase) -> str | Fault:
    version = case.said.agent if case.said and case.is_online else case.node.software
    if version not in OUTDATED:
        return version or ""
    advice = f"upgrade it to {OLDEST_SUPPORTED} or later; it keeps its models and its queued update"
    return Fault(f"The node runs version {version}, which the cloud refuses", advice)


def _broker(case: NodeCase) -> str | Fault:
    advice = "check that the broker runs; see /readyz for details"
    if case.live.broker_error:
        text = f"The control plane is not connected to the broker: {case.live.broker_error}"
        return Fault(text, advice)
    if case.access_error and not case.is_online:
        return Fault(
            f"The broker may not have the node's access rights: {case.access_error}", advice
        )
    return ""


def _labels(case: NodeCase) -> str | Fault:
    node, possible = case.node, case.possible
    if possible:
        return _names(possible)
    if not case.jobs:
        return Fault("There is no job yet", "create a job", "/jobs")
    nearest = sorted(
        case.jobs, key=lambda j: (len(j.missing(node.labels)), j.wanted != "running", j.name)
    )
    lacks = [f"job {job.name} needs {_lack(job, node)}" for job in nearest]
    wanted = ", ".join(f"{key}={value}" for key, value in nearest[0].missing(node.labels).items())
    advice = f"give the node the label {wanted}, or change the labels of job {nearest[0].name}"
    text = f"No job accepts the node's labels: {first_of(lacks, JOBS_NAMED_MAX, '; ')}"
    return Fault(text, advice, url_path("nodes", node.name))


def _names(jobs: Sequence[Job]) -> str:
    return first_of([job.name for job in jobs], JOBS_NAMED_MAX)


def _lack(job: Job, node: Node) -> str:
    has = node.labels
    return ", ".join(
        f"{key}={value} (the node has {f'{key}={has[key]}' if key in has else f'no {key}'})"
        for key, value in job.missing(has).items()
    )


def _job(case: NodeCase) -> str | Fault:
    job, link = case.job, url_path("jobs", case.job.name)
    if job.wanted != "running":
        state = "has not been started" if is_new(job) else f"is {job.wanted}"
        return Fault(f"Job {job.name} {state}", "start the job", link, "waiting")
    if job.state == "completed":
        text = f"Job {job.name} has completed: {job.reason}"
        if job.specification.get("privacy") is not None:
            advice = "a private job cannot continue: create another job for further training"
            return Fault(text, advice, link, "waiting")
        return Fault(text, "start the job again to train further", link, "waiting")
    if job.state not in ("running", "starting"):
        advice = (
            "wait: the job restarts automatically; see the log of `hetertrain cloud` for details"
        )
        return Fault(f"Job {job.name} {job.state}: {job.reason}", advice, link)
    return f"job {job.name}"


def _aggregator(case: NodeCase) -> str | Fault:
    job, status = case.job, case.live.status(case.job.name)
    if status is not None:
        return f"version {status.version}"
    text = f"The aggregator of job {job.name} has not responded for {STATUS_SECONDS_MAX:g} seconds"
    advice = "wait until it has started; if it does not, see the log of `hetertrain cloud`"
    state: CheckState = "waiting" if job.state == "starting" else "failing"
    return Fault(text, advice, url_path("jobs", job.name), state)


def _online(case: NodeCase) -> str | Fault:
    seen = case.live.node(case.node.name)
    part = "gateway" if case.node.role == GATEWAY_ROLE else "vehicle"
    advice = (
        f"check that the device has power and a network; `hetertrain {part} doctor` on it names "
        "the layer that fails"
    )
    if (depot := case.depot) is not None and not depot.is_connected:
        text = (
            f"What the node does is unknown, because its depot {depot.name} has been offline for "
            f"{duration((case.now - depot.contact_at).total_seconds())}"
        )
        advice = "nothing to do: vehicles train at an offline depot, which reports that later"
        if orders := depot_text.not_confirmed(depot_text.pressing(depot)):
            advice = f"restore the depot's uplink, because it {orders[0]}"
        return Fault(text, advice, "/gateways", "unknown")
    if seen is None:
        last = case.node.seen_at
        text = "The node was never online: it was not started, or does not reach the broker"
        return Fault(f"The node has been offline since {time_text(last)}" if last else text, advice)
    said, ago = seen.state, duration(case.live.clock() - seen.at)
    if case.is_online:
        return f"last report {ago} ago" + (f", through gateway {seen.via}" if seen.via else "")
    if seen.via and (said.is_online or not case.live.is_online(seen.via)):
        text = f"The node's last report came through its gateway {seen.via}, {ago} ago"
        text += ". That gateway is offline" * (not case.live.is_online(seen.via))
        return Fault(
            text, f"check gateway {seen.via} first; then {advice}", url_path("nodes", seen.via)
        )
    if said.is_online:
        return Fault(f"The node is offline: no heartbeat for {ago}", advice)
    if doing_of(said) == LINK_CLOSED:
        return _link_closed(case, said)
    if doing_of(said) == TRAIN_FAILED:
        return Fault(f"The node could not train and stopped {ago} ago: {said.waiting_for}", advice)
    text = f"The node is offline: it stopped, or lost its connection, {ago} ago"
    return Fault(text, advice)


def _link_closed(case: NodeCase, said: NodeState) -> Fault:
    if Code.SWITCHING in reasons_of(said):
        text = f"The node is reconnecting: {said.waiting_for}"
        return Fault(text, "wait a moment", None, "waiting")
    if is_private_vehicle(said):
        text = f"The node closed its link, because of {said.waiting_for}"
        return Fault(text, "wait; only the vehicle's own log has details", None, "waiting")
    by = _held(said, case.job, "send_when")
    text = f"The node keeps its link closed. {by.detail}. It may continue training meanwhile"
    return Fault(text, by.advice, by.link, "waiting")


def _said(case: NodeCase) -> NodeState:
    assert case.said is not None, "the check that it is online comes before"
    return case.said


def _assigned(case: NodeCase) -> str | Fault:
    said, names = _said(case), _names(case.possible)
    if said.job in (job.name for job in case.possible):
        return f"job {said.job}"
    if said.job == topics.NO_JOB:
        why = "; ".join(f"{job}: {reason}" for job, reason in sorted(said.refused_jobs.items()))
        if not why:
            return Fault("The node has no job yet", "wait a few seconds", None, "waiting")
        text = f"The node declines every job that it is eligible for: {why}"
        return Fault(text, advice_for(said))
    job = next((job for job in case.jobs if job.name == said.job), None)
    if job is None:
        advice = f"set `job` to one of {names} in the node's settings, or create the job"
        return Fault(f"The node is set to job {said.job}, which does not exist", advice, "/jobs")
    text = f"The node is set to job {job.name}, which needs {_lack(job, case.node)}"
    advice = f"give the node the label, or set `job` to one of {names} in its settings"
    return Fault(text, advice, url_path("nodes", case.node.name))


def _gateway(case: NodeCase) -> str | Fault:
    name, job, link = case.gateway, _said(case).job, url_path("nodes", case.gateway)
    if case.live.serves(name, job) or case.live.status(job, name):
        return name
    if (seen := case.live.node(name)) is not None and case.live.is_online(name):
        text = f"The node works on job {job}, but its gateway {name} serves job {seen.state.job}"
        return Fault(text, "give both the same job, or set another `cell` on the node", link)
    text = f"The node's gateway {name} is offline, so its work does not reach the cloud"
    return Fault(text, f"start gateway {name}, or set another `cell` on the node", link)


def _ordered(case: NodeCase) -> str | Fault:
    said = _said(case)
    if doing_of(said) != "resting":
        return ""
    text = f"The node does not know yet that job {said.job} runs"
    advice = "wait a few seconds; if this persists, check the node's log for a rejected assignment"
    return Fault(text, advice, url_path("jobs", said.job), "waiting")


def _eligible(case: NodeCase) -> str | Fault:
    said = _said(case)
    if doing_of(said) != NOT_ELIGIBLE:
        return said.budgets
    if Code.RECORDINGS in reasons_of(said):
        code = (said.recording or {}).get(said.job, RecordingStatus.COLLECTING)
        text = f"The node is waiting for {AWAITED}: {MEANINGS.get(code, code)}"
        if code in (RecordingStatus.COLLECTING, RecordingStatus.CONDITION_UNMET):
            return Fault(text, "wait for more trips", url_path("jobs", said.job), "waiting")
        return Fault(text, "run `hetertrain vehicle inspect --recordings` on it for details")
    if not is_private_vehicle(said):
        return _held(said, case.job, "train_when")
    why, link = said.waiting_for, url_path("jobs", said.job)
    if Code.REPORTS_SENT in reasons_of(said):
        return Fault(
            f"The node has done its part of job {said.job}: {why}", "nothing", link, "waiting"
        )
    advice = "nothing to do if its owner intends this; `hetertrain vehicle inspect` has details"
    return Fault(f"The node is not reporting at the moment: {why}", advice, link)


def _trainer(case: NodeCase) -> str | Fault:
    said = _said(case)
    doing, _, own = said.doing.partition("; ")
    if doing == "loading":
        text = "The trainer is loading the task"
        return Fault(text, "wait; if this takes too long, the node's log says so", None, "waiting")
    if doing == TRAIN_FAILED:
        return _failure(said)
    if Code.MODEL_MISMATCH in reasons_of(said) and said.failure:
        advice = "make the node's task build the same tensors as the job's, frozen ones included"
        return Fault(f"Its model does not match the job's: {said.failure}", advice)
    if Code.TRAINER_ENDED in reasons_of(said):
        text = f"The gateway collects updates, but does not train: {own}"
        return Fault(text, "see the gateway's log")
    if Code.TRAINER_STARTING in reasons_of(said):
        return Fault("The gateway's own training is starting", "wait a moment", None, "waiting")
    if Code.GPU_UNUSED in reasons_of(said):
        return said.failure
    if said.skipped_batches:
        latest = said.skip_cause and f"; the latest: {said.skip_cause}"
        return f"bad batches skipped: {said.skipped_batches:,}{latest}"
    return own


def _failure(said: NodeState) -> Fault:
    if Code.SIGNATURE in reasons_of(said):
        advice = "run `hetertrain vehicle doctor` on it; it keeps its update until it can sign"
        return Fault(f"The node cannot sign what it sends: {said.failure}", advice)
    why = said.waiting_for.removeprefix(TRAIN_FAILED_PREFIX)
    if Code.OUT_OF_MEMORY in reasons_of(said):
        advice = "lower the job's batch size, or ask the owner for more memory"
        return Fault(f"The trainer has run out of memory: {why}", advice)
    return Fault(f"The trainer failed: {why}", "fix the task or its data; the trainer restarts")


def _model(case: NodeCase) -> str | Fault:
    said, status = _said(case), case.live.status(case.job.name)
    if doing_of(said) != "joining":
        newest = f" of {status.version}" if status else ""
        return f"version {said.version}{newest}" if said.version >= 0 else ""
    which = "the newest version" if is_private_vehicle(said) else "its first model"
    text = f"The node is waiting for {which}"
    return Fault(text, "wait: on a slow link a model takes minutes", None, "waiting")


def _idle(said: NodeState, text: str) -> Fault:
    if Code.OVERHEAD in reasons_of(said):
        advice = "raise the job's megabytes_per_month, or have the node change cells less often"
        return Fault(text, advice, url_path("jobs", said.job))
    advice = "nothing to do: this saves data and energy; with fixed pacing, it never pauses"
    return Fault(text, advice, url_path("jobs", said.job), "waiting")


def _taking_part(case: NodeCase) -> str | Fault:
    said = _said(case)
    doing, waits = doing_of(said), reworded(said.waiting_for)
    if is_private_vehicle(said) and doing in ("training", "flushing"):
        return f"The node is {'creating' if doing == 'training' else 'delivering'} a masked report."
    if is_private_vehicle(said) and doing == STANDBY:
        advice = "nothing to do: a private job invites each vehicle for a few reports"
        return Fault(
            f"The node is waiting for {waits}", advice, url_path("jobs", said.job), "waiting"
        )
    if doing == "training":
        return f"The node is training on version {said.version}."
    if doing in ("flushing", "holding"):
        does = "is sending its progress" if doing == "flushing" else "is pausing"
        text = f"The node {does} briefly for {waits}"
        return Fault(text, "nothing to do: it resumes automatically", None, "waiting")
    if doing == STANDBY:
        return _idle(said, f"The node is idle until {waits}")
    if doing == "collecting":
        if Code.INBOX_FULL in reasons_of(said):
            text = f"The gateway accepts no more updates: {waits}"
            return Fault(text, "check why the cloud does not accept the gateway's updates")
        if Code.NO_MEMBERS in reasons_of(said):
            text = "No node is connected to the gateway"
            return Fault(text, "check the gateway's nodes", None, "waiting")
        return f"The gateway is collecting its nodes' updates, and waiting for {waits}."
    if not doing:
        text = "The node is online and has not reported its activity yet"
        return Fault(text, "wait for its next heartbeat", None, "unknown")
    text = f"The node reports an unknown state: {doing}, waiting for {waits}"
    return Fault(text, "upgrade the control plane: the node may be newer", None, "unknown")


CHECKS: dict[str, tuple[str, Callable[[NodeCase], str | Fault]]] = {
    "enrolled": ("The node is enrolled", _enrolled),
    "certificate": ("Its certificate is valid", _certificate),
    "software": ("Its software is supported", _software),
    "broker": ("The control plane is connected to the broker", _broker),
    "labels": ("A job accepts the node's labels", _labels),
    "job": ("The job is running", _job),
    "aggregator": ("The job's aggregator is responding", _aggregator),
    "online": ("The node is online", _online),
    "assigned": ("The node is assigned to a job that accepts it", _assigned),
    "gateway": ("Its gateway serves the job", _gateway),
    "ordered": ("The node knows that the job runs", _ordered),
    "eligible": ("Rules and budgets allow training", _eligible),
    "trainer": ("The trainer is running", _trainer),
    "model": ("The node has a model", _model),
    "taking_part": ("The node takes part", _taking_part),
}
"""What must hold, and how to check it. Each check may rely on those before it; a text that it
returns says what was found, and that all is well.
"""


def _held(said: NodeState, job: Job, kind: str) -> Fault:
    """Say which rule or budget holds a vehicle, and whose it is: a rule is the owner's unless the
    job has the same one.
    """
    refusal, reasons = said.waiting_for, reasons_of(said)
    if Code.MONTHLY_BUDGET in reasons:
        return Fault(
            f"The owner's monthly budget pauses training: {refusal}",
            "wait, or raise megabytes_per_month; releases and rollbacks still arrive",
        )
    if Code.BUDGET in reasons:
        text = f"The owner's budget is used up: {refusal}"
        return Fault(text, "wait, or raise the budget in the node's settings")
    rule, *values = reasons.get(Code.RULE) or ("",)
    try:
        signals = [condition.signal for condition in Rule.parse(rule or "").conditions]
    except ValueError:
        return Fault(f"The node is blocked: {refusal}", "see the node's settings and its log")
    found = [_found(signal, value) for signal, value in zip(signals, values, strict=False)]
    is_jobs = rule in {_normal(text) for text in job.specification.get(kind, ())}
    whose = f"job {job.name} requires" if is_jobs else "its owner requires"
    text = " and ".join(found)
    if not text.startswith(tuple(f"{signal.rpartition('.')[2]} is " for signal in signals)):
        text = text[:1].upper() + text[1:]  # A signal's name keeps its spelling.
    text = f"{text}: {whose} {rule}"
    if None in values:
        return Fault(text, "check the node's signal source: it does not provide this signal")
    change = "change the job's rules" if is_jobs else "change the rules in the node's settings"
    advice = (
        "nothing to do if this is intended: training resumes once the rule is met; otherwise "
        + change
    )
    return Fault(text, advice, url_path("jobs", job.name) if is_jobs else None)


def _normal(rule: str) -> str:
    return " or ".join(condition.text for condition in Rule.parse(rule).conditions)


def _found(signal: str, value: str | None) -> str:
    """Say what a signal says, in common words for a common one."""
    name = signal.rpartition(".")[2]
    if signal == TIME:
        return "it is outside the allowed hours"
    if value is None:
        return f"{name} is not known"
    if signal == NETWORK:
        return f"the link is {value}"
    if signal == "Vehicle.Speed" and value not in ("0", "-0"):
        return "the vehicle is moving"
    return PHRASES.get((name, value), f"{name} is {value}")
