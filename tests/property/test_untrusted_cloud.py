"""Whichever field a cloud drops or changes, a client refuses, or signs and trusts the same."""

import argparse
import base64
import json
import random
import shlex
import shutil
import time
import tomllib
from contextlib import suppress
from pathlib import Path

import httpx2
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from hetertrain_cloud.control.access.pki.authority import Authority
from hetertrain_cloud.control.db import tables
from hetertrain_cloud.control.releases import verdicts
from hetertrain_cloud.control.upkeep.release_files import export_next
from hetertrain_cloud.operator.access import login
from hetertrain_cloud.operator.commands import COMMANDS
from hetertrain_cloud.operator.releases import publishing
from hetertrain_cloud.operator.releases.publishers import Keys
from hetertrain_core.base.errors import CredentialError, HetertrainError
from hetertrain_core.identity.enrolment import enrol, renew
from hetertrain_core.identity.security import load_or_make_key, utc_now
from hetertrain_core.protocol.messages import ReleaseState
from hetertrain_core.releases.messages import Release
from hetertrain_core.releases.packages.packages import archive, check_release, digest_of, publish
from hetertrain_core.releases.record import after_heartbeat
from hetertrain_core.releases.release import Manifest
from tests.support.builders import note_version
from tests.support.cloud.control import control_plane
from tests.support.cloud.releases import client, create, weights_only
from tests.support.cloud.stand_in import ESCAPE, StandIn, forgeries

__all__ = ["client", "weights_only"]
URL, RULE = "https://testserver", "mae <= 1 for 2h"
TERMS = f"--version 7 --watch '{RULE}' --reports 33"
OF_THE_EXPORT = {
    *("files", "metrics", "basis", "headline", "caveat", "parameters", "input", "runtime", "facts"),
    *("serial", "interface"),
}
"""What a manifest's first signature takes from the cloud. Any other field must be checked."""
OWN = Path("own")
"""The folder that a client writes to. It is restored before each attempt."""


@pytest.fixture
def bench(tmp_path):
    with control_plane(tmp_path) as made:
        made.clock.at = utc_now()
        yield made


def command(name, arguments):
    found, parser = next(c for c in COMMANDS if c.name == name), argparse.ArgumentParser()
    found.add_arguments(parser)
    parsed = vars(parser.parse_args(shlex.split(arguments)))
    return lambda: found.run(argparse.Namespace(**parsed))


def release(world, arguments=""):
    command("release create", f"fleet {TERMS} {arguments}")()
    with world.bench.plane.database.begin() as transaction:
        transaction.query(tables.Release).filter_by(state="rolling_out").update(
            {"state": "complete"}
        )


def signatures(world, free=frozenset()):
    """Return what the signatures that the cloud has received are good for."""
    found = []
    for body in (each for each in world.cloud.bodies if "signature" in each):
        parts = {name: base64.b64decode(body[name]) for name in ("publishers", "signature")}
        found.append("an unknown text")
        for text in world.cloud.manifests:
            for is_shadow, retry in ((False, 0), (True, 0), (False, body.get("number", 0))):
                with suppress(CredentialError):
                    signed = Release(manifest=text, publisher="anna", **parts)
                    check_release(signed, world.fleet_key, is_shadow=is_shadow, retry=retry)
                    manifest = Manifest.model_validate_json(text)
                    assert manifest.serial / 1000 < time.time() + 86_400
                    fields = json.loads(text) | manifest.model_dump()
                    found[-1] = is_shadow, {n: v for n, v in fields.items() if n not in free}
    return found


def files():
    return {path: path.read_bytes() for path in OWN.rglob("*") if path.is_file()}


def release_create(world, arguments=""):
    run = command("release create", f"fleet {TERMS} {arguments}")
    return run, lambda _: signatures(world, OF_THE_EXPORT | {"number"})


def release_create_shadow_with_inherited_name(world):
    release(world, "--as fuel")
    return release_create(world, "--shadow")


def release_sign(world):
    create(world.client, model="fuel", version=7, watch=RULE, reports=33)
    export_next(world.bench.plane)
    run = command("release sign", f"fuel-1 --job fleet {TERMS} --no-shadow")
    return run, lambda _: signatures(world, OF_THE_EXPORT)


def release_promote(world):
    release(world)
    release(world, "--shadow")
    return command("release promote", "fleet-2"), lambda _: signatures(world)


def release_retry(world):
    release(world)
    said = ReleaseState(release="", state="taken_back", is_good=False)
    failed = after_heartbeat(None, said, None, time.time(), is_first=True)
    with world.bench.plane.database.begin() as transaction:
        verdicts.write(transaction, {("fleet-1", "car-0"): failed})
    return command("release retry", "fleet-1"), lambda _: signatures(world)


def from_file(world, verb, arguments, path):
    """A backend saves the cloud's answer, has it signed, and sends what the command prints."""
    sign = command(f"release {verb}", f"{arguments} --from saved.json")

    def run():
        answer = world.cloud.answer(httpx2.Request("GET", f"{URL}/api/v1/releases/{path}"))
        Path("saved.json").write_bytes(answer.read())
        sign()

    def signed(printed):
        world.cloud.bodies = [json.loads(printed)] if printed else []
        return signatures(world, OF_THE_EXPORT if verb == "sign" else ())

    return run, signed


def release_sign_from_file(world):
    release_sign(world)
    return from_file(world, "sign", f"fuel-1 --job fleet {TERMS} --no-shadow", "fuel-1")


def release_promote_from_file(world):
    release_promote(world)
    return from_file(world, "promote", "fleet-2", "fleet-2/proof")


def release_retry_from_file(world):
    release(world)
    return from_file(world, "retry", "fleet-1", "fleet-1/proof")


def release_card(world):
    Path("task.py").write_text("RATE = 1\n")
    package = publish(archive(Path("task.py").resolve()), *Keys.here().signer(None))
    assert world.client.put(f"/api/v1/files/{digest_of(package)}", content=package).is_success
    job = world.bench.directory / "jobs" / "fleet"
    note_version(job, 7, ["car-0", 1, 0, 1, 1, 1.0], package=digest_of(package))
    release(world)

    def verified(printed):
        if "Verified" not in printed:
            return None
        card = json.loads((OWN / "fleet-1.json").read_text())
        del card["records"], card["proof"]
        return card, (OWN / "fleet-1-code.zip").read_bytes()

    return command("release card", f"fleet-1 --code --directory {OWN}"), verified


def claim_create(_world):
    return command("enrolment-token create", ""), lambda printed: printed


def claim_create_without_fleet_key_after_the_ca_was_extended(world):
    shutil.rmtree(Keys.here().folder)
    world.bench.plane.authority.extend(utc_now())
    return claim_create(world)


def login_as_publisher(world):
    world.monkeypatch.setenv("XDG_CONFIG_HOME", str(OWN.resolve()))
    world.monkeypatch.setattr(login, "sign_in", lambda _: None)
    world.cloud.real = world.bench.log_in("admin")
    Keys.here().add("anna")
    before = files()

    def trusted(_):
        # The cloud names the account and issues the token. The new key stays on this machine.
        assert all(files()[path] == key for path, key in before.items() if path.suffix == ".key")
        assert {path.parent.resolve() for path in OWN.rglob("*.key")} == {Keys.here().folder}
        assert "anna" in Keys.here().names
        file = login.login_file()
        return file.exists() and tomllib.loads(file.read_text()) | {"token": ""}

    pin = f"--authority-fingerprint {world.bench.plane.authority.fingerprint()}"
    return command("login", f"--url {URL} --sso --as-publisher {pin}"), trusted


def identity(_):
    found = {path.name: content for path, content in files().items()}
    for name in found.keys() & {"authority.crt", "node.crt"}:
        found[name] = x509.load_pem_x509_certificates(found[name])
    settings = tomllib.loads(found.pop("hetertrain.toml").decode())
    settings.pop("common", None)  # The cloud says where its broker is.
    found.pop("node.brokers.json", None)
    return found, settings


def enrolment(world):
    load_or_make_key(OWN / "node.key")
    (OWN / "hetertrain.toml").write_text(f'[vehicle]\nfleet_key = "{world.fleet_key}"\n')
    claim = world.bench.claim(world.client)

    def run():
        enrol(
            url=URL,
            claim=claim,
            node="new",
            directory=OWN,
            job=None,
            wait_seconds=0,
            on_waiting=list,
        )

    return run, identity


def renewal(world):
    world.bench.clock.move(days=-25)
    enrolment(world)[0]()
    world.bench.clock.move(days=25)
    names = {
        "key_file": "node.key",
        "certificate_file": "node.crt",
        "authority_file": "authority.crt",
    }
    return lambda: renew(url=URL, **{key: OWN / name for key, name in names.items()}), identity


SCENARIOS = (
    pytest.param(release_create, marks=pytest.mark.slow),
    pytest.param(release_create_shadow_with_inherited_name, marks=pytest.mark.slow),
    pytest.param(release_sign, marks=pytest.mark.slow),
    pytest.param(release_promote, marks=pytest.mark.slow),
    pytest.param(release_retry, marks=pytest.mark.slow),
    pytest.param(release_sign_from_file, marks=pytest.mark.slow),
    pytest.param(release_promote_from_file, marks=pytest.mark.soak),
    pytest.param(release_retry_from_file, marks=pytest.mark.soak),
    pytest.param(release_card, marks=pytest.mark.slow),
    claim_create,
    claim_create_without_fleet_key_after_the_ca_was_extended,
    login_as_publisher,
    enrolment,
    renewal,
)
"""Each prepares the cloud. It returns the action, and a function from the action's standard output
to what has been signed or is trusted."""


@pytest.fixture
def world(bench, client, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    OWN.mkdir()
    Path("trusted.crt").write_text(bench.plane.authority.pem)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv(login.URL_VARIABLE, URL)
    monkeypatch.setenv(login.TOKEN_VARIABLE, "token")
    monkeypatch.setenv(login.AUTHORITY_VARIABLE, "trusted.crt")
    monkeypatch.setattr(publishing.time, "sleep", lambda _: export_next(bench.plane))
    Keys.here().add("anna")
    cloud, fleet_key = StandIn(client, monkeypatch), Keys.here().fleet_key
    return argparse.Namespace(
        bench=bench, client=client, cloud=cloud, fleet_key=fleet_key, monkeypatch=monkeypatch
    )


def wrong_certificates(world):
    """Return another CA, another node's certificate, and near misses of this node's own."""
    ours, stranger = world.bench.plane.authority, Authority(Path("stranger"), utc_now())
    found = [stranger.pem, world.bench.enrol(world.client, "other")["certificate"]]
    if (OWN / "node.crt").exists():
        own = x509.load_pem_x509_certificate((OWN / "node.crt").read_bytes())
        name = own.subject.rfc4514_string()
        for issuer, subject in (
            (stranger, name),
            (ours, name.replace("=new", "=other")),
            (ours, name.replace("=vehicle", "=edge")),
        ):
            builder = x509.CertificateBuilder(
                own.issuer, x509.Name.from_rfc4514_string(subject), own.public_key(), 1,
                own.not_valid_before_utc, own.not_valid_after_utc, list(own.extensions),
            )  # fmt: skip
            made = builder.sign(issuer._key, SHA256())
            found.append(made.public_bytes(Encoding.PEM).decode())
    return found


@pytest.mark.usefixtures("weights_only")
@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.soak) for n in (1, 2, 3))])
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_a_forged_answer_is_refused_or_changes_nothing_that_is_trusted(
    scenario, seed, world, capsys
):
    (run, trusted), cloud = scenario(world), world.cloud
    cloud.replay(None)
    capsys.readouterr()
    before, nothing = files(), trusted("")
    run()
    honest, authorities = trusted(capsys.readouterr().out), cloud.trusted
    assert honest != nothing
    world.monkeypatch.setattr(publishing.time, "sleep", lambda _: None)
    certificates = wrong_certificates(world)

    def attempt(answers):
        shutil.rmtree(OWN)
        OWN.mkdir()
        for path, content in before.items():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
        cloud.replay(answers)
        with suppress(HetertrainError):
            run()
        printed = capsys.readouterr()
        assert ESCAPE not in printed.out + printed.err
        assert cloud.trusted <= authorities
        return trusted(printed.out)

    assert attempt(cloud.answers) == honest
    failures = []
    for what, answers in forgeries(cloud.answers, random.Random(seed), certificates):
        try:
            if attempt(answers) not in (honest, nothing):
                failures.append(f"{what}: trusted")
        except Exception as error:
            failures.append(f"{what}: {error!r:.200}")
    assert not failures, "\n".join(failures)
