"""Describes what a task's code raised: the cause, the task's own line, and a remedy."""

from __future__ import annotations

import inspect
import sysconfig
import traceback
from contextlib import suppress
from pathlib import Path
from types import FrameType

from hetertrain.errors import HetertrainError

CAUSES_MAX, TEXT_CHARACTERS_MAX = 8, 300
_NETWORK = {"socket", "ssl", "http", "urllib3", "httpx", "httpx2", "requests", "huggingface_hub"}
"""Modules in which an ``OSError`` means a download; some fail at their certificates already."""
NO_NETWORK = (
    "A vehicle's sandbox has no network. Give --hub-files with --task and --sample, to pack what "
    "the task loads from Hugging Face or torch.hub. Put other files beside task.py, give that "
    "package folder as --task, and load them from Path(__file__).parent"
)
_REMEDIES: dict[type[BaseException], str] = {
    ModuleNotFoundError: (
        "Install that library here and on every vehicle; to send a module of your own that is "
        "imported dynamically, give a package folder as --task"
    ),
    PermissionError: (
        "In a vehicle's sandbox, a task reads only its package, node.data_directory and installed "
        "libraries, and writes only to its working directory"
    ),
    FileNotFoundError: (
        "Open data under node.data_directory. To send other files, give a package folder as "
        "--task, and open them under Path(__file__).parent"
    ),
}


def describe(
    error: BaseException, *, code: Path | None = None, method: object = None, remedy: str = ""
) -> str:
    """Describe an error on one line.

    ``code``: the folder of the task's package, to which file names are relative. ``method``: the
    task's function to name if the error passed through none of its lines. ``remedy``: for an error
    that is not ours, and whose kind suggests none.
    """
    text, is_ours = " ".join(str(error).split()), isinstance(error, HetertrainError)
    if not is_ours:
        text = f"{type(error).__name__}: {text[:TEXT_CHARACTERS_MAX]}".removesuffix(": ")
    if place := place_of(error, code) or definition_of(method, code):
        text = f"{text} ({place})"
    remedy = _remedy_for(error) or ("" if is_ours else remedy)
    return f"{text}. {remedy}" if remedy else text


def causes(error: BaseException) -> list[BaseException]:
    """Return an error and those that led to it, the root cause last."""
    found: list[BaseException] = []
    each: BaseException | None = error
    while each is not None and len(found) < CAUSES_MAX:
        found.append(each)
        each = each.__cause__ or (None if each.__suppress_context__ else each.__context__)
    return found


def place_of(error: BaseException, code: Path | None = None) -> str:
    """Return the innermost line of a task's own code, as ``file:line``; empty: there is none."""
    for cause in reversed(causes(error)):
        for frame, line in reversed(list(traceback.walk_tb(cause.__traceback__))):
            if file := _own_file(frame.f_code.co_filename, _package_of(frame), code):
                return f"{file}:{line}"
    return ""


def definition_of(method: object, code: Path | None = None) -> str:
    """Return where a task defines a function, as ``file:line``; empty: it is not its own."""
    with suppress(AttributeError, TypeError):
        function = inspect.unwrap(method)  # type: ignore[arg-type]  # anything else is suppressed
        compiled, package = function.__code__, function.__module__.partition(".")[0]
        if file := _own_file(compiled.co_filename, package, code):
            return f"{file}:{compiled.co_firstlineno}"
    return ""


def _package_of(frame: FrameType) -> str:
    spec = frame.f_globals.get("__spec__")  # It has the true name of a module run as a program.
    return str(getattr(spec, "name", frame.f_globals.get("__name__"))).partition(".")[0]


def _own_file(name: str, package: str, code: Path | None) -> str:
    """Return how to call a file; empty: it is a library's, or generated."""
    path = Path(name)
    if code is not None and path.is_relative_to(code):
        return path.relative_to(code).as_posix()
    is_library = path.is_relative_to(sysconfig.get_path("stdlib")) or any(
        part in ("site-packages", "dist-packages") for part in path.parts
    )
    is_ours = package.partition("_")[0] == "hetertrain"
    return "" if is_library or is_ours or not path.is_absolute() else name


def _remedy_for(error: BaseException) -> str:
    found = causes(error)
    for cause in found:
        packages = {_package_of(frame) for frame, _ in traceback.walk_tb(cause.__traceback__)}
        if isinstance(cause, OSError) and packages & _NETWORK:
            return NO_NETWORK
    # An error of ours has said what to do about a file, but not where libraries come from.
    kinds = [ModuleNotFoundError] if isinstance(error, HetertrainError) else list(_REMEDIES)
    return next((_REMEDIES[k] for k in kinds if any(isinstance(c, k) for c in found)), "")
