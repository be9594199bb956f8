"""A decommissioned vehicle is erased, but for the places that the manual lists."""

from __future__ import annotations

import io
import queue
import sqlite3
from contextlib import closing, nullcontext
from dataclasses import replace

import pytest
from sqlalchemy import select

from hetertrain._cli import main
from hetertrain_cloud.aggregator.private.journal import replay_private
from hetertrain_cloud.aggregator.replay import replay
from hetertrain_cloud.cluster import handover, member, outbox
from hetertrain_cloud.control.broker.access import CONTROL
from hetertrain_cloud.control.db.tables import Job, Release, Table
from hetertrain_cloud.control.jobs.exclusion import exclusions_of
from hetertrain_cloud.control.nodes import enrolment
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.evaluation.rounds import RoundEntry, Rounds
from hetertrain_cloud.operator import calls
from hetertrain_cloud.operator.access import forget_command
from hetertrain_cloud.server import erasing
from hetertrain_cloud.store import erasure, suspects
from hetertrain_cloud.store.history import JobHistory, add_row
from hetertrain_cloud.store.supervisor_files import GROUPS_FILE
from hetertrain_core.base.errors import StoreError
from hetertrain_core.evaluation.evaluation import Headline, Result
from hetertrain_core.evaluation.messages import Candidate
from hetertrain_core.evaluation.outliers import OutlierEvidence
from hetertrain_core.evaluation.sample import place_of
from hetertrain_core.learning.policy import SYNC_PRESETS
from hetertrain_core.link.service import ConnectionSettings
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exclusions import Exclusions
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import ReleaseState
from hetertrain_core.storage.store import FILE
from hetertrain_core.transport import mqtt
from tests.support.builders import make_state, make_update, note_results, refusal
from tests.support.cloud.asked_fleet import Fleet
from tests.support.cloud.clients import api_client
from tests.support.cloud.control import JOB, code, enrol, say
from tests.support.cloud.jobs.job_driver import LAYOUT, make_versions, start
from tests.support.cloud.rollouts import Cloud
from tests.support.paths import ROOT
from tests.support.processes.cluster import Cluster
from tests.support.processes.production import Production
from tests.support.simulation import private_world
from tests.support.simulation.hostile_reports import make_hostile
from tests.support.waiting import WAIT_SECONDS, wait_until

CAR, OWNER, WORDS = "zebra-77", "quokka", "okapi"
"""Its name, the value of its label, and what it says."""
FORGET = f"/api/v1/nodes/{CAR}/forget"
MANUAL = (ROOT / "docs/reference/forgetting.md").read_text()


def send_update(driver, seq, **changed):
    version = driver.machine.checkpoint.version
    update = replace(make_update(CAR, seq, base_version=version), **changed)
    driver._take_cell(replace(update, layout=LAYOUT.digest, run_id=driver.newest[0]), version)
    driver.tick(version)


def take_part(driver, folder):
    """Let the vehicle train, be refused, evaluate, and be suspended."""
    send_update(driver, 0)
    make_versions(driver, 11)
    driver.cell.note(refusal(CAR, "norm", WORDS))
    evidence = OutlierEvidence(version=1, metric="loss", value=9.0, usual_value=1.0, nodes=3)
    suspect = suspects.Suspect(evidence=evidence, sound_version=0, at=1.0, newest=(1, 1))
    rollback = suspects.OwnRollback(nodes=(CAR,), harmed=2, to=1, is_pending=False)
    suspects.SUSPECTS_NOTE.write(driver.store, {CAR: suspect, "n0": suspect})
    suspects.ROLLBACKS_NOTE.write(driver.store, [rollback])
    driver.store.write(lambda database: add_row(database, "roster", {"node": CAR, "at": 1.0}))
    driver.close(20.0)
    others = [Result(node=f"n{i}", metrics={"loss": 1.0}, examples=1) for i in range(3)]
    note_results(folder, 1, "d", Result(node=CAR, metrics={"loss": 99.0}, examples=1), *others)
    note_results(folder, 2, "d", Result(node=CAR, failure=WORDS), *others, left_out=(CAR,))
    note_results(folder, 3, "d", *others, absent=(CAR,))


def rows_with(bench, word):
    """Name the tables of the control database that have a word."""
    with bench.plane.database.read() as transaction:
        tables = Table.metadata.tables.items()
        return {
            name for name, each in tables if word in str(transaction.execute(select(each)).all())
        }


def places_with(directory, word):
    """Name the tables and other files that have a word. A database's file may have it only where
    a copy that is made from its rows has it too.
    """
    found = set()
    for path in directory.rglob("*"):
        if path.is_dir() or path.relative_to(directory).parts[0] in ("keys", "store"):
            continue
        if path.suffix != ".db":
            if path.exists() and word.encode() in path.read_bytes():
                found.add("checkpoints/" if "checkpoints" in path.parts else path.name)
            continue
        with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as database:
            for (name,) in database.execute("SELECT name FROM sqlite_master WHERE type = 'table'"):
                if word in str(database.execute(f"SELECT * FROM {name}").fetchall()):
                    found.add(name)
            database.execute("VACUUM INTO ?", (str(copy := directory / "keys" / "copy"),))
        if path.read_bytes().count(word.encode()) > copy.read_bytes().count(word.encode()):
            found.add(f"free pages of {path.name}")
        copy.unlink()
    return found


class Leader:
    """What the upkeep does about forgotten vehicles, and what it publishes."""

    def __init__(self, bench):
        self.sent = []
        self.eraser = erasing.Eraser(bench.plane, self.sent.extend)

    def tick(self):
        self.eraser.follow()
        self.eraser.lead()


def supervise(bench):
    erasing.JobEraser(bench.plane.database, bench.directory / "jobs").poll("fleet", lambda: None)


@pytest.fixture
def sold(bench):
    """A client, after the vehicle has taken part in a job and was decommissioned."""
    client = bench.client()
    assert client.post("/api/v1/jobs", json=JOB).is_success
    bench.enrol(client, CAR, labels={"owner": OWNER})
    take_part(start(folder := bench.directory / "jobs" / "fleet"), folder)
    assert client.post(f"/api/v1/nodes/{CAR}/decommission").is_success
    return client


@pytest.mark.slow
def test_a_forgotten_vehicle_is_only_where_the_manual_says(bench):
    cloud, folder = Cloud(bench, 3), bench.directory / "jobs" / "fleet"
    client, plane = cloud.client, bench.plane
    assert client.post("/api/v1/jobs", json=JOB).is_success
    bench.enrol(client, CAR, node=CAR, labels={"owner": OWNER, "region": "north"})
    take_part(start(folder), folder)
    cloud.release(share=1.0)
    verdict = {"state": "taken_back", "is_good": False, "why": WORDS, "metrics": {WORDS: 1.0}}
    say(bench, CAR, job="earlier")
    say(bench, CAR, job="earlier", doing="train_failed", waiting_for=WORDS)
    say(bench, CAR, releases=(ReleaseState(release=cloud.digests[1], **verdict),))
    cloud.rollouts.hear()
    plane.save_events(is_last=True)
    assert client.post("/api/v1/jobs/fleet/exclude", json={"nodes": [CAR]}).is_success
    with plane.change("test") as change:
        release, group = change.find(Release, "slope-1"), {"nodes": 1, "problems": {CAR: WORDS}}
        release.origin_json = release.origin_json | {
            "contributors": {CAR: 0.5, "car-0": 0.5},
            "groups": {f"owner={OWNER}": group, "region=north": group},
            "doubts": [f"{CAR} dominates the mean"],
        }
        change.find(Job, "fleet").reason = f"loss < 2 holds: 1 without {CAR}, which dominates"
    assert client.post(f"/api/v1/nodes/{CAR}/decommission").is_success
    assert {"node_event", "release_verdict", "evaluations"} <= places_with(bench.directory, WORDS)
    history, leader = JobHistory(folder), Leader(bench)
    figures = history.evaluations([1])[1].summary.metrics

    assert client.post(FORGET).json()["pending"] == ["job fleet", "control plane"]
    leader.tick()
    assert client.post(FORGET).json()["pending"] == ["job fleet", "control plane"]
    supervise(bench)
    leader.tick()

    assert client.post(FORGET).json()["pending"] == []
    staying = {"audit_entry", "certificate", "forgotten_node", "records", "checkpoints/"}
    assert all(f"`{each}`" in MANUAL.partition("## What stays")[2] for each in staying)
    assert places_with(bench.directory, CAR) - {"control.db-wal"} == staying
    assert places_with(bench.directory, OWNER) == {"audit_entry"}
    assert places_with(bench.directory, WORDS) == set()
    assert plane.live.node(CAR) is None
    assert {(each.topic, each.frame, each.retain) for each in leader.sent} == {
        (topic, b"", True)
        for topic in (
            topics.jobs(CAR),
            *(topics.state(CAR, job, "cloud") for job in ("earlier", "fleet")),
        )
    }
    assert client.get("/api/v1/audit/verification").json()["broken_at"] is None
    assert replay(folder, LAYOUT).is_clean
    assert history.evaluations([1])[1].summary.metrics == figures
    assert (len(history.row(1)["contributions"]), set(history.contributors(99))) == (1, {"n0"})
    assert set(suspects.SUSPECTS_NOTE.read(history)) == {"n0"}
    with plane.database.read() as transaction:
        assert enrolment.locked_out(transaction) == [CAR]
        assert len(enrolment.revoked_certificates(transaction, plane.now())) == 1
        assert list(transaction.get(Release, "slope-1").origin.groups) == ["region=north"]
    cloud.rollouts.reload()
    cloud.say(1, 0, state="taken_back", is_good=False)
    cloud.rollouts.advance()
    with plane.database.read() as transaction:
        reason = transaction.get(Release, "slope-1").reason
    assert "2 of 2 vehicles failed its rule" in reason, "its verdict still counts"


def test_what_still_arrives_of_it_is_neither_merged_nor_recorded(bench, sold):
    folder, leader = bench.directory / "jobs" / "fleet", Leader(bench)
    sold.post(FORGET)
    supervise(bench)
    leader.tick()
    driver = start(folder)
    send_update(driver, 0, base_version=0)
    assert driver.machine.checkpoint.version == 12, "it is known as a duplicate"
    with bench.plane.database.read() as transaction:
        driver.leave_out(exclusions_of(transaction, transaction.get(Job, "fleet")), 20.0)

    send_update(driver, 0, saved_on=0)
    send_update(driver, 0)
    send_update(driver, 1)
    driver.take(mqtt.Received(topics.state(CAR, "fleet", "cloud"), b""), 20.0)
    driver.close(30.0)
    say(bench, CAR)

    assert (driver.machine.checkpoint.version, bench.plane.live.node(CAR)) == (12, None)
    assert JobHistory(folder).refusals(9, node=CAR) == []


def test_an_update_that_waits_for_its_version_enters_it_under_an_alias(tmp_path):
    policy = SYNC_PRESETS["fedavg"]
    driver = start(tmp_path, policy=policy)
    for node in (CAR, "n0"):
        driver._take_cell(make_state(node), 0.0)
    send_update(driver, 0)
    driver.close(1.0)
    assert JobHistory(tmp_path).after(0) == []
    erasure.erase_history(tmp_path, [CAR], lambda: None)

    driver = start(tmp_path, policy=policy)
    driver.leave_out(Exclusions(forgotten=frozenset([CAR])), 0.0)
    make_versions(driver, 1)
    driver.close(2.0)

    names = sorted(node for node, *_ in JobHistory(tmp_path).row(1)["contributions"])
    assert [name.partition("-")[0] for name in names] == ["forgotten", "n0"]
    assert replay(tmp_path, LAYOUT).is_clean


def test_neither_the_record_of_progress_nor_the_groups_keep_a_vehicle(tmp_path):
    driver = start(tmp_path)
    driver.turns.progress.sums = {CAR: (1.0, 1, 0.1)}
    driver.turns.progress.known = {CAR: (1.0, 1.0), "n0": (1.0, 1.0)}
    driver.close(1.0)
    GROUPS_FILE.write(tmp_path, ((place_of(CAR),),))
    erasure.erase_history(tmp_path, [CAR], lambda: None)

    (tmp_path / "keys").mkdir()
    assert not places_with(tmp_path, CAR) | places_with(tmp_path, str(place_of(CAR)))
    driver = start(tmp_path)
    driver.close(2.0)
    assert list(driver.turns.progress.known) == ["n0"]


def forget_in(world, name, monkeypatch):
    """Do to a private job what its supervisor does."""
    # This invariant of the simulator looks for the vehicles' names.
    monkeypatch.setattr(type(world.fleet.ledger), "check_versions", lambda *_: None)
    world.stop()
    erasure.erase_history(world.folder, [name], lambda: None)
    world.start().cloud.leave_out(Exclusions(forgotten=frozenset([name])), world.now)


def places_in(world, name):
    (world.folder / "keys").mkdir(exist_ok=True)
    return places_with(world.folder, name) - {"state.db-wal"}


@pytest.mark.parametrize("last_batch", ["opened", "chosen", "chosen and spoilt"])
def test_a_private_job_ends_without_a_forgotten_vehicle(tmp_path, monkeypatch, last_batch):
    world = private_world.World(tmp_path, epsilon=8).start()
    sold, *_ = world.online(4)
    world.until(lambda: world.version == 1)
    if is_spoilt := "spoilt" in last_batch:
        make_hostile(sold, monkeypatch)
    if is_chosen := "chosen" in last_batch:
        world.trustee.is_down = True
        world.until(lambda: world.cloud.batches.chosen)
    sold.kill()
    forget_in(world, sold.name, monkeypatch)
    world.trustee.is_down = False
    world.online(2)
    world.finish()
    world.stop()

    assert world.version == 3 - is_spoilt
    assert [node for node, _ in world.trustee.reports].count(sold.name) == 1 + is_chosen
    assert places_in(world, sold.name) == {"records"}
    assert replay_private(world.folder, private_world.LAYOUT).is_clean


@pytest.mark.slow
def test_a_forgotten_vehicle_is_not_named_for_the_batches_that_it_spoilt(tmp_path, monkeypatch):
    world = private_world.World(tmp_path, vehicles=9, reports=20, versions=36).start()
    make_hostile(sold := world.online(9)[0], monkeypatch)
    world.until(lambda: world.cloud.batches and world.cloud.batches.excluded, 3600)
    sold.kill()
    forget_in(world, sold.name, monkeypatch)

    assert sold.name not in str((world.refusals(), world.waiting))
    world.stop()
    assert places_in(world, sold.name) == {"records", "notes"}


@pytest.mark.slow
def test_only_a_decommissioned_vehicle_is_forgotten_and_its_name_is_not_used_again(any_bench):
    bench, client = any_bench, any_bench.client()
    enrol(bench, client, [CAR, "car-1"])
    enrol(bench, client, ["stop"], role="edge")
    client.post("/api/v1/nodes/stop/decommission")
    assert code(client.post("/api/v1/nodes/stop/forget")) == "not_a_vehicle"
    assert code(client.post("/api/v1/nodes/nobody/forget")) == "node_unknown"
    for action in ("revoke", "decommission"):
        assert f"hetertrain node decommission {CAR}" in client.post(FORGET).json()["detail"]
        client.post(f"/api/v1/nodes/{CAR}/{action}")
    assert bench.client("viewer").post(FORGET).status_code == 403

    assert client.post(FORGET).json() == client.post(FORGET).json()
    Leader(bench).tick()

    assert client.post(FORGET).json()["erased_at"]
    assert rows_with(bench, CAR) == {"audit_entry", "certificate", "forgotten_node"}
    body = {"claim": bench.claim(client, node=CAR), "request": bench.request(CAR)}
    assert code(client.post("/api/v1/enrolments", json=body)) == "name_forgotten"


def test_an_erasure_that_breaks_off_stays_pending_and_goes_on(bench, sold, monkeypatch):
    def fail(_path):
        raise StoreError("the disk is full")

    sold.post(FORGET)
    for module, left in ((erasure, ["job fleet", "control plane"]), (erasing, ["control plane"])):
        with monkeypatch.context() as patch:
            patch.setattr(module, "compact", fail)
            supervise(bench)
            Leader(bench).tick()
        assert sold.post(FORGET).json()["pending"] == left

    Leader(bench).tick()

    assert sold.post(FORGET).json()["pending"] == []
    assert places_with(bench.directory, WORDS) == set()


def test_a_log_that_a_reader_holds_is_not_taken_for_erased(bench, sold, monkeypatch):
    monkeypatch.setattr(erasure, "COMPACT_PAUSE_SECONDS", 0.0)
    sold.post(FORGET)
    with closing(sqlite3.connect(bench.directory / "jobs" / "fleet" / FILE)) as backup:
        backup.execute("BEGIN")
        backup.execute("SELECT * FROM notes").fetchall()
        supervise(bench)
    assert "job fleet" in sold.post(FORGET).json()["pending"]


@pytest.mark.parametrize("is_moved", [False, True])
@pytest.mark.slow
@pytest.mark.variations
def test_a_stopped_job_in_the_shared_store_loses_it_everywhere(any_bench, monkeypatch, is_moved):
    monkeypatch.setattr(member, "REPORT_SECONDS", 0.0)
    monkeypatch.setattr(handover, "LEASE_SECONDS", 0.0)
    bench, cluster = any_bench, Cluster(any_bench)
    cluster.join("a", "b")
    cluster.create()
    cluster.supervise()
    bench.enrol(cluster.client, CAR)
    take_part(cluster.aggregate("a").driver, cluster.folder("a"))
    cluster.post("jobs/fleet/stop")
    if is_moved:
        cluster.post("jobs/fleet/move", to="b")
    cluster.supervise()
    cluster.post(f"nodes/{CAR}/decommission")
    assert {"job_results", "job_versions", "job_notes"} <= rows_with(bench, CAR)

    cluster.post(f"nodes/{CAR}/forget")
    assert cluster.supervise() == {"fleet": None}
    Leader(bench).tick()

    assert cluster.post(f"nodes/{CAR}/forget")["pending"] == []
    assert rows_with(bench, CAR) == {"audit_entry", "certificate", "forgotten_node"}
    assert places_with(bench.directory, WORDS) == set()
    assert outbox.read_batch(cluster.folder("b" if is_moved else "a"), 0) is None
    assert not any(name.startswith("handover") for name in cluster.objects.named("fleet"))


@pytest.mark.slow
def test_a_masked_report_is_pending_until_its_question_ends(bench, monkeypatch):
    fleet = Fleet(bench, monkeypatch)
    fleet.online = {"car-0"}
    fleet.ask()
    assert fleet.run()["answered"] == 1
    left = {}
    for car in ("car-0", "car-1"):
        fleet.client.post(f"/api/v1/nodes/{car}/decommission")
        left[car] = fleet.client.post(f"/api/v1/nodes/{car}/forget").json()["pending"]
    assert left == {"car-0": ["question q", "control plane"], "car-1": ["control plane"]}

    fleet.online = set(fleet.agents) - left.keys()
    shown = fleet.run()
    Leader(bench).tick()

    assert (shown["state"], shown["answered"], shown["refused"]) == ("done", 23, 1)
    assert fleet.client.post("/api/v1/nodes/car-0/forget").json()["pending"] == []


def test_the_best_version_stays_the_best_when_all_its_results_are_erased():
    def entry(version, **more):
        candidate = Candidate(request=1, version=version, blob="0" * 64, parameters="{}")
        return RoundEntry(candidate, "d", 0.0, is_complete=True, **more)

    rounds = Rounds({1: entry(1), 2: entry(2, inherited={"loss": 1.0})}, challenger=2, incumbent=1)
    assert rounds.winner(Headline("loss", "min")) == 2


def test_a_name_is_replaced_only_where_it_names_the_vehicle():
    record = {"figures": {"loss": {"dominant": "loss"}}, "absent": ["loss", "loss-2"]}
    assert erasure.in_record(record, "loss", "x") == {
        "figures": {"loss": {"dominant": "x"}},
        "absent": ["x", "loss-2"],
    }
    assert (
        erasure.in_text("car-1, car-10, car-1.b, car-1.", "car-1", "x") == "x, car-10, car-1.b, x."
    )


@pytest.mark.slow
def test_the_command_wants_the_name_typed_and_says_what_is_pending(
    bench, sold, monkeypatch, capsys
):
    def run(typed):
        monkeypatch.setattr("sys.stdin", stdin := io.StringIO(typed))
        stdin.isatty = lambda: True
        return main(["node", "forget", CAR])

    monkeypatch.setattr(calls, "connect", lambda _: nullcontext(api_client(sold)))
    assert run("y\n") != 0
    assert sold.get(f"/api/v1/nodes/{CAR}").is_success
    with monkeypatch.context() as patch:
        patch.setattr(forget_command, "WAIT_SECONDS", 0.0)
        assert run(f"{CAR}\n") != 0
    assert "job fleet, control plane" in capsys.readouterr().out

    monkeypatch.setattr(forget_command, "sleep", lambda _: (supervise(bench), Leader(bench).tick()))
    assert main(["node", "forget", CAR, "--yes"]) == 0


def retained_of(cloud):
    """Return the topics of the heartbeats that the broker retains of the vehicle."""
    own = CloudSettings(state_directory=cloud.directory / "cloud", broker="mosquitto-acl")
    place = {"broker_host": "localhost", "broker_port": cloud.mosquitto.port}
    endpoint = ConnectionSettings(**place, **own.credential(CONTROL)).endpoint("look")
    events, found = queue.Queue(), set()
    connection = mqtt.Connection(endpoint, (topics.state(CAR), topics.state("last")), events.put)
    connection.start()
    # What is retained comes before the echo of a later message.
    while not (
        isinstance(event := events.get(timeout=WAIT_SECONDS), mqtt.Received) and not event.frame
    ):
        if isinstance(event, mqtt.Connected):
            connection.publish((Outgoing(topics.probe("last", "cloud"), b""),))
        elif isinstance(event, mqtt.Received):
            found.add(event.topic)
    connection.stop()
    return found


@pytest.mark.slow
@pytest.mark.broker
def test_a_running_cloud_forgets_a_vehicle_and_its_broker_does_too(tmp_path):
    cloud = Production(tmp_path, broker="mosquitto-acl")
    try:
        cloud.start()
        cloud.create_job()
        cloud.enrol(CAR, "vehicle", "--label", f"owner={OWNER}")
        wait_until((tmp_path / "cloud/jobs/fleet" / FILE).exists, "the aggregator")
        state = make_state(CAR, job="fleet", cell="cloud", failure=WORDS)
        heartbeat = Outgoing(topics.state(CAR, "fleet", "cloud"), pack(state), retain=True)
        connection, _ = cloud.connect(CAR)
        wait_until(
            lambda: connection.publish((heartbeat,)) or cloud.json("node", "show", CAR)["live"],
            "its heartbeat",
        )
        connection.stop()
        cloud.run("node", "decommission", CAR)
        assert retained_of(cloud) == {heartbeat.topic}

        assert cloud.json("node", "forget", CAR, "--yes")["pending"] == []

        assert retained_of(cloud) == set()
        wait_until(lambda: cloud.logs("cloud").count('"job fleet"') > 1, "the next aggregator")
    finally:
        cloud.stop()
    (tmp_path / "cloud" / "keys").mkdir()
    assert places_with(tmp_path / "cloud", OWNER) == {"audit_entry"}
    assert places_with(tmp_path / "cloud", WORDS) == set()


@pytest.mark.parametrize(("days", "refused"), [(29, {CAR}), (31, set())])
def test_a_later_job_refuses_it_until_its_certificate_has_expired(bench, sold, days, refused):
    sold.post(FORGET)
    bench.clock.move(days=days)
    later = Job(name="later", created_at=bench.clock.now(), specification={})

    with bench.plane.database.read() as transaction:
        assert exclusions_of(transaction, later).forgotten == refused
