"""The commands' typed client, without a socket."""

from types import SimpleNamespace

import httpx2

from hetertrain_cloud.operator.transport import Client
from hetertrain_core.identity.control import ControlClient


def api_client(http):
    """Return the real client, over a ``TestClient`` of a control plane in this process."""
    connection = ControlClient.__new__(ControlClient)  # Loading the system's CAs would be slow.
    connection.url, connection._http = "https://testserver", http
    return Client(connection)


def stub_client(cloud):
    """Return a client whose JSON comes from ``cloud.get(path, **query)``, or from
    ``cloud.post(path, body)`` and the like. ``cloud`` also takes uploads and downloads.
    """

    def ask(method, path, *, query=None, body=None, **_):
        if method == "GET":
            return httpx2.Response(200, json=cloud.get(path, **query))
        return httpx2.Response(200, json=getattr(cloud, method.lower())(path, body))

    files = {name: getattr(cloud, name, None) for name in ("upload", "download")}
    return Client(SimpleNamespace(url="https://stub", ask=ask, __exit__=lambda *_: None, **files))
