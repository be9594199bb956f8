"""Reads the signatures of users' functions, whose annotations may name what was never imported.

Python evaluates an annotation only on demand, so a name under ``TYPE_CHECKING`` needs no quotes.
``inspect.signature`` makes that demand by default.
"""

import inspect
from annotationlib import Format, get_annotations
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any


def parameters_of(function: Callable[..., object]) -> Mapping[str, inspect.Parameter]:
    """Return the parameters of a function or a class, even if an annotation cannot be evaluated."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF).parameters


@contextmanager
def unresolved_annotations_ignored() -> Iterator[None]:
    """Let ``inspect`` leave out such a function's annotations, for PyTorch's calls in a block."""

    def resolved(function: Any, **options: Any) -> dict[str, Any]:
        try:
            return get_annotations(function, **options)
        except Exception:  # An annotation is an expression, and may raise anything.
            return {}

    before = vars(inspect)["get_annotations"]
    vars(inspect)["get_annotations"] = resolved
    try:
        yield
    finally:
        vars(inspect)["get_annotations"] = before
