"""The models of the API's responses, which the server, the commands and the console share.

Nothing here imports a server library, because an operator's machine has none. A module loads when
it is first named, as in ``schemas.jobs``, so a command builds only the models that it reads.

It may import ``key_holder``, ``store`` and the layers below.
"""

from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING

if not TYPE_CHECKING:  # A type checker would accept any attribute.

    def __getattr__(name: str) -> object:
        if not find_spec(f"{__name__}.{name}"):
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return import_module(f"{__name__}.{name}")
