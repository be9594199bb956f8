"""What a task declares about its model's inputs and outputs, and how that differs from a file's.

A model's file records the declaration, so that its weights are never read with another meaning.
What either side has not declared is unknown, and refuses nothing.
"""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from numbers import Integral, Real
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hetertrain._task.interface import OldModel, Task
from hetertrain_core.base.errors import TaskError
from hetertrain_core.protocol.signals.units import is_respelt

if TYPE_CHECKING:
    import torch

    from hetertrain_core.protocol.signals.declaration import SignalInput
    from hetertrain_core.releases.release import Manifest

NAMES_KEY, CONVERTS_KEY = "hetertrain-names", "hetertrain-converts"
"""In the metadata of a model's file: its ``Names`` as JSON, and a mark if its task has its own
``convert_weights``."""
_OF_SIGNAL_TASKS: dict[str, type] = {
    "rate": Real,
    "window": Real,
    "offsets": Mapping,
    "target": str,
    "target_unit": str,
    "horizon_seconds": Real,
}
"""The types of those attributes of ``Names`` and ``OldModel`` that only a ``SignalTask`` has."""


@dataclass(frozen=True, slots=True)
class Names:
    """A model's signals and classes in the order of its tensors, and what their values mean.

    Undeclared signals and classes are empty. The other attributes are those of ``OldModel``.
    """

    signals: tuple[str, ...] = ()
    units: tuple[str, ...] = ()
    """One for each signal; an empty text if the task gives none."""
    classes: tuple[str, ...] = ()
    rate: float | None = None
    window: int | None = None
    offsets: dict[str, float] | None = None
    target: str | None = None
    target_unit: str | None = None
    horizon_seconds: float | None = None

    @classmethod
    def of_input(cls, declared: SignalInput | None) -> Names:
        """Return the names in a ``SignalTask``'s declared input."""
        if declared is None:
            return cls()
        return replace(cls(**declared.meaning), signals=declared.signals, units=declared.units)

    @classmethod
    def of_release(cls, manifest: Manifest, path_of: Callable[[str], Path]) -> Names:
        """Return a release's names. ``path_of`` finds a file by its name in the manifest."""
        from hetertrain_core.releases import interface

        found = manifest.interface or {}
        if interface.FILE in manifest.files:
            found = json.loads(path_of(interface.FILE).read_bytes())
        signals, units, classes = (tuple(found.get(key, ())) for key in interface.NAMES)
        return cls(signals, units, classes).completed(cls.of_input(manifest.input))

    def completed(self, other: Names) -> Names:
        """Return these names, with what they lack from another description of the same model."""
        if self.signals and other.signals and self.signals != other.signals:
            return self
        lacking = (name for name, value in asdict(self).items() if value in (None, ()))
        return replace(self, **{name: getattr(other, name) for name in lacking})

    def old_model(self, tensors: dict[str, torch.Tensor]) -> OldModel:
        """Return what ``Task.convert_weights`` gets for the tensors of a file with these names."""
        signals, own = dict(zip(self.signals, self.units, strict=True)), asdict(self)
        return OldModel(tensors, signals, [*self.classes], **{n: own[n] for n in _OF_SIGNAL_TASKS})

    def differ_from(self, old: Names) -> bool:
        """Tell whether both declare their signals, or both their classes, and these differ."""
        pairs = (self.signals, old.signals), (self.classes, old.classes)
        return any(now and before and now != before for now, before in pairs)

    def repeat(self, old: Names) -> bool:
        """Tell whether these names say what ``old`` ones do, so that nothing is left to convert."""
        is_same = (self.signals, self.classes) == (old.signals, old.classes)
        is_same = is_same and all(map(is_respelt, self.units, old.units, strict=True))
        return is_same and not self.changes(old)

    def changes(self, old: Names) -> dict[str, str]:
        """Describe each value whose meaning has changed, wherever its signal or class now is.

        Returns:
            For each description, the line with which ``convert_weights`` accepts that change.
        """
        return {
            f"{what} was {before or 'not set'}, and is now {now or 'not set'}": f"old.{line}"
            for what, before, now, line in self._changes(old)
        }

    def _changes(self, old: Names) -> Iterator[tuple[str, object, object, str]]:
        # A SignalTask without a unit gets the values as they are logged, so no unit is one too.
        converts = self.rate is not None and old.rate is not None
        units = dict(zip(old.signals, old.units, strict=True))
        for name, unit in zip(self.signals, self.units, strict=True):
            before = units.get(name, unit)
            if (converts or (before and unit)) and not is_respelt(before, unit):
                line = f"input_signals[{name!r}] = {unit!r}"
                yield f"the unit of the signal {name!r}", before, unit, line
        if self.offsets is not None and old.offsets is not None:
            for name in sorted({*self.signals, self.target or ""} & {*old.signals, old.target}):
                if (was := old.offsets.get(name, 0)) != (offset := self.offsets.get(name, 0)):
                    yield f"the offset of {name!r}", was, offset, f"offsets[{name!r}] = {offset!r}"
        for name in (each for each in _OF_SIGNAL_TASKS if each != "offsets"):
            then, now = getattr(old, name), getattr(self, name)
            is_same = None in (then, now) or then == now
            if not (is_same or (name == "target_unit" and is_respelt(then, now))):
                yield name, then, now, f"{name} = {now!r}"

    def misfit(self, old: Names) -> str:
        """Say why weights for ``old`` names would be misread as they are; empty if they fit."""
        pairs = {"signal": (self.signals, old.signals), "class": (self.classes, old.classes)}
        for kind, (now, before) in pairs.items():
            for name in moved(before, now):
                places = f"from position {before.index(name)} to {now.index(name)}"
                return f"the {kind} {name!r} has moved {places}"
            for ours, theirs in zip(now, before, strict=False):
                if ours != theirs:
                    return f"the {kind} {ours!r} has the place of {theirs!r}"
            if now and before and len(now) != len(before):
                return f"it had {len(before)} {kind} names, and the task has {len(now)}"
        return next(iter(self.changes(old)), "")

    def metadata(self) -> dict[str, str]:
        """Return them for the metadata of a model's file."""
        known = {name: value for name, value in asdict(self).items() if value is not None}
        return {NAMES_KEY: json.dumps(known)} if self != Names() else {}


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
        further = {name: found.get(name) for name in _OF_SIGNAL_TASKS}
        return declared_names(OldModel({}, signals, found.get("classes", ()), **further))
    except (AttributeError, TypeError, ValueError, RecursionError) as error:
        raise TaskError(f"the metadata {NAMES_KEY} of the model's file is malformed") from error


def names_beside(file: Path) -> Names:
    """Return the names in the manifest beside a release's file. Another file has none."""
    with suppress(OSError, ValueError):
        content = file.with_name("manifest.json").read_bytes()
        from hetertrain_core.releases.release import Manifest

        if file.name in (manifest := Manifest.model_validate_json(content)).files:
            return Names.of_release(manifest, file.with_name)
    return Names()


def declared_names(task: Task | OldModel) -> Names:
    """Return what a task, or the old model that it has converted, declares.

    Raises:
        TaskError: an attribute is not a list of different names, or has a wrong type.
    """
    given = task.input_signals
    signals = _names("input_signals", [*given] if isinstance(given, Mapping) else given)
    units = tuple(given.values()) if isinstance(given, Mapping) else ("",) * len(signals)
    if not all(isinstance(unit, str) for unit in units):
        raise TaskError('input_signals needs a text as each unit, such as "km/h"').data_free()
    names = Names(signals, units, _names("output_classes", task.output_classes))
    if isinstance(task, OldModel):
        return replace(names, **{name: _checked(task, name) for name in _OF_SIGNAL_TASKS})
    return names.completed(Names.of_input(task._signal_input() if isinstance(task, Task) else None))


def _checked(old: OldModel, name: str) -> Any:
    if (value := getattr(old, name)) is None or isinstance(value, _OF_SIGNAL_TASKS[name]):
        return value
    raise TaskError(f"the old model's {name} cannot be a {type(value).__name__}").data_free()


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
