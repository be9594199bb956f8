"""The names that a task gives to its model's signals and classes."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from numbers import Integral
from typing import TYPE_CHECKING

from hetertrain._task.interface import OldModel, Task
from hetertrain_core.base.errors import TaskError

if TYPE_CHECKING:
    from hetertrain_core.protocol.signals.declaration import SignalInput

NAMES_KEY, CONVERTS_KEY = "hetertrain-names", "hetertrain-converts"
"""In the metadata of a model's file: its ``Names`` as JSON, and a mark if its task has its own
``convert_weights``."""


@dataclass(frozen=True, slots=True)
class Names:
    """A model's signals and classes, in the order of its tensors. Undeclared ones are empty."""

    signals: tuple[str, ...] = ()
    units: tuple[str, ...] = ()
    """One for each signal; an empty text if the task gives none."""
    classes: tuple[str, ...] = ()

    @classmethod
    def of_input(cls, declared: SignalInput | None) -> Names:
        """Return the names in a ``SignalTask``'s declared input."""
        return cls() if declared is None else cls(declared.signals, declared.units)

    def differ_from(self, old: Names) -> bool:
        """Tell whether both declare their signals, or both their classes, and these differ."""
        pairs = (self.signals, old.signals), (self.classes, old.classes)
        return any(now and before and now != before for now, before in pairs)

    def other_unit(self, old: Names) -> str:
        """Describe the first signal to which both give different units; empty: there is none."""
        before = dict(zip(old.signals, old.units, strict=True))
        for name, unit in zip(self.signals, self.units, strict=True):
            if unit and before.get(name, "") not in ("", unit):
                return f"the signal {name!r} was in {before[name]}, and is now in {unit}"
        return ""

    def misfit(self, old: Names) -> str:
        """Say why weights for ``old`` names would be misread as they are; empty: they would not.

        Another name in the same place may be a new spelling, and passes.
        """
        pairs = {"signal": (self.signals, old.signals), "class": (self.classes, old.classes)}
        for kind, (now, before) in pairs.items():
            for name in moved(before, now):
                places = f"from position {before.index(name)} to {now.index(name)}"
                return f"the {kind} {name!r} has moved {places}"
        return self.other_unit(old)

    def metadata(self) -> dict[str, str]:
        """Return them for the metadata of a model's file."""
        return {NAMES_KEY: json.dumps(asdict(self))} if self.signals or self.classes else {}


def moved(before: Sequence[str], now: Sequence[str]) -> list[str]:
    """List the names that two lists have in different positions."""
    old = positions(before)
    return [name for name, place in positions(now).items() if old.get(name, place) != place]


def positions(names: Sequence[str]) -> dict[str, int]:
    """Return each name's first position."""
    found: dict[str, int] = {}
    for place, name in enumerate(names):
        found.setdefault(name, place)
    return found


def names_metadata(task: Task) -> dict[str, str]:
    """Return what a model's file must say of its task for a later conversion."""
    converts = type(task).convert_weights is not Task.convert_weights
    return declared_names(task).metadata() | ({CONVERTS_KEY: "true"} if converts else {})


def recorded_names(metadata: Mapping[str, str]) -> Names:
    """Return the names in the metadata of a model's file.

    Raises:
        TaskError: they are malformed.
    """
    try:
        found = json.loads(metadata.get(NAMES_KEY, "{}"))
        signals = dict(zip(found.get("signals", ()), found.get("units", ()), strict=True))
        return declared_names(OldModel({}, signals, found.get("classes", ())))
    except (AttributeError, TypeError, ValueError, RecursionError) as error:
        raise TaskError(f"the metadata {NAMES_KEY} of the model's file is malformed") from error


def declared_names(task: Task | OldModel) -> Names:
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
    if given is None or isinstance(given, Integral):  # A task may keep a count under this name.
        return ()
    if isinstance(given, Sequence) and all(isinstance(each, Integral) for each in given):
        given = [*map(str, given)] or ()  # Such as the numbers of a data set's categories.
    if isinstance(given, str) or not isinstance(given, Sequence):
        problem = f"must be a list of names in the model's order, not a {type(given).__name__}"
    elif not all(isinstance(name, str) and name for name in given):
        problem = "needs a text that is not empty as each name"
    elif len(set(given)) < len(given):
        problem = "has a name twice"
    else:
        return tuple(given)
    raise TaskError(f"{attribute} {problem}").data_free()
