"""The names that a task gives to its model's signals and classes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from hetertrain.errors import TaskError
from hetertrain.task.interface import Task


@dataclass(frozen=True, slots=True)
class Names:
    """A model's signals and classes, in the order of its tensors. Undeclared ones are empty."""

    signals: tuple[str, ...] = ()
    units: tuple[str, ...] = ()
    """One for each signal; an empty text if the task gives none."""
    classes: tuple[str, ...] = ()


def declared_names(task: Task) -> Names:
    """Return the names in a task's ``input_signals`` and ``output_classes``.

    Raises:
        TaskError: an attribute is not a list of different names, or a unit is not a text.
    """
    given = task.input_signals
    signals = _names("input_signals", [*given] if isinstance(given, Mapping) else given)
    units = tuple(given.values()) if isinstance(given, Mapping) else ("",) * len(signals)
    if not all(isinstance(unit, str) for unit in units):
        raise TaskError('input_signals needs a text as each unit, such as "km/h"').data_free()
    return Names(signals, units, _names("output_classes", task.output_classes))


def _names(attribute: str, given: object) -> tuple[str, ...]:
    if isinstance(given, str) or not isinstance(given, Sequence):
        problem = f"must be a list of names in the model's order, not a {type(given).__name__}"
    elif not all(isinstance(name, str) and name for name in given):
        problem = "needs a text that is not empty as each name"
    elif len(set(given)) < len(given):
        problem = "has a name twice"
    else:
        return tuple(given)
    raise TaskError(f"{attribute} {problem}").data_free()
