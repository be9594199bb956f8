"""The key holder and a pinned agent as real processes."""

from __future__ import annotations

import json
import subprocess
import sys
from contextlib import contextmanager

import numpy as np
import pytest

import hetertrain
from hetertrain._cli import main
from hetertrain_cloud.key_holder.client import KeyHolderClient
from hetertrain_cloud.key_holder.interface import open_batch
from hetertrain_cloud.key_holder.key_holders import KeyHolders
from hetertrain_core.base.errors import AgentError, KeyHolderError, LedgerError
from tests.support.privacy.key_holder import BLT, reports, terms
from tests.support.processes.base_install import BLOCKED
from tests.support.servers.ports import reserve_port
from tests.support.waiting import WAIT_SECONDS

pytestmark = pytest.mark.slow
ABSENT = sorted(set(BLOCKED) - {"fastapi", "starlette", "uvicorn"})


@contextmanager
def running(*words, absent=ABSENT):
    code = f"import sys; sys.modules.update(dict.fromkeys({absent}));"
    code += "from hetertrain._cli import main; sys.exit(main())"
    command = [sys.executable, "-c", code, *words]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def test_a_killed_key_holder_answers_the_same_and_a_damaged_one_stops(tmp_path, capsys):
    port, state = reserve_port(), ["--state-directory", str(tmp_path)]
    words = ["key-holder", *state, "--listen-port", str(port), "--batch-min", "3"]
    url, file = f"https://127.0.0.1:{port}", tmp_path / "key-holders.toml"
    with running(*words) as process:
        fingerprint = process.stdout.readline().split()[1]
        entry = f'url = "{url}"\ntoken_file = "key-holder/cloud.token"\n'
        pinned = f'fingerprint = "{fingerprint}"\nindependent = true\n'
        file.write_text(f"[cloud]\n{entry}[trustee]\n{entry}{pinned}")
        own, trustee = map(KeyHolders(file, None).reach, (None, "trustee"))
        assert (own.label, trustee.label) == ("cloud (the cloud is trusted)", "trustee")
        plan = trustee.port.make_plan(terms(**BLT))
        assert own.port.make_plan(terms(**BLT)) == plan
        for pin, problem in ((fingerprint, "token"), (None, "token"), ("0" * 64, "fingerprint")):
            with pytest.raises(KeyHolderError, match=f"^{problem}_"):
                KeyHolderClient(url, token="x" * 32, fingerprint=pin).end(plan)
        batch = reports(plan) + reports(plan, "d", 11)
        opened = open_batch(trustee.port, plan, batch)
        assert [each.envelope.node for each in opened.refusals] == ["d"]
    with running(*words) as process:
        assert process.stdout.readline().split()[1] == fingerprint
        assert open_batch(trustee.port, plan, batch).answer.encoded == opened.answer.encoded
        assert open_batch(trustee.port, plan, batch[:1] + reports(plan, "xy")).answer is None
        assert main(["key-holder", "ledger", *state, "--json"]) == 0
        (row,) = json.loads(capsys.readouterr().out)["plans"]
        assert (row["batches"], row["epsilon_spent"]) == (1, plan.terms.epsilon(1))
        assert main(["key-holder", "end", plan.digest[:8], *state]) == 0
        trustee.port.end(plan)
        assert main(["key-holder", "ledger", *state]) == 0
        assert "ended" in capsys.readouterr().out
        (tmp_path / "key-holder" / "ledger").write_bytes(b"damaged")
        with pytest.raises(KeyHolderError, match="ledger_damaged"):
            trustee.port.end(plan)
        assert process.wait(WAIT_SECONDS) == LedgerError.exit_code


def test_a_pinned_vehicle_refuses_a_loop_and_shows_what_it_has_spent(tmp_path, capsys):
    pin = {"node": "car", "key_holder_fingerprint": "0" * 64, "state_directory": tmp_path}
    with (
        pytest.raises(AgentError, match="pinned a key holder"),
        hetertrain.join("plain", {"w": np.zeros(2, np.float32)}, **pin) as session,
    ):
        next(iter(session))
    flags = [f"--{name.replace('_', '-')}={value}" for name, value in pin.items()]
    assert main(["vehicle", "inspect", *flags, "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["privacy"]["epsilon_spent"] == 0
    assert main(["vehicle", "inspect", *flags]) == 0
    assert "ε spent" in capsys.readouterr().out
