"""Both ends of what passes between a follower and the leader.

Every replica hears the whole fleet, so that its API can answer. Only the leader writes that down.
"""

import math
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager

from hetertrain_cloud.control.db.tables import LeaderRequest, Node
from hetertrain_cloud.control.nodes.events import Event
from hetertrain_cloud.control.nodes.release_news import HeardState
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.control.replicas import leader_requests as requests
from hetertrain_cloud.control.replicas.leadership import NotLeaderError
from hetertrain_core.base.logging import get_logger

SETTLE_SECONDS = 5.0
"""A connection that has worked for this long is taken to have sent what was queued."""
NEWS_SECONDS = 60.0
"""Verdicts on releases are kept for at least this long, in case the leader has not stored them."""
SWEEP_SECONDS, RETRY_SECONDS = 60.0, 1.0
THREADS = 8


class Follower:
    """What the upkeep thread does while another replica leads."""

    def __init__(self, plane: ControlPlane) -> None:
        self._plane = plane
        self._is_changed = False
        self._last_term = 0
        self._deposed_at: float | None = None
        self._news: dict[str, list[HeardState]] = {}
        self._news_at = time.monotonic()

    def begin_term(self, term: int) -> None:
        """Begin to lead. What we have noticed so far is kept only if nobody else has led since."""
        last_term, self._last_term = self._last_term, term
        if term != last_term + 1:
            self._plane.follow_jobs_anew()
            self._drop_noticed()

    def note_deposed(self) -> None:
        """Note that our term has ended without our doing."""
        self._deposed_at = time.monotonic()

    def tick(self, *, is_changed: bool, is_last: bool = False) -> None:
        """Pass on to the leader what only we know; a failed call can be repeated."""
        plane, live, now = self._plane, self._plane.live, time.monotonic()
        self._is_changed |= is_changed
        if self._is_changed:
            requests.tell(plane.database, requests.CHANGED)
            self._is_changed = False
        if self._deposed_at is not None and (
            is_last or min(now - self._deposed_at, live.listens_seconds) >= SETTLE_SECONDS
        ):
            requests.tell(plane.database, requests.RESEND)
            self._deposed_at = None
        leaders = {member.name for member in plane.leadership.members() if member.is_leader}
        if not leaders - {plane.leadership.name}:  # The database may be away, and we lead next.
            self._news_at = now
            return
        self._drop_noticed()
        if now - self._news_at >= NEWS_SECONDS:
            live.release_news.forget(self._news)
            self._news, self._news_at = live.release_news.peek(), now

    def _drop_noticed(self) -> None:
        """Forget what another leader has heard as well."""
        live = self._plane.live
        live.note_silent()
        live.pop_unsaved()
        live.pop_reports()
        live.job_news.forget(live.job_news.peek())
        for event in live.events.pop_due(live.clock(), is_last=True):
            if event.kind == requests.RENEWED:  # Of a request to our API, not of a heartbeat.
                requests.tell(self._plane.database, requests.RENEWED, event.node, event.text)


class RequestDesk:
    """Serves followers while we lead, on threads of its own: a revocation waits for no grant."""

    def __init__(self, plane: ControlPlane, stopping: threading.Event) -> None:
        self._plane, self._stopping = plane, stopping
        self._swept_at = -math.inf
        self._granting = ThreadPoolExecutor(THREADS, "granting")
        self._revoking = ThreadPoolExecutor(THREADS, "revoking")
        self._begun: dict[str, Future[None]] = {}
        self.num_resends = 0
        """How often a former leader has asked for everything to be sent again."""

    def run(self) -> None:
        """Serve until stopped. Without a shared database there are no followers to serve."""
        if not self._plane.database.is_shared:
            return
        seconds = requests.POLL_SECONDS_MAX
        while not self._stopping.wait(seconds):
            seconds = min(1.2 * seconds, requests.POLL_SECONDS_MAX)
            if (term := self._plane.leadership.term) is None:
                continue
            with _outliving(), self._plane.leadership.fenced(term):
                if self.serve(term):  # More is likely to follow, as from a bulk action.
                    seconds = requests.POLL_SECONDS_MIN
        for pool in (self._granting, self._revoking):
            pool.shutdown(wait=False, cancel_futures=True)

    def serve(self, term: int) -> bool:
        """Begin to carry out what waits; False: there is nothing new."""
        database = self._plane.database
        if time.monotonic() - self._swept_at >= SWEEP_SECONDS:
            self._swept_at = time.monotonic()
            requests.forget_abandoned(database)
        self._begun = {key: work for key, work in self._begun.items() if not work.done()}
        found = requests.waiting(database, self._begun.keys())
        for request in found:
            if request.kind != requests.ACCESS:
                self._take(request)
                continue
            with database.read() as transaction:
                node = transaction.get_one(Node, request.node)
            pool = self._granting if node.state == "active" else self._revoking
            self._begun[request.key] = pool.submit(self._update_access, term, request, node)
        return bool(found)

    def _take(self, request: LeaderRequest) -> None:
        plane = self._plane
        # Removed first: a follower that finds the same request waiting adds no second one.
        requests.settle(plane.database, request)
        if request.kind == requests.RENEWED:
            event = Event(request.node, request.kind, request.text, plane.live.clock())
            plane.live.events.add(event)
        else:
            self.num_resends += request.kind == requests.RESEND
            plane.access_changed.set()

    def _update_access(self, term: int, request: LeaderRequest, node: Node) -> None:
        plane = self._plane
        with _outliving(), plane.leadership.fenced(term):
            plane.leadership.check()
            problem = plane.update_access(node)
            requests.settle(plane.database, request, "" if problem is None else problem.detail)


@contextmanager
def _outliving() -> Iterator[None]:
    """Survive a failure; its request stays in the database, for us or the next leader."""
    try:
        yield
    except NotLeaderError:
        pass
    except Exception as error:  # the thread must outlive a database that comes and goes
        get_logger(part="control").error("request_not_served", error=repr(error))
        time.sleep(RETRY_SECONDS)
