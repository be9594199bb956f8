"""Makes Mosquitto enforce access rights, over the control topic of its dynamic security plugin.

A user is the common name of a certificate. It has a role of its own with literal topics, since the
plugin of Mosquitto 2.0 knows no ``%u``, and shares a role with each of its audiences. A role that
would not fit into a packet is split into several.

Measured with 2.0.11: The broker crashes if a role is deleted while a client still holds it, so
roles are deleted last. A login with a certificate ignores ``disableClient``, so whoever is expelled
is deleted. The plugin writes its whole file for each command, and the broker does nothing else
meanwhile; so a turn changes one user, and a revocation gets the next turn.
"""

import json
import queue
import secrets
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from enum import IntEnum
from itertools import count
from typing import Any

from hetertrain_cloud.control.broker.access import CONTROL, ORDERS, WATCHED, Rights
from hetertrain_core.base.errors import TransportError
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.brokers.mosquitto import PLUGIN_TOPIC

TOPIC = PLUGIN_TOPIC
RESPONSE_TOPIC = f"{TOPIC}/response"
PAGE = 50
ANSWER_SECONDS = 20.0
PACKET_BYTES = 1 << 18
"""No command is larger, whatever the broker would take."""
COMMAND_BYTES, RULE_BYTES = 512, 48
"""What JSON and MQTT add at most to a role's rules, and JSON to a rule's kind and topic."""
OWN_PREFIX, SHARED_PREFIX = "node-", "audience-"
"""Roles with other names, such as the control plane's own, are left alone."""
Command = dict[str, Any]
Rules = frozenset[tuple[str, str]]
"""Kind and topic of all that a role allows."""


class _Priority(IntEnum):
    REVOCATION = 0
    OTHER = 1


class _RefusedError(TransportError):
    """One command was refused; others may succeed."""


class _Turns:
    """A lock that goes to the most urgent of those who wait, and then to the earliest."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._waiting: set[tuple[_Priority, int]] = set()
        self._tickets = count()
        self.is_taken = False

    @contextmanager
    def take(self, priority: _Priority) -> Iterator[None]:
        with self._changed:
            ticket = priority, next(self._tickets)
            self._waiting.add(ticket)
            is_ours = self._changed.wait_for(
                lambda: not self.is_taken and min(self._waiting) == ticket, 2 * ANSWER_SECONDS
            )
            self._waiting.remove(ticket)
            if not is_ours:
                raise TransportError("the broker is still busy with earlier changes of rights")
            self.is_taken = True
        try:
            yield
        finally:
            with self._changed:
                self.is_taken = False
                self._changed.notify_all()


class DynamicSecurity:
    """Keeps the plugin's users and roles as they should be; any thread may call it."""

    def __init__(self, publish: Callable[[tuple[Outgoing, ...]], None]) -> None:
        """Send commands with ``publish``; give the connection's events to ``hear``."""
        self._publish = publish
        self._answers: queue.SimpleQueue[tuple[str, Command | TransportError]] = queue.SimpleQueue()
        self._reconciling = threading.Lock()
        self._turns = _Turns()
        self._applied_users: set[str] = set()
        self._applied_roles: set[str] = set()
        """What ``apply`` has changed since the running reconciliation began."""
        self._packet_bytes = PACKET_BYTES
        self._number = secrets.randbits(48)
        """Of the newest command; every administrator of the broker hears all answers."""
        self._has_answered = False
        """On this connection."""
        self._silence = ""
        """Why the last command got no answer; empty: it got one."""

    def hear(self, event: mqtt.Event) -> bool:
        """Take an event of the connection; True: it concerns nobody else. Never blocks."""
        match event:
            case mqtt.Received(topic, frame) if topic == RESPONSE_TOPIC:
                self.take(frame)
                return True
            case mqtt.Connected(packet_bytes_max):
                self._packet_bytes = min(PACKET_BYTES, packet_bytes_max or PACKET_BYTES)
                self._has_answered, self._silence = False, ""
            case mqtt.Disconnected(reason) if self._turns.is_taken:
                error = TransportError(f"the connection to the broker broke: {reason}")
                self._answers.put((str(self._number), error))
            case mqtt.Denied(_, reason, token) if token is not None:
                error = _RefusedError(f"{CONTROL} could not publish on {TOPIC}: {reason}")
                self._answers.put((str(token), error))
        return False

    def take(self, frame: bytes) -> None:
        """Take what the plugin answered."""
        try:
            (answer,) = json.loads(frame)["responses"]
            self._answers.put((answer["correlationData"], answer))
        except ValueError, KeyError, TypeError:
            return  # It answers somebody else.

    def reconcile(self, read: Callable[[], Mapping[str, Rights]]) -> int:
        """See ``BrokerAccess``. A change that is refused does not hold up the others."""
        with self._reconciling:
            with self._turns.take(_Priority.OTHER):
                self._applied_users.clear()
                self._applied_roles.clear()
                # Not in pages: a revocation between two would hide a user.
                listed = self._ask({"command": "listClients", "verbose": True})["data"]["clients"]
            users = {each["username"]: _held(each) for each in listed}
            changed, refusals = set(), []
            for user, commands in self._changes(read(), users):
                changed.add(user)
                try:
                    self._change(user, commands, users)
                except _RefusedError as error:
                    refusals.append(error)
                    self._applied_users.add(user)  # It may still hold roles that are to go.
            if refusals:
                raise refusals[0]
            return len(changed)

    def _changes(
        self, wanted: Mapping[str, Rights], users: Mapping[str, list[str]]
    ) -> Iterator[tuple[str, list[Command]]]:
        """Yield the commands of each turn, and whom they concern."""
        for user in sorted(users.keys() - wanted.keys() - {CONTROL}):
            yield user, [_delete(user)]
        found = dict(self._list_roles())
        unused = {role for role in found if role.startswith((OWN_PREFIX, SHARED_PREFIX))}
        audiences: dict[str, dict[str, Rules]] = {}
        for user, rights in sorted(wanted.items()):
            roles = self._own_roles(user, rights)
            commands = _set_roles(roles, found)
            for name, heard in rights.shared.items():
                if name not in audiences:
                    audiences[name] = self._shared_roles(name, heard)
                    if shared := _set_roles(audiences[name], found):
                        yield f"audience {name}", shared
                roles |= audiences[name]
            unused -= roles.keys()
            if commands := commands + _set_user(user, sorted(roles), users.get(user)):
                yield user, commands
        for role in sorted(unused - set(users.get(CONTROL, ()))):
            yield role.removeprefix(OWN_PREFIX), [{"command": "deleteRole", "rolename": role}]

    def _change(self, user: str, commands: list[Command], users: Mapping[str, list[str]]) -> None:
        """Carry out one turn of a reconciliation, unless ``apply`` has overtaken it."""
        is_revocation = commands == [_delete(user)]
        with self._turns.take(_Priority.REVOCATION if is_revocation else _Priority.OTHER):
            for command in commands:
                role = command.get("rolename")
                may_be_held = command["command"] == "deleteRole" and any(
                    role in users.get(each, ()) for each in self._applied_users
                )
                if not (user in self._applied_users or role in self._applied_roles or may_be_held):
                    self._ask(command)

    def apply(self, user: str, read: Callable[[], Rights | None]) -> None:
        """See ``BrokerAccess``."""
        is_revocation = read() is None
        if self._silence and not is_revocation:
            raise TransportError(self._silence)  # Reconciliation finds out when that is over.
        with self._turns.take(_Priority.REVOCATION if is_revocation else _Priority.OTHER):
            rights = read()
            self._applied_users.add(user)
            if rights is None:
                self._ask(_delete(user), may_be_missing=True)
            else:
                self._grant(user, rights)

    def disconnect(self, user: str) -> None:
        """End a user's sessions at a broker whose rights are not the plugin's.

        Raises:
            TransportError: the broker cannot be reached or refuses.
        """
        with self._turns.take(_Priority.REVOCATION):
            with suppress(_RefusedError):  # A crash, or another replica, may have left it there.
                self._ask({"command": "createClient", "username": user})
            self._ask(_delete(user), may_be_missing=True)

    def _grant(self, user: str, rights: Rights) -> None:
        roles = self._own_roles(user, rights)
        for name, heard in rights.shared.items():
            roles |= self._shared_roles(name, heard)
        self._applied_roles.update(roles)
        answers = [
            self._ask({"command": "getRole", "rolename": role}, may_be_missing=True)
            for role in roles
        ]
        found = dict(_rules_of(each["data"]["role"]) for each in answers if "data" in each)
        client = self._ask({"command": "getClient", "username": user}, may_be_missing=True)
        held = _held(client["data"]["client"]) if "data" in client else None
        for command in _set_roles(roles, found) + _set_user(user, sorted(roles), held):
            self._ask(command)

    def _own_roles(self, user: str, rights: Rights) -> dict[str, Rules]:
        rules = [("publishClientSend", topic) for topic in rights.publish]
        return _split(OWN_PREFIX + user, [*rules, *_hearing(rights.subscribe)], self._packet_bytes)

    def _shared_roles(self, audience: str, heard: frozenset[str]) -> dict[str, Rules]:
        return _split(SHARED_PREFIX + audience, _hearing(heard), self._packet_bytes)

    def _list_roles(self) -> Iterator[tuple[str, Rules]]:
        request, offset = {"command": "listRoles", "verbose": True, "count": PAGE}, 0
        while True:
            with self._turns.take(_Priority.OTHER):
                data = self._ask(request | {"offset": offset})["data"]
            yield from map(_rules_of, data["roles"])
            offset += len(data["roles"])
            if not data["roles"] or offset >= data["totalCount"]:
                return

    def _ask(self, command: Command, *, may_be_missing: bool = False) -> Command:
        """Send a command and return its answer.

        Raises:
            TransportError: no answer came in time, or the command was refused.
        """
        self._number += 1
        frame = json.dumps({"commands": [command | {"correlationData": str(self._number)}]})
        self._publish((Outgoing(TOPIC, frame.encode(), token=self._number),))
        what = " ".join(command[k] for k in ("command", "username", "rolename") if k in command)
        answer = self._await_answer(what)
        self._has_answered, self._silence = True, ""
        error = str(answer.get("error", ""))
        if error and not (may_be_missing and error.endswith("not found")):
            raise _RefusedError(f"the broker's dynamic security refused {what}: {error}")
        return answer

    def _await_answer(self, what: str) -> Command:
        deadline = time.monotonic() + ANSWER_SECONDS
        while True:
            try:
                mark, answer = self._answers.get(timeout=max(0.0, deadline - time.monotonic()))
            except queue.Empty:
                cause = (
                    "it answered earlier commands, so it is overloaded or hung"
                    if self._has_answered
                    else f"its dynamic security plugin is missing, or {CONTROL} may not use {TOPIC}"
                )
                self._silence = f"the broker did not answer {what} in {ANSWER_SECONDS:g} s: {cause}"
                raise TransportError(self._silence) from None
            if mark == str(self._number):
                if isinstance(answer, TransportError):
                    raise answer
                return answer


def initial_configuration() -> str:
    """Return the plugin's file for a new broker: only the control plane may do anything, and it may
    administer.
    """
    own = f"{TOPIC.rpartition('/')[0]}/#"
    acls = [("publishClientSend", topic) for topic in (own, *ORDERS)]
    for topic in (own, *WATCHED):
        acls += [(kind, topic) for kind in ("publishClientReceive", "subscribePattern")]
    nothing = {
        "publishClientSend": False,
        "publishClientReceive": False,
        "subscribe": False,
        "unsubscribe": True,
    }
    control = {"username": CONTROL, "roles": [{"rolename": CONTROL}]}
    role = {"rolename": CONTROL, "acls": _allow(acls)}
    return json.dumps(
        {"defaultACLAccess": nothing, "clients": [control], "roles": [role]}, indent=1
    )


def _split(name: str, rules: Iterable[tuple[str, str]], packet_bytes: int) -> dict[str, Rules]:
    """Spread rules over as few roles as fit into a packet each; no node's name has a colon."""
    parts: list[list[tuple[str, str]]] = [[]]
    num_bytes = COMMAND_BYTES
    for kind, topic in sorted(rules):
        size = len(kind) + len(topic) + RULE_BYTES
        if num_bytes + size > packet_bytes:
            parts.append([])
            num_bytes = COMMAND_BYTES
        parts[-1].append((kind, topic))
        num_bytes += size
    return {f"{name}:{i}" if i else name: frozenset(part) for i, part in enumerate(parts)}


def _set_roles(wanted: Mapping[str, Rules], found: Mapping[str, Rules]) -> list[Command]:
    # Last part first: a rule that a new job pushes into the next part is then never missing.
    return [
        {
            "command": "modifyRole" if role in found else "createRole",
            "rolename": role,
            "acls": _allow(sorted(rules)),
        }
        for role, rules in reversed(list(wanted.items()))
        if found.get(role) != rules
    ]


def _set_user(user: str, wanted: list[str], held: list[str] | None) -> list[Command]:
    verb = "createClient" if held is None else "modifyClient"
    roles = [{"rolename": role} for role in wanted]
    return [] if held == wanted else [{"command": verb, "username": user, "roles": roles}]


def _delete(user: str) -> Command:
    return {"command": "deleteClient", "username": user}


def _hearing(topics: Iterable[str]) -> Iterator[tuple[str, str]]:
    for topic in topics:
        yield "subscribePattern" if "+" in topic else "subscribeLiteral", topic
        yield "publishClientReceive", topic


def _allow(acls: list[tuple[str, str]]) -> list[Command]:
    return [{"acltype": kind, "topic": topic, "allow": True} for kind, topic in acls]


def _rules_of(role: Command) -> tuple[str, Rules]:
    acls = role.get("acls", [])
    rules = ((each["acltype"] if each.get("allow") else "deny", each["topic"]) for each in acls)
    return role["rolename"], frozenset(rules)


def _held(client: Command) -> list[str]:
    return sorted(each["rolename"] for each in client.get("roles", []))
