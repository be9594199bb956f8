"""Reads from syntax trees what does not exist at run time, or differs between Python versions."""

from __future__ import annotations

import ast
from collections.abc import Iterator

Function = ast.FunctionDef | ast.AsyncFunctionDef


def calls(tree: ast.AST, *names: str) -> Iterator[tuple[str, ast.Call]]:
    """Yield the calls of functions with one of these names, in the order of the source."""
    found = (node for node in ast.walk(tree) if isinstance(node, ast.Call))
    for call in sorted(found, key=lambda call: (call.lineno, call.col_offset)):
        if (name := name_of(call.func)) in names:
            yield name, call


def name_of(node: ast.expr) -> str:
    """Return the last identifier of ``a`` or ``a.b``; empty for other expressions."""
    return node.id if isinstance(node, ast.Name) else getattr(node, "attr", "")


def texts(node: ast.expr, scope: ast.AST) -> list[str]:
    """Return the texts that an expression can be, as far as its function ``scope`` shows.

    What an f-string fills in is written as its name in capitals, or as an ellipsis.
    """
    match node:
        case ast.Constant(value=str(text)):
            return [text]
        case ast.JoinedStr(values=pieces):
            return ["".join(map(_piece, pieces))]
        case ast.IfExp(body=first, orelse=second):
            return texts(first, scope) + texts(second, scope)
        case ast.Name(id=name):
            earlier = [
                each
                for each in ast.walk(scope)
                if isinstance(each, ast.Assign)
                and name_of(each.targets[0]) == name
                and (each.end_lineno or 0) < node.lineno
            ]
            if earlier:
                return texts(max(earlier, key=lambda each: each.lineno).value, scope)
    return []


def _piece(node: ast.expr) -> str:
    if isinstance(node, ast.FormattedValue):
        return name_of(node.value).upper() or "…"
    return str(ast.literal_eval(node))
