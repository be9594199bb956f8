"""A job's ``[record]`` in the control plane: its way to vehicles, and what they say of it."""

import re
from argparse import Namespace
from contextlib import closing
from types import SimpleNamespace

import pytest
from sqlalchemy import select

from hetertrain_cloud.client.parsing import parse
from hetertrain_cloud.control.db.declaration import record_of
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.findings.diagnosis import CHECKS, NodeCase
from hetertrain_cloud.control.jobs.jobs import record_frames, wanted_jobs
from hetertrain_cloud.control.upkeep.rollouts import Rollouts
from hetertrain_cloud.operator.summaries import show_job
from hetertrain_cloud.schemas.jobs import JobShown
from hetertrain_cloud.schemas.options.privacy_options import PrivacyOptions
from hetertrain_cloud.schemas.options.record_options import RecordOptions
from hetertrain_cloud.server.leader.orders import Orders
from hetertrain_core.protocol.frames import unpack
from hetertrain_core.protocol.private import PrivateState
from hetertrain_core.protocol.rules.recording import AWAITED
from tests.support.cloud.control import enrol, say
from tests.support.cloud.supervised import Supervised

TASK = "hetertrain_lab.driving:DrivingTask"
RECORD = {"signals": ["Speed", "Rpm"], "rate": 5}


def create(client, name="fleet", **record):
    specification = {"task": TASK, "record": RECORD | record}
    return client.post("/api/v1/jobs", json={"name": name, "specification": specification})


def test_vehicles_are_asked_to_record_from_a_jobs_creation_until_it_is_stopped(bench):
    client, sent = bench.client(), []
    enrol(bench, client, ["car"])
    bench.plane.live.broker_error = ""
    link = SimpleNamespace(publish=lambda frames: sent.extend(unpack(f.frame) for f in frames))
    orders = Orders(bench.plane, link, SimpleNamespace(sign=None), Rollouts(bench.plane))
    assert create(client).is_success
    assert create(client).is_success, "to create it again changes nothing"
    active = []
    for action in ("", "stop", "start", "pause", "stop"):
        bench.clock.move(seconds=1)
        assert not action or client.post(f"/api/v1/jobs/fleet/{action}").is_success
        orders.assign()
        plan = unpack(sent[-1].releases[0]).plans["fleet"]
        active.append(plan.is_active)
    assert (active, plan.signals, plan.rate) == (
        [True, False, True, True, False],
        ("Speed", "Rpm"),
        5,
    )


@pytest.mark.parametrize(
    ("record", "text"),
    [
        ({"when": ["Latitude > 48"]}, "when uses Latitude, so signals must list it"),
        ({"when": ["Speed"]}, "malformed"),
        ({"before_seconds": 5}, "need when"),
        ({"rate": 1000}, "less than or equal to 100"),
        ({"signals": [f"s{n}" for n in range(50)], "rate": 100}, "2000 values a second"),
        ({"signals": []}, "at least one"),
        ({"signals": ["a", "a"]}, "names a twice"),
        ({"signals": ["time"]}, "not a signal"),
    ],
)
def test_a_record_table_that_cannot_work_is_refused_with_the_cause(bench, record, text):
    refused = create(bench.client(), **record)
    assert (refused.status_code, text in refused.text) == (422, True), refused.text


@pytest.mark.parametrize(
    ("record", "days"),
    [({}, 3), ({"min_trips": 20}, 12), ({"min_seconds": 7200}, 6), ({"wait_days": 0}, 0)],
)
def test_a_private_job_tells_its_vehicles_how_long_to_record_first(record, days):
    specification = {"privacy": {}, "record": RECORD | record}
    assert record_of(Job(specification=specification)).plan().wait_seconds == days * 86_400


def test_a_private_jobs_aggregator_waits_from_the_jobs_creation(tmp_path, monkeypatch):
    record, privacy = RecordOptions(**RECORD), PrivacyOptions(vehicles=100)
    cloud = Supervised(tmp_path, monkeypatch, privacy=privacy, record=record)
    with closing(cloud.database):
        cloud.change(privacy=privacy, record=RecordOptions(**RECORD, wait_days=1))
        cloud.poll()
        created = cloud.job().created_at.timestamp()

    waits = [each.argument["opens_at"] - created for each in cloud.started]
    assert waits == pytest.approx([3 * 86_400, 86_400])


def test_only_a_private_job_has_first_days(bench):
    assert record_of(Job(specification={"record": RECORD})).plan().wait_seconds == 0
    assert create(bench.client(), wait_days=1).status_code == 422


def test_a_job_counts_who_has_enough_data_and_why_others_have_none(bench, capsys):
    client = bench.client()
    enrol(bench, client, ["full", "parked", "strict", "old", "pinned", "new", "busy"])
    enrol(bench, client, ["stop"], role="edge")
    create(client)
    say(bench, "full", job="another", recording={"fleet": "enough"})
    say(bench, "parked", recording={"fleet": "enough"})
    say(bench, "parked", recording={"fleet": "collecting"}, is_online=False, doing="offline")
    say(bench, "strict", recording={"fleet": "not_allowed"})
    say(bench, "busy", recording={})
    say(bench, "old")
    usual = {"job": "none", "cell": "cloud", "tier": "t2", "role": "vehicle", "is_online": True}
    bench.plane.live.see(PrivateState(node="pinned", **usual))
    job = client.get("/api/v1/jobs/fleet").json()
    others = ("not_allowed", "too_old", "undisclosed", "not_heard", "not_told")
    assert job["recording"] == {"enough": 2} | dict.fromkeys(others, 1)
    show_job(Namespace(json=False, url=""), parse(JobShown, job))
    assert "Recording    2 enough: ready to train\n" in capsys.readouterr().out
    show_job(Namespace(json=False, url=""), parse(JobShown, job | {"recording": {"collecting": 3}}))
    assert "0 enough: no vehicle is ready to train yet\n" in capsys.readouterr().out

    private = Job(name="fleet", specification=job["specification"] | {"privacy": {"epsilon": 4}})
    assert bench.plane.fleet.census(bench.plane.now()).recording(private) == {"undisclosed": 7}


def test_a_nodes_diagnosis_names_the_recordings_that_it_waits_for(bench):
    say(
        bench,
        "car",
        doing="not_eligible",
        waiting_for=AWAITED,
        reasons={"recordings": ()},
        recording={"fleet": "disk_full"},
    )
    case = NodeCase(SimpleNamespace(name="car"), [], bench.plane.live, bench.plane.now())
    assert re.search("recordings.*disk", CHECKS["eligible"][1](case).detail)


def status_of(client, capsys):
    job = client.get("/api/v1/jobs/fleet").json()
    show_job(Namespace(json=False, url=""), parse(JobShown, job))
    return job, " ".join(capsys.readouterr().out.split())


def test_status_gives_the_span_of_the_data_and_thins_it_by_default(bench, capsys):
    client = bench.client()
    enrol(bench, client, ["a", "b", "c", "old"])
    create(client)
    assert record_of(bench.plane.database.find(Job, "fleet")).plan().thin
    for name, span in {"a": (3, 90), "b": (212, 400), "c": (380, 400)}.items():
        say(bench, name, recording={"fleet": "enough"}, spans={"fleet": span, "other": (1, 1)})
    say(bench, "b", is_online=False, doing="offline")
    say(bench, "old", recording={"fleet": "enough"})
    job, text = status_of(client, capsys)
    assert job["recording_span"] == {
        "vehicles": 3,
        "days_min": 3,
        "days_median": 212,
        "days_max": 380,
        "kept_days_median": 400,
        "vehicles_under_a_year": 1,
    }
    assert "Data span 212 days in the median vehicle (3 to 380), of 3 reporting" in text
    assert "thinned; 1 of 3 will forget a season, unless their owners raise record_days" in text
    private = Job(name="fleet", specification=job["specification"] | {"privacy": {"epsilon": 4}})
    assert bench.plane.fleet.census(bench.plane.now()).recording_span(private) is None


def test_creating_a_job_again_without_thin_keeps_its_stored_choice(bench):
    client = bench.client()
    create(client, thin=False)
    create(client)
    assert not record_of(bench.plane.database.find(Job, "fleet")).thin


def test_a_new_job_is_told_from_a_stopped_one_and_blames_no_other_jobs(bench, capsys):
    client = bench.client()
    enrol(bench, client, ["idle", "busy"])
    say(bench, "idle", recording={})
    say(bench, "busy", recording=dict.fromkeys("abcd", "enough"))
    create(client)
    job, text = status_of(client, capsys)
    assert (job["state"], job["is_new"]) == ("stopped", True)
    assert job["recording"] == {"not_told": 1, "too_many_jobs": 1}
    assert "Job fleet: not started" in text
    assert "1 assignment pending: the vehicle has not confirmed the assignment yet" in text
    bench.clock.move(seconds=1)
    client.post("/api/v1/jobs/fleet/stop")
    job, text = status_of(client, capsys)
    assert (job["state"], job["is_new"]) == ("stopped", False)
    assert "the job is stopped and records nothing" in text


@pytest.mark.parametrize("rest", [{"yields": "resting"}, {"wanted": "paused"}])
def test_a_job_keeps_recording_while_it_rests_and_ended_jobs_make_way(bench, rest):
    client = bench.client()
    actions = {"ended": "stop", "fleet": "start"} | dict.fromkeys("abcd", "start")
    for name, action in actions.items():
        create(client, name)
        bench.clock.move(seconds=1)
        client.post(f"/api/v1/jobs/{name}/{action}")
    with bench.plane.database.read() as transaction:
        jobs = {job.name: job for job in transaction.scalars(select(Job))}

    def recorded(*names):
        some = [jobs[name] for name in names]
        plans = unpack(record_frames(wanted_jobs({}, some), some)[0]).plans
        return {name for name, plan in plans.items() if plan.is_active}

    for key, value in (rest | {"yields_at": bench.plane.now()}).items():
        setattr(jobs["fleet"], key, value)
    assert recorded(*jobs) == {"fleet", "a", "b", "c"}
    for name in "bcd":
        jobs[name].wanted, jobs[name].state_at = "stopped", jobs[name].created_at
    assert recorded("ended", *"abcd") == set("abcd")
