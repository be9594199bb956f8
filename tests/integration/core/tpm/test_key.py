"""A key that is created in a TPM signs there, and nowhere else."""

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from hetertrain_core.base.errors import TpmError
from hetertrain_core.identity.security import (
    make_request,
    read_key,
    read_request,
    reported_key_store,
)
from hetertrain_core.transport.tpm import commands
from hetertrain_core.transport.tpm.key import create_key, sign
from tests.support.servers.tpm import tpm, tpm_in_use

__all__ = ["tpm"]
pytestmark = pytest.mark.slow
ECDSA = ec.ECDSA(hashes.SHA256())


@pytest.fixture
def key_file(tpm, tmp_path):  # noqa: ARG001
    (tmp_path / "node.key").write_bytes(create_key())
    return tmp_path / "node.key"


def assert_signs(key_file):
    key = read_key(key_file)
    key.public_key().verify(key.sign(b"an update", ECDSA), b"an update", ECDSA)


def persist_parent(tpm, *attributes):
    usual = "fixedtpm|fixedparent|sensitivedataorigin|userwithauth|restricted|decrypt"
    tpm.run("tpm2_createprimary", "-G", "ecc256", "-a", "|".join((usual, *attributes)), "-c", "p")
    tpm.run("tpm2_evictcontrol", "-c", "p", "0x81000001")


def test_the_key_cannot_leave_the_tpm_and_signs_its_certificate_request(key_file):
    described = commands.openssl("pkey", "-in", key_file, "-noout", "-text").decode()
    assert {"fixedTPM", "fixedParent", "sensitiveDataOrigin"} <= set(described.split())
    key = read_key(key_file)
    request = make_request(key, "car-1", store="tpm")
    assert read_request(request) == ("car-1", key.public_key())
    assert reported_key_store(request) == "tpm"


@pytest.mark.parametrize("parent", [None, (), ("noda",)], ids=["none", "lockable", "exempt"])
def test_power_cuts_do_not_lock_the_key_out(tpm, tmp_path, parent):
    if parent is not None:
        persist_parent(tpm, *parent)
    (key_file := tmp_path / "node.key").write_bytes(create_key())
    for _ in range(4):  # This TPM locks other keys out after three.
        sign(key_file, b"")
        with tpm.without_power():
            pass
    assert_signs(key_file)


def test_a_tpm_with_an_owners_password_needs_a_persistent_parent(tpm, tmp_path):
    persist_parent(tpm, "noda")
    tpm.run("tpm2_changeauth", "-c", "owner", "secret")
    (key_file := tmp_path / "node.key").write_bytes(create_key())
    assert_signs(key_file)
    tpm.run("tpm2_evictcontrol", "-P", "secret", "-c", "0x81000001")
    with pytest.raises(TpmError, match="enroll again"):
        sign(key_file, b"")
    with pytest.raises(TpmError, match=r"owner hierarchy has a password.*0x81000001"):
        create_key()


def test_a_copied_key_does_not_sign_with_another_tpm(key_file):
    with tpm_in_use(), pytest.raises(TpmError) as raised:
        sign(key_file, b"")
    assert raised.value.is_key_lost
    assert_signs(key_file)


def test_each_fault_is_named_and_only_a_cleared_tpm_loses_the_key(tpm, key_file, monkeypatch):
    def failure():
        with pytest.raises(TpmError) as caught:
            sign(key_file, b"")
        return str(caught.value), caught.value.is_key_lost

    with tpm.without_power():
        found = {"cannot be opened": failure()}
    with monkeypatch.context() as patch, tpm.hanging():
        patch.setattr(commands, "COMMAND_SECONDS", 0.5)
        found["did not answer"] = failure()
    for variable, words in (("PATH", "install the packages"), ("OPENSSL_MODULES", "is missing")):
        with monkeypatch.context() as patch:
            patch.setenv(variable, str(key_file.parent))
            found[words] = failure()
    assert_signs(key_file)
    tpm.clear()
    found["enroll again"] = failure()
    assert {words: (words in text, is_lost) for words, (text, is_lost) in found.items()} == {
        words: (True, words == "enroll again") for words in found
    }


def test_without_a_setting_only_the_kernels_resource_manager_is_named(monkeypatch):
    monkeypatch.delenv("TPM2OPENSSL_TCTI", raising=False)
    monkeypatch.setenv("TPM2TOOLS_TCTI", "another")
    variables = commands.environment()
    assert variables["TPM2OPENSSL_TCTI"] == variables["TPM2TOOLS_TCTI"] == "device:/dev/tpmrm0"
