"""The two ends of the pipe between an agent and its trainer, with and without shared memory."""

from __future__ import annotations

import gc
import os
from collections.abc import Iterator
from dataclasses import replace
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hetertrain_core.base.errors import FrameError, LayoutError
from hetertrain_core.codec.payload import Memory
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import TrainCommand, Trained
from hetertrain_core.transport.pipes import pipe, shared_memory
from hetertrain_core.transport.pipes.pipe import AgentEnd, MemoryShared, TrainerEnd, TrainerReady
from hetertrain_core.transport.pipes.shared_memory import SharedMemory, new_memory
from tests.support.machine.descriptors import open_files

SIZE = 5
REPORT = Trained(steps=3, seconds=0.1, loss=0.5, integers=())


def ready(size: int = SIZE) -> TrainerReady:
    return TrainerReady(examples=1, layout="l", size=size, label="")


@pytest.fixture(params=["in shared memory", "in frames"])
def ends(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Iterator[tuple[AgentEnd, TrainerEnd]]:
    for module in (pipe, shared_memory):
        monkeypatch.setattr(module, "CAN_SHARE_MEMORY", request.param == "in shared memory")
    ours, theirs = Pipe()
    agent, trainer = AgentEnd(ours), TrainerEnd(theirs, SIZE)
    introduce(agent, trainer)
    yield agent, trainer
    agent.close()
    trainer.close()


def introduce(agent: AgentEnd, trainer: TrainerEnd) -> None:
    trainer.ready(ready())
    said = agent.receive()
    assert isinstance(said, TrainerReady)
    agent.accept(said)


def order(agent: AgentEnd, trainer: TrainerEnd, vector: Memory, **more: Any) -> TrainCommand:
    """Give an order, and return it as it comes."""
    agent.command(TrainCommand(steps=3, is_fresh=False, **more), vector)
    command = trainer.receive()
    if isinstance(command, MemoryShared):
        command = trainer.receive()
    assert isinstance(command, TrainCommand)
    return command


def test_an_order_and_its_report_carry_a_vector_as_often_as_they_like(
    ends: tuple[AgentEnd, TrainerEnd],
) -> None:
    agent, trainer = ends
    start, vector = np.arange(SIZE, dtype=np.float32), new_memory(SIZE)
    for round_number in range(3):
        vector[:] = start
        command = order(agent, trainer, vector, integers=(7,), has_start=True)
        assert (command.steps, command.integers, command.has_start) == (3, (7,), True)
        np.testing.assert_array_equal(trainer.vector, start)

        trainer.vector[:] = start + round_number
        trainer.report(REPORT)
        said = agent.receive()
        assert isinstance(said, Trained)
        assert replace(said, is_shared=False) == REPORT
        np.testing.assert_array_equal(vector[:], start + round_number)


def test_a_trainer_that_is_asked_to_end_notices_and_its_last_report_arrives(
    ends: tuple[AgentEnd, TrainerEnd],
) -> None:
    agent, trainer = ends
    order(agent, trainer, new_memory(SIZE))
    agent.end()
    assert trainer.poll()
    trainer.report(REPORT)
    with pytest.raises(EOFError):
        trainer.receive()
    trainer.close()
    assert isinstance(agent.receive(), Trained)
    with pytest.raises(EOFError):
        agent.receive()


def test_a_pipe_that_is_closed_is_so_for_the_other_end_though_somebody_still_has_it_open() -> None:
    ours, theirs = Pipe()
    agent, trainer = AgentEnd(ours), TrainerEnd(theirs, SIZE)
    held = os.dup(ours.fileno())  # As a thread that reads, or a forked process has it.
    agent.close()
    assert trainer.poll()
    os.close(held)
    trainer.close()


def test_an_order_for_another_size_is_refused(ends: tuple[AgentEnd, TrainerEnd]) -> None:
    with pytest.raises(LayoutError):
        ends[0].command(TrainCommand(steps=1, is_fresh=False), new_memory(SIZE + 1))


@pytest.mark.parametrize(
    "frame",
    [
        pack(replace(REPORT, payload=bytes(4 * SIZE))),  # without an order
        pack(ready(size=0)),
        pack(ready(size=1 << 40)),
        pack(TrainCommand(steps=1, is_fresh=False)),
    ],
)
def test_an_agent_refuses_what_a_trainer_must_not_say(frame: bytes) -> None:
    ours, theirs = Pipe()
    theirs.send_bytes(frame)
    with pytest.raises(FrameError):
        AgentEnd(ours).receive()


def test_an_agent_refuses_a_vector_of_another_size(ends: tuple[AgentEnd, TrainerEnd]) -> None:
    agent, trainer = ends
    order(agent, trainer, new_memory(SIZE))
    connection: Connection = trainer._connection
    connection.send_bytes(pack(replace(REPORT, payload=bytes(4 * SIZE - 1))))
    with pytest.raises(FrameError, match="size"):
        agent.receive()


def test_a_trainer_refuses_memory_and_vectors_of_another_size() -> None:
    ours, theirs = Pipe()
    trainer = TrainerEnd(theirs, SIZE)
    command = TrainCommand(steps=1, is_fresh=False, has_start=True, payload=bytes(4))
    ours.send_bytes(pack(command))
    with pytest.raises(FrameError):
        trainer.receive()
    ours.send_bytes(pack(MemoryShared(size=SIZE + 1)))
    with pytest.raises(FrameError):
        trainer.receive()


def test_nobody_can_pull_the_memory_from_under_the_other() -> None:
    memory = SharedMemory(SIZE)
    with pytest.raises(PermissionError):
        os.ftruncate(memory.fileno(), 1)


@pytest.mark.slow
def test_the_memory_is_mapped_by_the_trainer_alone_and_freed_with_its_last_user() -> None:
    def num_mapped_and_open() -> tuple[int, int]:
        gc.collect()
        is_open = ["hetertrain-vector" in target for _, target in open_files()]
        return Path("/proc/self/maps").read_text().count("hetertrain-vector"), sum(is_open)

    mapped, opened = num_mapped_and_open()
    ours, theirs = Pipe()
    agent, trainer = AgentEnd(ours), TrainerEnd(theirs, SIZE)
    introduce(agent, trainer)
    order(agent, trainer, new_memory(SIZE))
    assert num_mapped_and_open()[0] == mapped + 1
    agent.close()
    trainer.close()
    del agent, trainer
    assert num_mapped_and_open() == (mapped, opened)
