"""Keeps a library from loading or building what a process never uses. Each function works for the
time of a ``with`` block around an import, and does nothing where the module is loaded.
"""

import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from importlib import import_module
from types import ModuleType
from typing import Any


def hidden(name: str) -> AbstractContextManager[None]:
    """Make an optional module look as if it were not installed."""
    return _standing_in(name, None)


def deferred(name: str) -> AbstractContextManager[None]:
    """Put off the import of a top-level module until one of its attributes is used."""
    return _standing_in(name, _Deferred(name))


@contextmanager
def unbuilt_models() -> Iterator[None]:
    """Let the pydantic models that are defined in the block build their validators on first use.

    Only one thread may define models meanwhile.
    """
    from pydantic import BaseModel

    usual = BaseModel.model_config
    BaseModel.model_config = usual | {"defer_build": True}
    try:
        yield
    finally:
        BaseModel.model_config = usual


class _Deferred(ModuleType):
    # importlib's LazyLoader does not help: the import statement itself triggers it.
    def __getattr__(self, attribute: str) -> Any:
        _withdraw(self.__name__, self)
        return getattr(import_module(self.__name__), attribute)

    def __bool__(self) -> bool:
        """Look absent to ``logging``, which uses asyncio for each record if that is loaded."""
        return False


@contextmanager
def _standing_in(name: str, stand_in: Any) -> Iterator[None]:
    sys.modules.setdefault(name, stand_in)
    try:
        yield
    finally:
        _withdraw(name, stand_in)


def _withdraw(name: str, stand_in: object) -> None:
    if sys.modules.get(name) is stand_in:
        sys.modules.pop(name, None)
