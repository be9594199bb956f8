"""What ``broker renew`` installs of the control plane's answers."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from hetertrain_cloud.control.access.pki.authority import Authority
from hetertrain_cloud.control.broker.first_files import write_broker_files
from hetertrain_core.base.errors import ControlError
from hetertrain_core.identity.broker_renewal import BrokerRenewer
from hetertrain_core.identity.security import utc_now


@pytest.fixture
def authority(tmp_path):
    made = Authority(tmp_path / "own", utc_now())
    write_broker_files(made, tmp_path, ("localhost",), utc_now())
    return made


def renew(folder, revocations, expelled=None):
    files = {"acl": "", "digest": "a", "urgent_digest": "b", "reload_seconds": 0}
    answer = {
        "certificate": (folder / "broker.crt").read_text(),
        "authority": (folder / "authority.crt").read_text(),
        "expelled": expelled,
        "files": files | {"revocations": revocations},
    }
    client = SimpleNamespace(
        request_as_node=lambda *_: answer, ask=lambda *_: SimpleNamespace(text=revocations)
    )
    renewer = BrokerRenewer(folder, "https://cloud.invalid", lambda: None)
    renewer._client = lambda _seconds: nullcontext(client)
    renewer.renew()


@pytest.mark.parametrize("acl", ["acl", "edge-acl"])
def test_only_the_fleets_own_revocation_list_is_installed(authority, tmp_path, acl):
    (tmp_path / acl).touch()
    other = Authority(tmp_path / "other", utc_now())
    own, foreign = (each.revocations([], utc_now()) for each in (authority, other))
    renew(tmp_path, own + foreign + other.pem)
    with pytest.raises(ControlError, match="not signed by the CA"):
        renew(tmp_path, foreign + own)
    assert (tmp_path / "revocations.pem").read_text() == own


@pytest.mark.parametrize("expelled", ["car-1", {}, ["car-1\n"]])
def test_a_malformed_list_of_expelled_nodes_lets_nobody_back_in(authority, tmp_path, expelled):
    (tmp_path / "edge-acl").touch()
    revocations = authority.revocations([], utc_now())
    renew(tmp_path, revocations, ["car-1"])
    with pytest.raises(ControlError):
        renew(tmp_path, revocations, expelled)
    assert "user car-1\ntopic deny #" in (tmp_path / "edge-acl").read_text()
