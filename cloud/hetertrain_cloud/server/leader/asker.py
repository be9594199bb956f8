"""The leader's part in fleet statistics: asks the vehicles that can be reached, and takes replies.

It has a thread of its own, so a slow key holder holds up no other upkeep. Whom it has asked is kept
in memory only: the next leader asks again, and a vehicle repeats its reply at no further cost.
"""

import math
import queue
import threading
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from sqlalchemy import select

from hetertrain_cloud.control.db.query_tables import Addressee, QueryRow
from hetertrain_cloud.control.db.room import Priority
from hetertrain_cloud.control.nodes.live import REPORT_SECONDS_MAX
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.control.queries import replies
from hetertrain_cloud.control.queries.last_versions import LastVersions
from hetertrain_cloud.control.queries.opening import ACTOR, QueryOpener
from hetertrain_cloud.control.queries.rules import shuffled
from hetertrain_core.base.errors import FrameError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.identity.signing import Check, Sign, check_signature, signed
from hetertrain_core.privacy.evaluation import Evaluation
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges import queries as wire
from hetertrain_core.protocol.frames import Message, pack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import NodeState

LOOK_SECONDS = 1.0
ASKED_PER_LOOK, TAKEN_PER_LOOK = 200, 500
REPLIES_MAX = 4096
"""Further ones are dropped, and asked for again."""
REPEAT_SECONDS, REPEAT_SECONDS_MAX = 45.0, 4 * 3600.0
"""The pause before a silent vehicle is asked again grows fourfold, until it reconnects."""
JOBLESS_MAX, JOBLESS_SECONDS = 100_000, 600.0


@dataclass(frozen=True, slots=True)
class LastAsked:
    """When a vehicle was last asked, through whose inbox, and how long it has to reply."""

    at: float
    route: str
    patience_seconds: float


class Asker:
    """One thread calls ``run``; the listener's calls ``hear``."""

    def __init__(
        self,
        plane: ControlPlane,
        publish: Callable[[tuple[Outgoing, ...]], None],
        sign: Sign,
        check: Check,
    ) -> None:
        self._plane, self._live, self._publish = plane, plane.live, publish
        self._sign, self._check, self._log = sign, check, get_logger(part="control")
        self._replies: queue.Queue[tuple[str, wire.Reply]] = queue.Queue(REPLIES_MAX)
        self._jobless: dict[str, tuple[str, float]] = {}
        """Vehicles at a gateway's own broker that are in no report: the gateway, and when."""
        self._waiting: dict[str, dict[str, LastAsked | None]] = {}
        """By a question's instance: the vehicles that have yet to reply, in random order."""
        self._term: int | None = None
        self._stopping = threading.Event()
        self._opener = QueryOpener(plane.stores, plane.key_holders)
        self._last_versions = LastVersions(plane.stores, plane.key_holders)

    def hear(self, topic: str, message: Message) -> bool:
        """Take what comes on a log topic; False: it is about something else."""
        match topic.removeprefix(f"{topics.ROOT}/").split("/"), message:
            case ["node", sender, "log"], wire.Reply() as reply:
                if self._plane.leadership.term is not None:
                    with suppress(queue.Full):
                        self._replies.put_nowait((sender, reply))
            case ["node", sender, "log"], NodeState() as state if self._may_relay(sender):
                self._jobless.pop(state.node, None)
                if state.is_online:
                    self._jobless[state.node] = sender, self._live.clock()
                if len(self._jobless) > JOBLESS_MAX:
                    del self._jobless[next(iter(self._jobless))]
            case _:
                return False
        return True

    def _may_relay(self, sender: str) -> bool:
        """After our start, a gateway's heartbeats may come before its report."""
        is_early = self._live.listens_seconds < REPORT_SECONDS_MAX
        return is_early or self._live.has_own_broker(sender)

    def stop(self) -> None:
        """End ``run``."""
        self._stopping.set()

    def run(self) -> None:
        """Work while this replica leads, until ``stop``."""
        while not self._stopping.wait(LOOK_SECONDS):
            try:
                with self._plane.database.room.claim(Priority.BOOKKEEPING):
                    self.tick()
            except Exception as error:  # the thread must outlive a database that comes and goes
                self._log.error("questions_failed", error=repr(error))

    def tick(self) -> None:
        """Do what is due."""
        term = self._plane.leadership.term
        if term != self._term:
            self._term, self._waiting = term, {}
            self._opener = QueryOpener(self._plane.stores, self._plane.key_holders)
            self._last_versions = LastVersions(self._plane.stores, self._plane.key_holders)
        if term is None:
            return
        with self._plane.leadership.fenced(term):
            self._take_replies()
            self._opener.tick()
            self._ask_all()
            self._last_versions.tick()

    def _take_replies(self) -> None:
        by_question: defaultdict[str, list[wire.Reply]] = defaultdict(list)
        routes = {}
        for _ in range(min(self._replies.qsize(), TAKEN_PER_LOOK)):
            sender, reply = self._replies.get_nowait()
            try:  # A gateway relays replies, so the topic proves nothing.
                check_signature(reply, "", "", self._check)
            except FrameError as error:
                self._log.warning("frame_refused", node=sender, reason=error.reason)
                continue
            by_question[reply.name].append(reply)
            routes[reply.node] = sender
        for name, heard in by_question.items():
            with self._plane.change(ACTOR) as change:
                settled = replies.store(change, name, heard)
                instance = select(QueryRow.instance).where(QueryRow.name == name)
                waiting = self._waiting.get(change.transaction.scalar(instance) or "", {})
            for reply in settled:
                waiting.pop(reply.node, None)
                if (report := replies.report_of(reply)) is not None:
                    taken = pack(wire.ReplyTaken(node=reply.node, plan=report.plan))
                    self._publish((Outgoing(topics.inbox(routes[reply.node]), taken),))

    def _ask_all(self) -> None:
        with self._plane.database.read() as transaction:
            found = list(transaction.scalars(select(QueryRow).where(QueryRow.state == "open")))
            before, self._waiting = self._waiting, {}
            for question in found:
                if (waiting := before.get(question.instance)) is None:
                    mine = (Addressee.question == question.name) & Addressee.report.is_(None)
                    nodes = transaction.scalars(select(Addressee.node).where(mine))
                    waiting = dict.fromkeys(shuffled(question.instance, nodes))
                self._waiting[question.instance] = waiting
        if not self._live.broker_error:
            for question in found:
                if question.instance in self._opener.confirmed:
                    self._ask(question, self._waiting[question.instance])

    def _ask(self, question: QueryRow, waiting: dict[str, LastAsked | None]) -> None:
        now, due, num_busy = self._live.clock(), [], 0
        definition, least, most = question.definition, REPEAT_SECONDS, REPEAT_SECONDS_MAX
        if isinstance(definition, Evaluation):
            least, most = least + definition.seconds, wire.EVALUATION_REPEAT_SECONDS
        for node, route in zip(waiting, self._routes(list(waiting), now), strict=True):
            attempt = waiting[node]
            if attempt is not None and attempt.route != route:
                attempt = waiting[node] = None
            if attempt is not None and now < attempt.at + attempt.patience_seconds:
                num_busy += now < attempt.at + least
            elif route:
                patience = least if attempt is None else 4 * attempt.patience_seconds
                due.append((node, LastAsked(now, route, min(patience, most))))
        # An answer beyond ``enough`` may come too late, and its ε would be spent for nothing.
        room = math.ceil(1.1 * question.enough) - question.answered - num_busy
        due.sort(key=lambda each: each[1].patience_seconds)
        assert question.plan is not None, "it is open"
        encoded = definition.encode()
        for node, attempt in due[: max(0, min(room, ASKED_PER_LOOK))]:
            asked = wire.Question(
                node=node, name=question.name, definition=encoded, plan=question.plan
            )
            frame = pack(signed(asked, "", "", self._sign))
            self._publish((Outgoing(topics.inbox(attempt.route), frame),))
            waiting[node] = attempt

    def _routes(self, nodes: list[str], now: float) -> list[str]:
        """Return in whose inbox each vehicle is reached, its own or a gateway's; empty: in none."""
        routes = []
        for node, (seen, is_online) in zip(nodes, self._live.presence(nodes), strict=True):
            if seen is not None and is_online:
                routes.append(seen.via or node)
            else:
                gateway, at = self._jobless.get(node, ("", now))
                is_there = now < at + JOBLESS_SECONDS and self._live.has_own_broker(gateway)
                routes.append(gateway if is_there else "")
        return routes
