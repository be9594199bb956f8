"""A depot's enrolment against the real API: new hardware, a refused host, and errors' advice."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import httpx2
import pytest
from cryptography import x509

from hetertrain_core.base.logging import silent_logger
from hetertrain_core.identity.security import read_certificate, read_key, utc_now
from hetertrain_edge.shard.check_ins import CheckIns, Instructed
from hetertrain_edge.shard.settings import ShardSettings
from tests.support.cloud.control import JOB, Bench

NAME, HOST = "depot-1", "depot-1.example.org"


class Machine:
    """A depot's hardware, with its disk."""

    def __init__(self, bench: Bench, directory: Path, token: str = "") -> None:
        directory.mkdir()
        self.bench, self.token_file = bench, directory / "token"
        self.token_file.write_text(token)
        self.settings = ShardSettings(
            node=NAME,
            depot=True,
            control_url="https://testserver",
            claim_file=self.token_file,
            state_directory=directory,
            advertised_host=HOST,
        )

    def start(self) -> str:
        """Return the error of a start, or nothing if the depot has got its instructions."""
        events: list[object] = []
        check_ins = CheckIns(self.settings, events.append, silent_logger())
        check_ins._attempt()
        assert [isinstance(each, Instructed) for each in events] == [not check_ins.problem]
        return check_ins.problem

    def follow(self, error: str) -> None:
        """Create the token that an error names last, and put it where the error says."""
        words = shlex.split(re.findall(r"`(hetertrain enrolment-token create .*?)`", error)[-1])
        flags = dict(zip(words[3::2], words[4::2], strict=True))
        assert flags["--role"] == "gateway"
        assert str(self.token_file) in error
        token = gateway_token(self.bench, node=flags["--node"], cell_hosts=[flags["--shard-host"]])
        self.token_file.write_text(token)


def gateway_token(bench: Bench, **claim: object) -> str:
    return bench.claim(bench.client(), role="edge", **claim)


@pytest.fixture
def old(bench: Bench, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    """A depot that serves a job."""
    bench.clock.at = utc_now()  # A check-in bears the real time.
    monkeypatch.setattr(httpx2, "Client", lambda **_: bench.client(None))
    bench.client().post("/api/v1/jobs", json=JOB)
    machine = Machine(bench, tmp_path / "old", gateway_token(bench, cell_hosts=[HOST]))
    assert machine.start() == ""
    return machine


def test_new_hardware_takes_one_token_and_one_start_and_the_old_stays_out(old, tmp_path):
    new = Machine(old.bench, tmp_path / "new", gateway_token(old.bench, node=NAME))
    assert new.start() == ""
    key = read_key(new.settings.directory / "node.key").public_key()
    for gateway in (NAME, f"{NAME}_fleet"):
        certificate = read_certificate(new.settings.certificate_of(gateway))
        assert certificate.public_key() == key
        serial = read_certificate(old.settings.certificate_of(gateway)).serial_number
        revoked = (new.settings.broker_directory / "revocations.pem").read_bytes()
        assert x509.load_pem_x509_crl(revoked).get_revoked_certificate_by_serial_number(serial)
    assert old.start().startswith("cell_refused")
    assert new.start() == ""


@pytest.mark.variations
@pytest.mark.parametrize("problem", ["claim_used_up", "node_exists", "cell_host_refused"])
def test_each_error_on_the_way_names_the_token_that_ends_it(old, tmp_path, problem):
    token = {
        "claim_used_up": old.token_file.read_text(),
        "node_exists": gateway_token(old.bench, cell_hosts=[HOST]),
        "cell_host_refused": gateway_token(old.bench, node=NAME, cell_hosts=["elsewhere"]),
    }[problem]
    new = Machine(old.bench, tmp_path / "new", token)
    assert new.start().startswith(problem)
    error = new.start()
    assert error.startswith(problem)
    new.follow(error)
    assert new.start() == ""


@pytest.mark.parametrize("has_token", [True, False])
def test_a_depot_that_moves_to_another_host_keeps_its_key(old, has_token):
    key = (old.settings.directory / "node.key").read_bytes()
    old.settings = old.settings.model_copy(update={"advertised_host": "moved.example.org"})
    if not has_token:
        old.token_file.unlink()
    error = old.start()
    assert error.startswith("cell_host_refused")
    old.follow(error)
    assert (old.start(), (old.settings.directory / "node.key").read_bytes()) == ("", key)


def test_a_revoked_depot_returns_only_as_its_error_says(old):
    old.bench.client().post(f"/api/v1/nodes/{NAME}/revoke")
    old.follow(error := old.start())
    assert old.start().startswith("cell_refused"), "a token alone must not undo a revocation"
    Path(re.findall(r"delete (\S+),", error)[0]).unlink()
    assert old.start() == ""
