"""Finds out whether a Mosquitto has loaded the newest ACL file, and ends sessions there.

Somebody else installs the file: the supervisor, or ``hetertrain broker renew``. Only the broker's
own behaviour counts as evidence: the file lets the control plane publish on a topic that has the
file's digest in its name, so a PUBACK says whether those rights are in force.

An ACL silences a session, and the revocation list refuses the next one, but neither disconnects.
The dynamic security plugin does, for a user that it deletes; it is loaded for that alone.
"""

import queue
import threading
import time
from collections.abc import Callable, Mapping
from itertools import count
from math import inf

from hetertrain_cloud.control.broker.access import Rights
from hetertrain_cloud.control.broker.acl import FleetRights, mark
from hetertrain_cloud.control.broker.acl_source import AclSource
from hetertrain_cloud.control.broker.dynamic_security import DynamicSecurity
from hetertrain_core.base.errors import TransportError
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.transport import mqtt

CONFIRM_SECONDS = 15.0
"""How long a revocation waits for the broker; the API's clients wait for 20 s."""
NEW_JOB_SECONDS = 3.0
"""How long vehicles are not told of a new job whose rights are not in force."""
ASK_SECONDS, CHECK_SECONDS = 0.1, 30.0
"""How often the broker is asked while somebody waits, and while nothing changes."""
LATE_SECONDS = 120.0
"""Members of jobs wait for the next reload, but not for so long."""
WIDEN_SECONDS = 10.0
NOT_LOADED = (
    "it has not loaded the newest ACL file; check that `hetertrain broker renew --every-seconds` "
    "runs beside it, and that it uses broker_cfg/mosquitto.conf"
)
_FIRST_TOKEN = 1 << 52
"""Above the tokens of the plugin's commands."""


class AclAccess:
    """A ``BrokerAccess`` for an ACL file; any thread may call ``apply``, and one the rest."""

    def __init__(self, source: AclSource, publish: Callable[[tuple[Outgoing, ...]], None]) -> None:
        """Ask the broker with ``publish``; give the connection's events to ``hear``."""
        self._source, self._publish = source, publish
        self._plugin = DynamicSecurity(publish)
        self._tokens = count(_FIRST_TOKEN)
        self._asked: dict[int, queue.SimpleQueue[bool | TransportError]] = {}
        self._is_enforcing = threading.Event()
        """On this connection, the broker has refused what no ACL of ours allows."""
        self._confirmed: FleetRights | None = None
        self._wanted: FleetRights | None = None
        self._check_at = self._widen_at = -inf
        self._wanted_at = self._urgent_at = inf
        """Since when the newest rights, and urgent ones, have been waited for."""
        self._widened: set[str] = set()
        self._was_closed = False
        """The broker may have run with its first ACL file, which gives no node any rights."""

    def hear(self, event: mqtt.Event) -> bool:
        """Take an event of the connection; True: it concerns nobody else. Never blocks."""
        match event:
            case mqtt.Delivered(token) | mqtt.Denied(token=int(token)) if token >= _FIRST_TOKEN:
                if (answers := self._asked.get(token)) is not None:
                    answers.put(isinstance(event, mqtt.Delivered))
                return True
            case mqtt.Disconnected(reason):
                self._is_enforcing.clear()
                self._check_at = -inf
                for answers in list(self._asked.values()):
                    answers.put(TransportError(f"the connection to the broker broke: {reason}"))
        return self._plugin.hear(event)

    def apply(self, user: str, read: Callable[[], Rights | None]) -> None:
        """See ``BrokerAccess``. It does not wait for a vehicle's place in jobs with labels."""
        del read
        if not self._await_urgent(self._source.rights(is_exact=True), CONFIRM_SECONDS):
            raise TransportError(NOT_LOADED)
        if user in self._source.rights().locked_out:
            self._plugin.disconnect(user)

    def reconcile(self, read: Callable[[], Mapping[str, Rights]]) -> int:
        """See ``BrokerAccess``; return 1 if the broker has loaded a change. It is cheap: call it
        each second, and then ``take_widened``.
        """
        del read
        now, before, wanted = time.monotonic(), self._wanted, self._source.rights()
        confirmed, self._wanted = self._confirmed, wanted
        is_same = confirmed is not None and confirmed.digest == wanted.digest
        if is_same and now < self._check_at:
            return 0
        if before is not None and _jobs(wanted) - _jobs(before):
            self._await_urgent(wanted, NEW_JOB_SECONDS)
        if not self._is_loaded(wanted.digest):
            is_new = before is None or before.digest != wanted.digest
            self._wanted_at = now if is_new else min(self._wanted_at, now)
            self._note_late(wanted, now)
            return 0
        self._widened |= wanted.widened_since(confirmed or FleetRights())
        # Those whose revocation was not confirmed in time, or was another replica's.
        for user in sorted(wanted.locked_out - (confirmed or wanted).locked_out):
            self._plugin.disconnect(user)
        self._confirmed, self._check_at = wanted, now + CHECK_SECONDS
        self._wanted_at = self._urgent_at = inf
        self._widen_at = now + WIDEN_SECONDS
        return int(not is_same)

    def take_widened(self) -> set[str]:
        """Return the jobs whose order must be sent again: Mosquitto withholds a retained message
        from a subscriber without the right to it, and does not make up for that later.
        """
        widened, self._widened = self._widened, set()
        return widened

    def take_opened(self) -> bool:
        """Tell once that the broker has loaded rights after it may have had none: the nodes that
        were connected meanwhile have missed their assignments too.
        """
        is_opened = self._was_closed and self._urgent_at == inf
        self._was_closed &= not is_opened
        return is_opened

    def _note_late(self, wanted: FleetRights, now: float) -> None:
        # While nodes keep enrolling, the broker loads files that are never the newest.
        if now >= self._widen_at:
            self._widen_at = now + WIDEN_SECONDS
            self._widened |= wanted.widened_since(self._confirmed or FleetRights())
        has_urgent = self._is_loaded(wanted.urgent_digest)
        self._was_closed |= self._confirmed is None and not has_urgent
        self._urgent_at = inf if has_urgent else min(self._urgent_at, now)
        if now >= min(self._urgent_at + CONFIRM_SECONDS, self._wanted_at + LATE_SECONDS):
            raise TransportError(NOT_LOADED)

    def _await_urgent(self, wanted: FleetRights, seconds: float) -> bool:
        deadline = time.monotonic() + seconds
        while not self._is_loaded(wanted.urgent_digest):
            if time.monotonic() >= deadline:
                self._urgent_at = min(self._urgent_at, deadline - seconds)
                return False
            time.sleep(ASK_SECONDS)
            wanted = self._source.rights()  # The broker may skip to something newer.
        return True

    def _is_loaded(self, digest: str) -> bool:
        if not self._is_enforcing.is_set():
            if self._may_publish(mark("nobody")):
                raise TransportError("it enforces no ACL file: see broker_cfg/mosquitto.conf")
            self._is_enforcing.set()
        return self._may_publish(mark(digest))

    def _may_publish(self, topic: str) -> bool:
        token = next(self._tokens)
        answers = self._asked[token] = queue.SimpleQueue()
        try:
            self._publish((Outgoing(topic, b"", token=token),))
            answer = answers.get(timeout=CONFIRM_SECONDS)
        except queue.Empty:
            raise TransportError(f"the broker did not answer in {CONFIRM_SECONDS:g} s") from None
        finally:
            del self._asked[token]
        if isinstance(answer, TransportError):
            raise answer
        return answer


def _jobs(rights: FleetRights) -> set[str]:
    return {*rights.open_jobs, *rights.labelled_jobs}
