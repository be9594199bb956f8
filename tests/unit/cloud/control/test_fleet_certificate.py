"""An operator's own certificate for the API does not lock nodes out, which trust the fleet CA."""

from __future__ import annotations

import ssl
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from hetertrain_cloud.control.access.pki.authority import Authority, write_server
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.control.upkeep.own_certificates import OwnCertificates
from hetertrain_core.identity.security import utc_now


def shake_hands(server: ssl.SSLContext, trusted: Authority, host: str) -> None:
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = ssl.create_default_context(cadata=trusted.pem).wrap_bio(down, up, server_hostname=host)
    served = server.wrap_bio(up, down, server_side=True)
    for side in (client, served):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    client.do_handshake()


@pytest.mark.parametrize(
    ("theirs", "ours"),
    [
        (("console.example.org",), ("fleet.example.org", "control.ns.svc", "10.96.0.10")),
        (("console.example.org", "10.96.0.10"), ("fleet.example.org", "localhost")),
        (("*.example.org",), ("api.fleet.example.org",)),
    ],
)
def test_hosts_that_the_operators_certificate_lacks_keep_the_fleets(
    tmp_path: Path, theirs: tuple[str, ...], ours: tuple[str, ...]
) -> None:
    public, fleet = (Authority(tmp_path / name, utc_now()) for name in ("public", "fleet"))
    write_server(public, tmp_path / "tls", "tls", theirs, utc_now())
    theirs = tuple(host.replace("*", "console") for host in theirs)
    hosts = ",".join((*theirs, *ours, "127.0.0.1"))
    settings = CloudSettings(state_directory=tmp_path, tls_directory=tmp_path / "tls", hosts=hosts)
    plane = SimpleNamespace(authority=fleet, now=utc_now)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    OwnCertificates(settings, plane).renew(context)
    assert plane.renewal_error == ""
    for authority, own in ((public, theirs), (fleet, ours)):
        for host in own:
            shake_hands(context, authority, host)


def test_a_renewal_never_loads_into_the_context_that_accepts_connections(tmp_path: Path) -> None:
    fleet = Authority(tmp_path / "fleet", utc_now())
    settings = CloudSettings(state_directory=tmp_path, hosts="localhost,10.96.0.10")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    OwnCertificates(settings, SimpleNamespace(authority=fleet, now=utc_now)).renew(context)
    for host in ("localhost", "10.96.0.10"):
        shake_hands(context, fleet, host)
    context.sni_callback = None
    with pytest.raises(ssl.SSLError, match=r"NO_SHARED_CIPHER|NO_SUITABLE_SIGNATURE"):
        shake_hands(context, fleet, "localhost")
