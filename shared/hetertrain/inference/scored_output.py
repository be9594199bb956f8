"""Decides which output a truth without a name belongs to.

The name is chosen once and kept in the model's folder, so that neither a release nor a restart
changes what is scored.
"""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

from hetertrain.errors import HetertrainError
from hetertrain.export import GRAPH
from hetertrain.inference.graph_names import OUTPUTS, graph_names
from hetertrain.inference.pending_file import without_links
from hetertrain.ota.released import SCORED, Released, Shadow


class ScoredOutput:
    """The scored output of the model in a ``folder``, whose ``state`` outputs are fed back."""

    def __init__(self, folder: Path, state: Collection[str] = ()) -> None:
        self._path, self._state = folder / SCORED, state
        self._unsaved: dict[str, str] = {}

    def choose(self, release: Released, outputs: Collection[str], target: str) -> str:
        """Return the name, which the release may lack unless it declares a ``target`` signal."""
        own = self._candidates(outputs)
        name = self._kept().get(target)
        if not name or (name in self._state and name not in own):
            name = self._first(release, own)
        # Such a task promises that its first output predicts the target, whatever its name.
        return own[0] if target and own and name not in own else name

    def keep(self, name: str, target: str) -> None:
        """Make a choice last; raises ``OSError`` if it will last only in this process."""
        if name and self._kept().get(target) != name:
            self._unsaved[target] = name
            content = json.dumps(self._kept())
            with open(self._path, "w", encoding="utf-8", opener=without_links) as file:
                print(content, file=file, flush=True)
                os.fsync(file.fileno())
            self._unsaved.clear()

    def _kept(self) -> dict[str, str]:
        with suppress(OSError, ValueError, AttributeError):
            stored = json.loads(self._path.read_bytes())
            return {target: str(name) for target, name in stored.items()} | self._unsaved
        return self._unsaved

    def _candidates(self, outputs: Collection[str]) -> list[str]:
        return [name for name in outputs if name not in self._state] or list(outputs)

    def _first(self, release: Released, own: list[str]) -> str:
        """Prefer the earlier of two compared releases, for which the application was written."""
        preferred: Iterable[str] = ()
        with suppress(HetertrainError, OSError):
            if (other := release.shadow()) and _rank(other) <= _rank(release):
                preferred = self._candidates(graph_names(other.path / GRAPH, OUTPUTS))
                if own and _rank(other) == _rank(release):  # Their order is unknown.
                    preferred = [name for name in own if name in preferred]
        return (*preferred, *own, "")[0]


def _rank(release: Released | Shadow) -> tuple[int, int]:
    return release.manifest.get("serial", 0), release.manifest.get("number", 0)
