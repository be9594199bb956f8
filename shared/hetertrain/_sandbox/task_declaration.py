"""What the cloud keeps of a task's declared input, and the check that a release can carry it."""

from pydantic import BaseModel

from hetertrain._data.signal_task import declared_input
from hetertrain._task import Task
from hetertrain_core.base.errors import TaskError
from hetertrain_core.protocol.signals.declaration import SignalInput
from hetertrain_core.releases.release import INPUT_BYTES_MAX, pack_input


class TaskDeclaration(BaseModel, frozen=True):
    """What a ``SignalTask`` declares with a job's parameters."""

    input: SignalInput
    default_signals: tuple[str, ...] = ()
    """The further signals that it reads with its default parameters, as a trainer does at first."""


def check_declaration(task: Task, usual: Task) -> TaskDeclaration | None:
    """Check and return a task's declaration; ``usual`` is the task with its default parameters.

    Raises:
        TaskError: it is faulty, or too large for a manifest.
    """
    declared, by_default = declared_input(task), declared_input(usual)
    if declared is None or by_default is None:
        return None
    if (size_bytes := len(pack_input(declared))) > INPUT_BYTES_MAX:
        raise TaskError(
            f"the declared input takes {size_bytes:,} bytes when compressed, and a release's "
            f"manifest has room for {INPUT_BYTES_MAX:,}: declare fewer signals, or shorter names"
        )
    others = sorted(by_default.columns.keys() - declared.columns.keys())
    return TaskDeclaration(input=declared, default_signals=tuple(others))
