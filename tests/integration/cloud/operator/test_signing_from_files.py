"""A machine with a publisher's key signs a saved release, and a backend sends the result."""

import json
import time
from pathlib import Path

import pytest

from hetertrain_cloud.control.db.tables import Release
from hetertrain_cloud.control.releases import verdicts
from hetertrain_cloud.control.upkeep.release_files import export_next
from hetertrain_cloud.operator import calls
from hetertrain_cloud.operator.releases.publishers import Keys
from hetertrain_core.base.errors import CredentialError
from hetertrain_core.protocol.messages import ReleaseState
from hetertrain_core.releases.record import after_heartbeat
from tests.support.cloud.releases import PATH, client, create, run, weights_only

__all__ = ["client", "run", "weights_only"]
pytestmark = pytest.mark.usefixtures("weights_only")
RULE = "mae <= 1 for 2h"
TERMS = f"--job fleet --version 7 --watch '{RULE}' --reports 20"


@pytest.fixture
def offline(client, run, tmp_path, monkeypatch):
    """Save an answer, and run a command on it, without a cloud and without the fleet key."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(calls, "connect", lambda _: pytest.fail("it has contacted the cloud"))
    (Keys.here().folder / "fleet.key").unlink()

    def offline(line, path):
        Path("saved.json").write_bytes(client.get(f"{PATH}/{path}").content)
        return run(f"release {line} --from saved.json")

    return offline


@pytest.mark.slow
def test_a_release_is_signed_retried_and_promoted_from_files(bench, client, offline):
    def send(method, path, ran):
        assert ran.code == 0, ran.err
        answer = client.request(method, f"{PATH}/{path}", json=json.loads(ran.out))
        assert answer.is_success, answer.text
        return answer.json()

    create(client, watch=RULE)
    export_next(bench.plane)
    signed = offline(f"sign fleet-1 {TERMS} --no-shadow", "fleet-1")
    assert json.loads(signed.out).keys() == {"publisher", "publishers", "signature"}
    assert send("PUT", "fleet-1/signature", signed)["state"] == "rolling_out"
    said = ReleaseState(release="", state="taken_back", is_good=False)
    with bench.plane.database.begin() as transaction:
        failed = after_heartbeat(None, said, None, time.time(), is_first=True)
        verdicts.write(transaction, {("fleet-1", "car-0"): failed})
        transaction.get_one(Release, "fleet-1").state = "complete"
    retried = send("POST", "fleet-1/retry", offline("retry fleet-1", "fleet-1/proof"))
    assert retried["origin"]["retry"]
    assert "release_not_shadow" in offline("promote fleet-1", "fleet-1/proof").err

    create(client, watch=RULE, shadow=True)
    export_next(bench.plane)
    assert "shadow is True" in offline(f"sign fleet-2 {TERMS} --no-shadow", "fleet-2").err
    signed = offline(f"sign fleet-2 {TERMS} --shadow", "fleet-2")
    assert send("PUT", "fleet-2/signature", signed)["state"] == "shadow"
    promoted = offline("promote fleet-2 --share 50%", "fleet-2/proof")
    assert send("POST", "fleet-2/promote", promoted)["origin"]["promotion"]["share"] == 0.5


def test_what_cannot_be_signed_from_a_file_prints_no_body_and_says_why(bench, client, offline, run):
    def refusal(ran):
        assert (bool(ran.code), ran.out) == (True, "")
        return ran.err

    sign = f"sign fleet-1 {TERMS} --no-shadow"
    assert "but a refusal: there is no release" in refusal(offline(sign, "fleet-1"))
    create(client, watch=RULE)
    assert "save it again once it is unsigned" in refusal(offline(sign, "fleet-1"))
    export_next(bench.plane)
    untyped = refusal(offline("sign fleet-1 --job fleet --version 7", "fleet-1"))
    assert "add --watch, --reports, --shadow or --no-shadow" in untyped
    assert "version is 7, but should be 3" in refusal(offline(f"{sign} --version 3", "fleet-1"))
    assert "leave out --from" in refusal(offline(f"{sign} --sample .", "fleet-1"))
    assert "GET /api/v1/releases/fleet-1/proof" in refusal(offline("retry fleet-1", "fleet-1"))
    Path("cut.json").write_text('{"origin"')
    assert "it is not JSON" in refusal(run(f"release {sign} --from cut.json"))


def test_a_machine_without_the_fleet_key_signs_but_makes_no_second_one(tmp_path):
    keys = Keys(tmp_path)
    keys.add("pipeline")
    fingerprint, key = keys.fleet_key, tmp_path / "fleet.key"
    key.unlink()

    assert (keys.fleet_key, keys.signer(None)[0]) == (fingerprint, "pipeline")
    for change in (keys.add, keys.remove):
        with pytest.raises(CredentialError, match="can only sign"):
            change("pipeline")
    assert not key.exists()
    (tmp_path / "publishers.frame").write_bytes(b"cut")
    with pytest.raises(CredentialError, match="is damaged"):
        keys.signer(None)
