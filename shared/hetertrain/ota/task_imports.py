"""Finds the neighbouring modules that a task file imports, without running any of them."""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator
from contextlib import suppress
from importlib.util import resolve_name
from pathlib import Path

from hetertrain.errors import TaskError

_INSTALLATIONS = ("site-packages", "dist-packages")
_NEVER_TRUE = (
    "__name__ == '__main__'",
    "'__main__' == __name__",
    "TYPE_CHECKING",
    "typing.TYPE_CHECKING",
)
"""Conditions under which an imported module runs nothing."""
_IMPORTERS = ("importlib.import_module", "import_module", "__import__")


def imported_files(source: Path) -> set[Path]:
    """Return a file, and the Python files in or below its folder that it imports, transitively.

    Raises:
        TaskError: one of them is not valid Python.
    """
    root, found, waiting = source.parent, {source}, [source]
    if root.name in _INSTALLATIONS or source.suffix != ".py":
        return found  # An installed module's neighbours are libraries, which vehicles install.
    while waiting:
        path = waiting.pop()
        package = ".".join(path.relative_to(root).parent.parts)
        for name in _imports(_parse(path), package):
            new = {file for file in _files(root, name) if file not in found}
            if new and not _is_library(root / name.partition(".")[0]):
                found |= new
                waiting += new
    return found


def _parse(path: Path) -> ast.Module:
    try:
        return ast.parse(path.read_bytes(), path.name)
    except (SyntaxError, ValueError) as error:
        raise TaskError(f"{path} cannot be imported: {type(error).__name__}: {error}") from error


def _imports(tree: ast.Module, package: str) -> Iterator[str]:
    """Yield the absolute names of all that may be an imported module."""
    waiting: list[ast.AST] = [tree]
    while waiting:
        node = waiting.pop()
        if isinstance(node, ast.If) and ast.unparse(node.test) in _NEVER_TRUE:
            waiting += node.orelse
            continue
        waiting += ast.iter_child_nodes(node)
        for name in _names(node):
            with suppress(ImportError):  # A relative import beyond the top fails when it is run.
                yield resolve_name(name, package)


def _names(node: ast.AST) -> list[str]:
    match node:
        case ast.Import(names=names):
            return [each.name for each in names]
        case ast.ImportFrom(module=module, names=names, level=level):
            prefix = "." * level + (f"{module}." if module else "")
            return [prefix + each.name for each in names]
        case ast.Call(func=function, args=[ast.Constant(value=str(name)), *_]):
            return [name] if ast.unparse(function) in _IMPORTERS else []
    return []


def _files(folder: Path, name: str) -> Iterator[Path]:
    """Yield the files that importing a dotted name runs, with Python's order of precedence."""
    first, _, rest = name.partition(".")
    if first == "*":
        for each in _exported(folder / "__init__.py"):
            yield from _files(folder, each)
    elif first and "/" not in first:
        if (package := folder / first / "__init__.py").is_file():
            yield package
        elif (module := folder / f"{first}.py").is_file():
            yield module
            return
        yield from _files(folder / first, rest)


def _exported(path: Path) -> list[str]:
    """Return a package's ``__all__``, whose submodules ``import *`` loads."""
    for node in _parse(path).body if path.is_file() else ():
        match node:
            case ast.Assign(targets=[ast.Name(id="__all__")], value=value):
                with suppress(ValueError, TypeError):
                    return [name for name in ast.literal_eval(value) if str.isidentifier(name)]
    return []


def _is_library(neighbour: Path) -> bool:
    """Tell whether vehicles must use their own copy of a top-level name.

    That includes the source of an installed package with data files, such as a frozen model: a
    copy of its code alone would hide the installation.
    """
    name = neighbour.name
    if name in sys.stdlib_module_names or name == "hetertrain":
        return True
    code = ("", ".py", ".pyc", ".pyi", ".typed", ".md")
    if neighbour.with_suffix(".py").is_file() or all(
        p.suffix in code for p in neighbour.rglob("*")
    ):
        return False
    from importlib import metadata  # Agents do without its memory.

    return any(metadata.distributions(name=name)) or name in metadata.packages_distributions()
