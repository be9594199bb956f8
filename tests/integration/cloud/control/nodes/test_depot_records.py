"""The cloud tells the truth of a depot: its contact, problem, backlog and unconfirmed orders."""

import re
import shutil
from contextlib import nullcontext
from dataclasses import asdict
from functools import partial
from itertools import count
from types import SimpleNamespace

import pytest

from hetertrain_cloud.client.parsing import time_as_sent
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.nodes.live import LiveFleet
from hetertrain_cloud.control.upkeep.rollouts import Rollouts
from hetertrain_cloud.operator import calls
from hetertrain_cloud.operator.releases import publisher_commands
from hetertrain_cloud.schemas.fleet import CellShown
from hetertrain_cloud.server.leader import depots
from hetertrain_cloud.server.leader.orders import Orders
from hetertrain_cloud.text import depot_text
from hetertrain_core.base.errors import StoreError
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.identity.acl_folder import ACL_FILE
from hetertrain_core.identity.control import ControlClient
from hetertrain_core.identity.enrolment import AUTHORITY_FILE, CERTIFICATE_FILE, KEY_FILE
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges import cell_status
from hetertrain_core.protocol.exchanges.cell_status import HeldAssignments, ReportWanted
from hetertrain_core.protocol.frames import unpack
from hetertrain_core.protocol.messages import Assignment, ReleaseState
from hetertrain_core.releases.standing import ReasonCode
from hetertrain_core.storage.files import write_whole
from hetertrain_edge.shard import check_ins
from hetertrain_edge.shard.settings import ShardSettings
from tests.support.builders import make_state, make_status
from tests.support.cloud.centre import API, Centre
from tests.support.cloud.control import code, say
from tests.support.cloud.releases import run  # noqa: F401
from tests.support.cloud.rollouts import Cloud

ALERT, HOUR = "depot_needs_attention", 3600
CARS = [f"car-{index}" for index in range(4)]


class Site(Cloud):
    """A leader, and a connected depot that serves four of five vehicles."""

    def __init__(self, bench):
        self.sent, self.held, self.digest = [], dict.fromkeys(CARS, 0), ""
        bench.plane.live.clock = lambda: bench.clock.now().timestamp()
        super().__init__(bench, len(CARS) + 1)
        self.centre = Centre(bench)
        self.centre.enrol("depot")
        self.check_in()
        bench.plane.guests.hear("depot", CARS)
        bench.plane.guests.review(bench.clock.now())
        self.beat()
        self.talk()

    def restart(self):
        self.rollouts = Rollouts(self.bench.plane)
        link, signer = SimpleNamespace(publish=self.sent.extend), SimpleNamespace(sign=None)
        self.orders = Orders(self.bench.plane, link, signer, self.rollouts)

    def beat(self, **said):
        usual = {"role": "edge", "job": "none", "heartbeat_seconds": 240.0}
        self.bench.plane.live.see(make_state("depot", **usual | said))

    def cut(self):
        self.beat(is_online=False)
        self.tick()

    def check_in(self, *, installs=True, **said):
        answer = self.centre.check_in("depot", is_depot=True, rights_digest=self.digest, **said)
        if installs and (rights := answer.json().get("rights")):
            self.digest = rights["digest"]
        return answer

    def tick(self, seconds=5):
        """Let the leader work, and return what it has sent the depot."""
        self.bench.clock.move(seconds=seconds)
        self.bench.plane.acl.rights(is_exact=True)
        self.sent.extend(self.orders.depots.review())
        self.orders.announce()
        self.orders.assign()
        sent = [unpack(each.frame) for each in self.sent if each.topic == topics.inbox("depot")]
        self.sent.clear()
        return sent

    def lists(self):
        return list(cell_status.in_parts("depot", self.held))

    def talk(self, seconds=30, *, takes_orders=True, check_in=None):
        """Answer as a depot does, and return the number of calls."""
        num_calls = 0
        for _ in range(seconds // 5):
            sent = self.tick()
            if takes_orders:
                self.held |= {a.node: a.number for a in sent if isinstance(a, Assignment)}
            if any(isinstance(each, ReportWanted) and not each.gone for each in sent):
                num_calls += 1
                for part in self.lists():
                    self.orders.depots.on_list(part)
                (check_in or self.check_in)()
        return num_calls

    def get(self, path):
        return self.client.get(f"{API}/{path}").json()

    def record(self):
        return self.get("cells/depot")["depot"]

    def alerts(self):
        return {each["code"]: each["text"] for each in self.get("alerts")["items"]}

    def pill(self):
        text = self.client.get(f"{API}/cells/depot").text
        return asdict(depot_text.state(CellShown.model_validate_json(text)))

    @property
    def now(self):
        return int(self.bench.clock.now().timestamp())


@pytest.fixture
def site(bench):
    return Site(bench)


@pytest.mark.slow
def test_a_rollback_names_the_depot_until_that_has_confirmed_it(site, run):  # noqa: F811
    site.release(share=1.0)
    site.talk()
    site.cut()
    assert ALERT not in site.alerts()

    unconfirmed = (
        "has not confirmed the rollback of slope-1, and may still offer that release to 4 vehicles"
    )
    assert unconfirmed in run("release rollback slope-1 mistake").out
    site.bench.plane.live = LiveFleet(site.bench.plane.live.clock)  # As at any other replica.
    site.bench.plane.live.broker_error = ""
    site.restart()
    site.tick()
    assert unconfirmed in run("release show slope-1").out
    assert unconfirmed in run("shard list").out
    assert [code for code, text in site.alerts().items() if "depot" in text] == [ALERT]

    site.beat()
    site.talk(takes_orders=False)
    assert site.show(1)["unconfirmed_by"][0]["unconfirmed"][0]["vehicles"] == 4
    site.talk(60)
    assert (site.show(1)["unconfirmed_by"], ALERT in site.alerts()) == ([], False)
    assert site.talk(300) == 0


def test_an_automatic_rollback_counts_only_the_vehicles_that_may_still_get_the_release(site):
    site.release(share=1.0)
    site.talk()
    site.cut()
    site.say(1, 0, 4, state="taken_back", is_good=False)
    assert site.show(1)["state"] == "taken_back"
    assert "offer that release to 3 vehicles" in site.alerts()[ALERT]


@pytest.mark.slow
def test_a_parked_vehicle_has_not_heard_what_its_depot_holds(site, run):  # noqa: F811
    site.release(share=1.0)
    site.say(1, 0)
    site.say(1, 1, state="downloading")
    say(site.bench, "car-2")  # It loses its power before it reports on the release.
    site.bench.plane.save_seen()
    site.talk()
    assert "not yet: it waits for 3 vehicles and 1 depot" in run("release rollback slope-1 x").out
    site.talk(120)

    shown = site.show(1)
    assert (shown["unconfirmed_by"], shown["is_rollback_confirmed"]) == ([], False)
    assert shown["aftermath"] == "3 vehicles have not yet confirmed the rollback of slope-1"

    site.say(1, 0, state="waiting", codes=int(ReasonCode.RECALLED))
    say(site.bench, "car-1")
    assert site.show(1)["unconfirmed_vehicles"] == 1
    say(site.bench, "car-2")
    site.bench.plane.save_seen()
    assert "Confirmed    yes" in run("release show slope-1").out
    assert "1 vehicle waits to switch from slope-1" in site.show(1)["aftermath"]


@pytest.mark.slow
@pytest.mark.parametrize("state", ["in_use", "downloading"])
def test_an_outdated_vehicle_has_not_heard_a_rollback(site, state):
    site.release(share=1.0)
    site.say(1, 0, state=state)
    site.talk()
    site.roll_back(1)
    site.talk(120)
    say(site.bench, "car-0", agent="0.8.0.dev0")
    site.bench.plane.save_seen()

    shown = site.show(1)
    assert (shown["unconfirmed_vehicles"], shown["is_rollback_confirmed"]) == (1, False)


@pytest.fixture
def short_lists(monkeypatch):
    """Let one message list only two of the depot's four vehicles."""
    for module in (cell_status, depots):
        monkeypatch.setattr(module, "DEPOT_VEHICLES_MAX", 2)


@pytest.mark.slow
@pytest.mark.usefixtures("short_lists")
def test_a_depot_with_a_cut_list_gets_all_orders_and_only_its_vehicles_confirm(site):
    site.lists = lambda: [
        HeldAssignments(cell="depot", numbers={n: site.held[n] for n in CARS[:2]})
    ]
    site.release(share=1.0)
    site.say(1, 0, 1, 2, 3)
    site.talk()
    before = dict(site.held)
    site.roll_back(1)
    site.restart()  # It has no heartbeat that names the depot's other vehicles.
    site.talk(60)

    assert all(site.held[car] > before[car] for car in CARS)
    assert [each["name"] for each in site.show(1)["unconfirmed_by"]] == ["depot"]
    site.say(1, 0, 1, 2, 3, state="taken_back", codes=int(ReasonCode.RECALLED))
    assert site.show(1)["is_rollback_confirmed"]


@pytest.mark.variations
@pytest.mark.slow
@pytest.mark.usefixtures("short_lists")
@pytest.mark.parametrize("kept", [slice(0, 1), slice(1, 2)])
def test_a_list_in_parts_confirms_only_when_it_is_whole(site, kept):
    whole = site.lists
    site.release(share=1.0)
    site.talk()
    site.roll_back(1)
    site.lists = lambda: whole()[kept]
    site.talk(60)
    assert site.record()["unconfirmed"]

    site.lists = whole
    site.talk(120)
    assert (len(whole()), site.record()["unconfirmed"]) == (2, [])


def test_a_release_that_came_and_went_during_an_outage_concerns_no_depot(site):
    site.cut()
    site.tick(HOUR)
    site.release(share=1.0)
    site.roll_back(1)
    assert (site.show(1)["unconfirmed_by"], ALERT in site.alerts()) == ([], False)


@pytest.mark.variations
@pytest.mark.slow
@pytest.mark.parametrize("action", ["revoke", "decommission"])
def test_a_revocation_is_heard_only_once_the_depot_has_installed_it(site, action):
    site.cut()
    body = {"action": action, "nodes": ["car-4"]}
    (result,) = site.client.post(f"{API}/nodes/actions", json=body).json()["results"]
    assert "has not confirmed the revocation of car-4, and may still admit it" in result["detail"]
    assert ALERT not in site.alerts(), "it has never been there"
    warning = site.client.post(f"{API}/nodes/car-0/{action}").json()["warning"]
    assert "revocation of car-0, which concerns 1 of its vehicles" in warning
    assert "revocation of car-0, car-4, which concerns 1 of" in site.alerts()[ALERT]

    site.beat()
    site.talk(70, check_in=lambda: site.check_in(installs=False))
    assert (ALERT in site.alerts(), site.pill()["tone"]) == (True, "warning")
    site.talk(240)
    assert "has not confirmed" not in site.get("nodes/car-0")["warning"]
    assert (ALERT in site.alerts(), site.pill()["tone"]) == (False, "good")


@pytest.mark.slow
def test_a_connected_depot_confirms_orders_without_an_alert(site):
    site.release(share=1.0)
    site.talk()
    site.roll_back(1)
    site.client.post(f"{API}/nodes/car-0/revoke")
    assert (len(site.record()["unconfirmed"]), ALERT in site.alerts()) == (2, False)
    site.talk()
    assert site.record()["unconfirmed"] == []


def test_a_publishers_revocation_names_the_depot(site, run, monkeypatch):  # noqa: F811
    monkeypatch.setattr(publisher_commands, "connect", calls.connect)
    site.cut()
    run("publisher create ben")
    assert "a publisher, whom 4 vehicles may still trust" in run("publisher revoke ben").err
    site.beat()
    site.talk()
    assert site.record()["unconfirmed"] == []


def test_an_offline_depot_has_the_links_end_and_an_unknown_backlog(site, run):  # noqa: F811
    site.check_in(gateways=[{"job": "none", "backlog_updates": 89}])
    site.tick(5 * HOUR)
    site.beat(backlog_updates=3)
    site.tick()
    assert site.record()["backlog_updates"] == 3
    site.bench.clock.move(seconds=40)
    ended = time_as_sent(site.bench.clock.now())
    site.cut()
    site.tick(HOUR)

    shown = site.get("cells/depot")
    assert (shown["seen_at"], shown["depot"]["contact_at"]) == (ended, ended)
    assert (shown["backlog_updates"], shown["depot"]["backlog_updates"]) == (3, None)
    assert "unknown (3 updates at 20" in run("shard list").out
    assert 'backlog_updates{cell="depot"}' not in site.client.get("/metrics").text


@pytest.mark.slow
def test_a_backlog_is_unknown_until_the_gateway_of_each_running_job_is_connected(site):
    site.centre.start_job()
    site.check_in(gateways=[{"job": "fleet", "backlog_updates": 7}])
    counted = time_as_sent(site.bench.clock.now())
    site.tick(120)
    record = site.record()
    assert [record[key] for key in ("backlog_updates", "last_backlog_updates", "backlog_at")] == [
        None,
        7,
        counted,
    ]
    say(site.bench, "depot_fleet", role="edge", backlog_updates=9)
    assert site.record()["backlog_updates"] == 9


@pytest.mark.parametrize(("hours", "words"), [(3, "3 hours ahead"), (-72, "3 days behind")])
def test_a_wrong_clock_is_named_until_it_is_set(site, hours, words):
    assert site.check_in(clock=site.now + hours * HOUR).is_success
    assert f"its clock is {words}" in site.alerts()[ALERT]
    assert (site.pill()["text"], site.pill()["tone"]) == ("faulty", "bad")
    site.check_in(clock=site.now)
    assert ALERT not in site.alerts()


@pytest.mark.variations
@pytest.mark.slow
@pytest.mark.parametrize(("hours", "words"), [(3, "3 hours ahead"), (-3, "3 hours behind")])
def test_an_older_depots_wrong_clock_is_named_within_three_minutes(site, hours, words):
    def refused():
        assert code(site.check_in(at=site.now + hours * HOUR)) == "cell_clock_wrong"

    site.tick(60)
    refused()
    site.talk(180, check_in=refused)
    assert f"its clock is {words}, so it takes no revocations" in site.alerts()[ALERT]
    site.check_in()
    site.talk()
    assert ALERT not in site.alerts()


@pytest.mark.variations
@pytest.mark.parametrize("hours", [3, -3])
def test_a_depot_with_a_wrong_clock_and_a_failing_disk_says_both(
    site, tmp_path, monkeypatch, hours
):
    bench, told = site.bench, []
    given = {"node": "depot", "control_url": "https://a", "advertised_host": "depot.cells"}
    settings = ShardSettings(**given, depot=True, state_directory=tmp_path / "volume")
    settings.directory.mkdir(parents=True)
    shutil.copy(bench.directory / "keys" / "depot.key", settings.directory / KEY_FILE)
    (settings.directory / CERTIFICATE_FILE).write_text(
        site.check_in().json()["jobs"][0]["certificate"]
    )
    (settings.directory / AUTHORITY_FILE).write_text(bench.plane.authority.pem)
    api = ControlClient.__new__(ControlClient)
    api.url, api._http = "https://testserver", bench.client(None)
    monkeypatch.setattr(check_ins, "ControlClient", lambda *_, **__: nullcontext(api))
    wrong = SimpleNamespace(time=lambda: site.now + hours * HOUR, monotonic=lambda: 0.0)
    monkeypatch.setattr(check_ins, "time", wrong)
    depot = check_ins.CheckIns(settings, told.append, silent_logger(), count(0, 10).__next__)
    site.client.post(f"{API}/nodes/car-0/revoke")

    (blocker := settings.broker_directory / ACL_FILE / "in the way").mkdir(parents=True)
    monkeypatch.setattr(check_ins, "newly_locked_out", lambda *_: ())
    for _ in range(2):
        depot._attempt()
    assert re.search(
        "its clock is 3 hours .*; its disk is full or broken", site.record()["problem"]
    )
    assert site.record()["unconfirmed"]

    shutil.rmtree(blocker.parent)
    for _ in range(2):
        depot._attempt()
    assert "user car-0\ntopic deny #" in (settings.broker_directory / ACL_FILE).read_text()
    assert ("disk" in site.record()["problem"], site.record()["unconfirmed"]) == (False, [])


@pytest.mark.slow
def test_neither_a_stranger_nor_a_replay_plants_a_problem_or_causes_many_calls(site):
    assert code(site.check_in(key="other", at=5, disk_problem="full")) == "cell_refused"
    assert site.talk() == 0
    site.check_in()
    assert site.check_in(at=site.now - 60, disk_problem="full", clock=5).is_success
    num_calls = 0
    for _ in range(20):
        site.check_in(at=site.now - 3 * HOUR)
        num_calls += site.talk(15)
        assert site.record()["problem"] == ""
    assert num_calls < 15


def test_a_link_that_has_died_unnoticed_is_no_problem(site):
    site.tick(60)
    site.orders.depots.on_list(HeldAssignments(cell="depot", numbers=site.held))
    for _ in range(10):
        site.tick(20)
    assert (site.record()["is_connected"], site.record()["problem"]) == (True, "")


def test_a_full_disk_is_named_from_a_heartbeat_alone_and_outlasts_the_link(site, tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(StoreError) as failure:
        write_whole(tmp_path / "file" / "below", ())
    site.beat(waiting_for=str(failure.value))
    site.tick()
    site.cut()
    assert "its disk is full or broken (cannot write " in site.alerts()[ALERT]
    site.beat()
    site.tick()
    assert ALERT not in site.alerts()


@pytest.mark.slow
def test_a_rollback_is_confirmed_soon_after_a_long_full_disk_has_room_again(site):
    site.release(share=1.0)
    site.talk()
    full = partial(site.check_in, disk_problem="its disk is full")
    full()
    site.roll_back(1)
    site.talk(290, takes_orders=False, check_in=full)
    assert site.record()["unconfirmed"]
    site.check_in()
    site.talk()
    assert not site.record()["unconfirmed"]


def start_idle_job(site):
    site.centre.start_job()
    with site.bench.plane.database.begin() as transaction:
        transaction.get_one(Job, "fleet").state = "running"
    site.bench.plane.live.on_status(make_status(active=0))


@pytest.mark.slow
def test_an_outage_blames_no_node_unless_some_are_not_behind_the_depot(site, run):  # noqa: F811
    site.cut()
    start_idle_job(site)
    assert "activity of 4 vehicles is unknown" in site.alerts()["job_without_nodes"]
    site.client.post(f"{API}/nodes/car-4/decommission")
    assert not {"job_without_nodes", "job_stalled", ALERT} & site.alerts().keys()
    assert "depot serves 4 vehicles of the job, and is offline since" in run("job status fleet").out
    found = site.get("nodes/car-0/explanation")
    assert found["summary"].startswith("What the node does is unknown, because its depot")
    assert "failing" not in [check["state"] for check in found["checks"]]


@pytest.mark.slow
def test_a_depots_problem_replaces_the_advice_on_priorities(site):
    start_idle_job(site)
    say(site.bench, "car-0", job="other")
    assert site.get("jobs/fleet")["waiting_for"]["code"] == "nodes_elsewhere"
    site.check_in(disk_problem="its disk is full")
    assert "job_without_nodes" not in site.alerts()
    assert site.get("jobs/fleet")["depots"][0]["problem"] == "its disk is full"
    assert "Its depot depot has a problem" in site.get("nodes/car-1/explanation")["summary"]


@pytest.mark.slow
def test_vehicles_that_run_a_release_from_after_the_backup_do_not_lack_a_model(site):
    site.release(share=1.0)
    site.say(1, 0, 1, 2, state="taken_back", is_good=False)
    assert "3 vehicles have no model" in site.show(1)["aftermath"]
    failed = ReleaseState(release=site.digests[1], state="taken_back", is_good=False)
    for car in CARS[:3]:
        say(site.bench, car, releases=(failed, ReleaseState(release="f" * 64, state="in_use")))
    assert "3 vehicles run a release that this database lacks" in site.show(1)["aftermath"]
    assert "no model" not in str(site.alerts())


@pytest.mark.slow
def test_the_model_of_a_parked_vehicle_is_unknown_after_a_restore(site):
    site.release(share=1.0)
    site.say(1, 0, 1, 2, state="taken_back", is_good=False)
    assert "3 vehicles have no model" in site.show(1)["aftermath"]
    plane = site.bench.plane
    plane.live = LiveFleet(plane.live.clock)
    assert "3 vehicles have no model" in site.show(1)["aftermath"]  # A restart loses no report.
    with plane.change("restore") as change:
        change.record("backup_restored", "backup", "an-archive")
    assert "3 vehicles' models are unknown since the restore" in site.show(1)["aftermath"]
    assert "no model" not in str(site.alerts())
    say(site.bench, CARS[0], releases=(ReleaseState(release=site.digests[1], state="taken_back"),))
    assert "1 vehicle has no model" in site.show(1)["aftermath"]
