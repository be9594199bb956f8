"""How the leader splits the fleet between jobs, and what operators and aggregators learn of it."""

import re
from collections import Counter
from types import SimpleNamespace

import pytest

from hetertrain_cloud.client.parsing import parse
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.jobs.exclusion import exclusions_of
from hetertrain_cloud.control.jobs.jobs import note_change
from hetertrain_cloud.control.upkeep.rollouts import Rollouts
from hetertrain_cloud.schemas.jobs import JobShown
from hetertrain_cloud.server.leader.orders import Orders
from hetertrain_cloud.text.split_text import split_lines
from hetertrain_core.protocol.frames import unpack
from tests.support.builders import make_state, make_status
from tests.support.cloud.control import JOB, enrol
from tests.support.cloud.depot import relay

CARS = [f"car-{number}" for number in range(4)]


class Fleet:
    """Four vehicles on the job ``a``, and a leader whose assignments are kept."""

    def __init__(self, bench):
        self.bench, self.plane, self.client = bench, bench.plane, bench.client()
        self.lists, self.refused = {}, {}
        self.plane.live.broker_error = ""
        enrol(bench, self.client, CARS)
        self.restart()
        self.start("a")
        self.settle()

    def restart(self):
        link = SimpleNamespace(publish=self._receive)
        self.orders = Orders(self.plane, link, SimpleNamespace(sign=None), Rollouts(self.plane))

    def _receive(self, frames):
        order = unpack(frames[0].frame)
        self.lists[order.node] = [each.job for each in order.jobs]

    def post(self, path, **body):
        self.bench.clock.move(seconds=1)
        answer = self.client.post(f"/api/v1/{path}", json=body or None)
        assert answer.is_success, answer.text
        return answer.json()

    def start(self, name, **options):
        self.post("jobs", name=name, specification=JOB["specification"] | options)
        return self.post(f"jobs/{name}/start")

    def change(self, name, **columns):
        with self.plane.change("test") as change:
            job = change.find(Job, name)
            for column, value in columns.items():
                setattr(job, column, value)
            note_change(job, change.now)

    def jobs(self):
        """Return the job that each vehicle takes: the first that it does not refuse."""
        return {
            car: next((job for job in jobs if job not in self.refused.get(car, ())), "none")
            for car, jobs in self.lists.items()
        }

    def settle(self, **pinned):
        """Alternate assignments and heartbeats; return how many vehicles each job then has."""
        for _ in range(4):
            self.orders.assign()
            for car, job in (self.jobs() | pinned).items():
                refused = dict.fromkeys(self.refused.get(car, ()), "no")
                self.plane.live.see(make_state(car, job=job, updates=1, refused_jobs=refused))
        return Counter((self.jobs() | pinned).values())

    def on(self, job):
        return sorted(car for car, own in self.jobs().items() if own == job)

    def shown(self, name):
        return self.client.get(f"/api/v1/jobs/{name}").json()


@pytest.fixture
def fleet(bench):
    return Fleet(bench)


def test_a_start_shows_the_even_split_that_follows_and_a_restart_keeps_it(fleet):
    assert fleet.shown("a")["split"] == []
    assert split_lines(parse(JobShown, fleet.start("b"))) == [
        "a: 2 vehicles (2 more online, not moved yet or set to this job)",
        "b: 2 vehicles",
    ]
    assert fleet.settle() == {"a": 2, "b": 2}
    before = dict(fleet.lists)

    for car in fleet.on("b"):
        fleet.plane.live.see(make_state(car, job="b", is_online=False))
    fleet.restart()
    fleet.orders.assign()

    assert fleet.lists == before
    with fleet.plane.database.read() as transaction:
        found = exclusions_of(transaction, transaction.get(Job, "a"))
    assert (found.elsewhere, found.left_out()) == (set(fleet.on("b")), set())


def test_new_vehicles_and_jobs_move_no_more_vehicles_than_they_must(fleet):
    fleet.start("b")
    fleet.settle()
    before = fleet.jobs()
    enrol(fleet.bench, fleet.client, ["car-4", "car-5"])
    assert fleet.settle() == {"a": 3, "b": 3}
    assert before.items() <= fleet.jobs().items()

    before = fleet.jobs()
    fleet.start("c")
    assert fleet.settle() == {"a": 2, "b": 2, "c": 2}
    assert {job for _, job in fleet.jobs().items() - before.items()} == {"c"}


@pytest.mark.parametrize("away", [{"wanted": "paused"}, {"yields": "resting"}])
def test_a_job_that_was_paused_or_has_yielded_gets_the_same_vehicles_back(fleet, away):
    fleet.start("b")
    fleet.settle()
    before = fleet.jobs()
    fleet.change("a", **away, yields_at=fleet.plane.now())
    assert fleet.settle() == {"b": 4}
    fleet.post("jobs/a/start")
    fleet.settle()
    assert fleet.jobs() == before


def test_vehicles_that_refuse_a_job_are_replaced_and_get_no_new_order(fleet):
    fleet.start("b")
    fleet.orders.assign()
    unable = fleet.on("b")
    fleet.refused, told = dict.fromkeys(unable, ("b",)), {c: fleet.lists[c] for c in unable}

    assert fleet.settle() == {"a": 2, "b": 2}
    assert told.items() <= fleet.lists.items(), "a new order would make them try again"
    before = dict(fleet.lists)
    # An agent forgets its failures at a start, and tries the job again.
    fleet.plane.live.see(make_state(unable[0], job="b"))
    fleet.restart()
    fleet.orders.assign()
    assert fleet.lists == before


def test_a_vehicle_whose_settings_name_a_job_counts_for_that_job(fleet):
    fleet.start("b")
    fleet.orders.assign()
    pinned = {fleet.on("b")[0]: "a"}
    assert fleet.settle(**pinned) == {"a": 3, "b": 1}
    fleet.bench.clock.move(minutes=6)
    assert fleet.settle(**pinned) == {"a": 2, "b": 2}


def test_vehicles_that_a_job_excludes_go_to_the_other_one(fleet):
    fleet.start("b")
    fleet.settle()
    excluded = fleet.on("b")
    fleet.post("jobs/b/exclude", nodes=excluded)
    assert fleet.settle() == {"a": 2, "b": 2}
    assert fleet.on("a") == excluded


@pytest.mark.slow
def test_vehicles_that_were_not_heard_for_a_month_count_for_no_job(fleet):
    fleet.start("b")
    fleet.settle()
    fleet.plane.save_seen()
    alive = fleet.on("a")
    fleet.bench.clock.move(days=31)
    for car in CARS:
        fleet.plane.live.see(make_state(car, job=fleet.jobs()[car], is_online=car in alive))
    fleet.orders.assign()
    assert sorted(fleet.jobs()[car] for car in alive) == ["a", "b"]


def test_a_job_whose_share_is_parked_does_not_blame_the_other_job(fleet):
    fleet.start("b")
    assert (
        split_lines(parse(JobShown, fleet.start("low", priority=-1)))[-1]
        == "low: 0 vehicles (priority -1)"
    )
    fleet.settle()
    for car in fleet.on("b"):
        fleet.plane.live.see(make_state(car, job="b", is_online=False))
    for job in ("b", "low"):
        fleet.plane.live.on_status(make_status(job=job, active=0))

    waits = fleet.shown("b")["waiting_for"]
    assert waits["code"] == "no_active_nodes"
    assert "2 assigned to it and 2 to other jobs" in waits["text"]
    assert fleet.shown("low")["waiting_for"]["code"] == "nodes_elsewhere"


def test_a_start_warns_of_a_quorum_that_exceeds_the_jobs_share(fleet):
    (warning,) = fleet.start("b", evaluate_on_nodes=True, evaluation_nodes=3)["warnings"]
    assert re.match(r"evaluation_nodes\D+3\D+2\b", warning)


def test_a_vehicle_behind_a_roadside_gateways_own_broker_stays_with_its_job(fleet):
    fleet.start("b")
    fleet.settle()
    car = fleet.on("b")[0]
    fleet.plane.live.see(make_state(car, job="b", is_online=False))
    fleet.plane.live.see(make_state("stop", job="a", role="edge"))
    relay(fleet.plane.live, "stop", make_state(car, job="a"), job="a")
    fleet.orders.assign()
    others = Counter(job for name, job in fleet.jobs().items() if name != car)
    assert others == {"a": 1, "b": 2}


def test_vehicles_get_the_rights_for_a_new_job_once_and_before_they_hear_of_it(fleet):
    heard_before = []
    fleet.start("b")

    for _ in range(2):
        fleet.orders.assign(lambda: heard_before.append(set().union(*fleet.lists.values())))

    assert heard_before == [{"a"}]
    assert all("b" in jobs for jobs in fleet.lists.values())


def test_a_vehicle_does_not_leave_a_completed_job_for_a_stopped_one_that_it_declined(fleet):
    fleet.refused["car-0"] = ["a"]
    fleet.settle()
    fleet.post("jobs/a/stop")
    fleet.start("b")
    assert fleet.settle() == {"b": 4}
    fleet.change("b", state="completed")
    fleet.settle()
    assert fleet.lists["car-0"] == ["b", "a"]
