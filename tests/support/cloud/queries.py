"""What the tests of fleet statistics share: a question, and vehicles with tables."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from hetertrain_core.base.errors import TableError
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.privacy.statistics import Column, Definition
from hetertrain_core.protocol.exchanges.queries import ReplyTaken
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_vehicle.queries import answering, consent, reading
from hetertrain_vehicle.queries.queries import Answered, Queries, Work
from hetertrain_vehicle.settings import VehicleSettings

METRES = Column(name="metres", low=0, high=2000)
DEFINITION = Definition(file="trips.csv", columns=(METRES,), bins=4, rows_cap=10)


def vehicle(directory: Path, node: str, table: str | None, **more: Any) -> VehicleSettings:
    """Return the settings of a vehicle that lists trips.csv, which has this text."""
    given = {"statistics_files": ("trips.csv",)} | more
    settings = VehicleSettings(node=node, state_directory=directory, **given)
    (settings.directory / "data").mkdir(parents=True, exist_ok=True)
    if table is not None:
        (settings.directory / "data" / "trips.csv").write_text(table)
    return settings


def read_here(settings: VehicleSettings, definition: Definition) -> Sequence[float]:
    """Read as the reading process does, without one."""
    try:
        return reading.answer_request(consent.request(settings, definition))
    except TableError:
        return [0.0] * definition.size


def light_agent(settings: VehicleSettings) -> Callable[[bytes], tuple[Outgoing, ...]]:
    """Return the agent's answering code without its processes: it takes a frame."""
    started: list[Work] = []
    keys = settings.signer(), settings.verifier()
    questions = Queries(settings, started.append, keys, silent_logger())

    def take(frame: bytes) -> tuple[Outgoing, ...]:
        sent = questions.take(frame, may_send=True) or ()
        while started:
            work, output = started.pop(), b""
            if isinstance(work, ReplyTaken):
                answering.settle(settings, work)
            else:
                output = pack(answering.answer(settings, work, read_here))
            sent += questions.finish(Answered(output))
        return sent

    return take
