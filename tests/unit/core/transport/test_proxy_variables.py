"""Every client reads the proxy variables by one rule."""

import ssl
import sys
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, HTTPServer

import httpx2
import pytest

from hetertrain._cli.doctor.checks_link import _web_status
from hetertrain_cloud.control.access.pki.authority import Authority, write_server
from hetertrain_cloud.control.access.sso.provider import Provider
from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.control.sso_settings import SsoSettings
from hetertrain_cloud.key_holder.client import KeyHolderClient
from hetertrain_cloud.store import bucket
from hetertrain_core.base.errors import ControlError, KeyHolderError, SettingsError
from hetertrain_core.identity.control import ControlClient, http_client
from hetertrain_core.identity.security import utc_now
from hetertrain_core.transport.endpoint import Endpoint
from hetertrain_core.transport.http.http_proxy import proxy_for
from tests.support.servers.relays import HttpProxy, use_proxy

PROXY, HOST = "http://proxy.invalid:3128", "cloud.fleet.invalid"
URL, TLS = f"https://{HOST}", ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


def ways(host=HOST):
    """Tell whether the API and MQTT would use a proxy, without connecting."""
    with http_client(str(httpx2.URL(scheme="https", host=host, port=443)), TLS) as client:
        is_proxied = client._transport_for_url(client.base_url) is not client._transport
    return is_proxied, proxy_for(host, 443) is not None


@pytest.mark.parametrize(
    ("listed", "exempt", "other"),
    [
        ("fleet.invalid", HOST, "myfleet.invalid"),
        (".fleet.invalid", "fleet.invalid", "fleet.invalid.test"),
        ("*.FLEET.invalid", "Cloud.Fleet.invalid.", "fleet.invalid"),
        ("a.invalid b.invalid,", "b.invalid", "c.invalid."),
        ("a.invalid:443, b.invalid:8443", "a.invalid", "b.invalid"),
        ("https://a.invalid/,http://b.invalid", "a.invalid", "b.invalid"),
        ("192.0.2.1/25", "192.0.2.7", "192.0.2.200"),
        ("192.0.2.*", "192.0.2.7", "198.51.100.7"),
        ("2001:db8::/48", "2001:db8::7", "192.0.2.7"),
        ("2001:DB8:0::7", "2001:db8::7", "2001:db8::8"),
        ("[2001:db8::7]:443,[2001:db8::8]:1", "2001:db8::7", "2001:db8::8"),
        ("[,<local>,192.0.2.0/99,.,:443,a:b", "localhost", "192.0.2.7"),
    ],
)
def test_no_proxy_means_the_same_for_the_api_and_mqtt(monkeypatch, listed, exempt, other):
    use_proxy(monkeypatch, PROXY)
    monkeypatch.setenv("NO_PROXY", listed)
    assert (ways(exempt), ways(other)) == ((False, False), (True, True))


@pytest.mark.parametrize(
    ("variables", "wanted"),
    [
        ({"ALL_PROXY": "proxy.invalid:3128"}, PROXY),
        ({"ALL_PROXY": "socks5://p.invalid", "HTTPS_PROXY": PROXY}, PROXY),
        ({"ALL_PROXY": "socks://p.invalid:1080/"}, None),
        ({"HTTP_PROXY": "ftp://p.invalid"}, None),
        ({"HTTPS_PROXY": "https://p.invalid"}, "https://p.invalid"),
        ({"HTTPS_PROXY": "ftp://p.invalid", "https_proxy": PROXY}, PROXY),
        ({"HTTPS_PROXY": "ftp://p.invalid", "no_proxy": "a.invalid,*"}, None),
    ],
)
def test_only_the_chosen_proxy_must_be_usable(monkeypatch, variables, wanted):
    use_proxy(monkeypatch, None)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert proxy_for(HOST, 443) == wanted
    assert ways() == (bool(wanted),) * 2


def test_socks_in_all_proxy_counts_only_with_its_library(monkeypatch, tmp_path):
    use_proxy(monkeypatch, None)
    monkeypatch.setenv("ALL_PROXY", socks := "socks5://p.invalid")
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "socksio", None)
        assert ways() == (False, False)
        patch.setenv("HTTPS_PROXY", socks)
        with pytest.raises(SettingsError, match="pip install socksio"):
            ways()
    (tmp_path / "socksio.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    assert proxy_for(HOST, 443) == socks


def test_a_laptops_system_proxy_applies(monkeypatch):
    use_proxy(monkeypatch, None)
    monkeypatch.setattr("urllib.request.getproxies", lambda: {"https": PROXY})
    assert ways() == (True, True)


CLIENTS = {
    "API": lambda: ControlClient(URL).ready(),
    "key holder": lambda: KeyHolderClient(URL, token="t", fingerprint=None).identify(),
    "single sign-on": lambda: Provider(SsoSettings.model_construct(sso_issuer=URL), None, TLS),
    "doctor": lambda: _web_status(Endpoint(host=HOST, port=80, client_id="a", websocket_path="/")),
}


@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize(("listed", "num_requests"), [("", 1), ("cloud.*", 0)])
def test_every_http_client_follows_the_rule(monkeypatch, client, listed, num_requests):
    with HttpProxy(0, "HTTP/1.1 403 Forbidden") as proxy:
        use_proxy(monkeypatch, proxy.url)
        monkeypatch.setenv("ALL_PROXY", "socks://p.invalid")
        monkeypatch.setenv("NO_PROXY", listed)
        with suppress(ControlError, KeyHolderError, ProblemError):
            CLIENTS[client]()
    assert len(proxy.requests) == num_requests


@pytest.mark.parametrize(
    ("host", "wanted"), [("localhost", None), ("192.0.2.7", None), (HOST, PROXY)]
)
def test_an_object_store_is_exempt_by_the_same_rule(monkeypatch, host, wanted):
    use_proxy(monkeypatch, PROXY)
    monkeypatch.setenv("NO_PROXY", "192.0.2.0/24")
    settings = bucket.StoreSettings.model_construct(store_endpoint=f"https://{host}")
    client = bucket._client(settings, {"aws_access_key_id": "a", "aws_secret_access_key": "b"})
    chosen = client._endpoint.http_session._proxy_config.proxy_url_for(settings.store_endpoint)
    assert chosen == wanted


def test_the_api_trusts_the_environments_ca_through_a_proxy(monkeypatch, tmp_path):
    write_server(Authority(tmp_path / "ca", utc_now()), tmp_path, "api", (HOST,), utc_now())
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "api.crt", tmp_path / "api.key")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca/authority.crt"))
    server = HTTPServer(("127.0.0.1", 0), BaseHTTPRequestHandler)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    with server, HttpProxy(server.server_port) as proxy:
        threading.Thread(target=server.handle_request, daemon=True).start()
        use_proxy(monkeypatch, proxy.url)
        with ControlClient(URL) as api, pytest.raises(ControlError) as caught:
            api.get("/me")
    assert caught.value.problem == "http_501"
