"""A parked fleet follows its broker to another CA, behind the shipped HAProxy's single port."""

import shutil
import ssl
import subprocess
from contextlib import ExitStack

import httpx2
import pytest

from hetertrain._cli.doctor.checks_link import check_advertised
from hetertrain_cloud.control.access.pki.authority import Authority, write_server
from hetertrain_core.base.config import load
from hetertrain_core.identity.enrolment import note_advertised, renew
from hetertrain_core.identity.known_brokers import BrokerAddress
from hetertrain_core.identity.security import utc_now
from hetertrain_vehicle.settings import VehicleSettings
from tests.support.paths import ROOT
from tests.support.processes.production import Production
from tests.support.programs import need
from tests.support.servers.mosquitto import Mosquitto
from tests.support.servers.ports import reserve_port
from tests.support.servers.relays import forget_proxies
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.broker]


def start_haproxy(fleet: Production, port: int, broker_port: int) -> None:
    text = (ROOT / "broker_cfg" / "haproxy-443.cfg").read_text()
    for shipped, ours in {
        "    user haproxy\n    group haproxy\n": "    maxconn 100\n",
        ":::443 v4v6": f"127.0.0.1:{port}",
        ":8883\n": f":{broker_port}\n",
        ":8443 ": f":{fleet.port} ",
        "mqtt.example.org": "localhost",
        "@hetertrain-api": f"@hetertrain-api-{port}",
        "/var/lib/hetertrain": str(fleet.directory / "cloud"),
    }.items():
        text = text.replace(shipped, ours)
    (file := fleet.directory / "haproxy.cfg").write_text(text)
    program = need("haproxy", "script/haproxy")
    fleet.processes["haproxy"] = subprocess.Popen([program, "-db", "-f", file])


def move(fleet: Production, stack: ExitStack) -> int:
    """Restart the cloud with a broker of another CA; return the port of API and broker."""
    folder, port = fleet.directory / "hosted", reserve_port()
    write_server(Authority(folder, utc_now()), folder, "broker", ("localhost",), utc_now())
    broker = Mosquitto(
        folder,
        f"cafile {fleet.directory}/car/authority.crt\ncertfile {folder}/broker.crt\n"
        f"keyfile {folder}/broker.key\nrequire_certificate true\nuse_identity_as_username true\n",
    )
    broker.start()
    stack.callback(broker.stop)
    start_haproxy(fleet, port, broker.port)
    fleet.processes["cloud"].terminate()
    fleet.processes["cloud"].wait(WAIT_SECONDS)
    (fleet.directory / "cloud.log").unlink()
    fleet.spawn(
        *("cloud", "cloud", "--broker", "external", "--broker-port", str(broker.port)),
        *("--broker-ca-file", f"{folder}/authority.crt", "--advertised-port", str(port)),
        *("--trusted-proxies", "127.0.0.1", "--retired-broker-hosts", "stolen.invalid"),
    )
    wait_until(lambda: "broker_connected" in fleet.logs("cloud"), "the cloud at the new broker")
    wait_until(fleet._answers, "the API")
    return port


def login_statuses(fleet: Production, source: str, count: int) -> set[int]:
    """Send empty logins from an address, each of which claims to be from another."""
    context = ssl.create_default_context(cadata=fleet.authority.pem)
    transport = httpx2.HTTPTransport(verify=context, local_address=source)
    with httpx2.Client(base_url=fleet.url, transport=transport) as http:
        claims = ({"X-Forwarded-For": f"192.0.2.{number}"} for number in range(count))
        return {http.post("/api/v1/sessions", json={}, headers=h).status_code for h in claims}


def test_nodes_follow_to_a_hosted_broker_on_one_port(tmp_path, monkeypatch):
    forget_proxies(monkeypatch)
    fleet = Production(tmp_path)
    with ExitStack() as stack:
        stack.callback(fleet.stop)
        fleet.start()
        car, edge = fleet.enrol("car"), fleet.enrol("edge", "gateway")
        parked = shutil.copytree(car.parent, tmp_path / "parked")
        port = move(fleet, stack)
        fleet.url = f"https://127.0.0.1:{port}"
        settings = load(VehicleSettings, {"control_url": fleet.url}, car).settings
        assert f"advertises the broker localhost:{port}, but" in check_advertised(settings).found

        fleet.spawn("edge", "gateway", "--config", str(edge), "--job", "fleet")
        fleet.stepping_node("car", "--cell", "edge")
        fleet.create_stepping_job()
        wait_until(lambda: "broker_moved" in fleet.logs("edge"), "the gateway's move")
        fleet.steps.until(lambda: "version_cut" in fleet.logs("cloud"), "work through the gateway")
        assert settings.endpoint("car").port == port
        assert (car.parent / "authority.crt").read_text() == fleet.authority.pem

        names = {"key": "node.key", "certificate": "node.crt", "authority": "authority.crt"}
        renew(url=fleet.url, **{f"{key}_file": parked / name for key, name in names.items()})
        assert "BEGIN CERTIFICATE" in (parked / "node.brokers.json").read_text()
        assert "stolen.invalid" in (parked / "node.brokers.json").read_text()
        new = load(VehicleSettings, {}, fleet.enrol("new")).settings
        assert new.endpoint("new").ca_pem == (tmp_path / "hosted" / "authority.crt").read_text()
        assert settings.known_brokers().is_retired("stolen.invalid")
        assert new.known_brokers().is_retired("stolen.invalid")

        absent = BrokerAddress(
            host="127.0.0.1",
            port=reserve_port(),
            is_tls=True,
            websocket_path=None,
            retired_hosts=("localhost",),
        )
        note_advertised(absent, edge.parent / "node.crt")

        def have_both_links_left() -> bool:
            lines = fleet.logs("edge").partition("broker_retired")[2].splitlines()
            return sum("disconnected" in line and "layer=" not in line for line in lines) >= 2

        wait_until(have_both_links_left, "the gateway to leave a broker that still runs")

        assert 429 in login_statuses(fleet, "127.0.0.2", 40)
        assert 429 not in login_statuses(fleet, "127.0.0.3", 1)
