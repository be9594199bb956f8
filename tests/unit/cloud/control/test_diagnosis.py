"""Why a node does not train: every reason there is, by table."""

from __future__ import annotations

import datetime
from pathlib import Path
from typing import Any

import pytest

from hetertrain_cloud.control.findings.diagnosis import CHECKS, NodeCase, explain
from hetertrain_core.base.reasons import Code, Coded
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.messages import NOT_ELIGIBLE, JobOrder
from hetertrain_core.transport import mqtt
from hetertrain_vehicle.worker.states import WorkerState
from tests.support.builders import make_state, unmet_rule
from tests.support.cloud.depot import route
from tests.support.cloud.diagnosis import CHARGING, NOW, TRAINS, case, job, says
from tests.support.nodes.vehicle import Wire, at_work

__all__ = ["route"]
pytestmark = pytest.mark.usefixtures("route")


def well(**known: Any) -> NodeCase:
    """Return what is known of a vehicle that trains, but for this."""
    return case(make_state("car-1", **TRAINS), **known)


def gateway(doing: str, waiting_for: str) -> NodeCase:
    said = TRAINS | {"role": "edge", "doing": doing, "waiting_for": waiting_for}
    return case(make_state("rsu-1", **said), name="rsu-1", role="edge")


def left(doing: str, waiting_for: str) -> NodeCase:
    said = TRAINS | {"doing": doing, "waiting_for": waiting_for, "is_online": False}
    return case(make_state("car-1", **said), seconds_ago=7300.0)


OTHER = {"region": "south", "model": "x"}
REASONS: dict[str, tuple[NodeCase, str, str, str]] = {
    "pending": (well(state="pending"), "enrolled", "waiting", "is waiting for approval"),
    "cannot sign": (
        says("train_failed", failure="the TPM was cleared", reasons={"signature": ()}),
        *("trainer", "failing", "cannot sign what it sends: the TPM was cleared"),
    ),
    "revoked": (well(state="revoked"), "enrolled", "failing", "The node was revoked"),
    "gone": (well(state="decommissioned"), "enrolled", "failing", "was decommissioned"),
    "expired": (
        well(expires_at=NOW - datetime.timedelta(days=1)),
        "certificate",
        "failing",
        "Its certificate expired on 2026-01-09T12:00:00Z.",
    ),
    "no certificate": (well(expires_at=None), "certificate", "failing", "has no certificate."),
    "no broker": (well(broker_error="refused"), "broker", "failing", "the broker: refused."),
    "no rights": (
        well(access_error="no plugin", seconds_ago=99.0),
        "broker",
        "failing",
        "may not have the node's access rights: no plugin.",
    ),
    "no job": (well(jobs=()), "labels", "failing", "There is no job yet."),
    "another label": (
        well(labels={"region": "east"}, jobs=(job("other", OTHER), job())),
        "labels",
        "failing",
        "labels: job fleet needs region=north (the node has region=east); job other needs",
    ),
    "many jobs": (
        well(labels={}, jobs=tuple(job(f"job-{n}") for n in range(5))),
        "labels",
        "failing",
        "job job-2 needs region=north (the node has no region) and 2 more.",
    ),
    "no label": (
        well(labels={}),
        "labels",
        "failing",
        "No job accepts the node's labels: job fleet needs region=north (the node has no region).",
    ),
    "stopped": (
        well(jobs=(job(wanted="stopped", state_at=NOW),)),
        "job",
        "waiting",
        "Job fleet is stopped.",
    ),
    "paused": (well(jobs=(job(wanted="paused"),)), "job", "waiting", "Job fleet is paused."),
    "failed": (
        well(jobs=(job(state="failed", reason="no disk."),)),
        "job",
        "failing",
        "failed: no disk.",
    ),
    "completed": (
        well(jobs=(job(state="completed", reason="r2 reached 0.9"),)),
        "job",
        "waiting",
        "Job fleet has completed: r2 reached 0.9.",
    ),
    "starting": (
        well(jobs=(job(state="starting"),), is_mute=True),
        "aggregator",
        "waiting",
        "5 seconds",
    ),
    "mute": (well(is_mute=True), "aggregator", "failing", "has not responded"),
    "never": (case(seen_at=None), "online", "failing", "The node was never online"),
    "long ago": (case(), "online", "failing", "has been offline since 2026-01-10T12:00:00Z."),
    "silent": (
        well(seconds_ago=45.0),
        "online",
        "failing",
        "The node is offline: no heartbeat for 45 seconds.",
    ),
    "silent behind a gateway": (
        case(via="rsu-7", seconds_ago=45.0),
        "online",
        "failing",
        "The node's last report came through its gateway rsu-7, 45 seconds ago.",
    ),
    "offline": (
        left("offline", "the node, which is not connected"),
        "online",
        "failing",
        "it stopped, or lost its connection, 2 hours ago.",
    ),
    "no such task": (
        left("train_failed", "task_invalid: it cannot be imported"),
        "online",
        "failing",
        "could not train and stopped 2 hours ago: task_invalid: it cannot be imported.",
    ),
    "link closed by a rule": (
        left("link_closed", unmet_rule("network in wifi, ethernet", "cellular")),
        "online",
        "waiting",
        "The node keeps its link closed. The link is cellular: job fleet requires network in wifi, "
        "ethernet. It may continue training meanwhile.",
    ),
    "link closed by a budget": (
        left("link_closed", Coded.of(Code.BUDGET, "this month's 500 MB over cellular are used up")),
        "online",
        "waiting",
        "The owner's budget is used up: this month's 500 MB over cellular are used up.",
    ),
    "moves": (
        left("link_closed", Coded.of(Code.SWITCHING, "goes over to cell rsu-7")),
        "online",
        "waiting",
        "The node is reconnecting: goes over to cell rsu-7.",
    ),
    "unknown job": (
        says("training", job="gone"),
        "assigned",
        "failing",
        "The node is set to job gone, which does not exist.",
    ),
    "wrong job": (
        case(
            make_state("car-1", **TRAINS | {"doing": "joining", "job": "other"}),
            jobs=(job(), job("other", OTHER)),
        ),
        "assigned",
        "failing",
        "job other, which needs region=south (the node has region=north), model=x (the node has no",
    ),
    "not ordered": (says("resting", "the job's start"), "ordered", "waiting", "does not know yet"),
    "not charging": (
        says(NOT_ELIGIBLE, unmet_rule(CHARGING, "false")),
        "eligible",
        "failing",
        f"The vehicle is not charging: job fleet requires {CHARGING}.",
    ),
    "one of two": (
        says(NOT_ELIGIBLE, unmet_rule(f"Vehicle.Speed < 1 or {CHARGING}", "52", "false")),
        "eligible",
        "failing",
        "The vehicle is moving and the vehicle is not charging: job fleet requires Vehicle.Speed "
        f"< 1 or {CHARGING}.",
    ),
    "not known": (
        says(NOT_ELIGIBLE, unmet_rule("Vehicle.Battery.Level > 20", None)),
        "eligible",
        "failing",
        "Level is not known: its owner requires Vehicle.Battery.Level > 20.",
    ),
    "not the time": (
        says(NOT_ELIGIBLE, unmet_rule("time in 22:00-06:00")),
        "eligible",
        "failing",
        "It is outside the allowed hours: its owner requires time in 22:00-06:00.",
    ),
    "no budget": (
        says(NOT_ELIGIBLE, Coded.of(Code.BUDGET, "today's 300 s of processor time are used up")),
        "eligible",
        "failing",
        "The owner's budget is used up: today's 300 s of processor time are used up.",
    ),
    "ahead of its budget": (
        says(
            NOT_ELIGIBLE,
            Coded.of(
                Code.MONTHLY_BUDGET, "today's share of this month's 50 MB over cellular is spent"
            ),
        ),
        "eligible",
        "failing",
        "The owner's monthly budget pauses training: today's share",
    ),
    "no disk": (
        says(
            NOT_ELIGIBLE, Coded.of(Code.BUDGET, "12 MiB of state are over the 10 that it may take")
        ),
        "eligible",
        "failing",
        "The owner's budget is used up: 12 MiB",
    ),
    "loading": (says("loading", "the trainer"), "trainer", "waiting", "is loading the task"),
    "train failed": (
        says("train_failed", "another trainer: train_failed: no such file (peak 90 MiB)"),
        "trainer",
        "failing",
        "The trainer failed: train_failed: no such file (peak 90 MiB).",
    ),
    "joining": (says("joining", "the first model", version=-1), "model", "waiting", "first model"),
    "joining without a gateway": (
        says("joining", "the first model", version=-1, cell="rsu-7"),
        "gateway",
        "failing",
        "The node's gateway rsu-7 is offline",
    ),
    "idle without its gateway": (
        says("standby", "its next turn", cell="rsu-7"),
        *("gateway", "failing", "The node's gateway rsu-7 is offline"),
    ),
    "flushing": (
        says("flushing", "sync 4: the flush of its progress"),
        "taking_part",
        "waiting",
        "The node is sending its progress briefly for sync 4: the flush of its progress.",
    ),
    "holding": (
        says("holding", "sync 4: the synchronisation's model"),
        "taking_part",
        "waiting",
        "The node is pausing briefly for sync 4",
    ),
    "nothing said": (says(""), "taking_part", "unknown", "has not reported"),
    "another agent": (says("dreaming", "sheep"), "taking_part", "unknown", "dreaming"),
    "gateway joins": (gateway("joining", "the first model"), "model", "waiting", "first model"),
    "gateway alone": (
        gateway("collecting", Coded.of(Code.NO_MEMBERS, "no active node is connected")),
        "taking_part",
        "waiting",
        "No node is connected to the gateway",
    ),
    "gateway full": (
        gateway(
            "collecting",
            Coded.of(Code.INBOX_FULL, "the inbox is full (64 of 64 MiB), nodes keep their updates"),
        ),
        "taking_part",
        "failing",
        "The gateway accepts no more updates: the inbox is full",
    ),
    "own work begins": (
        gateway(Coded.of(Code.TRAINER_STARTING, "collecting; own work starts"), ""),
        "trainer",
        "waiting",
        "start",
    ),
    "own work ended": (
        gateway(Coded.of(Code.TRAINER_ENDED, "collecting; own work ended with code 3"), "x"),
        "trainer",
        "failing",
        "The gateway collects updates, but does not train: own work ended with code 3",
    ),
}


@pytest.mark.variations
@pytest.mark.parametrize("name", REASONS)
def test_the_first_check_that_does_not_hold_is_named_with_what_was_found(name: str) -> None:
    known, code, state, text = REASONS[name]
    explanation = explain(known)

    by_code = {check.code: check for check in explanation.checks}
    assert by_code[code].state == state
    assert text in explanation.summary
    assert by_code[code].advice
    looked_at = list(by_code)
    assert looked_at == [each for each in CHECKS if each in by_code]
    place = looked_at.index(code)
    assert {by_code[each].state for each in looked_at[:place]} <= {"ok"}
    assert {by_code[each].state for each in looked_at[place + 1 :]} <= {"unknown"}


@pytest.mark.parametrize(
    "known",
    [
        well(),
        gateway("collecting", "updates of 2 nodes, 1 present"),
        gateway("collecting; trains too", "the cloud's verdict on the partial in flight"),
    ],
)
def test_of_a_node_that_is_at_work_every_check_holds(known: NodeCase) -> None:
    explanation = explain(known)
    assert explanation.is_training
    assert {check.state for check in explanation.checks} == {"ok"}
    assert explanation.summary


def test_of_a_gateway_only_what_fits_it_is_checked() -> None:
    own = {"eligible", "trainer", "gateway"}
    for known in (gateway("collecting", "x"), case(role="edge")):
        assert {check.code for check in explain(known).checks} == CHECKS.keys() - own
    with_own_work = explain(gateway("collecting; trains too", "x"))
    assert {check.code for check in with_own_work.checks} == CHECKS.keys() - {"gateway"}


def test_what_will_stop_a_node_that_still_trains_is_named() -> None:
    explanation = explain(well(jobs=(job(wanted="paused"),)))
    assert explanation.is_training
    assert explanation.summary == "The node still trains, but: Job fleet is paused."


def test_a_rule_that_the_job_does_not_have_is_the_owners() -> None:
    held = explain(says(NOT_ELIGIBLE, unmet_rule("Vehicle.Speed < 5", "7")))
    by_code = {check.code: check for check in held.checks}
    assert held.summary == "The vehicle is moving: its owner requires Vehicle.Speed < 5."
    assert by_code["eligible"].link is None
    jobs = explain(says(NOT_ELIGIBLE, unmet_rule(CHARGING, "false")))
    assert {check.link for check in jobs.checks if check.code == "eligible"} == {"/jobs/fleet"}


def test_nothing_that_a_vehicle_says_is_without_an_explanation(tmp_path: Path) -> None:
    wire = Wire()
    driver, _ = at_work(tmp_path, wire, has_trainer=False)
    driver.permit("Vehicle.Speed < 1: it is 52", 1.0)
    driver.permit("", 2.0)
    driver.trainer_failed("killed", 3.0)
    order = pack(JobOrder(number=1, state="paused"))
    driver.handle(mqtt.Received(topics.order("job"), order, is_retained=True), 4.0)
    wire.publish((driver.uplink.will, driver.uplink.farewell("link_closed", "network")))
    said = [
        unpack(sent.frame) for sent in wire.sent if sent.topic == topics.state("n0", "job", "cloud")
    ]

    explained = {known.said.doing for known, *_ in REASONS.values() if known.said}
    assert {"loading", NOT_ELIGIBLE, "train_failed", "resting"} <= {each.doing for each in said}
    assert {each.doing for each in said} | {str(state) for state in WorkerState} <= explained


@pytest.mark.parametrize(
    "text", ["", ": it is ", "a == 1; or ", "x" * 512, "a == b; or c: it is 4; or d"]
)
def test_whatever_a_node_says_it_is_explained(text: str) -> None:
    for doing in (NOT_ELIGIBLE, "train_failed", text):
        assert explain(says(doing, text)).summary
    assert explain(left("link_closed", text)).summary
