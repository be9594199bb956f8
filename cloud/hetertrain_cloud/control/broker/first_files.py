"""Writes the certificates and the first access rights with which a Mosquitto starts."""

import json
from datetime import datetime
from pathlib import Path

from hetertrain_cloud.control.access.pki.authority import Authority, certificate_in, write_server
from hetertrain_cloud.control.broker.access import CONTROL
from hetertrain_cloud.control.broker.acl import cloud_acl
from hetertrain_cloud.control.broker.dynamic_security import initial_configuration
from hetertrain_core.identity.acl_folder import (
    ACL_FILE,
    REVOCATIONS_FILE,
    SESSIONS_FILE,
    write_sessions_file,
)
from hetertrain_core.identity.security import rewrite, write_private
from hetertrain_core.storage.outputs import set_aside

DYNSEC_FILE = "dynamic-security.json"


def write_broker_files(
    authority: Authority, directory: Path, hosts: tuple[str, ...], now: datetime
) -> list[str]:
    """Write what Mosquitto needs beside its configuration; return what was written.

    The plugin owns its dynamic security file, so an existing one is kept. One that a crash damaged
    is set aside, and the control plane restores all access rights. A first ACL file admits only
    the cloud's parts, until ``hetertrain broker renew`` replaces it.
    """
    written = []
    directory.mkdir(parents=True, exist_ok=True)
    trusted = directory / "authority.crt"
    before = certificate_in(trusted)
    is_ours = before is not None and (
        authority.has_issued(before) or trusted.read_bytes() == authority.pem.encode()
    )
    if not is_ours or trusted.read_bytes().count(b"BEGIN") > authority.pem.count("BEGIN"):
        set_aside(directory, [trusted.name, "broker.crt"])  # Another authority's, or a bundle.
    if rewrite(trusted, authority.pem):
        written.append(trusted.name)
    if write_server(authority, directory, "broker", hosts, now):
        written += ["broker.crt", "broker.key"]
    rules = directory / DYNSEC_FILE
    if not _is_whole(rules):
        set_aside(directory, [rules.name])
        write_private(rules, initial_configuration().encode())
        written.append(rules.name)
    return written + _write_first_acl(authority, directory, now)


def _write_first_acl(authority: Authority, directory: Path, now: datetime) -> list[str]:
    written = [SESSIONS_FILE] * write_sessions_file(directory)
    revocations = directory / REVOCATIONS_FILE
    if not (revocations.exists() and authority.is_current_list(revocations.read_bytes(), now)):
        # With any other list, nobody could connect. The rights beside it are as outdated.
        set_aside(directory, [REVOCATIONS_FILE, ACL_FILE])
        rewrite(revocations, authority.revocations([], now))
        written.append(REVOCATIONS_FILE)
    if not (directory / ACL_FILE).exists():
        rewrite(directory / ACL_FILE, cloud_acl(None))
        written.append(ACL_FILE)
    return written


def _is_whole(path: Path) -> bool:
    try:
        rules = json.loads(path.read_bytes())
        return any(client["username"] == CONTROL for client in rules["clients"])
    except OSError, ValueError, KeyError, TypeError:
        return False
