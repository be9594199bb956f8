"""An operator signs only what they asked for, and a revoked key stays revoked."""

import argparse
import io
import json
import shutil
import time

import pytest

from hetertrain_cloud.control.db.tables import Release
from hetertrain_cloud.control.releases.create import facts
from hetertrain_cloud.control.upkeep.release_files import export_next
from hetertrain_cloud.operator.access.login import AUTHORITY_VARIABLE
from hetertrain_cloud.operator.releases.publisher_commands import create_at_login
from hetertrain_cloud.operator.releases.publishers import Keys
from hetertrain_cloud.operator.transport import Client
from hetertrain_core.base.errors import CredentialError, SettingsError, TaskError
from hetertrain_core.releases.packages.packages import public_bytes
from hetertrain_lab.sim.stories.hostile.keys import AUTHORITY, certificate_pem
from tests.support.cloud.releases import PATH, client, create, run, sign, weights_only

__all__ = ["client", "run", "weights_only"]
pytestmark = pytest.mark.usefixtures("weights_only")


@pytest.fixture
def alter(bench, client):
    """Change a release in the database; a pair of texts is a replacement in its manifest."""
    del client

    def change(name, *texts, **columns):
        with bench.plane.database.begin() as transaction:
            release = transaction.get_one(Release, name)
            release.manifest = release.manifest.replace(*texts or ("", ""))
            for column, value in columns.items():
                setattr(release, column, value)

    return change


@pytest.fixture
def keys(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    return Keys.here()


def test_release_show_advises_a_command_that_signs_only_what_it_showed(bench, client, run, alter):
    create(client, watch="mae <= 1 for 2h")
    export_next(bench.plane)
    advice = run("release show fleet-1").out.partition("Next: hetertrain ")[2]
    alter("fleet-1", "<= 1", "<= 9", watch="mae <= 9 for 2h")
    refused = run(advice)
    assert (refused.code != 0, "watch" in refused.err) == (True, True)
    assert client.get(f"{PATH}/fleet-1").json()["publisher"] is None
    alter("fleet-1", "<= 9", "<= 1", watch="mae <= 1 for 2h")
    assert "version 7" in run(advice).err
    assert client.get(f"{PATH}/fleet-1").json()["publisher"] == "anna"


def test_a_manifest_that_repeats_a_field_is_not_signed(bench, client, run, alter):
    create(client)
    export_next(bench.plane)
    alter("fleet-1", '"job"', '"job": "brakes", "job"')
    assert "repeats a field" in run("release sign fleet-1").err


@pytest.mark.slow
def test_a_job_inherits_no_name_that_was_signed_for_another_job_or_fleet(bench, client, run, alter):
    create(client, model="brakes")
    export_next(bench.plane)
    sign(client, "brakes-1")
    alter("brakes-1", state="complete")
    assert "the cloud calls the model brakes" in run("release create fleet").err
    export_next(bench.plane)
    alter("brakes-2", '"fleet"', '"other"', job="other")
    assert run("release sign brakes-2").code == 0
    alter("brakes-2", state="complete")
    assert "the cloud calls the model brakes" in run("release create fleet").err


@pytest.mark.slow
def test_a_revoked_publishers_signature_vouches_for_nothing(run, alter, keys, tmp_path):
    run("release create fleet --as fuel")
    alter("fuel-1", state="complete")
    assert run("release create fleet --shadow --version 3").code == 0
    keys.remove("anna")
    keys.add("anna")
    assert "was revoked" in run("release promote fuel-2").err
    card = run(f"release card fuel-1 --directory {tmp_path}")
    assert (card.code, "Verified" in card.out, "was revoked" in card.err) == (0, False, True)
    run("release rollback fuel-2 revoked")
    assert "--as" in run("release create fleet --version 7").err


@pytest.mark.slow
def test_a_wrong_clock_blocks_no_later_release(bench, run, alter, monkeypatch):
    now = bench.clock.now().timestamp()
    clock = argparse.Namespace(**vars(time) | {"time": lambda: now})
    monkeypatch.setattr("hetertrain_cloud.operator.releases.release_signatures.time", clock)
    bench.clock.move(days=9)
    assert "in the future" in run("release create fleet").err
    run("release rollback fleet-1 clock")
    bench.clock.move(days=-9)
    assert run("release create fleet").code == 0
    alter("fleet-2", state="complete")
    now -= 9 * 86_400
    assert run("release create fleet").code == 0, "it follows a serial that is signed already"


@pytest.mark.slow
@pytest.mark.usefixtures("client")
def test_a_card_is_not_verified_without_the_fleet_key_or_the_codes_digest(run, keys, tmp_path):
    run("release create fleet")
    line = f"release card fleet-1 --directory {tmp_path}"
    assert "Verified" in run(line).out
    assert "covers no code" in run(f"{line} --code").err
    shutil.rmtree(keys.folder)
    assert run(line).out.startswith("Could not verify")


def test_a_required_fact_can_be_neither_erased_nor_sealed_twice():
    sealed = facts.seal({facts.ABOUT: dict.fromkeys(facts.REQUIRED)})
    erased, second = facts.erase(sealed, facts.ABOUT, ["code"]), facts.seal({"about": {"code": 1}})
    for texts in (erased, erased + second, sealed + second):
        with pytest.raises(ValueError, match="code"):
            facts.read(texts)


@pytest.mark.variations
@pytest.mark.parametrize("unclear", [None, "false", [], 2])
def test_nothing_is_signed_unless_the_cloud_says_whether_it_is_a_shadow(
    unclear, client, run, monkeypatch
):
    answer = create(client) | {"state": "unsigned"}
    answer["origin"]["is_shadow"] = unclear
    monkeypatch.setattr(Client, "send", lambda _, request: request.parse(answer))
    ran = run("release sign fleet-1")
    assert (ran.code != 0, "is_shadow" in ran.err) == (True, True)


def test_an_error_prints_none_of_the_clouds_control_characters(client, run, monkeypatch):
    answer = create(client) | {"state": "\x1b[8m"}
    monkeypatch.setattr(Client, "send", lambda _, request: request.parse(answer))
    assert r"fleet-1 is \x1b[8m" in run("release sign fleet-1").err


def test_a_revoked_key_that_is_still_in_the_folder_never_signs_again(keys):
    keys.add("kim")
    revoked, content = public_bytes(keys.signer("kim")[1]), (keys.folder / "kim.key").read_bytes()
    keys.add("kim")
    assert public_bytes(keys.signer("kim")[1]) == revoked
    keys.remove("kim")
    with pytest.raises(CredentialError, match="was revoked"):
        create_at_login(argparse.Namespace(name="kim"))
    for _ in range(2):
        keys.add("kim")
        assert public_bytes(keys.signer("kim")[1]) != revoked
        (keys.folder / "kim.key").write_bytes(content)  # As on a machine that gets only the list.
        with pytest.raises(CredentialError, match="revoked or replaced"):
            keys.signer("kim")


@pytest.mark.parametrize("name", ["../outside", "", "a b", "fleet", "Fleet", "ANNA"])
def test_a_publishers_name_reaches_no_other_file(keys, name, tmp_path):
    keys.add("anna")
    with pytest.raises(SettingsError):
        create_at_login(argparse.Namespace(name=name))
    with pytest.raises(SettingsError):
        keys.add(name)
    assert (keys.names, len(list(tmp_path.rglob("*.key")))) == (["anna"], 2)


@pytest.mark.usefixtures("client")
def test_the_clouds_parameters_do_not_choose_the_hub_files_to_sign(run, tmp_path, monkeypatch):
    def fetch(plan):
        raise SettingsError(json.dumps(plan.parameters))

    job = {"specification": {"parameters": {"backbone": "evil/net", "width": 3}, "package": "a"}}
    monkeypatch.setattr(Client, "send", lambda _, request: request.parse(job))
    monkeypatch.setattr("hetertrain_cloud.operator.jobs.task_package.fetch_hub_files", fetch)
    (task := tmp_path / "task.py").write_text("RATE = 1\n")
    said = run(f"job change fleet --task {task} --hub-files --set head=mine").err
    assert "without the job's backbone" in said
    assert '{"width": 3, "head": "mine"}' in said


@pytest.mark.slow
@pytest.mark.parametrize(("answer", "is_signed"), [("\n", False), ("y\n", True)])
def test_a_person_confirms_terms_that_the_cloud_chose(
    bench, client, run, monkeypatch, answer, is_signed
):
    create(client)
    export_next(bench.plane)
    monkeypatch.setattr("sys.stdin", io.StringIO(answer))
    for stream in ("stdin", "stderr"):
        monkeypatch.setattr(f"sys.{stream}.isatty", lambda: True)
    assert "with no rule\nSign these terms?" in run("release sign fleet-1").err
    assert (client.get("/api/v1/releases/fleet-1").json()["state"] != "unsigned") == is_signed


def test_a_login_with_only_a_company_ca_still_creates_tokens(run, tmp_path, monkeypatch):
    (file := tmp_path / "company.crt").write_text(certificate_pem(AUTHORITY))
    monkeypatch.setenv(AUTHORITY_VARIABLE, str(file))
    made = run("enrolment-token create")
    assert made.out.startswith("htc.")
    assert "not in this login's authority file" in made.err


def test_a_task_named_after_a_module_of_python_is_refused_before_it_is_signed(run, tmp_path):
    (file := tmp_path / "wave.py").write_text("A = 1")
    ran = run(f"job create other --task {file}:A")
    assert (ran.code, "module wave" in ran.err) == (TaskError.exit_code, True)
