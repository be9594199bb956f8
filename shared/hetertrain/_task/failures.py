"""Describes what a task's code raised: the cause, the task's own line, and a remedy."""

import inspect
import re
import sys
import sysconfig
import traceback
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from types import FrameType

from hetertrain._task.lightning_advice import MissingTaskError
from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.base.text import without_middle

CAUSES_MAX, TEXT_CHARACTERS_MAX = 8, 300
PLACE_CHARACTERS_MAX = 64
_FROM_WORKER = re.compile(r"Caught (\w+) in [^\n]*\nOriginal Traceback")
"""A ``DataLoader`` re-raises its worker's error, with the traceback as its message."""
_FRAME = re.compile(r'^  File "(.+)", line (\d+), in .*(?:\n    .*)*', re.MULTILINE)
_INSTALLATIONS = frozenset(("site-packages", "dist-packages"))
_NETWORK = {"socket", "ssl", "http", "urllib3", "httpx", "httpx2", "requests", "huggingface_hub"}
"""Modules in which an ``OSError`` means a download; some fail at their certificates already."""
NO_NETWORK = (
    "A vehicle's sandbox has no network. Give --hub-files with --task and --sample, to pack what "
    "the task loads from Hugging Face or torch.hub. Put other files beside the task, list them "
    "in PACKAGE_FILES, and load them from Path(__file__).parent"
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
        "Open data under node.data_directory. To send other files, list them in PACKAGE_FILES, "
        "and open them under Path(__file__).parent"
    ),
}


def describe(
    error: BaseException, *, code: Path | None = None, method: object = None, remedy: str = ""
) -> str:
    """Describe an error on one line, unless its message is the draft of a task.

    ``code``: the folder of the task's package, to which file names are relative. ``method``: the
    task's function to name if the error passed through none of its lines. ``remedy``: for an error
    that is not ours, and whose kind suggests none.
    """
    if isinstance(error, MissingTaskError):
        return str(error)
    text, is_ours = cause_of(error), isinstance(error, HetertrainError)
    if place := place_of(error, code) or definition_of(method, code):
        text = f"{text} ({place})"
    remedy = _remedy_for(error) or ("" if is_ours else remedy)
    return f"{text}. {remedy}" if remedy else text


def summarise(
    error: BaseException, code: Path | None, method: object = None, *, text: str = ""
) -> str:
    """Describe an error for a vehicle's report: briefly, and with its place at the end, where it
    survives ``without_middle``. ``text`` replaces the error's class and message, which may quote
    data: see ``redaction``.
    """
    text = without_middle(text or cause_of(error), TEXT_CHARACTERS_MAX + 100)
    if place := place_of(error, code) or definition_of(method, code):
        is_long = Path(place).is_absolute() or len(place) > PLACE_CHARACTERS_MAX
        text += f" ({Path(place).name[-PLACE_CHARACTERS_MAX:] if is_long else place})"
    return text.encode(errors="replace").decode()  # A file's name may hold half a character.


def cause_of(error: BaseException) -> str:
    """Return an error's message, after its class unless it is one of ours."""
    if isinstance(error, HetertrainError):
        return message_of(error)
    text = without_middle(message_of(error), TEXT_CHARACTERS_MAX)
    return f"{type(error).__name__}: {text}".removesuffix(": ")


def message_of(error: BaseException) -> str:
    """Return an error's message on one line, without the traceback of a loader's worker."""
    text = str(error)
    if _FROM_WORKER.search(text):
        text = _FRAME.split(text)[-1].partition(": ")[2]
    return " ".join(text.split())


def code_of(reference: str) -> Path | None:
    """Return where the code of a task or a module lies, without importing it; None: nowhere."""
    name = reference.partition(":")[0]
    with suppress(ImportError, OSError, ValueError):
        if name.endswith(".py") or "/" in name:
            path = Path(name).resolve()
            return path if path.is_dir() else path.parent
        if (spec := find_spec(name.partition(".")[0])) and spec.origin:
            path = Path(spec.origin)
            return path if path.parent.name in _INSTALLATIONS else path.parent
    return None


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
        for name, line, package in reversed(list(_frames(cause))):
            if file := _own_file(name, package, code):
                return f"{file}:{line}"
    return ""


def place_in(frame: FrameType, code: Path | None = None) -> str:
    """Return the innermost line of a task's own code among the calls that have led to a frame."""
    for each, line in traceback.walk_stack(frame):
        if file := _own_file(each.f_code.co_filename, _package_of(each), code):
            return f"{file}:{line}"
    return ""


def _frames(error: BaseException) -> Iterator[tuple[str, int, str]]:
    """Yield the file, line and package of each call that led to an error, the innermost last."""
    for frame, line in traceback.walk_tb(error.__traceback__):
        yield frame.f_code.co_filename, line, _package_of(frame)
    if isinstance(error, SyntaxError) and error.lineno and str(error.filename).endswith(".py"):
        yield str(error.filename), error.lineno, ""
    if _FROM_WORKER.search(text := str(error)):
        ours = [each for name, each in list(sys.modules.items()) if name.startswith("hetertrain")]
        packages = {vars(each).get("__file__"): each.__name__.partition(".")[0] for each in ours}
        for file, number in _FRAME.findall(text):
            yield file, int(number), packages.get(file, "")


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
    is_python = path.is_relative_to(sysconfig.get_path("stdlib"))
    is_installed = not _INSTALLATIONS.isdisjoint(path.parts)
    if package in ("hetertrain", "hetertrain_core", "hetertrain_vehicle") or (
        is_python and not is_installed
    ):
        return ""
    if code is not None and path.is_relative_to(code):
        parts = path.relative_to(code).parts or (path.name,)
        is_own = _INSTALLATIONS.isdisjoint(parts) and parts[0] not in _bundled(code)
        return "/".join(parts) if is_own else ""
    is_ours = package.partition("_")[0] == "hetertrain"
    return "" if is_installed or is_ours or not path.is_absolute() else name


@cache
def _bundled(code: Path) -> frozenset[str]:
    """Name the files and folders that ``pip install --target`` has put into a package."""
    lines: list[str] = []
    with suppress(OSError, ValueError):
        for record in code.glob("*.dist-info/RECORD"):
            lines += record.read_text(encoding="utf-8").splitlines()
    return frozenset(re.split("[/,]", line)[0] for line in lines)


def without_remedy(text: str) -> str:
    """Return a text of ``describe`` without the general remedy for a missing file or module."""
    for remedy in _REMEDIES.values():
        text = text.removesuffix(f". {remedy}")
    return text


def _remedy_for(error: BaseException) -> str:
    found = causes(error)
    for cause in found:
        packages = {_package_of(frame) for frame, _ in traceback.walk_tb(cause.__traceback__)}
        if isinstance(cause, OSError) and packages & _NETWORK:
            return NO_NETWORK
    # An error of ours has said what to do about a file, but not where libraries come from.
    kinds = [ModuleNotFoundError] if isinstance(error, HetertrainError) else list(_REMEDIES)
    return next((_REMEDIES[k] for k in kinds if any(isinstance(c, k) for c in found)), "")
