"""Keeps each finished run in a file, under a digest of everything that decides its result."""

from __future__ import annotations

import ast
import hashlib
import json
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from pathlib import Path
from time import process_time

from hetertrain_bench.harness import Results
from hetertrain_core.learning.recipe import Recipe
from hetertrain_core.storage.files import sha256_of, write_whole

Curve = list[Results]
"""The model that a side would have chosen, at successive points of its run. Each has the ``steps``
so far, and that model's ``validation`` error and test ``error``."""
LEARNING_PACKAGES = (
    "hetertrain_core.aggregation",
    "hetertrain_core.codec",
    "hetertrain_core.evaluation",
    "hetertrain_core.learning",
    "hetertrain_cloud.aggregator.merge",
    "hetertrain_cloud.decisions",
    "hetertrain_vehicle.trainer",
    "hetertrain_vehicle.worker",
)
DIGEST_CHARACTERS = 12


@dataclass(frozen=True, slots=True)
class Records:
    """A folder of runs."""

    folder: Path
    is_read_only: bool = False

    def curve(self, name: str, terms: Results, length: int, make: Callable[[], Curve]) -> Curve:
        """Return a kept curve, or else make and keep it. A damaged file counts as missing.

        Args:
            name: begins the file's name, for people.
            terms: all that decides the run apart from its length, as plain data.
            length: in any unit. A longer run begins like a shorter one, and so stands for it.
            make: computes the curve. If the records are read-only, a curve that is too short or
                empty is returned instead.

        Raises:
            StoreError: the disk is full or broken.
        """
        path = self.folder / f"{name}-{_digest(json.dumps(terms, sort_keys=True))}.json"
        try:
            kept = json.loads(path.read_bytes())
            curve, is_enough = list(kept["curve"]), kept["length"] >= length
        except OSError, ValueError, KeyError, TypeError:
            curve, is_enough = [], False
        if is_enough or self.is_read_only:
            return curve
        began, curve = process_time(), make()
        record = terms | {"length": length, "cpu_seconds": round(process_time() - began, 1)}
        write_whole(path, [json.dumps(record | {"curve": curve}).encode()])
        return curve


def recipe_digest(recipe: Recipe) -> str:
    """Return a text that changes with the recipe's numbers, and with the code that applies them."""
    return _digest(repr(recipe), _code_digest())


@cache
def data_digest(path: str) -> str:
    """Return a text that changes with a file, or with a folder's files. No path gives no text."""
    if not path:
        return ""
    files = sorted(Path(path).rglob("*")) or [Path(path)]
    return _digest(*(sha256_of(file) for file in files if file.is_file()))


@cache
def _code_digest() -> str:
    folders = (Path(import_module(name).__path__[0]) for name in LEARNING_PACKAGES)
    return _digest(*(_code_of(file) for each in folders for file in sorted(each.rglob("*.py"))))


def _code_of(file: Path) -> str:
    """Leave out comments and docstrings, so that a new wording does not cost hours of runs."""
    tree = ast.parse(file.read_bytes())
    for node in ast.walk(tree):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            node.value = ast.Constant(None)
    return ast.dump(tree)


def _digest(*texts: str) -> str:
    return hashlib.sha256("\n".join(texts).encode()).hexdigest()[:DIGEST_CHARACTERS]
