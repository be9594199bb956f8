"""Where the code of a job's task is, for the questions of ``_sandbox.task_process``.

The control plane runs no user code. Each question starts a process, in which a package has a
sandbox like a vehicle's, and an installed task is trusted.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path

from hetertrain._sandbox.sandbox import Sandbox
from hetertrain_cloud.control.stored_package import StoredPackage
from hetertrain_cloud.store.work_folders import work_folder
from hetertrain_core.base.errors import TaskError
from hetertrain_core.base.folders import TASK_MODULE, module_files
from hetertrain_core.base.text import first_of, printable

MODULES_SHOWN = 8


@dataclass(frozen=True, slots=True)
class TaskFolders:
    """The folders of one question."""

    code: Path | None
    """The unpacked package; None: the task is installed."""
    scratch: Path

    @property
    def sandbox(self) -> Sandbox | None:
        """The sandbox for a question that reads no other file; None: the task is installed."""
        return Sandbox(code=self.code, reads=(), scratch=self.scratch) if self.code else None


@contextmanager
def folders_for(task: str, package: StoredPackage | None) -> Iterator[TaskFolders]:
    """Lend the folders in which a task is asked. Without a ``package``, it must be installed.

    Raises:
        FrameError: the file is no package.
        TaskError: it is damaged or cannot run here, or the task is not installed.
    """
    with work_folder("task") as folder:
        code, scratch = folder / "code", folder / "scratch"
        if package is None:
            _require_installed(task)
        else:
            package.unpack(code)
        scratch.mkdir(0o700)
        yield TaskFolders(None if package is None else code, scratch)


def task_in(code: Path | None, task: str | None) -> str:
    """Return the task to load: the given one, or else the only one in an unpacked package.

    Raises:
        TaskError: the package lacks the task's module, or has several modules to choose from.
    """
    if code is None:
        return task or ""

    def has(module: str) -> bool:
        return any((code / name).is_file() for name in module_files(module))

    stems = {path.name.partition(".")[0] for path in code.iterdir()}
    modules = sorted(stem for stem in stems if stem.isidentifier() and has(stem))
    listed = printable(first_of(modules, MODULES_SHOWN)) or "none"
    if task is not None:
        if not has(module := task.partition(":")[0]):
            raise TaskError(f"{module} is not a module of the package, which has {listed}")
        return task
    if TASK_MODULE not in modules and len(modules) != 1:
        raise TaskError(f"name the task as module:Class, because the package has {listed}")
    return f"{TASK_MODULE if TASK_MODULE in modules else modules[0]}:"


def is_installed(task: str) -> bool:
    """Tell whether the cloud has the module of ``module:Class``, without running any of it."""
    try:
        return find_spec(_top_of(task)) is not None
    except ValueError:
        return False


def modified_at(task: str) -> int:
    """Return when the top-level package of an installed task last changed, without running it.
    Answers about the task are cached under this time.

    Raises:
        TaskError: it is not installed.
    """
    _require_installed(task)
    spec = find_spec(_top_of(task))
    folders = map(Path, (spec and spec.submodule_search_locations) or ())
    files = [Path((spec and spec.origin) or ""), *(f for d in folders for f in d.rglob("*.py"))]
    return max((file.stat().st_mtime_ns for file in files if file.is_file()), default=0)


def _require_installed(task: str) -> None:
    if not is_installed(task):
        raise TaskError(f"{_top_of(task)} of {task} is not installed in the cloud")


def _top_of(task: str) -> str:
    return task.partition(":")[0].partition(".")[0]
