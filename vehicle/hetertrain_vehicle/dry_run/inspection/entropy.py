"""Notices code that takes random numbers from a source that no seed controls.

That is no fault, because augmentation may do so. It only tells the dry run that a task's split is
worth the time of further starts.
"""

import os
import random
import re
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import lru_cache
from types import CodeType, FrameType
from typing import Any

import numpy as np

from hetertrain_vehicle.trainer.bad_batches.libraries import Wrapped

GENERATORS_MAX = 64
_PASSING = {"contextlib", "numpy", "random", "secrets", "uuid", "hetertrain_vehicle"}
"""The packages between a caller and the source."""
_SEEDING = re.compile("seed|rng|random", re.IGNORECASE)


class EntropyWatch:
    """Records the modules that ask the system for random bytes, or seed with the time."""

    def __init__(self) -> None:
        self.modules: set[str] = set()
        self.seconds_ahead: dict[str, int] = {}
        """By module, what is added to a time that may become a seed, as if it were later."""
        self._generators: list[tuple[str, np.random.Generator]] = []
        """NumPy's unseeded generators, by module. One that only training uses cannot split."""
        self._states: dict[int, object] = {}
        self._is_paused = False

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Watch a block."""
        self._states = {id(rng): rng.bit_generator.state for _, rng in self._generators}
        with ExitStack() as stack:
            stack.callback(self._note_used)
            for owner, name, watcher in (
                (os, "urandom", self._bytes),
                (random, "_urandom", self._bytes),  # NumPy seeds its generators through this.
                (np.random, "default_rng", self._generator),
                (random, "seed", self._seed),
                (time, "time", self._time),
                (time, "time_ns", self._time),
            ):
                stack.callback(setattr, owner, name, own := getattr(owner, name))
                setattr(owner, name, _Watched(own, watcher))
            stack.enter_context(Wrapped(random.Random, "seed", self._seed_object))
            yield

    def _generator(self, own: Callable[..., np.random.Generator], seed: Any = None) -> Any:
        if seed is not None or len(self._generators) >= GENERATORS_MAX:
            return own(seed)
        self._is_paused = True
        rng, caller = own(), _caller()
        self._is_paused = False
        self._generators.append((caller.f_globals.get("__name__", "") if caller else "", rng))
        self._states[id(rng)] = rng.bit_generator.state
        return rng

    def _note_used(self) -> None:
        for name, rng in self._generators:
            if rng.bit_generator.state != self._states[id(rng)]:
                self.modules.add(name)

    def _bytes(self, own: Callable[[int], bytes], size: int) -> bytes:
        self._note()
        return own(size)

    def _seed(self, own: Callable[..., None], a: object = None, version: int = 2) -> None:
        if a is None:
            self._note()
        own(a, version)

    def _seed_object(
        self, own: Callable[..., None], rng: object, *given: Any, **named: Any
    ) -> None:
        self._seed(lambda *arguments: own(rng, *arguments), *given, **named)

    def _time(self, own: Callable[[], float]) -> float:
        now, caller = own(), _caller()
        if caller is None or not _may_seed(caller.f_code):  # Most callers only measure a duration.
            return now
        self.modules.add(name := caller.f_globals.get("__name__", ""))
        return now + self.seconds_ahead.get(name, 0) * (10**9 if isinstance(now, int) else 1)

    def _note(self) -> None:
        if not self._is_paused and (caller := _caller()):
            self.modules.add(caller.f_globals.get("__name__", ""))


@dataclass(frozen=True, slots=True)
class _Watched:
    """Stands in for a built-in function. Unlike a lambda, it is no method if a class keeps it."""

    own: Callable[..., Any]
    watcher: Callable[..., Any]

    def __call__(self, *given: Any, **named: Any) -> Any:
        return self.watcher(self.own, *given, **named)


def _caller() -> FrameType | None:
    frame: FrameType | None = sys._getframe()
    while frame and str(frame.f_globals.get("__name__")).partition(".")[0] in _PASSING:
        frame = frame.f_back
    return frame


@lru_cache(1024)
def _may_seed(code: CodeType) -> bool:
    keywords = [name for each in code.co_consts if isinstance(each, tuple) for name in each]
    names = (code.co_name, *code.co_names, *code.co_varnames, *keywords)
    return any(_SEEDING.search(name) for name in names if isinstance(name, str))
