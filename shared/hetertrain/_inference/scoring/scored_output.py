"""Decides which output the application reads, and a truth belongs to.

The name is chosen once and kept in the model's folder, so that neither a release nor a restart
changes what is scored.
"""

import json
import os
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

from hetertrain._export import GRAPH
from hetertrain._inference.graph.graph_names import OUTPUTS, graph_names
from hetertrain._inference.released import SCORED, Released, Shadow
from hetertrain._inference.scoring.pending_file import without_links
from hetertrain._inference.shadow.shadow_process import Tensors
from hetertrain_core.base.errors import HetertrainError


class ScoredOutput:
    """The scored output of the model in a ``folder``, whose ``state`` outputs are fed back."""

    def __init__(self, folder: Path, state: Collection[str] = (), given: str = "") -> None:
        self._path, self._state, self._given = folder / SCORED, state, given
        self._unsaved: dict[str, str] = {}

    def choose(self, release: Released, outputs: Tensors, target: str) -> str:
        """Return the name, which the release may lack unless it declares a ``target`` signal."""
        if self._given:
            return self._given
        own = self._candidates(outputs)
        name = self._kept().get(target)
        if not name or (
            name in self._state and name not in own and not self._is_rival(name, outputs)
        ):
            name = self._first(release, own)
        # Such a task promises that its first output predicts the target, whatever its name.
        return own[0] if target and own and name not in own else name

    def doubt(self, outputs: Tensors, chosen: str) -> str:
        """Return advice if the first output is a state, but may be the prediction too."""
        if self._given or not self._is_rival(first := next(iter(outputs)), outputs):
            return ""
        names = f"{first} or {self._candidates(outputs)[0]}"
        return f"{chosen} is scored: give hetertrain.runner {names} as output"

    def _is_rival(self, name: str, outputs: Tensors) -> bool:
        own = self._candidates(outputs)
        return name in outputs and name not in own and outputs[name] == outputs[own[0]]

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
