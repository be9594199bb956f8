"""A job with versions to release, through the API."""

from __future__ import annotations

import base64
import shlex
import shutil
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from fastapi.testclient import TestClient

from hetertrain._cli import main
from hetertrain._task import build_model, layout_of, load_task, read_tensors
from hetertrain_cloud.control.upkeep import release_files
from hetertrain_cloud.operator import calls
from hetertrain_cloud.operator.releases import publishing
from hetertrain_cloud.store.checkpoints import BEST, checkpoint_path, write_model
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.releases.packages.packages import sign_release
from tests.support.builders import note_metrics, note_version
from tests.support.cloud.clients import api_client
from tests.support.cloud.control import JOB, TASK, Bench, enrol
from tests.support.nodes.publishers import ANNA, LIST

PATH = "/api/v1/releases"


def keep_versions(bench: Bench, *versions: int) -> None:
    """Let the job have made versions of which the last is the best."""
    task = load_task(TASK)
    model = build_model(task, None)
    layout, directory = layout_of(task, model), bench.directory / "jobs" / "fleet"
    for version in versions:
        note_version(directory, version)
        note_metrics(directory, version)
        checkpoint = Checkpoint(version, *layout.flatten(read_tensors(model)))
        write_model(checkpoint_path(directory / "checkpoints", version), layout, checkpoint, {})
    write_model(checkpoint_path(directory / BEST, versions[-1]), layout, checkpoint, {})


@pytest.fixture
def client(bench: Bench) -> TestClient:
    """An admin, and a job with versions 3 and 7 and ten vehicles."""
    made = bench.client()
    assert made.post("/api/v1/jobs", json=JOB).is_success
    keep_versions(bench, 3, 7)
    enrol(bench, made, [f"car-{i}" for i in range(10)], labels={"region": "north"})
    return made


@pytest.fixture
def weights_only(monkeypatch: pytest.MonkeyPatch) -> None:
    """Export no ONNX file, which takes seconds, where a test is not about the files."""

    def export(_code, scratch: Path, _task, _parameters, weights: Path, **_: bool) -> Path:
        (scratch / "exported").mkdir(parents=True)
        shutil.copyfile(weights, scratch / "exported" / "model.safetensors")
        return scratch / "exported"

    monkeypatch.setattr(release_files, "export_task", export)


@pytest.fixture
def run(bench: Bench, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys):
    """Run an operator's command as the publisher anna; it returns the exit code and all output."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    publishing.Keys.here().add("anna")
    api = api_client(bench.client())
    monkeypatch.setattr(calls, "connect", lambda _: nullcontext(api))
    monkeypatch.setattr(publishing.time, "sleep", lambda _: release_files.export_next(bench.plane))

    def command(line: str) -> SimpleNamespace:
        code = main(shlex.split(line))
        printed = capsys.readouterr()
        return SimpleNamespace(code=code, out=printed.out, err=printed.err)

    return command


def signature(client: TestClient, name: str, *, is_shadow: bool = False) -> dict[str, str]:
    manifest = client.get(f"{PATH}/{name}").json()["manifest"].encode()
    signed = sign_release(manifest, "anna", ANNA, LIST, is_shadow=is_shadow)
    body = {"publisher": "anna", "publishers": LIST, "signature": signed.signature}
    return {k: v if isinstance(v, str) else base64.b64encode(v).decode() for k, v in body.items()}


def sign(client: TestClient, name: str, *, is_shadow: bool = False) -> dict[str, Any]:
    answer = client.put(
        f"{PATH}/{name}/signature", json=signature(client, name, is_shadow=is_shadow)
    )
    assert answer.is_success, answer.text
    shown: dict[str, Any] = answer.json()
    return shown


def create(client: TestClient, **wanted: Any) -> dict[str, Any]:
    made = client.post(PATH, json={"job": "fleet"} | wanted)
    assert made.status_code == 201, made.text
    answer: dict[str, Any] = made.json()
    return answer
