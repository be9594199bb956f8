"""A simulated vehicle's file of unsent progress, written only when the vehicle starts again.

With slow steps, a vehicle compresses several drafts for each update, and each replaces the one
before. Only its next life reads the file, so only the last draft needs to be encoded.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from hetertrain_core.base.errors import StoreError
from hetertrain_core.storage.vector_file import VectorFile
from hetertrain_vehicle.driver.saved_progress import SavedVector


class DeferredFile(VectorFile[SavedVector]):
    """Holds the last save in memory; after ``flush``, the disk has what a ``VectorFile`` leaves."""

    _save: Callable[[], None] | None = None

    def save(self, *arguments: Any, **options: Any) -> None:
        """Note what to write. The caller must not change the vector afterwards."""
        self._save = partial(super().save, *arguments, **options)

    def remove(self) -> None:
        """Delete the file, and what was to be written."""
        self._save = None
        super().remove()

    def flush(self) -> None:
        """Write what was saved last, unless the disk has been lost since."""
        save, self._save = self._save, None
        if save is not None and self.path.parent.exists():
            with suppress(StoreError):  # A vehicle goes on without a draft that it cannot write.
                save()
