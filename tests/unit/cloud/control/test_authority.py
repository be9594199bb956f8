"""Authorities that were made elsewhere, and what OpenSSL says of the certificates they issue."""

from __future__ import annotations

import os
import subprocess
from datetime import timedelta
from pathlib import Path

import pytest

from hetertrain import _cli
from hetertrain_cloud.control.access.pki.authority import Authority, write_server
from hetertrain_cloud.control.broker.first_files import write_broker_files
from hetertrain_core.base.errors import CredentialError, SettingsError
from hetertrain_core.identity.security import utc_now

COMPLETE = ("basicConstraints=critical,CA:TRUE", "keyUsage=critical,keyCertSign,cRLSign")


def foreign(folder: Path, *extensions: str) -> Authority:
    Authority(folder, utc_now())  # For its key.
    command = "openssl req -x509 -config /dev/null -subj /CN=ours -days 900 -key authority.key"
    command += " -passin file:authority.passphrase -out authority.crt"
    command += "".join(f" -addext {each}" for each in extensions)
    subprocess.run(command.split(), cwd=folder, check=True)
    return Authority(folder, utc_now())


def passes_strictly(authority: Authority, folder: Path, host: str = "broker") -> bool:
    write_server(authority, folder, "broker", (host,), utc_now())
    command = (
        f"openssl verify -x509_strict -CAfile authority.crt -verify_hostname {host} broker.crt"
    )
    return subprocess.run(command.split(), cwd=folder, check=False).returncode == 0


def test_an_authority_with_another_form_of_key_identifier_is_found(tmp_path: Path) -> None:
    authority = foreign(tmp_path, *COMPLETE, f"subjectKeyIdentifier={'ab' * 20}")
    assert passes_strictly(authority, tmp_path)
    authority.extend(utc_now())
    assert not write_server(authority, tmp_path, "broker", ("broker",), utc_now())
    assert passes_strictly(authority, tmp_path)


def test_an_authority_without_key_usage_is_completed(tmp_path: Path) -> None:
    authority = foreign(tmp_path, COMPLETE[0], "subjectKeyIdentifier=hash")
    assert not passes_strictly(authority, tmp_path)
    authority.extend(utc_now())
    assert passes_strictly(authority, tmp_path)


@pytest.mark.parametrize("extension", ["basicConstraints=CA:FALSE", "keyUsage=digitalSignature"])
def test_a_certificate_that_may_not_sign_is_no_authority(tmp_path: Path, extension: str) -> None:
    with pytest.raises(CredentialError, match="may not sign"):
        foreign(tmp_path, extension)


def test_a_load_balancers_long_name_gets_a_certificate(tmp_path: Path) -> None:
    assert passes_strictly(Authority(tmp_path, utc_now()), tmp_path, f"{'a' * 60}.example.org")


@pytest.mark.parametrize("hosts", [(), ("bücher.example",)])
def test_hosts_that_no_certificate_can_name_are_refused(
    tmp_path: Path, hosts: tuple[str, ...]
) -> None:
    with pytest.raises(SettingsError, match="host names"):
        write_server(Authority(tmp_path, utc_now()), tmp_path, "broker", hosts, utc_now())


def test_a_certificate_is_replaced_only_for_a_reason(tmp_path: Path) -> None:
    now, hosts = utc_now(), ("2001:DB8:0::1",)
    first, second = (Authority(tmp_path / name, now) for name in "ab")
    write_server(first, tmp_path, "api", hosts, now + timedelta(days=500))
    assert write_server(first, tmp_path, "api", hosts, now), "the clock was ahead"
    assert not write_server(first, tmp_path, "api", hosts, now)
    assert write_server(second, tmp_path, "api", hosts, now), "another authority of the same name"


def test_a_renewed_file_stays_readable_for_the_broker(tmp_path: Path) -> None:
    authority, file = Authority(tmp_path / "authority", utc_now()), tmp_path / "broker.crt"
    write_broker_files(authority, tmp_path, ("broker",), utc_now())
    owner = os.geteuid() or 60_001
    os.chown(file, owner, -1)
    file.chmod(0o640)
    assert write_broker_files(authority, tmp_path, ("broker",), utc_now() + timedelta(days=70))
    assert (file.stat().st_uid, file.stat().st_mode & 0o777) == (owner, 0o640)


def test_an_expired_authority_says_what_to_do_and_that_helps(tmp_path: Path) -> None:
    command = ["authority", "extend", "--authority-directory", str(tmp_path)]
    assert (_cli.main(command), list(tmp_path.iterdir())) == (CredentialError.exit_code, [])
    with pytest.raises(CredentialError, match="authority extend"):
        passes_strictly(Authority(tmp_path, utc_now() - timedelta(days=4000)), tmp_path)
    assert _cli.main(command) == 0
    assert passes_strictly(Authority(tmp_path, utc_now()), tmp_path)
