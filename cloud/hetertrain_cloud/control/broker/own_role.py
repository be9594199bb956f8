"""Completes the control plane's own role at a broker with dynamic security.

The role is stored data: the plugin's file keeps the rules of the release that set the broker up.
"""

import json

from hetertrain_cloud.control.broker.access import CONTROL, WATCHED
from hetertrain_cloud.control.broker.dynamic_security import TOPIC, initial_configuration
from hetertrain_core.protocol.link_events import Outgoing


def complete_role(denied: str) -> tuple[Outgoing, ...]:
    """Return what to publish after the broker has denied us a topic: all rules that a new broker
    gives us. It refuses those that it has, and disconnects us, so that we subscribe again.
    """
    if denied not in WATCHED:
        return ()
    (role,) = json.loads(initial_configuration())["roles"]
    commands = [{"command": "addRoleACL", "rolename": CONTROL} | rule for rule in role["acls"]]
    return (Outgoing(TOPIC, json.dumps({"commands": commands}).encode()),)
