"""Which releases an application can run, by the list in its ``interfaces.json``. Pure.

A release fits if one of the list's objects matches it in every key that the object has. A key of
``releases.interface`` matches if it is equal. Two further keys describe an application's calls:
``feeds`` has the shapes of the arrays that it passes, and ``reads`` the outputs that it needs.

Calls do not say what their numbers mean. An application that lists nothing, or only calls, is
therefore bound to the interface of the release that it runs.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import Any

from pydantic import ConfigDict, Field, TypeAdapter, ValidationError

from hetertrain_core.protocol.signals.declaration import SignalInput
from hetertrain_core.releases.interface import (
    OF_TARGET,
    Declared,
    Interface,
    differences,
    shape_text,
    whole_interface,
)

FILE = "interfaces.json"
BYTES_MAX = 1 << 18
OBJECTS_MAX = 64
UNNAMED = ""
"""Stands for the name of a graph's only input."""
ANY_WINDOWS: dict[str, list[int | None]] = {UNNAMED: [None, None, None]}
"""The ``feeds`` of an application that builds the windows which a release's manifest describes."""
_OF_OUTPUTS = ("classes", *OF_TARGET, "outputs")
Shape = Sequence[int | None]


class _Runnable(Declared):
    model_config = ConfigDict(extra="forbid")

    rate: float = 0.0
    window: int = 0
    offsets: dict[str, float] = Field({})
    target: str = ""
    target_unit: str = ""
    target_offset: float = 0.0
    horizon_seconds: float = 0.0
    feeds: dict[str, list[int | None]] = Field({})
    reads: list[str] = Field([])


@cache
def _runnables() -> TypeAdapter[list[_Runnable]]:
    return TypeAdapter(list[_Runnable])


@dataclass(frozen=True, slots=True)
class DeclaredInterfaces:
    """What an application has declared."""

    objects: tuple[Interface, ...] | None = None
    """None: it has declared nothing, or its file is damaged."""
    damage: str = ""
    """What is wrong with its file. The text quotes none of the file's values."""
    bound: Interface = field(default_factory=dict)
    """The ``binding`` of the release that it runs, which only the agent knows."""
    _known: dict[str, str] = field(default_factory=dict, init=False, compare=False, repr=False)

    @property
    def is_guess(self) -> bool:
        """Whether the list describes only calls, as that of a runner without ``interfaces``."""
        guessed = [each and each.keys() <= {"feeds", "reads"} for each in self.objects or ()]
        return bool(guessed) and all(guessed)

    @classmethod
    def parse(cls, content: bytes) -> DeclaredInterfaces:
        """Read the file's bytes. An empty file declares nothing."""
        if len(content) > BYTES_MAX:
            return cls(damage=f"it is larger than {BYTES_MAX >> 10} KiB")
        if not content.strip():
            return cls()
        try:
            parsed = _runnables().validate_json(content, strict=True)
        except ValidationError as error:
            first = error.errors()[0]
            place = ".".join(map(str, first["loc"][:4]))
            return cls(damage=f"{first['msg']}{place and f' at {place}'}")
        if len(parsed) > OBJECTS_MAX:
            return cls(damage=f"it lists over {OBJECTS_MAX} interfaces")
        return cls(tuple(each.model_dump(exclude_unset=True) for each in parsed))

    @classmethod
    def of(cls, objects: object) -> DeclaredInterfaces:
        """Check a list as the agent would check its JSON."""
        try:
            return cls.parse(json.dumps(objects).encode())
        except (TypeError, ValueError) as error:
            return cls(damage=str(error))

    def misfit(self, release: str, interface: Interface | None, signals: SignalInput | None) -> str:
        """Say how a release differs from the nearest object; empty if it fits one.

        Args:
            release: its digest.
            interface: that of its manifest. Without one, the release is judged only by ``signals``.
            signals: its manifest's ``input``.
        """
        if release not in self._known:
            given, objects = whole_interface(interface, signals), self._runnable()
            if interface is None:
                objects = [{key: each[key] for key in given if key in each} for each in objects]
            found = [[*_unanswered(given, each), *differences(given, each)] for each in objects]
            nearest = min(found, key=len) if found else [f"{FILE} is an empty list"]
            self._known[release] = ", ".join(nearest)
        return self._known[release]

    def _runnable(self) -> list[Interface]:
        """Return the application's own objects, or else its calls with what they are bound to."""
        if self.objects is None:
            return [self.bound]
        # An application whose calls the release cannot answer has been written for another one.
        if not self.is_guess or all(any(_unanswered(self.bound, each)) for each in self.objects):
            return list(self.objects)
        builds_inputs = all(each.get("feeds") == ANY_WINDOWS for each in self.objects)
        keys = self.bound.keys() & _OF_OUTPUTS if builds_inputs else self.bound.keys() - {"inputs"}
        return [{**{key: self.bound[key] for key in keys}, **each} for each in self.objects]


def _unanswered(interface: Interface, wanted: Interface) -> Iterator[str]:
    """Name what a graph lacks for an application's calls. What is unknown may work."""
    inputs, outputs = (interface.get(key) for key in ("inputs", "outputs"))
    if isinstance(outputs, list):
        names = {each["name"] for each in outputs}
        yield from (f"it lacks the output {n}" for n in wanted.get("reads", ()) if n not in names)
    if isinstance(inputs, list) and (feeds := wanted.get("feeds")):
        yield from _unfed(inputs, feeds)


def _unfed(inputs: Sequence[Mapping[str, Any]], feeds: Mapping[str, Shape]) -> Iterator[str]:
    shapes = {each["name"]: each["shape"] for each in inputs}
    if UNNAMED in feeds and len(shapes) == 1:
        feeds = dict.fromkeys(shapes, feeds[UNNAMED])
    if feeds.keys() != shapes.keys():
        yield f"it takes the inputs {', '.join(shapes)}"
        return
    for name, shape in shapes.items():
        if not (shapes_agree(shape, fed := feeds[name]) or shapes_agree(shape, [1, *fed])):
            yield f"the input {name} takes {shape_text(shape)}, not {shape_text(fed)}"


def shapes_agree(one: Shape, other: Shape) -> bool:
    """Tell whether two shapes can be equal. None is a free axis, and no axes are any rank."""
    if not (one and other):
        return True
    sizes = zip(one, other, strict=False)
    return len(one) == len(other) and all(a == b or None in (a, b) for a, b in sizes)
