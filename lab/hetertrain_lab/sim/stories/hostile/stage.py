"""Runs an agent, a gateway or a cell as it is, in this thread and in virtual time. Only what would
leave the process is replaced: broker, trainer, control plane, and the disk's threads.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from math import inf
from multiprocessing.connection import Connection, Pipe
from queue import SimpleQueue
from typing import Any, Literal, cast

from hetertrain_core.base.errors import FrameError
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.link.host import Host
from hetertrain_core.link.service import Mailbox, Stop
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.description import ModelDescription
from hetertrain_core.protocol.frames import Message, unpack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import TrainCommand, Trained
from hetertrain_core.storage.writer import DiskJob, Done, Writer, WriterThreads
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.pipes.pipe import TrainerEnd, TrainerReady
from hetertrain_lab.sim.invariants import ViolationError

Side = Literal["north", "south"]
TURNS_MAX = 2000
"""Of a node's loop between two steps of a script: more is a busy loop."""
THREAD_SECONDS = 60.0


@dataclass(frozen=True, slots=True)
class Sent:
    """A frame for the node, from its cloud (north) or from a vehicle of its cell (south)."""

    side: Side
    topic: str
    frame: bytes


Script = Iterator[Sent | float]
"""Frames, and seconds that pass. Each step waits until the node has nothing left to do."""


class Surroundings(Host):
    """What a node finds around itself."""

    def __init__(self) -> None:
        self.now = 1000.0
        self.script: Script = iter(())
        self.is_over = False
        self.said: deque[tuple[str, Message]] = deque(maxlen=256)
        """The last messages that the node has published, with their topics."""
        self.counts: Counter[str] = Counter()
        """All of them, by kind."""
        self.links: dict[Side, Callable[[mqtt.Event], None]] = {}
        self.trainer: Trainers | None = None
        self._queue: SimpleQueue[Any] = SimpleQueue()
        self._turns = 0

    def monotonic(self) -> float:
        """Return the virtual time in seconds."""
        self.now += 1e-6  # A poll ends only once its deadline has passed.
        return self.now

    def sleep(self, seconds: float) -> None:
        """Let virtual time pass."""
        self.now += seconds

    def new_mailbox(self) -> Mailbox[Any]:
        """Return a mailbox that plays the script whenever it is empty."""
        self._queue = SimpleQueue()
        return _Mailbox(self._queue.put, self._next_event)

    def new_writer(self, put: Callable[[Done], None]) -> Writer:
        """Return a writer that works in the caller's thread."""
        return _Writer(put)

    def new_connection(
        self,
        endpoint: mqtt.Endpoint,
        subscriptions: tuple[str, ...],
        on_event: Callable[[mqtt.Event], None],
        **_options: object,
    ) -> mqtt.Connection:
        """Return a link to the script."""
        del subscriptions  # A hostile broker delivers on any topic.
        return cast("mqtt.Connection", _Link(self, endpoint, on_event))

    def _next_event(self, until: float) -> object:
        self._turns += 1
        if self._turns > TURNS_MAX:
            raise ViolationError("its loop does not come to rest")
        if self.trainer is not None and self.trainer.speak():
            self._await_trainer()
        if not self._queue.empty():
            return self._queue.get()
        if not until > self.now:
            self.now += 0.001
            return None
        self._turns = 0
        match next(self.script, None):
            case None:
                self.is_over = True
                return Stop()
            case Sent(side, topic, frame):
                if side in self.links:
                    self.links[side](mqtt.Received(topic, frame))
            case seconds:
                self.now += seconds
                if self.trainer is not None:
                    self.trainer.may_report = True
        return None if self._queue.empty() else self._queue.get()

    def _await_trainer(self) -> None:
        """Wait for the agent's thread that reads the pipe, so that a seed decides the order."""
        events = [self._queue.get(timeout=THREAD_SECONDS)]
        while not isinstance(getattr(events[-1], "what", None), TrainerReady | Trained):
            events.append(self._queue.get(timeout=THREAD_SECONDS))
        for event in events:
            self._queue.put(event)


class _Mailbox(Mailbox[object]):
    def __init__(self, put: Callable[[object], None], take: Callable[[float], object]) -> None:
        super().__init__()
        self._put, self._take = put, take

    def put(self, event: object) -> None:
        self._put(event)

    def take(self, until: float) -> object:
        return self._take(until)

    def stop_on_signals(self) -> None:
        pass


class _Writer(WriterThreads):
    def run(self, job: DiskJob) -> None:
        done, self._done[job] = job.perform(), None
        self._put(done)


class _Link:
    """Stands for ``mqtt.Connection``."""

    bytes_up = bytes_down = 0

    def __init__(
        self, stage: Surroundings, endpoint: mqtt.Endpoint, put: Callable[[mqtt.Event], None]
    ) -> None:
        self._stage, self._put = stage, put
        self._side: Side = "south" if endpoint.client_id.endswith("-south") else "north"

    def start(self) -> None:
        self._stage.links[self._side] = self._put
        self._put(mqtt.Connected())

    def stop(self) -> None:
        self._stage.links.pop(self._side, None)

    def resubscribe(self, _subscriptions: tuple[str, ...]) -> None:
        pass

    def publish(self, outgoing: tuple[Outgoing, ...]) -> None:
        for each in outgoing:
            if set("+#\0") & set(each.topic):
                raise ViolationError(f"it publishes on {each.topic!r:.100}")
            if each.topic.startswith(topics.ROOT):
                try:
                    self._stage.said.append((each.topic, said := unpack(each.frame)))
                    self._stage.counts[type(said).__name__] += 1
                except FrameError as error:
                    if not each.topic.endswith("/log"):  # There, a gateway relays unread frames.
                        raise ViolationError(f"it says what nobody reads: {error}") from error
            if each.token is not None:
                self._put(mqtt.Delivered(each.token))


class Trainers:
    """A ``TrainerSource`` whose trainer answers an order whenever time has passed."""

    patience_seconds = load_seconds = inf

    def __init__(self, layout: ParameterLayout) -> None:
        self.may_report = False
        self._layout = layout
        self._end: TrainerEnd | None = None
        self._command: TrainCommand | None = None
        self._is_new = False

    def start(self) -> Connection:
        """Start one; return the agent's end of its pipe."""
        self.stop()
        ours, theirs = Pipe()
        self._end, self._is_new = TrainerEnd(theirs, self._layout.size), True
        return ours

    def speak(self) -> bool:
        """Take orders; return whether the trainer has said something."""
        end, layout = self._end, self._layout
        try:
            if end is not None and self._is_new:
                self._is_new, described = False, ModelDescription(layout).to_bytes()
                sizes: dict[str, Any] = {"examples": 10, "size": layout.size}
                end.ready(
                    TrainerReady(layout=layout.digest, label="", description=described, **sizes)
                )
                return True
            while end is not None and end.poll():
                if isinstance(said := end.receive(), TrainCommand):
                    self._command = said
        except EOFError, OSError:
            self.stop()
        if self._end is None or self._command is None or not self.may_report:
            return False
        command, self._command, self.may_report = self._command, None, False
        self._end.vector[:] += 0.01
        self._end.report(Trained(steps=command.steps, seconds=0.25, loss=1.0, integers=(1,)))
        return True

    def stop(self) -> None:
        """End the trainer."""
        if self._end is not None:
            self._end.close()
        self._end = self._command = None

    kill = stop

    def ending(self) -> str:
        """Say how it ended."""
        return "it was stopped"

    def count_cpu_seconds(self) -> float:
        """It takes none."""
        return 0.0

    def pause(self) -> None:
        """Do nothing: it rests between orders anyway."""

    resume = pause
