"""Whom `vehicle enroll` trusts, which key it uses, and what a new name leaves behind."""

import io
import json
import shutil
import ssl
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from hetertrain._cli import main
from hetertrain._cli.doctor.checks_node import node_checks
from hetertrain._inference.released import CALIBRATION
from hetertrain_cloud.control.access.pki.authority import Authority, write_server
from hetertrain_cloud.control.db.tables import Node
from hetertrain_core.base.config import load
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.identity.security import read_certificate, read_key, utc_now
from hetertrain_vehicle.recording.recorder import Recorder
from hetertrain_vehicle.settings import VehicleSettings
from tests.support.cloud.control import code
from tests.support.cloud.stand_in import StandIn
from tests.support.nodes.recording import Car

SECRET = "correct-horse-battery"
FIRST, SECOND = "a" * 64, "b" * 64


@pytest.fixture
def enrol(bench, tmp_path, monkeypatch):
    bench.clock.at = utc_now()
    admin = bench.client()
    StandIn(admin, monkeypatch)

    def run(node, *flags, folder="unit", suffix=f".{FIRST}", token=None, part="vehicle", **claim):
        token = token or bench.claim(admin, node=node, **claim) + suffix
        place = ["--url=https://cloud.invalid", f"--directory={tmp_path / folder}"]
        return main([part, "enroll", f"--node={node}", f"--token={token}", *place, *flags])

    return run


def settings_of(folder):
    return load(VehicleSettings, {}, folder / "hetertrain.toml").settings


def certified_key(folder):
    key = read_key(folder / "node.key").public_key()
    assert key == read_certificate(folder / "node.crt").public_key()
    return key


class Listener(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({"certificate": self.server.offered}).encode())

    def do_POST(self):
        self.server.received += self.rfile.read(int(self.headers["Content-Length"])).decode()
        self.send_error(403)


@pytest.mark.parametrize("command", ["enroll", "login"])
@pytest.mark.parametrize("offered", ["fleet", "other", "fleet other"])
def test_only_a_server_of_the_pinned_ca_receives_a_secret(command, offered, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    cas = {name: Authority(tmp_path / name, utc_now()) for name in ("fleet", "other")}
    write_server(cas[offered.split()[-1]], tmp_path, "api", ("127.0.0.1",), utc_now())
    (tls := ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)).load_cert_chain("api.crt", "api.key")
    (tmp_path / "password").write_text(SECRET)
    pin = cas["fleet"].fingerprint()
    colons = bytes.fromhex(pin).hex(":").upper()
    words = {
        "enroll": f"vehicle enroll --node car --directory car --token htc.1.{SECRET}.{pin}.{FIRST}",
        "login": f"login --name a --password-file password --authority-fingerprint {colons}",
    }[command].split()

    with HTTPServer(("127.0.0.1", 0), Listener) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        server.offered, server.received = "".join(cas[n].pem for n in offered.split()), ""
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        main([*words, f"--url=https://127.0.0.1:{server.server_port}"])
        server.shutdown()

    assert (SECRET in server.received) == (offered == "fleet")


@pytest.mark.parametrize("label", ["CERTIFICATE", "TRUSTED CERTIFICATE"])
def test_the_doctor_names_an_authority_file_with_a_foreign_certificate(enrol, tmp_path, label):
    enrol("car")
    file, other = tmp_path / "unit" / "authority.crt", Authority(tmp_path / "other", utc_now())
    check = node_checks(settings_of(file.parent), "car", tmp_path)[2]
    assert [each.status for each in check.run()] == ["ok"]

    file.write_text(file.read_text() + other.pem.replace("CERTIFICATE", label))

    (finding,) = check.run()
    assert (finding.status, str(file) in finding.found) == ("warning", True)
    assert (other.fingerprint() in finding.found) == (label == "CERTIFICATE")


def test_only_the_owner_replaces_the_fleet_key(enrol, tmp_path, capsys):
    assert enrol("car") == enrol("car") == enrol("car", suffix="") == 0

    assert enrol("car", suffix=f".{SECOND}") != 0
    assert enrol("car", f"--fleet-key={SECOND}", suffix="") != 0
    assert capsys.readouterr().err.count("--replace-fleet-key") == 2
    assert enrol("car", "--replace-fleet-key", suffix=".") != 0
    assert enrol("car", "--no-fleet-key") != 0
    assert settings_of(tmp_path / "unit").fleet_key == FIRST

    assert enrol("car", "--replace-fleet-key", suffix=f".{SECOND}") == 0
    assert settings_of(tmp_path / "unit").fleet_key == SECOND


def test_the_apis_token_is_not_spent_until_the_owner_gives_the_fingerprint(
    bench, enrol, tmp_path, monkeypatch, capsys
):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    assert main(["publisher", "fingerprint"]) != 0
    assert "publisher create" in capsys.readouterr().err
    assert main(["publisher", "create", "anna"]) == main(["publisher", "fingerprint"]) == 0
    created, fingerprint = capsys.readouterr().out.split()
    made = bench.client().post("/api/v1/claims", json={"role": "vehicle"}).json()
    assert "hetertrain publisher fingerprint" in made["fleet_key_advice"]

    assert enrol("car", token=made["secret"]) != 0
    assert made["fleet_key_advice"] in capsys.readouterr().err
    assert not (tmp_path / "unit").exists()

    assert enrol("car", f"--fleet-key={fingerprint.upper()}", token=made["secret"]) == 0
    assert settings_of(tmp_path / "unit").fleet_key == created


@pytest.mark.parametrize("given", ["", "FINGERPRINT", FIRST[1:], SECOND])
def test_a_malformed_fingerprint_or_another_than_the_tokens_is_refused(enrol, tmp_path, given):
    assert enrol("car", f"--fleet-key={given}") == SettingsError.exit_code
    assert not (tmp_path / "unit").exists()


@pytest.mark.parametrize("suffix", ["", f".{FIRST}"])
def test_an_owner_can_enrol_a_vehicle_that_takes_no_code(enrol, tmp_path, suffix):
    assert enrol("car", "--no-fleet-key", suffix=suffix) == 0
    assert settings_of(tmp_path / "unit").fleet_key is None


def test_a_fleet_key_in_the_environment_suffices(enrol, monkeypatch):
    monkeypatch.setenv("HETERTRAIN_VEHICLE_FLEET_KEY", FIRST)
    assert enrol("car", suffix="") == 0


def test_the_token_is_read_from_standard_input_without_opening_it(bench, tmp_path, monkeypatch):
    bench.clock.at = utc_now()
    StandIn(admin := bench.client(), monkeypatch)
    token = bench.claim(admin, role="edge")
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(f"{token}\n".encode())))
    place = ["--url=https://cloud.invalid", f"--directory={tmp_path / 'stop'}"]

    assert main(["gateway", "enroll", "--node=stop", "--token-file", "-", *place]) == 0


@pytest.mark.parametrize(
    ("flags", "said"), [((), "again with --job JOB"), (("--job=later",), "does not exist yet")]
)
def test_a_gateway_without_a_job_is_told_so_when_it_enrols(enrol, capsys, flags, said):
    assert enrol("stop", *flags, part="gateway", role="edge") == 0
    assert said in capsys.readouterr().err


def test_a_gateways_token_does_not_leave_a_vehicle_without_its_safe_defaults(enrol, tmp_path):
    assert enrol("car", role="edge") != 0
    assert [each.name for each in (tmp_path / "unit").iterdir()] == ["node.key"]
    assert enrol("car") == 0


def test_a_copied_directory_gets_a_new_key_with_its_new_name(enrol, tmp_path):
    enrol("car-1")
    key, copy = certified_key(tmp_path / "unit"), tmp_path / "copy"
    shutil.copytree(tmp_path / "unit", copy)

    assert enrol("car-2", "--wait-seconds=0", folder="copy", needs_approval=True) != 0
    assert certified_key(copy) == key, "the old key stays until the new one is certified"
    assert enrol("car-2", folder="copy") == enrol("car-1") == 0
    assert certified_key(copy) != key == certified_key(tmp_path / "unit")


def test_a_change_of_key_that_a_power_cut_ended_is_completed(enrol, tmp_path):
    enrol("car-1")
    old = (file := tmp_path / "unit" / "node.key").read_bytes()
    enrol("car-2")
    new = file.rename(file.with_name("node.key.next")).read_bytes()
    file.write_bytes(old)

    assert enrol("car-2") == 0
    assert file.read_bytes() == new


def shared_key_alerts(admin):
    alerts = admin.get("/api/v1/alerts").json()["items"]
    return [each["text"].split(": ")[1] for each in alerts if each["code"] == "key_shared"]


def request_enrolment(bench, admin, node, key):
    body = {"claim": bench.claim(admin, node=node), "request": bench.request(node, key)}
    return admin.post("/api/v1/enrolments", json=body)


def test_the_cloud_refuses_another_nodes_key_but_lets_an_old_agent_rename_itself(bench):
    bench.enrol(admin := bench.client(), "car-1")
    assert code(request_enrolment(bench, admin, "car-2", "car-1")) == "key_in_use"
    admin.post("/api/v1/nodes/car-1/revoke")
    assert code(request_enrolment(bench, admin, "car-2", "car-1")) == "key_in_use"

    admin.post("/api/v1/nodes/car-1/decommission")
    assert request_enrolment(bench, admin, "car-2", "car-1").is_success
    assert shared_key_alerts(admin) == ["car-2."]


def test_vehicles_that_already_share_a_key_get_an_alert_and_are_not_locked_out(bench):
    admin = bench.client()
    for name in ("car-1", "car-2", "car-3"):
        bench.enrol(admin, name)
    request = bench.request("car-2", "car-1")
    with bench.plane.database.begin() as transaction:
        clone = transaction.get(Node, "car-2")
        clone.public_key, clone.request = transaction.get(Node, "car-1").public_key, request

    assert shared_key_alerts(admin) == ["car-1, car-2."]
    assert admin.post("/api/v1/renewals", json={"request": request}).is_success
    assert request_enrolment(bench, admin, "car-2", "car-1").is_success
    assert request_enrolment(bench, admin, "car-2", "fresh").is_success
    assert shared_key_alerts(admin) == []


@pytest.fixture
def renamed(enrol, tmp_path):
    """The settings of a car that recorded two trips, lost power, and was then renamed twice."""
    (tmp_path / "logs").mkdir()
    enrol("car", f"--data={tmp_path / 'logs'}")
    Car(tmp_path / "unit" / "state").drive(10).park().drive(12)
    assert enrol("second") == enrol("third") == 0
    return settings_of(tmp_path / "unit")


def test_inspection_and_erasure_cover_earlier_names(renamed, tmp_path, capsys):
    config, old = f"--config={tmp_path}/unit/hetertrain.toml", renamed.state_directory / "car"
    copy, calibration = old / "scratch" / "copy", old / "releases" / "fuel" / CALIBRATION
    for file in (copy, calibration):
        file.parent.mkdir(parents=True)
        file.write_text("personal")
    capsys.readouterr()

    assert main(["vehicle", "inspect", "--recordings", "--json", config]) == 0
    listed = json.loads(capsys.readouterr().out)["recordings"]
    assert (len(listed["files"]), listed["calibrations"]) == (2, ["fuel"])
    assert main(["vehicle", "erase", config]) == 0
    assert (list(old.rglob("*.gz")), copy.exists(), calibration.read_text()) == ([], False, "")
    assert (renamed.directory / "data").resolve() == tmp_path / "logs"


def test_recordings_under_earlier_names_expire(renamed):
    assert renamed.may_have_recordings
    recorder = Recorder(renamed, {}, silent_logger())
    assert len(list(renamed.state_directory.rglob("*.gz"))) == 2

    recorder.tick(1e12, time.time() + (renamed.record_days + 1) * 86_400)

    assert not list(renamed.state_directory.rglob("*.gz"))


def test_erasure_fails_and_names_recordings_that_may_be_another_vehicles(renamed, tmp_path, capsys):
    (renamed.directory / "earlier-names").unlink()  # As after a renaming by 0.6.0.
    erase = ["vehicle", "erase", f"--config={tmp_path}/unit/hetertrain.toml"]

    assert main(erase) != 0
    assert "--node car" in capsys.readouterr().err
    assert len(list(renamed.state_directory.rglob("*.gz"))) == 2
    assert main([*erase, "--node", "car"]) == main(erase) == 0
