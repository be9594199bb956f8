"""Tells the agent which releases a runner's application can run (``releases.fit``).

Without a list from the application, the runner knows only its calls: the arrays that it passes, and
the outputs that it names. It declares those, and the agent binds them to the meaning of the active
release. A list that an application has written itself is never replaced.
"""

from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any

from hetertrain_core.base.errors import StoreError
from hetertrain_core.releases.fit import OBJECTS_MAX, DeclaredInterfaces, Shape
from hetertrain_core.releases.fit_file import FitFile
from hetertrain_core.releases.interface import Interface

KINDS_MAX = 8
"""With more kinds of calls, an application is taken to adapt its inputs to the model."""


class Declaring:
    """One application's declaration for the model in a ``folder``."""

    def __init__(
        self, folder: Path, given: DeclaredInterfaces, state: Mapping[str, str], output: str = ""
    ) -> None:
        self._file, self._given = FitFile(folder), given.objects
        self._fed_back: Collection[str] = state.keys()
        self._reads = sorted({output, *state.values()} - {""})
        self._feeds: dict[object, dict[str, Shape]] = {}
        """By the inputs' names and ranks. It is replaced whole, since another thread reads it."""
        self._last: object = None
        self._is_written = False
        self.is_sure = False
        """Whether the calls are typical: the model has answered one, or keeps failing on them."""

    def note(self, shapes: Mapping[str, Shape]) -> None:
        """Take the shapes of one call's inputs. An axis whose length has varied is free."""
        if shapes == self._last or len(self._feeds) > KINDS_MAX:
            return
        self._last = shapes
        # The runner resizes a state itself, and no axes stand for any shape.
        shapes = {str(n): () if n in self._fed_back else each for n, each in shapes.items()}
        kind = frozenset((name, len(each)) for name, each in shapes.items())
        known = self._feeds.get(kind, shapes)
        merged: dict[str, Shape] = {
            name: [a if a == b else None for a, b in zip(each, known[name], strict=True)]
            for name, each in shapes.items()
        }
        self._feeds = self._feeds | {kind: merged}

    def write(self, warn: Callable[[str, object], None]) -> None:
        """Bring the file up to date. Call this before writing reports, and about once a second."""
        is_sure = self.is_sure
        try:
            if self._given is not None and not self._is_written:
                self._is_written = self._file.write(self._given)
            elif self._given is None and (objects := self._guess(is_sure=is_sure)):
                self._is_written = self._file.write(objects) and is_sure
        except (OSError, StoreError) as error:
            warn("interfaces_not_declared", error)

    def _guess(self, *, is_sure: bool) -> list[Interface]:
        """Return what to declare; empty if the file is to stay as it is."""
        feeds, found = self._feeds, self._file.read()
        if not feeds or (found.objects and not found.is_guess):
            return []
        reads: dict[str, Any] = {"reads": self._reads}
        adapts = len(feeds) > KINDS_MAX
        own = [reads] if adapts else [{"feeds": each} | reads for each in feeds.values()]
        # The first sure list replaces an earlier application's. Later ones keep other runners'.
        kept = () if is_sure and not self._is_written else found.objects or ()
        return [*kept, *(each for each in own if each not in kept)][-OBJECTS_MAX:]
