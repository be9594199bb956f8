"""What any request may have, before a login too; and what earlier versions stored regardless."""

import asyncio
import json
import re
import socket
import ssl
import threading
from contextlib import contextmanager, suppress

import pytest
import uvicorn

from hetertrain_cloud import http_server
from hetertrain_cloud.control.access.pki.authority import write_server
from hetertrain_cloud.control.api import guard
from hetertrain_cloud.control.jobs import jobs
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.server.service import configure_server
from hetertrain_core.base.config import read_toml
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.identity.control import json_request
from tests.support.cloud.control import TASK, code
from tests.support.waiting import WAIT_SECONDS

HALF = "rain \ud83c"


@contextmanager
def served(bench):
    """Serve the API as the control plane does; yield a function that connects."""
    folder = bench.directory
    write_server(bench.plane.authority, folder, "api", ["localhost"], bench.clock.now())
    server = uvicorn.Server(configure_server(bench.app, CloudSettings(), folder / "api"))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()
        thread = threading.Thread(target=lambda: asyncio.run(server.serve([listener])))
        thread.start()
        try:
            yield lambda: context.wrap_socket(
                socket.create_connection(address, timeout=WAIT_SECONDS)
            )
        finally:
            server.should_exit = True
            thread.join(WAIT_SECONDS)


def head(num_bytes):
    start = b"GET /healthz HTTP/1.1\r\nHost: a\r\nX-Filler: "
    return start + b"x" * (num_bytes - len(start) - 4) + b"\r\n\r\n"


def answer(connection):
    """Return the status and the body of the next answer."""
    content = b""
    while b"\r\n\r\n" not in content or not content.endswith(b"}"):
        part = connection.recv(4096)
        assert part, content
        content += part
    return int(content.split()[1]), json.loads(content.partition(b"\r\n\r\n")[2])


def test_a_head_has_its_limit_in_each_request_of_a_connection(bench):
    with served(bench) as connect, connect() as connection:
        for _ in range(2):
            connection.sendall(head(http_server.HEAD_BYTES_MAX))
            assert answer(connection)[0] == 200
        connection.sendall(head(http_server.HEAD_BYTES_MAX + 1)[:-1])
        status, problem = answer(connection)
        assert (status, problem["code"]) == (431, "headers_too_large")


def test_an_endless_header_is_cut_off(bench):
    with served(bench) as connect, connect() as connection:
        num_sent = 0
        with suppress(OSError):
            connection.sendall(head(1000)[:-4])
            while num_sent < 128:
                connection.sendall(b"x" * (1 << 20))
                num_sent += 1
        assert num_sent < 128


@pytest.mark.parametrize("sent", [b"", b"GET /healthz HT"])
def test_a_head_that_never_ends_does_not_keep_its_connection(bench, monkeypatch, sent):
    monkeypatch.setattr(http_server, "HEAD_SECONDS", 0.2)
    with served(bench) as connect, connect() as connection, suppress(ConnectionError, ssl.SSLError):
        connection.sendall(sent)
        assert connection.recv(1) == b""


@pytest.mark.parametrize(("length", "problem"), [(10**9, "body_too_large"), (100, "body_late")])
def test_a_body_that_is_too_long_or_late_is_refused_unread(bench, monkeypatch, length, problem):
    monkeypatch.setattr(guard, "BODY_SECONDS", 0.2)
    with served(bench) as connect, connect() as connection:
        start = f"POST /api/v1/sessions HTTP/1.1\r\nHost: a\r\nContent-Length: {length}\r\n\r\n"
        connection.sendall(start.encode() + b"{")
        assert answer(connection)[1]["code"] == problem


@pytest.mark.slow
def test_every_route_refuses_what_cannot_be_stored_and_names_the_field(bench):
    client, deep = bench.client(), json.loads("[" * 40 + "]" * 40)
    routes = [
        (method, re.sub(r"\{\w+\}", "1", path))
        for path, methods in bench.app.openapi()["paths"].items()
        for method, route in methods.items()
        if "application/json" in route.get("requestBody", {}).get("content", ())
    ]
    assert len(routes) > 20
    for method, path in routes:
        for value in (HALF, "a\0", float("nan"), float("-inf"), {HALF: 1}, deep):
            refused = client.request(method, path, **json_request({"field": value}))
            (error,) = refused.json()["errors"]
            assert refused.status_code == 422, path
            assert error["where"].startswith("body.field")
            assert error["message"].startswith("it "), path


@pytest.mark.parametrize("option", ["parameters", "eligible_labels"])
@pytest.mark.parametrize(
    "value", [json.dumps(HALF), "NaN", "1e999", "[" * 20_000 + "]" * 20_000], ids=lambda v: v[:5]
)
@pytest.mark.slow
def test_a_job_that_could_not_be_listed_is_not_stored(bench, option, value):
    client = bench.client()
    body = f'{{"name": "a", "specification": {{"task": "{TASK}", "{option}": {{"a": {value}}}}}}}'
    refused = client.post("/api/v1/jobs", content=body, headers=json_request({})["headers"])
    assert code(refused) == "request_invalid"
    assert client.get("/api/v1/jobs").json()["items"] == []


@pytest.mark.parametrize("address", ["jobs/a%00", "users/a%00", "nodes?contains=%00"])
def test_an_address_with_nul_is_refused(bench, address):
    assert code(bench.client().get(f"/api/v1/{address}")) == "request_invalid"


def test_whole_emojis_and_a_parameter_with_nul_are_kept(bench):
    specification = {"initial_model": None, "task": TASK, "eligible_labels": {"sky": "\U0001f327"}}
    body = json.dumps({"name": "a", "specification": specification})  # As a surrogate pair.
    job = bench.client().post("/api/v1/jobs", content=body, headers=json_request({})["headers"])
    assert job.json()["specification"]["eligible_labels"] == {"sky": "\U0001f327"}
    assert guard.first_unfit({"parameters": {"separator": "\0"}}) is None


def test_a_stored_half_character_lists_again_and_its_audit_chain_verifies(bench):
    options = {"task": TASK, "parameters": {"note": HALF}, "eligible_labels": {"sky": HALF}}
    with bench.plane.change("test") as change:
        job = jobs.create(change, jobs.NewJob(name="a", specification={"task": TASK}))
        with change.to(job, "job_changed"):
            job.specification = job.specification | options
            if not bench.plane.database.is_shared:  # PostgreSQL has never taken NaN.
                job.specification["parameters"]["rate"] = float("nan")
    client = bench.client()
    (listed,) = client.get("/api/v1/jobs").json()["items"]
    assert listed["specification"]["parameters"]["note"] == "rain \ufffd"
    assert None not in listed["specification"]["parameters"].values()
    assert client.get("/api/v1/jobs/a").is_success
    assert client.delete("/api/v1/jobs/a").is_success
    assert "rain \ufffd" in client.get("/api/v1/audit").text
    assert client.get("/api/v1/audit/verification").json()["broken_at"] is None


def test_a_file_that_is_nested_too_deeply_is_refused_by_name(tmp_path):
    (tmp_path / "job.toml").write_text("a = " + "[" * 600 + "]" * 600)
    with pytest.raises(SettingsError, match=r"job\.toml"):
        read_toml(tmp_path / "job.toml", "the job")
