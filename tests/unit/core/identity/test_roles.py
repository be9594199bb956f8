"""A certificate of the fleet CA signs only what its role may say."""

from datetime import timedelta

import pytest
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from hetertrain_cloud.control.access.pki.authority import Authority
from hetertrain_core.base.errors import FrameError
from hetertrain_core.identity.security import Signer, Verifier, load_or_make_key
from hetertrain_core.identity.signing import check_signature, signed
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.messages import Assignment, Begin, Sync
from tests.support.nodes.signers import NOW, signer

SAID = {
    "control": Assignment(node="car", number=1),
    "aggregator": Sync(sync=1, deadline_seconds=1),
    "host": Begin(node="host", seq=1, size_bytes=1, chunk_bytes=256, digest=""),
}


def verify(folder, name, by):
    check = Verifier(folder / "authority.crt").check
    check_signature(signed(SAID[name], "fleet", "cloud", by.sign), "fleet", "cloud", check)


@pytest.mark.parametrize("name", SAID)
@pytest.mark.parametrize("usage", [[], [x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])]])
def test_only_a_client_certificate_signs(tmp_path, name, usage):
    """Earlier releases gave a server's certificate the name of its first host."""
    authority, key = Authority(tmp_path, NOW), load_or_make_key(tmp_path / "key").public_key()
    subject = x509.Name.from_rfc4514_string(f"CN={name}")
    (tmp_path / "crt").write_text(authority._sign(subject, key, NOW, timedelta(1), usage).pem)
    verify(tmp_path, name, signer(tmp_path, authority, name))
    with pytest.raises(FrameError, match="not signed"):
        verify(tmp_path, name, Signer(tmp_path / "key", tmp_path / "crt"))


@pytest.mark.parametrize("name", ["control", "aggregator"])
@pytest.mark.parametrize("role", ["vehicle", "edge"])
def test_a_node_with_the_name_of_a_cloud_part_does_not_sign_for_it(tmp_path, name, role):
    with pytest.raises(FrameError, match="not signed"):
        verify(tmp_path, name, signer(tmp_path, Authority(tmp_path, NOW), name, role=role))


def test_a_server_certificate_has_no_name_that_an_older_agent_takes_for_a_signer(tmp_path):
    key = load_or_make_key(tmp_path / "key").public_key()
    issued = Authority(tmp_path, NOW).issue_server(("control",), key, NOW, timedelta(1))
    subject = x509.load_pem_x509_certificate(issued.pem.encode()).subject
    assert not topics.is_name(subject.get_attributes_for_oid(NameOID.COMMON_NAME)[0].value)
