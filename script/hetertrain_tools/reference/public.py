"""Finds the public Python API as an editor does: by following the imports in the source."""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from itertools import pairwise
from pathlib import Path

MODULES = ("hetertrain", "hetertrain.metrics", "hetertrain.site")
PREFIXES = ("hetertrain.", "hetertrain_core.", "hetertrain_lab.")
INTERNAL = {
    "Log.clock_start",
    "Log.first_midnight",
    "Metric.bytes_max",
    "Metric.reading",
    "Signal.places",
    "Signal.rows",
    "SignalInput",
}
"""Names that users can reach but do not need. Whatever the reference lists can never change."""

Attribute = ast.AnnAssign | ast.Assign


@dataclass(frozen=True, slots=True)
class Definition:
    """A class or a function, and the module that defines it."""

    module: str
    node: ast.ClassDef | ast.FunctionDef

    def attributes(self) -> Iterator[tuple[str, Attribute, str]]:
        """Yield the name, statement and docstring of each public attribute of a class."""
        for each, after in pairwise([*self.node.body, None]):
            if isinstance(each, Attribute):
                target = each.targets[0] if isinstance(each, ast.Assign) else each.target
                if self._is_public(name := ast.unparse(target)):
                    yield name, each, _attribute_docstring(after)

    def methods(self) -> list[ast.FunctionDef]:
        """Return the public methods and properties of a class."""
        functions = (each for each in self.node.body if isinstance(each, ast.FunctionDef))
        found = (f for f in functions if "overload" not in map(ast.unparse, f.decorator_list))
        return [each for each in found if self._is_public(each.name)]

    def returned(self) -> Iterator[Definition]:
        """Yield the project's classes that a caller gets as results or as attributes."""
        functions = [self.node] if isinstance(self.node, ast.FunctionDef) else self.methods()
        annotations = [each.returns for each in functions]
        annotations += [getattr(each, "annotation", None) for _, each, _ in self.attributes()]
        for annotation in filter(None, annotations):
            names = {each.id for each in ast.walk(annotation) if isinstance(each, ast.Name)}
            yield from filter(None, (find(self.module, name) for name in sorted(names - INTERNAL)))

    def _is_public(self, member: str) -> bool:
        if not isinstance(self.node, ast.ClassDef) or f"{self.node.name}.{member}" in INTERNAL:
            return False
        return member == "__next__" or not member.startswith("_")


@cache
def parse(module: str) -> tuple[str, ast.Module]:
    """Return the source and the syntax tree of a module of the project."""
    top, *rest = module.split(".")
    path = Path(import_module(top).__path__[0], *rest)
    package = path / "__init__.py"
    source = (package if package.exists() else path.with_suffix(".py")).read_text(encoding="utf-8")
    return source, ast.parse(source)


@cache
def find(module: str, name: str) -> Definition | None:
    """Return the class or function of the project that a name means in a module, if any."""
    for statement in parse(module)[1].body:
        for node in statement.body if isinstance(statement, ast.If | ast.Try) else [statement]:
            match node:
                case ast.ClassDef() | ast.FunctionDef() if node.name == name:
                    return Definition(module, node)
                case ast.ImportFrom(module=str(origin)) if origin.startswith(PREFIXES):
                    if any(each.name == name for each in node.names):
                        return find(origin, name)
    return None


def exported() -> dict[str, Definition]:
    """Return the exports of ``MODULES``, by names such as ``join`` and ``site.join``.

    Raises:
        ValueError: an export is only imported at run time, so an editor would not find it.
    """
    found = {}
    for module in MODULES:
        assigned = (each for each in parse(module)[1].body if isinstance(each, ast.Assign))
        names = next(each.value for each in assigned if ast.unparse(each.targets[0]) == "__all__")
        for name in ast.literal_eval(names):
            if (definition := find(module, name)) is None:
                raise ValueError(f"import {name} in {module}, at least under TYPE_CHECKING")
            found[f"{module}.{name}".removeprefix("hetertrain.")] = definition
    return found


def definitions() -> dict[str, Definition]:
    """Return the exports, which must include all classes that their results and attributes have.

    Raises:
        ValueError: users can get a class that they cannot import.
    """
    found = exported()
    for name, definition in found.items():
        if hidden := [
            each.node.name for each in definition.returned() if each not in found.values()
        ]:
            raise ValueError(f"export {hidden[0]} from hetertrain, because {name} leads to it")
    return found


def _attribute_docstring(node: ast.stmt | None) -> str:
    match node:
        case ast.Expr(value=ast.Constant(value=str(text))):
            return inspect.cleandoc(text)
    return ""
