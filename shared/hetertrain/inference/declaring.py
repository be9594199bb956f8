"""Tells the agent which releases a runner's application can run (``ota.fit``).

Without a list from the application, the runner knows only its calls: the arrays that it passes, and
the outputs that it names. It declares those, so that a release waits only if every such call would
fail. A list that an application has written itself is never replaced by this guess.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any

from hetertrain.errors import StoreError
from hetertrain.ota.fit import OBJECTS_MAX, Accepted, Shape
from hetertrain.ota.fit_file import FitFile
from hetertrain.ota.interface import Interface
from hetertrain.ota.released import reads_manifests

GUESSED = {"feeds", "reads"}
KINDS_MAX = 8
"""With more kinds of calls, an application is taken to adapt its inputs to the model."""


class Declaring:
    """One application's declaration for the model in a ``folder``."""

    def __init__(
        self, folder: Path, given: Accepted, state: Mapping[str, str], output: str = ""
    ) -> None:
        self._folder, self._file, self._given = folder, FitFile(folder), given.objects
        self._fed_back: Collection[str] = state.keys()
        self._reads = sorted({output, *state.values()} - {""})
        self._feeds: dict[object, dict[str, Shape]] = {}
        """By the inputs' names and ranks. It is replaced whole, since another thread reads it."""
        self._last: object = None
        self._is_written = False

    def note(self, shapes: Mapping[str, Shape]) -> None:
        """Take the shapes of one call's inputs. An axis whose length has varied is free."""
        if shapes == self._last or len(self._feeds) > KINDS_MAX:
            return
        self._last = shapes
        # The runner resizes a state itself, and no axes stand for any shape.
        shapes = {name: () if name in self._fed_back else each for name, each in shapes.items()}
        kind = frozenset((name, len(each)) for name, each in shapes.items())
        known = self._feeds.get(kind, shapes)
        merged: dict[str, Shape] = {
            name: [a if a == b else None for a, b in zip(each, known[name], strict=True)]
            for name, each in shapes.items()
        }
        self._feeds = self._feeds | {kind: merged}

    def write(self, warn: Callable[[str, object], None]) -> None:
        """Bring the file up to date. Call this before writing reports, and about once a second."""
        try:
            if self._given is not None and not self._is_written:
                self._is_written = self._file.write(self._given)
            elif self._given is None and (objects := self._guess()):
                self._is_written = self._file.write(objects)
        except (OSError, StoreError) as error:
            warn("interfaces_not_declared", error)

    def _guess(self) -> list[Interface]:
        """Return what to declare; empty if the file is to stay as it is."""
        feeds, found = self._feeds, self._file.read().objects or ()
        if not (feeds and all(each and each.keys() <= GUESSED for each in found)):
            return []
        reads: dict[str, Any] = {"reads": self._reads}
        adapts = len(feeds) > KINDS_MAX or reads_manifests(self._folder)
        own = [reads] if adapts else [{"feeds": each} | reads for each in feeds.values()]
        # The first list replaces an earlier application's. Later ones keep those of other runners.
        kept = list(found) if self._is_written else []
        return [*kept, *(each for each in own if each not in kept)][-OBJECTS_MAX:]
