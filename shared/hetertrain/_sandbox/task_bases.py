"""Tells from its source whether a task is a ``SignalTask``, since loading one takes seconds."""

import ast
import sys
import zipfile
from collections.abc import Iterator
from contextlib import ExitStack
from importlib.resources.abc import Traversable
from importlib.util import find_spec, resolve_name
from pathlib import Path

STEPS_MAX = 64
"""The most names that are looked up for one task; imports may form a cycle."""
SOURCE_BYTES_MAX = 1 << 20
_KNOWN = frozenset(("hetertrain", "torch", *sys.stdlib_module_names))


def is_signal_task(task: str, package: Path | None) -> bool | None:
    """Follow the base classes of ``module:Class`` through a package's file or folder, and installed
    modules. Return None if only running the code can tell.
    """
    module, _, name = task.partition(":")
    waiting = [(module, name)]
    try:
        with ExitStack() as stack:
            root: Traversable | None = package
            if package is not None and not package.is_dir():
                root = zipfile.Path(stack.enter_context(zipfile.ZipFile(package)))
            for _step in range(STEPS_MAX):
                if not waiting:
                    return False
                module, name = waiting.pop()
                if module.partition(".")[0] not in _KNOWN:
                    waiting += _origins(module, name, root)
                elif name == "SignalTask":
                    return True
    except Exception:  # The archive and its source may be malformed in any way.
        return None
    return None


def _origins(module: str, name: str, root: Traversable | None) -> list[tuple[str, str]]:
    """Return the bases of a class, or where it is imported from. It raises if it cannot tell."""
    if name.startswith("hetertrain."):
        return [("hetertrain", name.rpartition(".")[2])]
    file = next(each for each in _candidates(module, root) if each.is_file())
    with file.open("rb") as opened:
        tree = ast.parse(opened.read(SOURCE_BYTES_MAX))
    parent = module if file.name == "__init__.py" else module.rpartition(".")[0]
    for node in reversed(tree.body):
        if isinstance(node, ast.ClassDef) and node.name == name:
            return [(module, ast.unparse(base)) for base in node.bases]
        if isinstance(node, ast.ImportFrom):
            for each in node.names:
                if (each.asname or each.name) == name:
                    source = "." * node.level + (node.module or "")
                    return [(resolve_name(source, parent), each.name)]
    raise LookupError(name)


def _candidates(module: str, root: Traversable | None) -> Iterator[Traversable]:
    stem = module.replace(".", "/")
    names = (f"{stem}/__init__.py", f"{stem}.py")
    if root is not None:
        yield from (root / name for name in names)
    if (spec := find_spec(module.partition(".")[0])) is not None:  # This runs none of its code.
        for top in spec.submodule_search_locations or [spec.origin or ""]:
            yield from (Path(top).parent / name for name in names)
