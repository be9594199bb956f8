"""The pipe between an agent and its trainer: small frames, and beside them one vector in shared
memory.

::

    agent                                    trainer
      | <--------------------------- ModelBuilt |   in a pinned vehicle
      | <------------------- TrainerReady(size) |
      | MemoryShared(size), descriptor -------> |   with the first order, where both can
      | AnchorGiven(size), descriptor --------> |   with FedProx: the global model
      | TrainCommand -------------------------> |   ``has_start``: to train from what is there
      | InterruptCommand (perhaps) -----------> |
      | <------------------------------ Trained |   what was trained is there

They take turns: between an order and its report the memory is the trainer's. Where there is none
that can be shared, as off Linux, vectors travel in the frames.
"""

import os
import socket
from contextlib import suppress
from dataclasses import replace
from multiprocessing.connection import Connection
from typing import Annotated

import numpy as np
from pydantic import Field

from hetertrain_core.base.errors import FrameError, LayoutError
from hetertrain_core.codec.payload import Memory
from hetertrain_core.learning.layout import Vector
from hetertrain_core.protocol.description import ModelDescription
from hetertrain_core.protocol.frames import Message, Payload, message, pack, unpack
from hetertrain_core.protocol.messages import Count, Digest, Text, TrainCommand, Trained
from hetertrain_core.transport.pipes.descriptors import receive_descriptor, send_descriptor
from hetertrain_core.transport.pipes.shared_memory import (
    CAN_SHARE_MEMORY,
    ITEM_BYTES,
    SharedMemory,
    map_shared,
    new_memory,
)

VECTOR_SIZE_MAX = 1 << 31
"""As many parameters as a version may have."""
TRACEBACK_CHARACTERS_MAX = 16_000


@message(49)
class InterruptCommand(Message):
    """To a trainer: stop at the next step boundary."""


@message(50)
class TrainerReady(Message):
    """From a trainer: the task is loaded."""

    examples: Count
    layout: Digest
    size: Count
    label: Text
    shares_memory: bool = False
    """It can take a vector's memory."""
    description: bytes = b""
    """Of its own layout, as ``ModelDescription``."""
    adapts: bool = False
    """It can take the job's layout, and so a vector of another size."""
    stamp: Digest = ""
    """Changes with its data."""
    builds: bool = False
    """It obeys ``TrainCommand.builds``."""
    torch_version: Digest = ""


@message(56)
class ModelBuilt(Message):
    """From a pinned vehicle's trainer, before it touches any data: the task's model."""

    layout: Digest
    size: Count


@message(61)
class DataChanged(Message):
    """From a trainer, unasked: what data it holds now."""

    examples: Count
    stamp: Digest
    """Changes with the data."""


@message(52)
class TrainFailed(Message):
    """From a trainer: the user's code failed."""

    error: Text
    message: Text
    """It may quote data, so it leaves the vehicle only with ``share_log``."""
    redacted: Text = ""
    """What leaves otherwise; empty: only ``error`` does."""
    traceback: Annotated[str, Field(max_length=TRACEBACK_CHARACTERS_MAX)] = ""
    """For the vehicle's own log."""
    peak_mib: Count = 0
    """The most memory that the process ever had."""
    is_final: bool = False
    """There is no such task, so another trainer would fail too."""
    layout: Digest = ""
    size: Count = 0
    """Of the model of a task that has failed to load; empty and 0: that cannot be built either."""
    is_on_gpu: bool = False
    has_lost_gpu: bool = False
    """A kernel has failed, after which a process cannot use its GPU any more."""
    is_out_of_memory: bool = False


@message(53)
class MemoryShared(Message):
    """To a trainer: vectors of ``size`` floats stand in memory that is shared from now on; its
    descriptor follows this frame.
    """

    size: Count


@message(60)
class AnchorGiven(Message):
    """To a trainer: the global model for FedProx. Without a payload it stands in shared memory,
    whose descriptor follows this frame.
    """

    size: Count
    payload: Payload = b""


FromTrainer = ModelBuilt | TrainerReady | TrainFailed | Trained | DataChanged


class AgentEnd:
    """The agent's end. One thread sends, another may receive."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._size = 0
        """Of the trainer's vector; 0: it is not ready."""
        self._can_share = self._adapts = False
        self._vector: Memory | None = None
        """The trainer's now; None: no order is open."""
        self._shared: Memory | None = None
        self._anchor: Memory | None = None

    def accept(self, ready: TrainerReady) -> None:
        """Learn what a trainer that is ready has."""
        self._size = ready.size
        self._can_share, self._adapts = ready.shares_memory, ready.adapts

    def command(self, command: TrainCommand, vector: Memory) -> None:
        """Send an order, and leave ``vector`` to the trainer until it reports. A trainer that has
        ended hears nothing, and ``receive`` notices.

        Raises:
            LayoutError: ``vector`` is not of the trainer's size.
        """
        if self._adapts and command.description:
            self._size = vector.size
        if vector.size != self._size:
            raise LayoutError(
                f"the job's model has {vector.size} parameters, the trainer's {self._size}: "
                "both must be of one task"
            )
        payload: bytes | memoryview = b""
        if self._can_share and isinstance(vector, SharedMemory):
            self._share(vector)
        elif command.has_start:
            self._shared = None
            payload = np.ascontiguousarray(vector[:]).data.cast("B")
        self._vector = vector
        if command.anchor:
            self._give_anchor(command.anchor)
        self._send(replace(command, payload=payload, anchor=b""))

    def _give_anchor(self, anchor: bytes | memoryview) -> None:
        if self._can_share and (self._anchor is None or self._anchor.size != self._size):
            self._anchor = new_memory(self._size)
        if not isinstance(self._anchor, SharedMemory):
            self._send(AnchorGiven(size=self._size, payload=anchor))
            return
        self._anchor[:] = _floats(anchor, self._size)
        self._send(AnchorGiven(size=self._size))
        with suppress(OSError):
            send_descriptor(self._connection, self._anchor.fileno())

    def _share(self, vector: SharedMemory) -> None:
        if self._shared is not vector:
            self._shared = vector
            self._send(MemoryShared(size=vector.size))
            with suppress(OSError):  # A trainer that has ended is noticed by who receives.
                send_descriptor(self._connection, vector.fileno())

    def interrupt(self) -> None:
        """Ask the trainer to stop at its next step boundary."""
        self._send(InterruptCommand())

    def receive(self) -> FromTrainer:
        """Wait for what the trainer says; after a report, the vector of the order has what was
        trained.

        Raises:
            EOFError, OSError: the trainer has ended.
            FrameError: it says what it must not.
        """
        said = unpack(self._connection.recv_bytes())
        match said:
            case TrainerReady(size=size):
                if not 0 < size < VECTOR_SIZE_MAX:
                    raise FrameError("size", f"a trainer with {size} parameters is ready")
            case Trained():
                vector, self._vector = self._vector, None
                if vector is None:
                    raise FrameError("direction", "a report without an order")
                if not (said.is_shared and self._shared is vector):
                    vector[:] = _floats(said.payload, self._size)
                return replace(said, payload=b"")
            case TrainFailed() | DataChanged() | ModelBuilt():
                pass
            case _:
                raise FrameError("direction", f"{type(said).__name__} from a trainer")
        return said

    def _send(self, command: TrainCommand | InterruptCommand | MemoryShared | AnchorGiven) -> None:
        with suppress(OSError):
            self._connection.send_bytes(pack(command))

    def end(self) -> None:
        """Ask the trainer to end; what it still reports can be received."""
        _shut(self._connection, socket.SHUT_WR)

    def close(self) -> None:
        """Close the pipe; the trainer ends."""
        _close(self._connection)


class TrainerEnd:
    """The trainer's end, for one thread; ``size`` is that of its vector."""

    def __init__(self, connection: Connection, size: int) -> None:
        self._connection = connection
        self._size = size
        self._memory: Vector | None = None
        self._is_shared = self._adapts = False
        self.anchor: Vector = np.empty(0, np.float32)
        """The global model, during an order with a ``proximal_mu``."""

    @property
    def vector(self) -> Vector:
        """Shape (size,): after an order with a start, that; what a report is to say, until it is
        sent. In between nobody else writes here.
        """
        if self._memory is None:
            self._memory = np.zeros(self._size, np.float32)
        return self._memory

    def ready(self, ready: TrainerReady) -> None:
        """Say that the task is loaded.

        Raises:
            OSError: the agent has gone; so too from all that follows.
        """
        self._adapts = ready.adapts
        self._connection.send_bytes(pack(replace(ready, shares_memory=CAN_SHARE_MEMORY)))

    def poll(self, seconds: float = 0.0) -> bool:
        """Wait at most so long; return whether there is something to receive, or an end."""
        return self._connection.poll(seconds)

    def receive(self) -> TrainCommand | InterruptCommand | MemoryShared | AnchorGiven:
        """Wait for what the agent says, and take it into ``vector`` or as ``vector``.

        Raises:
            EOFError, OSError: the agent has gone.
            FrameError: it says what it must not.
        """
        said = unpack(self._connection.recv_bytes())
        match said:
            case MemoryShared(size=size) if size == self._size or self._adapts:
                self._memory, self._is_shared = self._map(size), True
            case AnchorGiven(size=size, payload=payload):
                self.anchor = _floats(payload, size).copy() if payload else self._map(size)
            case TrainCommand():
                if self._adapts and said.description:
                    self._size = ModelDescription.from_bytes(said.description).layout.size
                if said.has_start and (said.payload or not self._is_shared):
                    self._memory = _floats(said.payload, self._size).copy()
                    self._is_shared = False
            case InterruptCommand():
                pass
            case _:
                raise FrameError("direction", f"{type(said).__name__} from an agent")
        return said

    def _map(self, size: int) -> Vector:
        descriptor = receive_descriptor(self._connection)
        try:
            return map_shared(descriptor, size)
        finally:
            os.close(descriptor)

    def report(self, report: Trained) -> None:
        """Answer an order; ``vector`` is the local model."""
        payload = b"" if self._is_shared else self.vector.data.cast("B")
        report = replace(report, is_shared=self._is_shared, payload=payload)
        self._connection.send_bytes(pack(report))

    def tell(self, change: DataChanged) -> None:
        """Say that the data has changed."""
        self._connection.send_bytes(pack(change))

    def fail(self, failed: TrainFailed) -> None:
        """Say that the user's code failed: there is nothing more to report."""
        self._connection.send_bytes(pack(failed))

    def close(self) -> None:
        """Close the pipe; what was said before can still be received."""
        _close(self._connection)


def _close(connection: Connection) -> None:
    """Close one end, and have the other notice: a thread that still reads here, or a process that
    was forked meanwhile, would keep it open.
    """
    _shut(connection, socket.SHUT_RDWR)
    connection.close()


def _shut(connection: Connection, how: int) -> None:
    with suppress(OSError), socket.socket(fileno=os.dup(connection.fileno())) as end:
        end.shutdown(how)


def _floats(payload: bytes | memoryview, size: int) -> Vector:
    if len(payload) != size * ITEM_BYTES:
        raise FrameError("size", f"{len(payload)} bytes for {size} parameters")
    return np.frombuffer(payload, np.float32)
