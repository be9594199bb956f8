"""Requests to a busy S3 server are repeated, and those that it forbids are not."""

import io
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from hetertrain_cloud.store import bucket
from hetertrain_cloud.store.bucket import S3Bucket, StoreSettings
from hetertrain_core.base.errors import StoreError


class Handler(BaseHTTPRequestHandler):
    def answer(self):
        self.server.bodies.append(self.rfile.read(int(self.headers.get("Content-Length", 0))))
        status, code = self.server.errors.pop() if self.server.errors else (200, "")
        self.send_response_only(status)
        self.end_headers()
        if code and self.command != "HEAD":
            self.wfile.write(f"<Error><Code>{code}</Code></Error>".encode())

    def parse_request(self):
        is_valid = super().parse_request()
        if self.headers.get("Expect"):
            self.handle_expect_100()
        setattr(self, f"do_{self.command}", self.answer)
        return is_valid


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    (key := tmp_path_factory.mktemp("s3") / "key").write_text("dummy")
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        settings = StoreSettings(
            store_url="s3://models",
            store_endpoint=f"http://127.0.0.1:{server.server_port}",
            store_access_key_file=key,
            store_secret_key_file=key,
        )
        server.bucket = S3Bucket(settings)
        yield server
        server.shutdown()


@pytest.fixture
def server(running, monkeypatch):
    monkeypatch.setattr(bucket, "BUSY_PAUSE_SECONDS", 1e-4)
    running.bodies = []
    return running


@pytest.mark.parametrize(
    "error", [(503, "SlowDown"), (409, "ConditionalRequestConflict"), (500, "InternalError")]
)
def test_a_write_is_repeated_whole_while_the_server_is_busy(server, error):
    server.errors = [error] * 5
    server.bucket.put("file", io.BytesIO(b"model"))
    assert server.bodies == [b"model"] * 6


@pytest.mark.parametrize("method", ["has", "delete", "get"])
def test_other_requests_are_repeated_too(server, method):
    server.errors = [(503, "SlowDown")] * 3
    getattr(server.bucket, method)("file", *[io.BytesIO()] * (method == "get"))
    assert len(server.bodies) == 4


@pytest.mark.parametrize(
    ("error", "attempts", "advice"),
    [((503, "SlowDown"), 7, "try later"), ((403, "AccessDenied"), 1, "the keys")],
)
def test_only_a_refusal_blames_the_keys(server, error, attempts, advice):
    server.errors = [error] * 20
    with pytest.raises(StoreError, match=f"{error[1]}.*{advice}"):
        server.bucket.put("file", io.BytesIO(b"model"))
    assert len(server.bodies) == attempts
