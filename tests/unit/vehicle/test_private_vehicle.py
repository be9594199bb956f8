"""How a vehicle finds out that a job is private, and what its owner's pin forbids."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime

import pytest

from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.jobs.jobs import wanted_jobs
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.learning.policy import SYNC_PRESETS
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.messages import Assignment
from hetertrain_core.protocol.private import Call
from hetertrain_core.protocol.rules.eligibility import first_unmet, parse_rules
from hetertrain_core.storage.outbox import Outbox
from hetertrain_core.storage.store import FILE, Store
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.pipes.pipe import TrainerReady
from hetertrain_vehicle.commands.inspection import Nowhere
from hetertrain_vehicle.driver.driver import VehicleDriver
from hetertrain_vehicle.private.kind import note_privacy, works_privately
from hetertrain_vehicle.settings import VehicleSettings
from hetertrain_vehicle.worker.worker import Worker
from tests.support.nodes.assignments import TASK, choice, taken

PIN = {"key_holder_fingerprint": "0" * 64}


def assignment(**privacy) -> Assignment:
    """Return an order for jobs of these names and ``[privacy]`` tables, in this order."""
    jobs = [
        Job(
            name=name,
            specification={"task": TASK, "privacy": table, "eligible_labels": {}},
            wanted="running",
            state="running",
            created_at=datetime(2026, 1, day, tzinfo=UTC),
        )
        for day, (name, table) in enumerate(privacy.items(), 1)
    ]
    return Assignment(node="car-1", number=1, jobs=wanted_jobs({}, jobs))


def test_an_assignment_marks_a_private_job_which_an_older_agent_cannot_take(tmp_path):
    order = assignment(plain=None, private={})
    for name, pin, wanted in (("free", {}, "plain"), ("pinned", PIN, "private")):
        made = choice(tmp_path / name, **pin)
        made.take(order)
        assert taken(made) == wanted
        assert works_privately(made.settings(), made) is (wanted == "private")
    older_facts = {"memory_mib": 4000.0, "cores": 2, "gpu": False}
    assert "private_training" in first_unmet(parse_rules(order.jobs[1].needs), older_facts)


def test_a_vehicle_with_no_report_left_takes_another_job_if_there_is_one(tmp_path):
    made = choice(tmp_path)
    made.take(assignment(first={}, second={}))
    assert works_privately(made.settings(), made)
    for _ in range(2):
        made.pass_over("it has sent all 10 reports of the plan")
        assert (taken(made), list(made.refused)) == ("second", ["first"])


def test_a_vehicle_keeps_its_label_until_its_own_job_turns_out_plain(tmp_path):
    settings = VehicleSettings(node="car", job="fleet", state_directory=tmp_path)
    link, tier, log = Nowhere(), TIERS["t2"], silent_logger()
    worker = Worker("car", SYNC_PRESETS["sap"], tier, examples=0, layout="", next_seq=1)
    outbox = Outbox(Store(settings.job_directory / FILE), 1)
    driver = VehicleDriver(worker, Uplink(settings.state(), tier), outbox, link, link, log)
    driver.introduce(TrainerReady(examples=3, layout="a", size=2, label="Elm Street"))
    driver.handle(mqtt.Connected(), 0.0)
    call = Call(node="car", number=1, plan=b"a plan")
    driver.handle(mqtt.Received(topics.inbox("car"), pack(replace(call, node="other"))), 0.0)
    assert not driver.needs_driver_switch
    driver.handle(mqtt.Received(topics.inbox("car"), pack(call)), 0.0)
    driver.close(0.0)
    assert driver.needs_driver_switch
    assert {unpack(each.frame).label for each in link.frames} == {""}

    for is_private in (True, False):
        note_privacy(settings, log, is_private=is_private)
        assert works_privately(settings, None) is is_private


@pytest.mark.parametrize("name", ["share_position", "share_log"])
def test_a_pin_refuses_what_it_would_silently_withhold(name):
    with pytest.raises(ValueError, match=f"{name} has no effect"):
        VehicleSettings(node="car", **PIN, **{name: True})


def test_a_pinned_vehicle_shares_verdicts_only_by_its_owners_choice():
    chosen = ({}, PIN, PIN | {"share_verdicts": True}, {"share_verdicts": False})
    shares = [VehicleSettings(node="car", **each).shares_verdicts for each in chosen]
    assert shares == [True, False, True, False]
