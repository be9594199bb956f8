"""Tries a vehicle's task on its real data in a process of its own, where its trainer would run.

The process has a temporary scratch folder and no link. So it changes nothing of a running agent's,
and spends no privacy budget. This side imports no torch.
"""

import json
import os
import sys
import tempfile
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from hetertrain._sandbox import stages
from hetertrain._sandbox.dry_run import FAILURE_CHARACTERS_MAX, DryRunStage
from hetertrain_core.base.errors import FrameError, NoDataError, TaskError
from hetertrain_core.base.text import printable
from hetertrain_core.protocol.frames import unpack_as
from hetertrain_core.protocol.messages import Trained
from hetertrain_core.transport.pipes.pipe import TrainerReady
from hetertrain_vehicle.releases.assignment import against_sandbox
from hetertrain_vehicle.settings import VehicleSettings
from hetertrain_vehicle.trainer.data.data_reading import cache_of
from hetertrain_vehicle.trainer.process.trainer_process import node_of

PROGRAM = "hetertrain_vehicle.dry_run.task_steps"


@dataclass(frozen=True, slots=True)
class TaskCheck:
    """What a trainer would have told its agent."""

    ready: TrainerReady
    initial: Trained
    trained: Trained
    """Their payloads are the model before and after the steps."""
    evaluation: Trained
    peak_mib: int | None = None
    """The most resident memory that the process had, if it has said so."""


def try_on_vehicle(
    settings: VehicleSettings,
    code: Path | None,
    *,
    steps: int,
    seconds: float,
    is_brief: bool = False,
) -> TaskCheck:
    """Train within ``seconds``, and then evaluate. ``code`` is the folder of a verified package. A
    trial that ``is_brief`` returns no models, and does not wait long for the evaluation.

    Raises:
        TaskError: the vehicle cannot train; the message has the cause and the task's line.
    """
    if settings.needs_sandbox and (refusal := against_sandbox(settings)):
        raise TaskError(refusal)
    with tempfile.TemporaryDirectory(prefix="hetertrain-", ignore_cleanup_errors=True) as name:
        scratch = Path(name)
        sandbox = replace(settings.sandbox(code), scratch=scratch)
        question = {
            "task": settings.task,
            "path": [] if settings.needs_sandbox else sys.path,
            "node": json.loads(json.dumps(asdict(node_of(settings)), default=os.path.abspath)),
            "limits": (
                settings.trainer_nice,
                settings.trainer_memory_mib,
                settings.trainer_threads,
            ),
            "scratch": name,
            "cache_bytes": cache_of(settings)[1],
            "steps": steps,
            "is_brief": is_brief,
            # The doctor's trial is for the owner. The other one shows what would leave.
            "share_log": is_brief or settings.share_log,
        }
        confined = sandbox if settings.needs_sandbox else None
        outcome = stages.run(confined, PROGRAM, question, seconds=seconds)
        failure = printable(outcome.failure[:FAILURE_CHARACTERS_MAX])
        if failure and outcome.stage != DryRunStage.EVALUATE:
            raise (NoDataError if outcome.answer == NoDataError.code else TaskError)(failure)
        try:
            peak_mib = outcome.answer if isinstance(outcome.answer, int) else None
            return replace(_results(scratch, failure), peak_mib=peak_mib)
        except (OSError, FrameError) as error:
            raise TaskError(f"the task's process left no usable result: {error}") from error


def _results(scratch: Path, failure: str) -> TaskCheck:
    def read(name: str) -> bytes:
        # The task may have put anything there, such as a pipe or a link.
        flags = os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW
        with os.fdopen(os.open(scratch / name, flags), "rb") as file:
            return file.read(os.fstat(file.fileno()).st_size)

    unfinished = Trained(steps=0, seconds=0.0, failure=failure[:500])
    return TaskCheck(
        unpack_as(TrainerReady, read("ready")),
        unpack_as(Trained, read("initial")),
        unpack_as(Trained, read("trained")),
        unfinished if failure else unpack_as(Trained, read("evaluation")),
    )
