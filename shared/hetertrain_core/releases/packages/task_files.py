"""Decides which files a package has: a task's code, its bundled libraries, and what it lists.

A task's folder is often a working folder too, with keys and vehicles' data in it. So no file is
sent merely because it lies there. A module lists its other files in ``PACKAGE_FILES``, which is
read from its source, because no code may run before it is in the sandbox.
"""

import ast
import base64
import csv
import hashlib
import os
import re
from collections.abc import Collection, Iterator
from pathlib import Path

from hetertrain_core.base.bundles import BUNDLE_PREFIX
from hetertrain_core.base.errors import PrivateFileError, TaskError
from hetertrain_core.base.folders import DEFAULTS_SUFFIX, TASK_FILE, TASK_MODULE, is_script_folder
from hetertrain_core.releases.packages.private_files import (
    is_state,
    refuse_secrets,
    secret_in,
)
from hetertrain_core.releases.packages.task_imports import (
    INSTALLATIONS,
    imported_files,
    imported_within,
    parse_module,
)
from hetertrain_core.storage.database import LOCK_FILE

LIST_NAME = "PACKAGE_FILES"
_CODE = re.compile(r".+\.(py|pyc|pyd|dylib|so(\.\d+)*)")
_ENVIRONMENT_MARKS = ("pyvenv.cfg", "conda-meta")


class TaskFiles:
    """The files around a task, which is given as a file or as a folder."""

    def __init__(self, source: Path, module: str = "") -> None:
        """Find the task's own modules. ``source`` and ``module`` are as ``locate`` returns them.

        Raises:
            OSError: a file cannot be read.
            TaskError: a module is not valid Python.
        """
        self.source = source
        self.folder = source if source.is_dir() else source.parent
        """No file outside of it is packed."""
        self.root = source if is_script_folder(source) else source.parent
        """Names in the package are relative to it."""
        self._installed = _installed(source) if source.is_dir() else {}
        self._obstacles: dict[Path, str] = {}
        self.entry, self.modules = source, [source]
        """The task's module, and all modules of its own that it imports, with itself."""
        if source.is_file():
            self.modules = sorted(imported_files(source))
            return
        top = TASK_MODULE if self.root == source else source.name
        names = (module or top, f"{module or top}.{TASK_MODULE}")
        self.modules = sorted(imported_within(source, self.root, names, self._installed))
        stem = self.root / names[0].replace(".", "/")
        entries = (stem / TASK_FILE, stem / "__init__.py", stem.with_suffix(".py"))
        self.entry = next(filter(Path.is_file, entries), source / TASK_FILE)

    def name_of(self, path: Path) -> str:
        """Return the name that a file has in the package."""
        return path.relative_to(self.root).as_posix()

    def chosen(self) -> dict[str, Path]:
        """Return the package's files by name. Only ``without_secrets`` looks into them.

        Raises:
            OSError: a file cannot be read.
            PrivateFileError: the task imports or lists a file that is never packed.
            TaskError: it has no code, needs a link, or its list is invalid.
        """
        paths = {*self.modules, *self._installed}
        if self.source.is_dir():
            paths.update(self._code())
        if not any(map(is_code, paths)):
            raise TaskError(
                f"{self.source} has no Python code: name the task's file, package or module"
            )
        for module in self.modules:
            for pattern in listed_by(module):
                paths.update(self._listed(module, pattern))
        for path in sorted(paths):
            self._check_place(path)
        return {self.name_of(path): path for path in sorted(paths)}

    def without_secrets(self, files: dict[str, Path]) -> dict[str, Path]:
        """Return the ``chosen`` files without the key files that come with a library's own tests.

        A library's code stays if it is as it was published. GnuTLS, for one, has keys for its
        self-test.

        Raises:
            OSError: a file cannot be read.
            PrivateFileError: another file holds a secret.
        """
        kept = dict(files)
        for name, path in files.items():
            if _has_digest(path, self._installed.get(path, "")):
                if not is_code(path) and _secret_of(path):
                    del kept[name]
            elif is_code(path):
                refuse_secrets({name: path}, "Remove it from the code")
            else:
                refuse_secrets({name: path}, f"Move the file away, or list less in {LIST_NAME}")
        return kept

    def normal(self, path: Path) -> Path | None:
        """Return an absolute path without ``..``, or None if it leaves the task's folder."""
        path = Path(os.path.normpath(path))
        return path if path.is_relative_to(self.folder) else None

    def matches(self, pattern: Path) -> Iterator[Path]:
        """Yield the visible files and links that an absolute path, folder or pattern names."""
        if (inside := self.normal(pattern)) is None:
            return
        is_literal = os.path.lexists(inside)
        found = [inside] if is_literal else self.folder.glob(str(inside.relative_to(self.folder)))
        below = (
            each
            for path in filter(self._is_visible, found)
            for each in ([path] if path.is_symlink() or path.is_file() else path.rglob("*"))
        )
        yield from (p for p in below if self._is_visible(p) and (p.is_symlink() or p.is_file()))

    def refusal_of(self, path: Path) -> str:
        """Say why a file cannot be packed even if it is listed, or return "" if it can."""
        try:
            self._check_place(path)
            if not self._is_visible(path):
                return f"{path} is hidden, so give it a name without a leading dot"
            return (
                f"{path} contains {kind}" if path.is_file() and (kind := _secret_of(path)) else ""
            )
        except (OSError, TaskError) as error:
            return str(error)

    def line_for(self, paths: Collection[Path]) -> str:
        """Return the line of the ``entry`` module that lists these files too."""
        more = (Path(os.path.relpath(path, self.entry.parent)).as_posix() for path in paths)
        names = dict.fromkeys((*listed_by(self.entry), *more))
        return f"{LIST_NAME} = {list(names)!r}".replace("'", '"')

    def _code(self) -> Iterator[Path]:
        """Yield the folder's code, whether or not the task is seen to import it."""
        if (defaults := self.source / f"{TASK_MODULE}{DEFAULTS_SUFFIX}").is_file():
            yield defaults  # The folder is an earlier package, unpacked.
        for parent, folders, files in self.source.walk():
            visible = filter(self._is_visible, (parent / name for name in folders))
            folders[:] = [each.name for each in visible if not self._obstacle(each)]
            paths = (parent / name for name in files)
            yield from (path for path in paths if is_code(path) and self._is_visible(path))

    def _listed(self, module: Path, pattern: str) -> list[Path]:
        if found := list(self.matches(module.parent / pattern)):
            return found
        raise TaskError(
            f"{LIST_NAME} in {module} has {pattern!r}, which matches no file. Names are relative "
            f"to that module, and only files in {self.folder} count, without hidden ones"
        )

    def _is_visible(self, path: Path) -> bool:
        parts = path.relative_to(self.folder).parts
        return not any(part.startswith(".") or part == "__pycache__" for part in parts)

    def _check_place(self, path: Path) -> None:
        for place in (path, *path.parents[: len(path.relative_to(self.folder).parts)]):
            if place != self.folder and place.is_symlink():
                raise TaskError(f"{place} is a link: a package has files only")
            if (
                place.is_dir()
                and path not in self._installed
                and (obstacle := self._obstacle(place))
            ):
                raise PrivateFileError(
                    f"{path} lies in {place}, which is {obstacle} and is never packed. Copy what "
                    "the task needs to another folder"
                )

    def _obstacle(self, folder: Path) -> str:
        """Say what a folder is if nothing in it may be packed, or else return ""."""
        if folder not in self._obstacles:
            found = ""
            if folder == self.folder:  # A vehicle may have been enrolled into the working folder.
                found = "a state directory" * (folder / LOCK_FILE).exists()
            elif is_state(folder):
                found = "a state directory"
            elif folder.name in INSTALLATIONS or any(
                os.path.lexists(folder / mark) for mark in _ENVIRONMENT_MARKS
            ):
                found = "a Python environment"
            self._obstacles[folder] = found
        return self._obstacles[folder]


def is_code(path: Path) -> bool:
    """Tell whether a file is a Python module or a native library."""
    return _CODE.fullmatch(path.name) is not None


def listed_by(module: Path) -> list[str]:
    """Return a module's ``PACKAGE_FILES``.

    Raises:
        TaskError: it is not assigned once at the top level, as a list of literal strings.
    """
    if module.suffix != ".py" or LIST_NAME.encode() not in module.read_bytes():
        return []
    tree = parse_module(module)
    names = [each for each in ast.walk(tree) if _changes_list(each)]
    if not names:
        return []
    for node in tree.body if len(names) == 1 else ():
        match node:
            case (
                ast.Assign(targets=[target], value=ast.List(elts=items) | ast.Tuple(elts=items))
                | ast.AnnAssign(target=target, value=ast.List(elts=items) | ast.Tuple(elts=items))
            ) if target is names[0]:
                values = (each.value if isinstance(each, ast.Constant) else None for each in items)
                texts = [each for each in values if isinstance(each, str) and each]
                if len(texts) == len(items):
                    return texts
    raise TaskError(
        f"{LIST_NAME} in {module} is read without running the code. Assign it once, outside any "
        f'class or function, as in {LIST_NAME} = ["car.dbc", "tables/*.csv"]'
    )


def _changes_list(node: ast.AST) -> bool:
    match node:
        case ast.Name(id=name, ctx=ast.Store()):
            return name == LIST_NAME
        case ast.Attribute(value=ast.Name(id=name), attr="append" | "extend" | "insert"):
            return name == LIST_NAME
    return False


def _installed(folder: Path) -> dict[Path, str]:
    """Return the files of the libraries that pip has put into a folder, with their digests."""
    found: dict[Path, str] = {}
    for place in ("", f"{BUNDLE_PREFIX}*/"):
        for about in folder.glob(f"{place}*.dist-info/"):
            found |= dict.fromkeys(filter(Path.is_file, about.iterdir()), "")
            if not (record := about / "RECORD").is_file():
                continue
            for row in filter(None, csv.reader(record.read_text("utf-8", "replace").splitlines())):
                path = Path(os.path.normpath(about.parent / row[0]))
                # A library's programs are recorded outside the folder.
                is_inside = path.is_relative_to(about.parent) and "__pycache__" not in row[0]
                if is_inside and path.is_file():
                    found[path] = "".join(row[1:2])
    return found


def _has_digest(path: Path, recorded: str) -> bool:
    if not recorded.startswith("sha256="):
        return False
    with path.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").digest()
    return recorded == f"sha256={base64.urlsafe_b64encode(digest).decode().rstrip('=')}"


def _secret_of(path: Path) -> str:
    with path.open("rb") as file:
        return secret_in(path.name, file)
