"""Access rights told to a plugin that answers as Mosquitto's does, and knows nothing else."""

from __future__ import annotations

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from paho.mqtt.client import topic_matches_sub

from hetertrain_cloud.control.broker import dynamic_security
from hetertrain_cloud.control.broker.access import (
    CONTROL,
    ORDERS,
    Rights,
    aggregator_rights,
    node_rights,
)
from hetertrain_cloud.control.broker.acl import cloud_acl
from hetertrain_cloud.control.broker.dynamic_security import DynamicSecurity, initial_configuration
from hetertrain_core.base.errors import TransportError
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.link_events import Outgoing
from tests.support.waiting import WAIT_SECONDS, wait_until

CAR = Rights(frozenset({"up/car"}), frozenset({"down/+"}))


class Plugin:
    """Users and roles in memory; who is expelled while a role is held, as in 2.0.11, breaks it."""

    def __init__(self) -> None:
        plain = json.loads(initial_configuration())
        self.clients = {each["username"]: each["roles"] for each in plain["clients"]}
        self.roles = {each["rolename"]: each["acls"] for each in plain["roles"]}
        self.asked: list[str] = []
        self.refused = ""
        """A user that cannot be created."""
        self.is_free = threading.Event()
        self.is_free.set()
        self.security = DynamicSecurity(self.publish)

    def publish(self, outgoing: tuple[Outgoing, ...]) -> None:
        for item in outgoing:
            commands = json.loads(item.frame)["commands"]
            answers = [self.answer(each) for each in commands]
            self.security.take(json.dumps({"responses": answers}).encode())

    def answer(self, each: dict[str, Any]) -> dict[str, Any]:
        name, user, role = each["command"], each.get("username"), each.get("rolename")
        answer = {"command": name, "correlationData": each["correlationData"]}
        self.asked.append(name)
        assert self.is_free.wait(WAIT_SECONDS)
        match name:
            case "createClient" if user == self.refused:
                answer["error"] = "Internal error"
            case "listClients":
                rows = [{"username": u, "roles": r} for u, r in self.clients.items()]
                answer["data"] = {"totalCount": len(rows), "clients": rows}
            case "listRoles":
                rows = [{"rolename": r, "acls": a} for r, a in self.roles.items()]
                answer["data"] = {"totalCount": len(rows), "roles": rows}
            case "getClient" if user in self.clients:
                answer["data"] = {"client": {"username": user, "roles": self.clients[user]}}
            case "getRole" if role in self.roles:
                answer["data"] = {"role": {"rolename": role, "acls": self.roles[role]}}
            case "createClient" | "modifyClient":
                assert all(each["rolename"] in self.roles for each in each["roles"])
                self.clients[user] = each["roles"]
            case "createRole" | "modifyRole":
                assert (role in self.roles) == (name == "modifyRole")
                self.roles[role] = each["acls"]
            case "deleteClient":
                del self.clients[user]
            case "deleteRole":
                holders = [u for u, rs in self.clients.items() if {"rolename": role} in rs]
                assert not holders, "the broker would crash"
                del self.roles[role]
            case _:
                answer["error"] = "not found"
        return answer


def test_rights_become_what_they_should_be_from_any_drift() -> None:
    plugin = Plugin()
    wanted = {f"car-{number}": CAR for number in range(60)}
    assert plugin.security.reconcile(lambda: wanted) == 60
    assert plugin.security.reconcile(lambda: wanted) == 0

    plugin.clients["intruder"] = [{"rolename": CONTROL}]
    plugin.clients["car-1"] = [{"rolename": CONTROL}]
    plugin.roles["node-car-2"] = []
    plugin.roles["node-gone"] = []
    del plugin.clients["car-3"], wanted["car-4"]

    assert plugin.security.reconcile(lambda: wanted) == 6
    assert plugin.clients.keys() == wanted.keys() | {CONTROL}
    assert plugin.clients["car-1"] == [{"rolename": "node-car-1"}]
    assert plugin.roles.keys() == {f"node-{name}" for name in wanted} | {CONTROL}
    assert plugin.security.reconcile(lambda: wanted) == 0


def test_who_is_revoked_during_a_reconciliation_stays_revoked() -> None:
    plugin = Plugin()
    plugin.security.apply("car-1", lambda: CAR)

    def read() -> dict[str, Rights]:
        stale = {"car-1": CAR, "car-2": CAR}
        plugin.security.apply("car-1", lambda: None)
        return stale

    plugin.security.reconcile(read)
    assert plugin.clients.keys() == {"car-2", CONTROL}


def test_nothing_is_ever_taken_from_the_control_planes_own_rights() -> None:
    plugin = Plugin()
    plugin.roles[CONTROL].append({"acltype": "subscribeLiteral", "topic": "more", "allow": True})
    before = list(plugin.roles[CONTROL])
    assert plugin.security.reconcile(dict) == 0
    assert (plugin.clients.keys(), plugin.roles[CONTROL]) == ({CONTROL}, before)


def test_a_reconciliation_revokes_first_and_goes_on_after_a_refusal() -> None:
    plugin = Plugin()
    plugin.clients["stolen"], plugin.refused = [], "car-1"
    with pytest.raises(TransportError, match="createClient car-1: Internal error"):
        plugin.security.reconcile(lambda: {"car-1": CAR, "car-2": CAR})
    assert plugin.asked[:2] == ["listClients", "deleteClient"]
    assert plugin.clients.keys() == {"car-2", CONTROL}


def test_a_revocation_overtakes_the_enrolments_that_wait() -> None:
    plugin = Plugin()
    plugin.clients["stolen"] = []
    plugin.is_free.clear()
    waiting = plugin.security._turns._waiting
    with ThreadPoolExecutor(5) as pool:
        for number in range(4):
            pool.submit(plugin.security.apply, f"car-{number}", lambda: CAR)
        wait_until(lambda: len(waiting) == 3, "the enrolments")
        pool.submit(plugin.security.apply, "stolen", lambda: None)
        wait_until(lambda: len(waiting) == 4, "the revocation")
        plugin.is_free.set()
    assert plugin.asked[: plugin.asked.index("deleteClient")].count("createClient") == 1


def test_a_role_that_was_given_during_a_reconciliation_is_not_deleted() -> None:
    plugin = Plugin()

    def read() -> dict[str, Rights]:
        rights = Rights(CAR.publish, CAR.subscribe, {"north": frozenset({"down/north"})})
        plugin.security.apply("car-1", lambda: rights)
        return {}

    plugin.security.reconcile(read)
    assert plugin.roles.keys() == {"node-car-1", "audience-north", CONTROL}


def test_only_a_broker_that_never_answered_is_said_to_lack_the_plugin(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(dynamic_security, "ANSWER_SECONDS", 0.01)
    with pytest.raises(TransportError, match="plugin is missing"):
        DynamicSecurity(lambda _: None).reconcile(dict)
    plugin = Plugin()
    plugin.security.reconcile(dict)
    monkeypatch.setattr(plugin, "answer", lambda _: {})
    with pytest.raises(TransportError, match="overloaded or hung"):
        plugin.security.reconcile(dict)


def test_a_gateway_may_publish_versions_to_its_own_cell_only() -> None:
    rights = node_rights("edge-1", "edge", ["job"])
    versions = {topic for topic in rights.publish if "/down/" in topic}
    assert versions == {topics.down("job", "edge-1", topics.ANY)}


def test_an_aggregator_may_not_publish_the_control_planes_orders() -> None:
    assert aggregator_rights().publish & set(ORDERS) == {topics.inbox(topics.ANY)}


def test_the_control_plane_has_no_access_to_updates_or_versions():
    rules = cloud_acl(None).split("user control\n")[1].split("user ")[0].splitlines()

    def reaches(topic):
        return any(topic_matches_sub(r.split()[-1], topic) for r in rules if r.startswith("topic"))

    assert reaches(topics.order("job"))
    assert not reaches(topics.up("job", "cloud", "t2", "car"))
    assert not reaches(topics.down("job", "cloud", "t2"))
