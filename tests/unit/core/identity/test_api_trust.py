"""A broker cannot pass as the API, and whoever gives it the API's host is warned."""

import ssl
import threading
from contextlib import suppress
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from structlog.testing import capture_logs

from hetertrain._cli import main
from hetertrain_cloud.control.access.pki.authority import Authority, write_server
from hetertrain_cloud.control.broker.first_files import write_broker_files
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_core.base.errors import ControlError
from hetertrain_core.identity.api_trust import BROKER_NAME, api_context
from hetertrain_core.identity.control import ControlClient
from hetertrain_core.identity.enrolment import install_renewal, is_of_tls
from hetertrain_core.identity.security import load_or_make_key, read_certificate, utc_now
from tests.support.cloud.control import control_plane

HOSTS = ("127.0.0.1",)


def certify(folder, name):
    """Return the fleet CA's certificate, and the TLS context of one of its servers."""
    authority, now = Authority(folder / "ca", utc_now()), utc_now()
    write_broker_files(authority, folder, HOSTS, now)
    write_server(authority, folder, "api", HOSTS, now)
    key = load_or_make_key(folder / "shard.key").public_key()
    shard = authority.issue_server(HOSTS, key, now, timedelta(1), is_cell=True)
    (folder / "shard.crt").write_text(shard.pem)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / f"{name}.crt", folder / f"{name}.key")
    return authority.pem, context


@pytest.mark.parametrize("name", ["api", "broker", "shard"])
def test_only_the_api_gets_a_request(tmp_path, name):
    (pem, context), tokens = certify(tmp_path, name), []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            tokens.append(self.headers["Authorization"])
            self.send_error(404)

    with HTTPServer((*HOSTS, 0), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        (thread := threading.Thread(target=server.handle_request, daemon=True)).start()
        url = f"https://127.0.0.1:{server.server_port}"
        client = ControlClient(url, authority_pem=pem, token="secret")
        with client, pytest.raises(ControlError) as caught:
            client.get("/me")
        thread.join()
    assert tokens == ["Bearer secret"] * (name == "api")
    assert ("a broker's certificate" in str(caught.value)) == (name != "api")
    assert is_of_tls(caught.value) == (name != "api")


def test_a_broker_is_also_refused_inside_a_proxys_tls(tmp_path):
    (pem, context), up, down = certify(tmp_path, "broker"), ssl.MemoryBIO(), ssl.MemoryBIO()
    client = api_context(pem).wrap_bio(down, up, server_hostname=HOSTS[0])
    for side in (client, context.wrap_bio(up, down, server_side=True)):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    with pytest.raises(ssl.SSLCertVerificationError, match="a broker's certificate"):
        client.do_handshake()


@pytest.mark.parametrize(
    ("broker", "flags", "warns"),
    [
        ("mqtt.test,API.test.", "--hosts api.test", True),
        ("*.fleet.test", "--hosts api.fleet.test", True),
        ("mqtt.fleet.test", "--hosts *.fleet.test", True),
        ("0:0::1", "--hosts ::1", True),
        ("localhost", "", True),
        ("served.test", "", True),
        ("localhost", "--shares-api-host", False),
        ("mqtt.fleet.test,*.api.fleet.test", "--hosts api.fleet.test", False),
    ],
)
def test_a_broker_gets_the_apis_host_with_a_warning(tmp_path, capsys, broker, flags, warns):
    settings = CloudSettings(state_directory=tmp_path)
    authority = Authority(settings.authority, utc_now())
    write_server(authority, settings.directory / "credentials", "api", ("served.test",), utc_now())
    words = f"broker files --state-directory {tmp_path} --to {tmp_path}/b --broker-hosts {broker}"
    assert main([*words.split(), *flags.split()]) == 0
    assert (tmp_path / "b/broker.crt").exists()
    assert ("impersonate the API" in capsys.readouterr().err) == warns


@pytest.mark.parametrize("api", ["api.test", "api.test,mqtt.test"])
def test_a_renewal_marks_an_older_brokers_certificate_and_warns_of_a_later_host(tmp_path, api):
    with control_plane(tmp_path) as bench, capture_logs() as logs:
        write_server(
            bench.plane.authority, tmp_path / "keys", "old", ("mqtt.test",), bench.clock.at
        )
        bench.plane.settings, file = CloudSettings(hosts=api).shown(), tmp_path / "keys/old.crt"
        bench.clock.move(days=70)
        body = {"certificate": file.read_text(), "request": bench.request("old")}
        answer = bench.client(None).post("/api/v1/broker-renewals", json=body).json()
    assert install_renewal(answer, file, tmp_path / "authority/authority.crt")
    assert read_certificate(file).subject.rfc4514_string() == f"CN={BROKER_NAME}"
    assert any(each["event"] == "broker_shares_api_host" for each in logs) == ("mqtt" in api)
