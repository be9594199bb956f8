"""The cloud's own key holder through backups, restores and the loss of its ledger."""

from __future__ import annotations

import re
import shutil
import sqlite3
import subprocess
import tarfile
from contextlib import closing

import pytest

from hetertrain._cli import main
from hetertrain_cloud.backup.resume import take_up
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.key_holder.client import KeyHolderClient
from hetertrain_cloud.key_holder.holder import KeyHolder
from hetertrain_cloud.key_holder.key_holders import KeyHolders
from hetertrain_core.base.errors import KeyHolderError, PrivacyError, SettingsError
from hetertrain_core.privacy.plan import Scope, make_terms
from hetertrain_core.storage.ledger import MemoryLedger
from tests.support.cloud.control import Clock, control_plane
from tests.support.cloud.stored_query import store_result
from tests.support.paths import ROOT
from tests.support.processes.commands import HETERTRAIN
from tests.support.processes.over_the_air import write_data
from tests.support.processes.production import Production
from tests.support.tasks.exported.exports import EXPORTS
from tests.support.waiting import WAIT_SECONDS, wait_until

SCOPE = Scope(purpose="statistics", subject="q", digest="")
TERMS = make_terms(SCOPE, size=4, clip=1, epsilon=1, reports=1)
MEMORY = "control/key-holder.fingerprint"


@pytest.fixture
def state(tmp_path):
    """A cloud's state directory."""
    (folder := tmp_path / "state" / "control").mkdir(parents=True)
    with control_plane(folder):
        pass
    return folder.parent


def holder(state):
    return KeyHolders(None, state).reach().port


def run(state, *words):
    return main([*map(str, words), "--state-directory", str(state)])


def start(state):
    settings = CloudSettings(state_directory=state)
    with closing(settings.open_database()) as database:
        database.migrate()
        take_up(settings, database, Clock().now())


def move_ledger(source, target):
    target.mkdir(exist_ok=True)
    for path in source.glob("key-holder*"):
        path.rename(target / path.name)


def test_a_missing_ledger_is_reported_and_works_again_once_it_is_back(state, tmp_path):
    plan = holder(state).make_plan(TERMS)
    move_ledger(state, tmp_path / "old")

    with pytest.raises(SettingsError, match=f"{plan.fingerprint}.*missing.*replace-key-holder"):
        holder(state)

    assert not list(state.glob("key-holder*"))
    with control_plane(state / "control") as bench:
        bench.plane.key_holders = KeyHolders(None, state)
        client = bench.client()
        assert "key_holder_missing" in client.get("/api/v1/alerts").text
        move_ledger(tmp_path / "old", state)
        assert "key_holder_missing" not in client.get("/api/v1/alerts").text
    assert holder(state).make_plan(TERMS) == plan


def test_another_ledger_is_used_only_on_request(state, tmp_path):
    holder(state)
    assert run(state, "cloud", "replace-key-holder") == SettingsError.exit_code
    move_ledger(state, tmp_path / "old")
    other = holder(tmp_path / "other").fingerprint
    move_ledger(tmp_path / "other", state)
    with pytest.raises(SettingsError, match=f"another one, {other}"):
        holder(state)
    assert run(state, "cloud", "replace-key-holder") == 0
    assert holder(state).fingerprint == other


def test_a_listed_own_key_holder_that_begins_anew_signs_no_plan_until_it_is_accepted(
    state, tmp_path, monkeypatch
):
    (file := tmp_path / "holders.toml").write_text(
        '[cloud]\nurl = "https://localhost:1"\ntoken_file = "token"\n'
    )
    (tmp_path / "token").write_text("t" * 40)
    services = [KeyHolder(MemoryLedger())]
    monkeypatch.setattr(KeyHolderClient, "identify", lambda _: services[-1].fingerprint)
    monkeypatch.setattr(KeyHolderClient, "make_plan", lambda _, t: services[-1].make_plan(t))
    port = KeyHolders(file, state).reach().port
    port.make_plan(TERMS)
    services.append(KeyHolder(MemoryLedger()))

    with pytest.raises(KeyHolderError, match="replace-key-holder"):
        port.make_plan(TERMS)

    assert run(state, "cloud", "replace-key-holder", "--key-holders-file", file) == 0
    assert port.make_plan(TERMS).fingerprint == services[-1].fingerprint


@pytest.mark.parametrize("keeps_pins", [True, False])
def test_after_a_lost_disk_pins_can_hold_and_no_earlier_report_can_be_opened(
    state, tmp_path, capsys, keeps_pins
):
    before, archive = holder(state), tmp_path / "backup.tar"
    plan = before.make_plan(TERMS)
    secrets = [path.read_bytes() for path in (state / "key-holder" / "parts").iterdir()]
    secrets.append(before.signing_key.private_numbers().private_value.to_bytes(32))
    (state / MEMORY).unlink()  # As in an installation that has yet to be upgraded.
    assert run(state, "backup", archive) == 0
    assert "ledger" in capsys.readouterr().out
    assert not [secret for secret in secrets if secret in archive.read_bytes()]
    with tarfile.open(archive) as tar:
        assert b"ENCRYPTED" in tar.extractfile("control/key-holder.key").read()
    shutil.rmtree(state)
    assert run(state, "restore", archive, "--accept", "old_state_missing") == 0
    assert "replace-key-holder" in capsys.readouterr().out
    assert run(state, "backup", tmp_path / "second.tar") == 1
    assert "is missing" in capsys.readouterr().out

    assert run(state, "cloud", "replace-key-holder", *["--new-fingerprint"] * (not keeps_pins)) == 0

    after = holder(state)
    assert (after.fingerprint == before.fingerprint) == keeps_pins
    assert after.make_plan(TERMS).public_key != plan.public_key
    with pytest.raises(PrivacyError, match="plan_unknown"):
        after.open(plan, ())


def test_an_upgraded_cloud_learns_its_key_holder_at_its_start(state, tmp_path):
    holder(state)
    (state / MEMORY).unlink()
    start(state)
    move_ledger(state, tmp_path / "old")
    with pytest.raises(SettingsError, match="missing"):
        holder(state)


def test_a_cloud_that_never_had_a_key_holder_makes_none_at_its_start(state):
    start(state)
    assert not list(state.rglob("key-holder*"))
    assert run(state, "cloud", "replace-key-holder") == SettingsError.exit_code


def test_state_from_an_earlier_backup_names_its_key_holder_by_its_plans(state, tmp_path):
    plan = holder(tmp_path / "lost").make_plan(TERMS)
    store_result(state / "control" / "control.db", "q", "text")
    with closing(sqlite3.connect(state / "control" / "control.db")) as database, database:
        database.execute("UPDATE question SET plan = ?", (plan.encoded,))
    start(state)
    with pytest.raises(SettingsError, match=plan.fingerprint):
        holder(state)


JOB = "pace_seconds = 2\n[privacy]\nepsilon = 8\nvehicles = 2\nreports = 40\nbatch_min = 2\n"


@pytest.fixture
def fleet(tmp_path):
    made = Production(tmp_path)
    try:
        made.start()
        yield made
    finally:
        made.stop()


@pytest.mark.slow
@pytest.mark.broker
def test_the_documented_restore_keeps_a_private_job_and_its_pinned_vehicles(fleet: Production):
    folder, state = fleet.directory, fleet.directory / "cloud"
    (folder / "job.toml").write_text(JOB)
    (folder / "slope.py").write_text(EXPORTS)
    write_data(folder / "sample")
    fleet.run("publisher", "create", "anna")
    task = ("--task", str(folder / "slope.py"), "--sample", str(folder / "sample"))
    fleet.run("job", "create", "slope", str(folder / "job.toml"), *task, "--start")
    pin = fleet.json("key-holder", "ledger", "--state-directory", str(state))["fingerprint"]
    for car in ("car-1", "car-2"):
        settings = str(fleet.enrol(car))
        write_data(folder / car / "state" / car / "data")
        owner = ("--key-holder-fingerprint", pin, "--max-epsilon", "9")
        fleet.spawn(car, "vehicle", "--config", settings, *owner)

    def newest() -> int:
        return fleet.history("slope").newest() or 0

    wait_until(lambda: newest() >= 1, "a version")
    fleet.run("backup", str(folder / "backup.tar"))
    ahead = newest() + 1
    wait_until(lambda: newest() >= ahead, "a version that the backup lacks")
    fleet.processes["cloud"].terminate()
    fleet.processes["cloud"].wait(WAIT_SECONDS)
    lost = newest()

    page = (ROOT / "docs/how-to/operations.md").read_text("utf-8")
    block = page.partition("\n## Restore\n")[2].split("```")[1]
    *steps, last = re.findall(r"^\$ (.+)$", block, re.MULTILINE)
    for step in steps:
        line = re.sub(r"/backups/\S+", "backup.tar", step).replace("state", "cloud")
        line = line.replace("hetertrain", str(HETERTRAIN), 1)
        subprocess.run(
            ["bash", "-c", line],
            cwd=folder,
            env=fleet.environment,
            check=True,
            timeout=WAIT_SECONDS,
        )
    fleet.spawn("cloud", *last.split()[1:])

    wait_until(lambda: newest() >= lost + 2, "further versions")
    assert "key_holder_missing" not in fleet.logs("cloud")
    (plan,) = fleet.json("key-holder", "ledger", "--state-directory", str(state))["plans"]
    assert plan["batches"] >= lost + 2
