"""Watches a running fleet from outside, over the same broker: the newest state of every node and
aggregator.
"""

import threading
import time
from collections.abc import Callable

from hetertrain_core.base.errors import FrameError, HetertrainError
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.reports import AggregatorStatus
from hetertrain_core.protocol.frames import unpack
from hetertrain_core.protocol.messages import NodeState
from hetertrain_core.transport import mqtt

POLL_SECONDS = 0.02


class Monitor:
    """A subscriber to states and statuses of one job; safe to read from any thread."""

    def __init__(self, host: str, port: int, job: str) -> None:
        self._job = job
        self._lock = threading.Lock()
        self._nodes: dict[str, NodeState] = {}
        self._statuses: dict[str, AggregatorStatus] = {}
        self._connection = mqtt.Connection(
            mqtt.Endpoint(host=host, port=port, client_id=f"{job}-monitor"),
            (topics.state(topics.ANY, job), topics.status(job, "+")),
            self._take,
        )
        self._connection.start()

    def __enter__(self) -> Monitor:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _take(self, event: mqtt.Event) -> None:
        if not isinstance(event, mqtt.Received):
            return
        try:
            message = unpack(event.frame)
        except FrameError:
            return  # The aggregators count foreign frames; a watcher only skips them.
        with self._lock:
            if isinstance(message, NodeState) and message.job == self._job:
                self._nodes[message.node] = message
            elif isinstance(message, AggregatorStatus) and message.job == self._job:
                self._statuses[message.cell] = message

    def nodes(self) -> dict[str, NodeState]:
        """Return the newest state of each node."""
        with self._lock:
            return dict(self._nodes)

    def statuses(self) -> dict[str, AggregatorStatus]:
        """Return the newest status of each aggregator by cell."""
        with self._lock:
            return dict(self._statuses)

    def stop(self) -> None:
        """Stop watching."""
        self._connection.stop()


def await_condition(condition: Callable[[], object], seconds: float, what: str) -> float:
    """Wait until a condition holds; return how many seconds that took.

    Raises:
        HetertrainError: it took too long.
    """
    began = time.monotonic()
    while not condition():
        if time.monotonic() > began + seconds:
            raise HetertrainError(f"{what} did not arrive within {seconds:g} s: see the logs")
        time.sleep(POLL_SECONDS)
    return time.monotonic() - began
