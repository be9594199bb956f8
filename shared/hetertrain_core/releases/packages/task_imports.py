"""Finds the neighbouring modules and the libraries that a task imports, without running any."""

import ast
import sys
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cache
from importlib.util import find_spec, resolve_name
from pathlib import Path

from hetertrain_core.base.bundles import BUNDLE_PREFIX
from hetertrain_core.base.errors import TaskError

INSTALLATIONS = ("site-packages", "dist-packages")
_NEVER_TRUE = (
    "__name__ == '__main__'",
    "'__main__' == __name__",
    "TYPE_CHECKING",
    "typing.TYPE_CHECKING",
)
"""Conditions under which an imported module runs nothing."""
_IMPORTERS = ("importlib.import_module", "import_module", "__import__")
_ON_EVERY_VEHICLE = frozenset(("hetertrain", "numpy", "torch", *sys.stdlib_module_names))
_TRAINING_METHODS = ("__init__", "model", "train_batches", "optimizer", "local_step")


def imported_files(source: Path) -> set[Path]:
    """Return a file, and the Python files in or below its folder that it imports, transitively.

    Raises:
        TaskError: one of them is not valid Python.
    """
    root = source.parent
    if root.name in INSTALLATIONS or source.suffix != ".py":
        return {source}  # An installed module's neighbours are libraries, which vehicles install.
    is_library = cache(_is_library)

    def is_own(file: Path) -> bool:
        return not is_library(root / file.relative_to(root).parts[0].removesuffix(".py"))

    return _with_imports({source}, root, is_own)


def imported_within(
    folder: Path, root: Path, modules: Iterable[str], bundled: Container[Path]
) -> set[Path]:
    """Return the Python files in a folder that importing ``modules`` from ``root`` may run,
    without those that are ``bundled``.

    Raises:
        TaskError: one of them is not valid Python.
    """

    def is_own(file: Path) -> bool:
        return file.is_relative_to(folder) and file not in bundled

    first = {file for name in modules for file in _files(root, name) if is_own(file)}
    return _with_imports(first, root, is_own)


def _with_imports(found: set[Path], root: Path, is_own: Callable[[Path], bool]) -> set[Path]:
    waiting = list(found)
    while waiting:
        path = waiting.pop()
        package = ".".join(path.relative_to(root).parent.parts)
        for name in _imports(parse_module(path), package):
            new = {file for file in _files(root, name) if file not in found and is_own(file)}
            found |= new
            waiting += new
    return found


def export_libraries(files: Mapping[str, Path], module: str, class_name: str) -> tuple[str, ...]:
    """Return the ``needed_libraries`` of the model alone, on a machine that no bundle is for."""
    common = {name: path for name, path in files.items() if f"{BUNDLE_PREFIX}linux-" not in name}
    return needed_libraries(common, module, class_name, ("__init__", "model"))


def needed_libraries(
    files: Mapping[str, Path],
    module: str,
    class_name: str,
    methods: tuple[str, ...] = _TRAINING_METHODS,
) -> tuple[str, ...]:
    """Return the installed libraries without which a task certainly cannot train.

    These are imported unconditionally, by its modules or by its ``methods``. ``files`` are those
    of its package, by name.

    Raises:
        TaskError: one of its modules is not valid Python.
    """
    names: set[str] = set()
    classes = _follow(files, [module], names)
    if not any(_is_task(each, class_name) for each, _ in classes):
        classes = _follow(files, [f"{module}.task"], names)
    tasks = [(each, package) for each, package in classes if _is_task(each, class_name)]
    for task, package in tasks if len(tasks) == 1 else ():
        is_lightning = any(ast.unparse(base).endswith("LightningTask") for base in task.bases)
        if is_lightning and "train_batches" in methods:
            methods = (*methods, "data")
        for method in task.body:
            if isinstance(method, ast.FunctionDef) and method.name in methods:
                _follow(files, list(_certain_imports(method.body, package)), names)
        if is_lightning and "pytorch_lightning" not in names:
            names.add("lightning")  # The module may come from an installed library.
    own = {part.partition(".")[0] for name in files for part in name.split("/")}
    foreign = filter(str.isidentifier, names - own - _ON_EVERY_VEHICLE - {"__main__"})
    return tuple(sorted(filter(find_spec, foreign)))


def _follow(
    files: Mapping[str, Path], waiting: list[str], names: set[str]
) -> list[tuple[ast.ClassDef, str]]:
    """Add all that modules certainly import to ``names``; return their classes and packages."""
    classes = []
    while waiting:
        name = waiting.pop()
        if not name or name in names:
            continue
        names.add(name)
        stem, parent = name.replace(".", "/"), name.rpartition(".")[0]
        waiting.append(parent)
        if path := files.get(f"{stem}/__init__.py") or files.get(f"{stem}.py"):
            body, package = parse_module(path).body, name if path.name == "__init__.py" else parent
            waiting += _certain_imports(body, package)
            classes += [(each, package) for each in body if isinstance(each, ast.ClassDef)]
    return classes


def _is_task(found: ast.ClassDef, name: str) -> bool:
    if name:
        return found.name == name
    return any(ast.unparse(base).endswith("Task") for base in found.bases)


def _certain_imports(body: list[ast.stmt], package: str) -> Iterator[str]:
    """Yield what a block's own statements import, up to the first one that may return."""
    for node in body:
        if isinstance(node, ast.Import | ast.ImportFrom):
            yield from _imports(node, package)
        elif not isinstance(node, ast.FunctionDef | ast.ClassDef) and any(
            isinstance(each, ast.Return) for each in ast.walk(node)
        ):
            return


def parse_module(path: Path) -> ast.Module:
    """Return a file's syntax tree, or raise a ``TaskError`` if it is not valid Python."""
    try:
        return ast.parse(path.read_bytes(), path.name)
    except (SyntaxError, ValueError) as error:
        raise TaskError(f"{path} cannot be imported: {type(error).__name__}: {error}") from error


def running_parts(node: ast.AST) -> list[ast.AST]:
    """Return a node's children, without the blocks that an imported module never runs."""
    if isinstance(node, ast.If) and ast.unparse(node.test) in _NEVER_TRUE:
        return list(node.orelse)
    return list(ast.iter_child_nodes(node))


def _imports(tree: ast.AST, package: str) -> Iterator[str]:
    """Yield the absolute names of all that may be an imported module."""
    waiting: list[ast.AST] = [tree]
    while waiting:
        node = waiting.pop()
        waiting += running_parts(node)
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
    for node in parse_module(path).body if path.is_file() else ():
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
    if name in sys.stdlib_module_names or name in ("hetertrain", "hetertrain_core"):
        return True
    code = ("", ".py", ".pyc", ".pyi", ".typed", ".md")
    if neighbour.with_suffix(".py").is_file() or all(
        p.suffix in code for p in neighbour.rglob("*")
    ):
        return False
    from importlib import metadata  # Agents do without its memory.

    return any(metadata.distributions(name=name)) or name in metadata.packages_distributions()
