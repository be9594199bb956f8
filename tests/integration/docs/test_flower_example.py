"""The Flower example of docs/how-to/client.md, with the real Flower."""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path
from runpy import run_path
from unittest.mock import MagicMock

import numpy as np
import pytest
from safetensors.numpy import load_file

import hetertrain
from hetertrain_bench.rivals.environment import FLOWER_VERSION
from hetertrain_core.transport.brokers.broker import EmbeddedBroker
from tests.support.paths import ROOT
from tests.support.programs import leave_out
from tests.support.waiting import WAIT_SECONDS

EXAMPLE = ROOT / "examples" / "flower"
PAGE = (ROOT / "docs/how-to/client.md").read_text(encoding="utf-8")
FLOWER = (
    f"flwr=={FLOWER_VERSION}",
    "grpcio-health-checking==1.81.1",
    "httpcore==1.0.9",
    "httpx==0.29.0",
    "iterators==0.0.2",
    "pycryptodome==3.24.1",
    "shellingham==1.5.4",
    "typer==0.20.1",
)
"""Flower, and what its client imports beyond our own dependencies. Its server's pins conflict with
the cloud's, so these go into a folder that only the example's nodes see."""


def test_the_page_names_the_flower_that_is_tested() -> None:
    assert set(re.findall(r"\b1\.\d+\.\d+\b", PAGE)) == {FLOWER_VERSION}


def test_the_adapter_keeps_order_counts_and_config(monkeypatch: pytest.MonkeyPatch) -> None:
    adapter = run_path(str(EXAMPLE / "adapter.py"))
    arrays = [np.full(1, float(position)) for position in range(12)]
    initial = adapter["named"](arrays, [f"w{position}" for position in range(12)])
    usual = {"version": 4, "is_new_version": True, "steps": 50, "is_fresh": False}
    usual |= {"arrays": dict(sorted(initial.items())), "parameters": {"rate": 0.1}}
    session, client = MagicMock(), MagicMock()
    session.__iter__.return_value = [
        hetertrain.Checkpoint(wants_metrics=False, proximal_mu=0.5, **usual),
        hetertrain.Checkpoint(wants_metrics=True, **usual),
    ]
    monkeypatch.setattr(hetertrain, "join", lambda *_: nullcontext(session))
    client.fit.return_value = arrays, 400, {"train_loss": 2.0}
    client.evaluate.return_value = 3.0, 70, {"mae": np.float32(1), "device": "cpu"}

    adapter["run"](client, "fleet", initial)

    client.fit.assert_called_once_with(arrays, {"server_round": 5, "rate": 0.1, "proximal_mu": 0.5})
    client.evaluate.assert_called_once_with(arrays, {"server_round": 4, "rate": 0.1})
    session.publish.assert_any_call(initial, examples=400, steps=1, loss=2.0)
    session.publish.assert_called_with(
        initial, examples=400, steps=0, metrics={"loss": 3.0, "mae": 1.0}, evaluated_examples=70
    )


@pytest.mark.slow
@pytest.mark.broker
def test_two_flower_clients_reach_the_target_together(tmp_path: Path) -> None:
    def run(*command: object, **more: object) -> None:
        subprocess.run([sys.executable, *command], timeout=WAIT_SECONDS, check=True, **more)

    try:
        run("-m", "pip", "install", "--no-deps", "--no-compile", "-t", tmp_path / "flower", *FLOWER)
    except subprocess.CalledProcessError:
        leave_out("Flower", "let pip reach PyPI")
    flags = shlex.split(re.findall(r"^\$ hetertrain (aggregator .*)", PAGE, re.MULTILINE)[0])
    with EmbeddedBroker(tmp_path / "broker") as broker:
        ours = os.environ | {"HETERTRAIN_BROKER_PORT": str(broker.port)}
        theirs = ours | {"PYTHONPATH": str(tmp_path / "flower"), "FLWR_HOME": str(tmp_path)}
        theirs |= {"FLWR_TELEMETRY_ENABLED": "0", "FLWR_DISABLE_UPDATE_CHECK": "1"}
        run(EXAMPLE / "main.py", "--save-initial", "initial.safetensors", cwd=tmp_path, env=theirs)
        command = [sys.executable, EXAMPLE / "main.py", "--partition"]
        nodes = [subprocess.Popen([*command, n], cwd=tmp_path, env=theirs) for n in "01"]
        try:
            run("-m", "hetertrain", *flags, cwd=tmp_path, env=ours)
        finally:
            for node in nodes:
                node.send_signal(signal.SIGINT)
            codes = [node.wait(WAIT_SECONDS) for node in nodes]

    assert codes == [0, 0]
    model = load_file(next(tmp_path.rglob("final.safetensors")))
    # A node alone would leave two weights of more than 1 at zero.
    assert np.abs(model["0000"] - np.linspace(-2, 2, 8)).max() < 1
