"""Finds the paths that a module builds from ``__file__``, without running it.

A task may open a file only when it has data, or only if the file exists. No dry run then fails for
the lack of it, so the source has to tell.
"""

import ast
import os
from collections.abc import Iterator
from pathlib import Path

from hetertrain_core.releases.packages.task_imports import parse_module, running_parts

UNKNOWN = "*"
"""Stands for a part of a path that is only known when the code runs."""
_OWN = "\0"
"""Marks a path that is built from ``__file__``. A path that the source spells out in full lacks the
mark, because listing its file would not put the file at that path in a vehicle."""
_SAME = ("Path", "PurePath", "str", "fspath", "abspath", "realpath", "normpath", "join")


def named_paths(module: Path) -> Iterator[tuple[Path, int]]:
    """Yield the paths and patterns that a module at an absolute path names, each with its line.

    Raises:
        TaskError: it is not valid Python.
    """
    known = dict.fromkeys(("__package__", "__name__"), _OWN + module.parent.as_posix())
    known["__file__"] = _OWN + module.as_posix()
    waiting: list[ast.AST] = [parse_module(module)]
    while waiting:
        node = waiting.pop()
        if isinstance(node, ast.expr) and (text := _value(node, known)).startswith(_OWN):
            yield Path(text.removeprefix(_OWN)), node.lineno
            continue
        match node:
            case ast.Assign(targets=[name], value=value) | ast.AnnAssign(target=name, value=value):
                if value is not None and isinstance(name, ast.Name | ast.Attribute):
                    key = name.id if isinstance(name, ast.Name) else name.attr
                    known[key] = _value(value, known)
        waiting += reversed(running_parts(node))


def _value(node: ast.expr, known: dict[str, str]) -> str:
    """Evaluate an expression of ``pathlib`` or ``os.path`` as far as its source allows."""
    match node:
        case ast.Constant(value=str(text)):
            return text
        case ast.JoinedStr(values=parts):
            return "".join(_value(each, known) for each in parts)
        case ast.FormattedValue(value=inner):
            return _value(inner, known)
        case ast.Attribute(value=inner, attr="parent"):
            return _parent(_value(inner, known))
        case ast.Subscript(ast.Attribute(inner, "parents"), ast.Constant(value=int(level))):
            return _parent(_value(inner, known), level + 1)
        case ast.Name(id=name) | ast.Attribute(value=ast.Name(id="self" | "cls"), attr=name):
            return known.get(name, UNKNOWN)
        case ast.BinOp(left=left, op=ast.Div(), right=right):
            return f"{_value(left, known)}/{_value(right, known)}"
        case ast.BinOp(left=left, op=ast.Add(), right=right):
            return _value(left, known) + _value(right, known)
        case ast.Call(func=function, args=arguments):
            return _result(function, [_value(each, known) for each in arguments], known)
    return UNKNOWN


def _result(function: ast.expr, arguments: list[str], known: dict[str, str]) -> str:
    """Evaluate a call that returns a path."""
    match function, arguments:
        case ast.Name(id=name) | ast.Attribute(attr=name), [first, *_] if name in _SAME:
            return "/".join(arguments)
        case ast.Name(id="dirname") | ast.Attribute(attr="dirname"), [first]:
            return _parent(first)
        case ast.Name(id="files") | ast.Attribute(attr="files"), [] | [_]:  # importlib.resources
            return known["__package__"] if arguments in ([], [known["__package__"]]) else UNKNOWN
        case ast.Attribute(value=path, attr="resolve" | "absolute" | "joinpath" | "glob"), _:
            return "/".join((_value(path, known), *arguments))
        case ast.Attribute(value=path, attr="with_name"), [first]:
            return f"{_parent(_value(path, known))}/{first}"
        case ast.Attribute(value=path, attr="with_suffix"), [first]:
            return os.path.splitext(_value(path, known))[0] + first  # noqa: PTH122
    return UNKNOWN


def _parent(text: str, levels: int = 1) -> str:
    return text.rsplit("/", levels)[0] if "/" in text else UNKNOWN
