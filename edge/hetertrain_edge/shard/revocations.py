"""Ends the sessions of revoked nodes at a shard's broker, which the control plane does not reach.

An ACL only silences a session. As at the cloud's broker, the dynamic security plugin closes it:
it disconnects a user that it deletes.
"""

import json
import re
from dataclasses import replace
from pathlib import Path

from hetertrain_core.identity.acl_folder import ACL_FILE, AclFiles
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.transport.brokers.mosquitto import PLUGIN_TOPIC

_LOCKED_OUT = re.compile(r"^user (.+)\ntopic deny #$", re.MULTILINE)


def with_plugin_right(files: AclFiles, cell: str) -> AclFiles:
    """Return rights that also let a cell command its own broker's plugin."""
    return replace(files, acl=f"{files.acl}user {cell}\ntopic write {PLUGIN_TOPIC}\n")


def newly_locked_out(folder: Path, files: AclFiles) -> tuple[str, ...]:
    """Return the nodes that ``files`` lock out, and the ACL in a broker's folder does not.

    Raises:
        OSError: that ACL cannot be read.
    """
    path = folder / ACL_FILE
    if not path.exists():
        return ()  # The broker has never run.
    before = _LOCKED_OUT.findall(path.read_text("utf-8", errors="replace"))
    return tuple(sorted(set(_LOCKED_OUT.findall(files.acl)).difference(before)))


def disconnect(node: str) -> Outgoing:
    """Return the plugin's commands that end a node's sessions."""
    commands = [{"command": verb, "username": node} for verb in ("createClient", "deleteClient")]
    return Outgoing(PLUGIN_TOPIC, json.dumps({"commands": commands}).encode())
