"""A CA that ``openssl req -x509`` made has no ``keyUsage``, and every client accepts it."""

import socket
import ssl
import subprocess
import threading
from contextlib import contextmanager, suppress

import httpx2
import pytest

from hetertrain_cloud.control.access.sso.relying_party import _tls_context
from hetertrain_cloud.control.sso_settings import SsoSettings
from hetertrain_core.identity import control
from hetertrain_core.identity.api_trust import api_context
from hetertrain_core.transport.endpoint import Endpoint, tls_context
from hetertrain_core.transport.tpm.relay import TlsRelay
from tests.support.waiting import WAIT_SECONDS

KEY = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -config /dev/null"


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("company")
    (folder / "names").write_text("subjectAltName=DNS:localhost\nauthorityKeyIdentifier=none\n")
    authority = f"req -x509 {KEY} -addext basicConstraints=CA:TRUE -subj /CN=company"
    for line in (
        f"{authority} -keyout ca.key -out ca.crt",
        f"{authority} -keyout other.key -out other.crt",
        f"req -new {KEY} -subj /CN=localhost -keyout server.key -out server.csr",
        "x509 -req -in server.csr -CA ca.crt -CAkey ca.key -extfile names -out server.crt",
    ):
        subprocess.run(["openssl", *line.split()], cwd=folder, check=True, capture_output=True)
    return folder


@contextmanager
def serving(folder):
    """Yield the port of a server that refuses one HTTP request over TLS."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "server.crt", folder / "server.key")

    def serve():
        with suppress(OSError), context.wrap_socket(listener.accept()[0], server_side=True) as tls:
            tls.recv(4096)
            tls.sendall(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n")

    with socket.create_server(("127.0.0.1", 0)) as listener:
        (server := threading.Thread(target=serve, daemon=True)).start()
        yield listener.getsockname()[1]
        server.join(WAIT_SECONDS)


def broker(**trust):
    return tls_context(Endpoint(host="localhost", port=0, client_id="car", **trust))


def of_environment(file):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("SSL_CERT_FILE", str(file))
        return api_context(None)


CONTEXTS = {
    "tls_ca_file": lambda file: broker(ca_file=str(file)),
    "broker_ca_file": lambda file: broker(
        ca_file=str(file.with_name("other.crt")), ca_pem=file.read_text()
    ),
    "authority_file": lambda file: api_context(file.read_text()),
    "sso_ca_file": lambda file: _tls_context(SsoSettings.model_construct(sso_ca_file=file)),
    "SSL_CERT_FILE": of_environment,
}


@pytest.mark.parametrize("trusting", CONTEXTS.values(), ids=CONTEXTS)
def test_a_plain_authority_is_trusted_for_its_own_hosts_only(folder, trusting):
    def shake_hands(authority, host):
        context = trusting(folder / authority)
        with serving(folder) as port, socket.create_connection(("127.0.0.1", port)) as network:
            context.wrap_socket(network, server_hostname=host).close()

    shake_hands("ca.crt", "localhost")
    for wrong in (("ca.crt", "elsewhere"), ("other.crt", "localhost")):
        with pytest.raises(ssl.SSLCertVerificationError):
            shake_hands(*wrong)


def test_the_relay_of_a_key_in_a_tpm_trusts_a_plain_authority(folder, monkeypatch):
    for needs_a_tpm in ("_load_provider", "_follow"):
        monkeypatch.setattr(TlsRelay, needs_a_tpm, lambda *_: None)
    files = {"ca_file": "ca.crt", "certificate_file": "server.crt", "key_file": "server.key"}
    order = {name: folder / file for name, file in files.items()}
    order |= {"host": "localhost", "checks_host": True, "seconds": WAIT_SECONDS}
    with serving(folder) as port:
        network = socket.create_connection(("127.0.0.1", port)).detach()
        TlsRelay(order | {"network": network}).shake_hands().close()


def test_an_https_proxy_may_have_a_plain_authority(folder, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", str(folder / "ca.crt"))
    with serving(folder) as port:
        for name in ("no_proxy", "NO_PROXY"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setenv("https_proxy", f"https://localhost:{port}")
        with (
            control.http_client("https://cloud.invalid", api_context(None)) as client,
            pytest.raises(httpx2.ProxyError, match="403"),
        ):
            client.get("/healthz")
