"""What the agent and the simulator ask of a vehicle's driver, and what that asks of a trainer."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Protocol

from hetertrain_core.base.errors import StoreError
from hetertrain_core.base.logging import Logger
from hetertrain_core.codec.payload import Memory
from hetertrain_core.link.uplink.uplink import Heard, Uplink
from hetertrain_core.link.upstream import Link, Upstream
from hetertrain_core.protocol.messages import Assignment, TrainCommand, Trained
from hetertrain_core.storage.store import Store
from hetertrain_core.storage.writer import Done, Writer
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.pipes.pipe import TrainerReady
from hetertrain_vehicle.rules.permission import Circumstances
from hetertrain_vehicle.worker.trainer_slot import TrainerSlot

NO_JOB = "no_job"
"""What a vehicle does that waits for one."""


class TrainerPort(Protocol):
    """What the driver asks of a trainer; its answers come back through ``trained``."""

    def command(self, command: TrainCommand, vector: Memory) -> None:
        """Begin to train ``vector``, which is the trainer's until it reports; never blocks."""

    def interrupt(self) -> None:
        """Stop at the next step boundary."""

    def rest(self) -> None:
        """Stop where it is, in the middle of a step where that is possible."""

    def resume(self) -> None:
        """Go on from there."""


class Driver(ABC):
    """One vehicle in one job, driven by events and time: no thread, clock or socket.

    Call ``await_trainer`` and ``recover`` first, ``keep_progress`` and ``close`` last, and ``tick``
    by ``wakes_at``. ``now`` is in seconds of a monotonic clock. Each kind of job builds its own
    heartbeat, so that a field added to a plain job's cannot leave a private vehicle.
    """

    slot: TrainerSlot
    """What the trainer is doing."""

    def __init__(
        self, uplink: Uplink, store: Store, link: Link, trainer: TrainerPort, log: Logger
    ) -> None:
        self.uplink, self.store, self._trainer, self._log = uplink, store, trainer, log
        self.upstream = Upstream(uplink, link, self._on_message, log, store)
        self.job_rules: tuple[tuple[str, ...], tuple[str, ...]] = ((), ())
        """When the job lets a vehicle train, and use its link."""
        self.on_order: Callable[[Assignment], None] = lambda _order: None
        """Takes what the control plane wants of the vehicle."""
        self.circumstances = Circumstances()
        """What goes out with the next heartbeat."""
        self.parameters = ""
        """The job's parameters in the newest version, as JSON; empty: they are not known."""
        self.needs_driver_switch = False
        """The job has turned out to be of the other kind, which the vehicle would take."""

    @property
    def refusal(self) -> str:
        """Why the vehicle has nothing more to add to the job; empty: it may have."""
        return ""

    @property
    def shown_cpu_seconds(self) -> float | None:
        """The CPU time that budgets are to count; None: what was measured."""
        return None

    @property
    @abstractmethod
    def num_updates(self) -> int:
        """How many updates or reports it has made since its start."""

    @property
    @abstractmethod
    def rests(self) -> bool:
        """Whether no trainer is to be started now."""

    @property
    @abstractmethod
    def is_idle(self) -> bool:
        """Whether no order for a trainer can come before the job starts again. It ``rests``."""

    @property
    @abstractmethod
    def awaits_aggregator(self) -> bool:
        """Whether the vehicle could work, and nobody in its cell has answered."""

    @property
    @abstractmethod
    def wakes_at(self) -> float:
        """When to call ``tick``, if nothing happens before."""

    @abstractmethod
    def recover(self, now: float, writer: Writer | None = None) -> None:
        """Resume from the store, which ``writer`` writes from now on; None: ``tick`` does."""

    @abstractmethod
    def permit(self, refusal: str, now: float) -> None:
        """Train only while ``refusal``, of rules and budgets, is empty."""

    @abstractmethod
    def await_code(self, has_code: bool, now: float) -> None:
        """Rest until the task's code has come."""

    def may_move(self, now: float) -> bool:  # noqa: ARG002
        """Tell whether a change of cell is worth its bytes now."""
        return True

    @abstractmethod
    def move(self, cell: str, now: float) -> None:
        """Switch to another cell's aggregator."""

    @abstractmethod
    def handle(self, event: mqtt.Event, now: float) -> None:
        """Handle an event of the link; raises ``TransportError`` if that has ended for good."""

    def written(self, done: Done, now: float) -> None:
        """Learn from the writer how a job for the disk ended."""
        try:
            self.store.take(done, now)
        except StoreError as error:
            self._not_written(error, now)

    def _commit(self, now: float) -> None:
        try:
            self.store.commit(now)
        except StoreError as error:
            self._not_written(error, now)

    def _not_written(self, error: StoreError, _now: float, /) -> None:
        """Go on without the disk. A private job's store has only the note of the last turn."""
        self._log.error("store_failed", error=str(error))

    @abstractmethod
    def tick(self, now: float) -> None:
        """Do what is due."""

    def notice(self, now: float) -> None:
        """Have news go out soon: a resting vehicle's next heartbeat may be minutes away."""
        self.report()
        self.upstream.apply(self.uplink.tick(now), now)

    @abstractmethod
    def report(self) -> None:
        """Bring the next heartbeat up to date."""

    @abstractmethod
    def introduce(self, trainer: TrainerReady) -> None:
        """Learn from the first trainer that is ready what its task is."""

    @abstractmethod
    def trainer_replaced(self, now: float) -> None:
        """A trainer is ready for orders."""

    @abstractmethod
    def trainer_failed(self, reason: str, now: float, *, unredacted: str = "") -> None:
        """There is no trainer for a while. ``reason`` quotes no data. ``unredacted`` is the same
        with an exception's whole message, which leaves the vehicle only with ``share_log``.
        """

    @abstractmethod
    def trainer_released(self) -> None:
        """An idle trainer is ending: it may still report, and takes no more orders."""

    @abstractmethod
    def trained(self, report: Trained, now: float) -> None:
        """Handle the trainer's answer to an order."""

    def close(self, now: float) -> None:
        """Write what is left, and close the store."""
        try:
            self.store.close(now)
        except StoreError as error:
            self._log.error("store_failed", error=str(error))

    @abstractmethod
    def _on_message(self, event: Heard, now: float) -> None:
        """Handle what the aggregator or the control plane has sent."""

    # Only one kind of job needs each of the rest.

    def await_trainer(self) -> None:  # noqa: B027
        """There is no trainer yet."""

    def learn_layout(self, digest: str, size: int) -> None:  # noqa: B027
        """Learn the model that the task builds without data."""

    def data_changed(self, examples: int, stamp: str, now: float) -> None:  # noqa: B027
        """Learn how many examples the node holds; ``stamp`` changes whenever they do."""

    def read_balance(self, now: float) -> None:  # noqa: B027
        """Read the privacy ledger again, which another process may have charged."""

    def keep_progress(self, now: float) -> None:  # noqa: B027
        """Save the training that is in no update yet."""
