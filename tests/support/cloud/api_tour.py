"""Calls every operation of the API once, and records those calls as the schema's examples.

``python -m tests.support.cloud.api_tour`` stores them. A new route needs a call here.
"""

from __future__ import annotations

import base64
import json
import re
import shutil
import tempfile
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

from hetertrain._task.private import Suitability
from hetertrain_cloud.control.access import users
from hetertrain_cloud.control.access.pki.authority import write_server
from hetertrain_cloud.control.access.sso import accounts
from hetertrain_cloud.control.api.description import EXAMPLES_FILE
from hetertrain_cloud.control.db.query_tables import QueryRow
from hetertrain_cloud.control.db.tables import Release, User
from hetertrain_cloud.control.nodes.node_logs import NodeLogs
from hetertrain_cloud.control.operations import jobs
from hetertrain_cloud.control.releases import verdicts
from hetertrain_cloud.control.upkeep import release_files
from hetertrain_cloud.key_holder.key_holders import KeyHolders
from hetertrain_core.protocol.exchanges.reports import LogLines
from hetertrain_core.protocol.messages import ReleaseState
from hetertrain_core.releases.packages.packages import archive, digest_of, publish
from hetertrain_core.releases.record import after_heartbeat
from tests.support.builders import note_version
from tests.support.cloud.centre import Centre
from tests.support.cloud.control import JOB, PASSWORD, TASK, control_plane, enrol, say
from tests.support.cloud.jobs.comparisons import Rounds
from tests.support.cloud.releases import signature
from tests.support.cloud.rollouts import retry_body
from tests.support.nodes.publishers import ANNA, LIST
from tests.support.processes.cluster import Cluster
from tests.support.simulation import private_world

NORTH = {"region": "north"}
SHORTENED = {
    r"(-----BEGIN ([A-Z0-9 ]+)-----\n).*?(-----END \2-----)": r"\1…\n\3",
    r"htt_(\w{16})_[\w-]+": r"htt_\1_SECRET",
    r"htc\.([\w-]+)\.[\w-]+": r"htc.\1.SECRET",
}
"""What an example leaves out."""


class Tour:
    """``tour.show_job("fleet")`` calls that operation, which must succeed, and returns its JSON."""

    def __init__(self, bench):
        self.bench, self.client, self.calls = bench, bench.client(None), {}
        self.operations = {
            operation["operationId"]: (method, path)
            for path, operations in bench.app.openapi()["paths"].items()
            for method, operation in operations.items()
        }

    def __getattr__(self, name):
        method, path = self.operations[name]

        def call(*names, body=None, content=None, etag=None, **query):
            given = dict(zip(re.findall(r"\{(\w+)\}", path), names, strict=True))
            headers = {"If-Match": etag} if etag else {}
            answer = self.client.request(
                method,
                path.format(**given),
                json=body,
                content=content,
                params=query,
                headers=headers,
            )
            return self.note(name, answer, given | query | headers)

        return call

    def note(self, name, answer, parameters):
        assert answer.is_success, f"{name}: {answer.text}"
        call = {"parameters": parameters, "status": str(answer.status_code)}
        if "json" in answer.request.headers.get("content-type", ""):
            call["request"] = json.loads(answer.request.content)
        kind = answer.headers.get("content-type", "")
        if answer.content and "json" in kind:
            call["response"] = answer.json()
        elif kind.startswith(("text/", "application/x-pem")):
            call["response"] = answer.text[: answer.text.find("\n", 1000) + 1 or None]
        self.calls.setdefault(name, call)
        self.etag = answer.headers.get("etag")
        return call.get("response")


def record(directory):
    """Return one call of each operation, by its id."""
    with control_plane(directory) as bench:
        tour = Tour(bench)
        for part in (_users, _nodes, _jobs, _releases, _queries, _system, _shards, _departures):
            part(tour, bench)
    text = json.dumps(tour.calls).replace(str(directory), "/var/lib/hetertrain")
    return json.loads(text, object_hook=lambda part: {n: _short(v) for n, v in part.items()})


def _short(value):
    for pattern, shown in SHORTENED.items() if isinstance(value, str) else ():
        value = re.sub(pattern, shown, value, flags=re.DOTALL)
    return value


def _users(tour, bench):
    anna = {"name": "anna", "password": PASSWORD}
    bench.plane.bootstrap_file.write_text(token := "TOKEN-FROM-THE-FILE")
    tour.create_first_admin(body=anna | {"token": token})
    tour.log_in(body=anna)
    own = {"own_password": PASSWORD}
    tour.create_user(body=anna | own | {"name": "backend", "role": "operator"})
    tour.show_user("backend")
    tour.change_user("backend", body=own | {"role": "releaser"}, etag=tour.etag)
    tour.list_users()
    tour.change_own_password(body={"old": PASSWORD, "new": f"{PASSWORD} staple"})
    tour.save_filter("North", body={"query": "label=region%3Dnorth"})
    tour.list_filters()
    tour.delete_filter("North")
    made = tour.create_token(body={"label": "reports", "scopes": ["jobs:read"], "days": 30})
    tour.list_tokens()
    tour.revoke_token(made["token"]["id"])
    tour.who_am_i()
    tour.log_out()
    provider = SimpleNamespace(settings=SimpleNamespace(sso_issuer="https://login.example.org"))
    with patch.object(bench.plane, "sso", provider):
        tour.show_provider()
    with bench.plane.change("anna") as change:
        challenge, identity = users.digest_of("VERIFIER"), SimpleNamespace(authenticated_at=None)
        code = accounts.issue_code(change, change.find(User, "anna"), challenge, identity)
    tour.log_in_with_code(body={"code": code, "verifier": "VERIFIER"})


def _nodes(tour, bench):
    for read in (tour.show_authority, tour.show_revocations, tour.show_broker, tour.show_time):
        read()
    made = tour.create_enrolment_token(body={"role": "vehicle", "labels": NORTH, "uses": 10})
    for name in ("car-0", "car-1"):
        tour.enrol(body={"claim": made["secret"], "request": bench.request(name)})
    tour.renew(body={"request": bench.request("car-0")})
    tour.list_enrolment_tokens(is_usable=True)
    tour.show_enrolment_token(made["claim"]["id"])
    tour.revoke_enrolment_token(made["claim"]["id"])
    bench.enrol(tour.client, "car-2", needs_approval=True, labels=NORTH)
    tour.approve_node("car-2")
    bench.enrol(tour.client, "gateway-1", role="edge")
    say(bench, "car-0", latitude=48.14, longitude=11.58)
    tour.show_node("car-0")
    tour.change_node("car-0", body={"labels": NORTH | {"type": "van"}}, etag=tour.etag)
    tour.act_on_nodes(body={"action": "label", "nodes": ["car-1"], "labels": {"type": "van"}})
    tour.list_nodes(role="vehicle", limit=1)
    lines = ("2026-01-01T00:00:00Z agent_started",)
    bench.plane.logs = NodeLogs(
        lambda node, number: bench.plane.logs.accept(
            LogLines(node=node, number=number, is_shared=True, lines=lines)
        )
    )
    tour.read_node_log("car-0")
    tour.list_node_events("car-0", limit=2)
    for read in (tour.show_fleet, tour.list_positions, tour.show_history, tour.list_gateways):
        read()
    keys = bench.directory / "keys"
    write_server(bench.plane.authority, keys, "broker", ("broker",), bench.clock.now())
    broker = {"certificate": (keys / "broker.crt").read_text(), "request": bench.request("broker")}
    tour.renew_broker(body=broker)
    tour.fetch_broker_rights(body=broker)


def _jobs(tour, bench):
    (source := bench.directory / "task.py").write_text("RATE = 1\n")
    package = publish(archive(source), "anna", ANNA, LIST)
    tour.upload_file(digest_of(package), content=package)
    tour.package = digest_of(package)
    tour.create_job(body=JOB)
    tour.start_job("fleet")
    rounds = Rounds(bench)
    note_version(rounds.directory, 7, ["car-0", 1, 0, 640, 10, 1.0], traffic={"uplink_bytes": 9120})
    rounds.play(3, {3: [0.61, 0.58, 0.66]})
    rounds.play(7, {7: [0.42, 0.39, 0.47]})
    tour.show_job("fleet")
    tour.change_job("fleet", body={"task": TASK, "priority": 1}, etag=tour.etag)
    tour.list_jobs()
    tour.list_uploaded_code()
    tour.show_job_schema()
    options = tour.calls["show_job_schema"]["response"]["specification"]
    options |= {"$defs": {}, "properties": {"priority": options["properties"]["priority"]}}
    tour.exclude_nodes("fleet", body={"nodes": ["car-2"]})
    tour.include_nodes("fleet", body={"nodes": ["car-2"]})
    tour.list_versions("fleet", limit=2)
    for read in (tour.list_refusals, tour.list_metrics, tour.show_milestones):
        read("fleet")
    for call in (tour.show_version, tour.list_groups, tour.show_spread, tour.list_results):
        call("fleet", 7)
    for call in (tour.ready_model, tour.download_model, tour.keep_version):
        call("fleet", 7)
    tour.download_initial_model("job:fleet@7")
    for read in (tour.explain_node, tour.list_node_recordings, tour.show_node_contribution):
        read("car-0")


def _export(bench, **doubts):
    """Export only the weights, because an ONNX file takes seconds."""

    def export(_code, scratch, _task, _parameters, weights, *, on_doubts, **_):
        (scratch / "exported").mkdir(parents=True)
        shutil.copyfile(weights, scratch / "exported" / "model.safetensors")
        if doubts:
            on_doubts({"model.safetensors": doubts["why"]})
        return scratch / "exported"

    no_data = release_files.TaskError("the cloud has no held-out data")
    with (
        patch.object(release_files, "export_task", export),
        patch.object(release_files, "measure_task", side_effect=no_data),
    ):
        release_files.export_next(bench.plane)


def _releases(tour, bench):
    wanted = {"job": "fleet", "version": 7, "watch": "mae <= 1.1 * current for 2h"}
    tour.preview_release(body={"job": "fleet", "labels": NORTH})
    tour.create_release(body=wanted)
    _export(bench, why="it is quantised")
    manifest = json.loads(tour.show_release("fleet-1")["manifest"])
    files = {name: file["sha256"] for name, file in manifest["files"].items()}
    tour.download_release_file("fleet-1", files["model.safetensors"])
    found = {"file": "model.safetensors", "headline": "mae", "direction": "min", "examples": 400}
    found |= {"metrics": {"mae": 0.43}, "before_export": {"mae": 0.42}}
    tour.measure_release("fleet-1", body={"files": files, "measurement": found})
    with patch.object(bench.plane, "needs_second_approval", True):
        tour.sign_release("fleet-1", body=signature(tour.client, "fleet-1"))
    with patch.object(tour, "client", bench.client("releaser")):
        shown = tour.approve_release("fleet-1")
    said = {"car-0": ("in_use", True), "car-1": ("taken_back", False)}
    with bench.plane.database.begin() as transaction:
        for node, (state, is_good) in said.items():
            heard = ReleaseState(release="", state=state, is_good=is_good)
            record = after_heartbeat(None, heard, None, bench.clock.at.timestamp(), is_first=True)
            verdicts.write(transaction, {("fleet-1", node): record})
    tour.retry_release("fleet-1", body=retry_body(shown, int(bench.clock.at.timestamp())))
    with bench.plane.database.begin() as transaction:
        release = transaction.get_one(Release, "fleet-1")
        release.state, release.origin = "complete", release.origin.changed(package=tour.package)
    for read in (
        tour.list_vehicles,
        tour.list_production_errors,
        tour.show_proof,
        tour.download_code,
    ):
        read("fleet-1")
    tour.list_releases(job="fleet")
    tour.list_models_in_use()
    tour.list_node_releases("car-0")
    tour.create_release(body=wanted | {"shadow": True})
    _export(bench)
    tour.sign_release("fleet-2", body=signature(tour.client, "fleet-2", is_shadow=True))
    tour.promote_release("fleet-2", body=signature(tour.client, "fleet-2"))
    tour.roll_back_release("fleet-2", body={"reason": "drivers report late warnings"})
    tour.announce_publishers(body={"publishers": base64.b64encode(LIST).decode()})


def _queries(tour, bench):
    bench.plane.key_holders = KeyHolders(None, bench.directory)
    enrol(bench, tour.client, [f"van-{number}" for number in range(24)])
    asked = {"name": "distances", "file": "trips.csv", "epsilon": 50, "rows_cap": 4, "bins": 4}
    asked |= {"columns": [{"name": "metres", "low": 0, "high": 2000}]}
    tour.preview_query(body=asked)
    tour.create_query(body=asked)
    tour.show_query("distances")
    tour.list_queries()
    tour.cancel_query("distances")
    with bench.plane.database.begin() as transaction:
        transaction.get_one(QueryRow, "distances").has_key = False
    tour.delete_query("distances")
    tour.create_query(body=asked)
    with bench.plane.database.begin() as transaction:
        question = transaction.get_one(QueryRow, "distances")
        question.state, question.answered = "open", 24
    tour.close_query("distances")
    privacy = {"vehicles": 5, "reports": 3, "versions": 3, "batch_min": 2, "clip": 1.0}
    privacy |= {"epsilon": 100, "evaluation_share": 0.5}
    options = {
        "task": TASK,
        "privacy": privacy,
        "headline_metric": "mae",
        "headline_bounds": [0, 4],
    }
    name = private_world.JOB
    with patch.object(jobs, "examine_job", return_value=Suitability()):  # That takes seconds.
        made = tour.create_job(body={"name": name, "specification": options})
    world = private_world.World(bench.directory / "world", **made["specification"]["privacy"])
    world.start(bench.plane.jobs_directory / name).online(5)
    world.until(lambda: world.version == 3, 6000)
    world.run(2)
    world.stop()
    tour.preview_evaluation(name, 3, body={"epsilon": 20})
    tour.create_evaluation(name, 3, body={"name": "accuracy-check", "epsilon": 20})


def _system(tour, bench):
    tour.list_entries(kind="release", limit=2)
    ticks = count(bench.plane.live.clock(), 0.4)  # The bench's clock would never end the stream.
    with patch.object(bench.plane.live, "clock", ticks.__next__):
        tour.stream_events(seconds=0.5)
    for read in (tour.list_alerts, tour.verify_entries, tour.show_settings, tour.show_metrics):
        read()
    tour.show_health()
    tour.show_readiness()


def _shards(tour, bench):
    centre = Centre(bench)
    centre.enrol("shard-1")
    tour.note("check_in", centre.check_in("shard-1"), {})
    tour.list_shards()
    for call in (tour.show_shard, tour.drain_shard, tour.resume_shard):
        call("shard-1")
    tour.remove_shard("shard-1", force=True)


def _departures(tour, bench):
    tour.roll_back("fleet", 7)
    tour.pause_job("fleet")
    tour.stop_job("fleet")
    tour.revoke_node("car-1")
    tour.decommission_node("car-2")
    tour.forget_node("car-2")
    tour.create_job(body=JOB | {"name": "draft"})
    tour.delete_job("draft")
    (directory := bench.directory / "cluster").mkdir()
    with control_plane(directory) as shared:
        cluster = Cluster(shared)
        cluster.join("supervisor-1", "supervisor-2")
        cluster.create()
        cluster.supervise()
        with patch.object(tour, "client", cluster.client):
            tour.list_supervisors()
            tour.move_job("fleet", body={"to": "supervisor-2"})


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        calls = sorted(record(Path(folder)).items())
    lines = (f'"{name}":{json.dumps(call, separators=(",", ":"))}' for name, call in calls)
    EXAMPLES_FILE.write_text("{\n" + ",\n".join(lines) + "\n}\n")
