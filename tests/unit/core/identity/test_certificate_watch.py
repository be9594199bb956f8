"""A look at a broker's certificate leaves no error in the broker's log."""

import socket
import ssl
from concurrent.futures import ThreadPoolExecutor

from hetertrain_cloud.control.access.pki.authority import Authority, write_server
from hetertrain_core.identity.certificate_watch import presented_expiry
from hetertrain_core.identity.security import utc_now
from hetertrain_core.transport.endpoint import Endpoint
from tests.support.waiting import WAIT_SECONDS


def test_the_watch_ends_tls_before_it_disconnects(tmp_path):
    authority = Authority(tmp_path / "authority", utc_now())
    write_server(authority, tmp_path, "broker", ("localhost",), utc_now())
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "broker.crt", tmp_path / "broker.key")

    def serve(listener):
        raw, _ = listener.accept()
        raw.settimeout(WAIT_SECONDS)
        with context.wrap_socket(raw, server_side=True, suppress_ragged_eofs=False) as tls:
            return tls.recv(1)  # It raises if the connection is merely cut.

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
        listener.settimeout(WAIT_SECONDS)
        served = pool.submit(serve, listener)
        endpoint = Endpoint(host="127.0.0.1", port=listener.getsockname()[1], client_id="")
        assert presented_expiry(endpoint) > utc_now()
        assert served.result(WAIT_SECONDS) == b""
